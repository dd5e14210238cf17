"""Measure the host memory that a Trainer needs for each trained weight, alone and as a site, and what saving adds.

    python benchmarks/sites/site_memory.py    # 2 minutes and 5 GB

It trains 40M weights in float32 with AdamW and next to no activations, and saves one checkpoint. The figures are peaks
of the resident memory beyond that after the imports, at the site that has the higher one.
"""

import argparse
import json
import os
import resource
import subprocess
import sys
import tempfile
from pathlib import Path

_TRAIN = "--train"
_HOST = ("-m", "anabranch", "host", "--try-sites", "2", "--no-check")
_CANDIDATES = {
    "the Trainer alone": (),
    "two sites of auto, exact steps": (*_HOST, "--", sys.executable),
    "two sites of auto, local steps": (*_HOST, "--strategy", "auto --every 4", "--", sys.executable),
}


def read_peak() -> int:
    return 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def train(millions: int) -> None:
    import torch
    from transformers import Trainer, TrainerCallback, TrainingArguments

    start = read_peak()
    peaks = {}

    class Model(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layers = torch.nn.ParameterList(torch.randn(1000, 1000) for _ in range(millions))

        def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
            return {"loss": sum((layer[:4, :4] @ x.T).square().mean() for layer in self.layers)}

    class Peaks(TrainerCallback):
        def on_step_end(self, *_: object, **__: object) -> None:
            if "saving" not in peaks:
                peaks["training"] = read_peak() - start

        def on_save(self, *_: object, **__: object) -> None:
            peaks.setdefault("saving", read_peak() - start - peaks["training"])

    arguments = TrainingArguments(
        "out", use_cpu=True, max_steps=12, save_steps=10, disable_tqdm=True, optim="adamw_torch", report_to=[]
    )
    Trainer(Model(), arguments, train_dataset=[{"x": row} for row in torch.randn(96, 4)], callbacks=[Peaks()]).train()
    Path(f"peaks-{os.getpid()}.json").write_text(json.dumps({name: x / millions / 1e6 for name, x in peaks.items()}))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--millions", type=int, default=40, help="of trained weights")
    parser.add_argument(_TRAIN, action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.train:
        train(options.millions)
        return
    print(f"{'bytes for each weight':34}  training  added by saving")
    for name, launcher in _CANDIDATES.items():
        with tempfile.TemporaryDirectory() as folder:
            command = [sys.executable, *launcher, Path(__file__).resolve(), _TRAIN, f"--millions={options.millions}"]
            result = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
            if result.returncode:
                sys.exit(result.stderr[-2000:])
            peaks = [json.loads(path.read_text()) for path in Path(folder).glob("peaks-*.json")]
        print(f"{name:34}  {max(x['training'] for x in peaks):8.1f}  {max(x['saving'] for x in peaks):15.1f}")


if __name__ == "__main__":
    main()
