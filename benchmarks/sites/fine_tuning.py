"""Measure how much sooner a user's whole command ends on two sites than on one, beside DDP, torchft and Flower.

    python benchmarks/sites/fine_tuning.py --rig --out FOLDER    # as root; an hour; continues if it is stopped
    python benchmarks/sites/fine_tuning.py --rig --tasks lora --seeds 1 --rate 0.004    # without tuning
    python benchmarks/sites/fine_tuning.py --rig --tasks lora --peers DDP torchft Flower
    python benchmarks/sites/fine_tuning.py --tasks small         # on loopback
    python benchmarks/sites/fine_tuning.py --rig --tasks lora --rate 0.008 --checked    # `host` checks the job

The command is `candidates/fine_tuning_job.py`. In "lora", the Trainer fine-tunes distilgpt2 on our source, and in
"small" it trains a Llama of 1.4M weights on the bytes of that. In "vision", a plain loop fine-tunes all of DINOv2 on
CIFAR-10, from the folder ANABRANCH_DATA. The sites run it under `anabranch host --no-check` and `anabranch join`.

One site first halves or doubles its rate for as long as the validation loss falls, with a seed of its own. A peer
runs all its variants with the first seed. The lowest test loss counts, unless another variant is 5% faster. Each site
has one core. The slow site sleeps for as long as its forward and backward passes have taken.

The start runs from the launch to the first step, and the end from the final weights to the last exit. That includes
the test loss. With --checked, the start leaves out the check, and the whole command includes it.
Ratios are medians over the seeds.
"""

import argparse
import gzip
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

import torch
import transformers

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from candidates import fine_tuning_job
from candidates.fine_tuning_job import ALONE, BATCHES, OURS, UNEQUAL, Run
from harness.commands import ANABRANCH, start_command, start_hosted, wait_for_commands
from harness.environments import install_flower, install_torchft
from harness.flower_site import host_flower
from harness.hosted_runs import Link, host_lighthouse
from harness.language_runs import cut_examples, read_files
from harness.results import Results
from harness.rig import add_rig_option
from harness.sites import Hosts, open_hosts

MODELS = {"lora": "distilbert/distilgpt2", "vision": "facebook/dinov2-small", "small": ""}
RATES = {"lora": 0.008, "vision": 1.25e-5, "small": 0.002}
STEPS = {"lora": 40, "vision": 40, "small": 120}
LENGTHS = {"lora": 32, "small": 128}
VARIANTS = {"DDP": ((16,), (32,)), "torchft": ((8, 4), (4, 1), (4, 0)), "Flower": ((8,), (4,), (2,))}
TEST_WINDOWS, PIXELS, TEST_IMAGES = 128, 56, 1000
_CLEARLY_FASTER = 1.05


def load_windows(run: Run) -> list[dict[str, torch.Tensor]]:
    """Return the training, validation and test examples, which are from different files."""

    def encode_bytes(text: str, **_: object) -> Any:
        return transformers.BatchEncoding({"input_ids": list(text.encode())})

    tokenizer = transformers.AutoTokenizer.from_pretrained(run.model) if run.model else encode_bytes
    files = read_files()
    training = [file for number, file in enumerate(files) if number % 10 > 1]
    parts = [(training, run.steps * BATCHES[run.task]), (files[::10], TEST_WINDOWS), (files[1::10], TEST_WINDOWS)]
    examples = [cut_examples(part, count, LENGTHS[run.task], tokenizer) for part, count in parts]
    return [{name: torch.tensor([each[name] for each in part]) for name in part[0]} for part in examples]


def load_images(run: Run) -> list[dict[str, torch.Tensor]]:
    path = Path(os.environ.get("ANABRANCH_DATA", "data"), "cifar10", "data_batch_1.bin.gz")
    if not path.exists():
        raise SystemExit(f"{path} is missing. Compress that file of CIFAR-10's binary version, or pass --tasks lora.")
    rows = torch.frombuffer(bytearray(gzip.decompress(path.read_bytes())), dtype=torch.uint8).view(-1, 3073)
    parts = [rows[2 * TEST_IMAGES :][: run.steps * BATCHES[run.task]], *rows[: 2 * TEST_IMAGES].chunk(2)]
    resize = partial(torch.nn.functional.interpolate, size=PIXELS, mode="bicubic")
    return [{"pixel_values": resize(x[:, 1:].view(-1, 3, 32, 32) / 58 - 2), "labels": x[:, 0].long()} for x in parts]


def prepare_command(run: Run, data: list[Any], folder: Path) -> list[str]:
    """Store the `data` in `folder`, and return the command of `run` without the number of its site."""
    if run.model:  # The hosts cannot download anything.
        transformers.AutoConfig.from_pretrained(run.model)
        weights = Path(transformers.utils.cached_file(run.model, "model.safetensors"))
        run = run._replace(model=str(weights.parent.resolve()))
    torch.save(data, folder / "data.pt")
    return [sys.executable, fine_tuning_job.__file__, json.dumps(run), str(folder / "data.pt")]


def start_sites(run: Run, hosts: Hosts, job: list[str], strategy: str, checks: list[float] | None) -> list[int]:
    """Start the command `job` at each site, and return the processes. The last host has any server."""
    if run.sites == ALONE:
        return [start_command(hosts, 0, [*job, "0"])]
    if run.sites == "torchft":
        hosts.start(1, "sites", partial(host_lighthouse, hosts, 2))
    elif run.sites == "Flower":
        hosts.start(1, "sites", partial(host_flower, hosts.coordinator, 2, run.steps // run.variant[0]))
    if run.sites in VARIANTS:
        return [start_command(hosts, 1 - site, [*job, str(site), hosts.coordinator]) for site in range(2)]
    return start_hosted(hosts, [[*job, "0"], [*job, "1"]], ["--strategy", strategy], checks)


def measure(run: Run, data: list[Any], link: Link, log: Path, strategy: str, is_checked: bool) -> dict[str, float]:
    count = 1 if run.sites == ALONE else 2
    with open_hosts(count, link.rig if count > 1 else None, link.mbit, link.delay_ms) as hosts:
        job = prepare_command(run, data, hosts.folder)
        launched = time.monotonic()
        checks = list[float]() if is_checked else None
        wait_for_commands(hosts, start_sites(run, hosts, job, strategy, checks))
        exited = time.monotonic()
        log.write_bytes((hosts.folder / "sites.log").read_bytes())
        sites = [json.loads(path.read_text(encoding="utf-8")) for path in sorted(hosts.folder.glob("?.json"))]
    log.with_suffix(".json").write_text(json.dumps(sites), encoding="utf-8")
    if len(sites) < count or (run.sites not in VARIANTS and sites[0]["scores"] != sites[-1]["scores"]):
        raise SystemExit(f"The sites of {run} have failed or differ. See {log}.")
    first = min(site["starts"][0] for site in sites)
    last = max(site["end"] for site in sites)
    times = {"start": first - launched, "steps": last - first, "end": exited - last, "command": exited - launched}
    if checks:
        times |= {"start": times["start"] - checks[0], "check": checks[0]}
    return {name: round(value, 4) for name, value in (sites[0]["scores"] | times).items()}


def predict(run: Run, data: list[Any], link: Link) -> dict[str, float]:
    """Return the speed-up of two sites' steps that `anabranch check` predicts, and the check's own seconds."""
    with tempfile.TemporaryDirectory() as folder:
        options = [f"--upload={link.mbit}Mbit/s", f"--latency={link.delay_ms}ms"] if link.rig else []
        command = [*ANABRANCH, "check", "--json", *options, "--", *prepare_command(run, data, Path(folder)), "0"]
        began = time.monotonic()
        output = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, check=True).stdout
    return {"speed-up": json.loads(output)["predictions"][0]["speedup"], "seconds": time.monotonic() - began}


def format_row(title: str, results: list[dict[str, float]], alone: list[dict[str, float]]) -> str:
    """Return the medians of the `results` of each seed, and their ratios to those of one site `alone`."""
    median = {name: statistics.median(each[name] for each in results) for name in results[0]}
    cells = [title, f"{median['loss']:.4f}", f"{median['accuracy']:.1%}" if "accuracy" in median else ""]
    cells += [f"{median[name]:.1f}" for name in ("start", "steps", "end")]
    for name in ("steps", "command"):
        ratios = sorted(one[name] / each[name] for one, each in zip(alone, results, strict=True))
        cells.append(f"{statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})")
    return f"| {' | '.join(cells)} |"


def measure_task(task: str, options: argparse.Namespace) -> list[str]:
    """Return the rows of the table for `task`."""
    recipe = Run(task, options.model or MODELS[task], options.steps or STEPS[task], options.rate or RATES[task])
    data = load_images(recipe) if task == "vision" else load_windows(recipe)
    link = Link(options.rig, options.mbit, options.delay_ms)
    results = Results(options.out / "commands.jsonl")

    def get(run: Run) -> dict[str, float]:
        key = str(run) if run.sites == ALONE else f"{run} with {options.strategy} at {link}"
        key += ", checked" if options.checked and run.sites != ALONE else ""
        log = options.out / f"{run.title}.log"
        return results.get(key, run.title, partial(measure, run, data, link, log, options.strategy, options.checked))

    def choose_variant(peer: str) -> Run:
        runs = [recipe._replace(seed=0, sites=peer, variant=variant) for variant in VARIANTS[peer]]
        if options.first_variant:
            return runs[0]
        longest = _CLEARLY_FASTER * min(get(run)["steps"] for run in runs)
        return min((run for run in runs if get(run)["steps"] <= longest), key=lambda run: get(run)["loss"])

    for factor in () if options.rate else (2, 0.5):
        while get(recipe)["loss"] > get(neighbor := recipe._replace(rate=recipe.rate * factor))["loss"]:
            recipe = neighbor
    kinds = [ALONE, OURS, *([UNEQUAL] if task == "lora" and not options.only_equal else [])]
    runs = [*(recipe._replace(sites=kind) for kind in kinds), *map(choose_variant, options.peers)]
    # The runs of a seed follow each other, because the machine's speed drifts.
    seeds = [{run.sites: get(run._replace(seed=seed)) for run in runs} for seed in range(options.seeds)]
    if not seeds:
        return []
    rows = []
    for run in runs:
        title = ", ".join(map(str, [f"{task} at {run.rate}", run.sites, *run.variant]))
        rows.append(format_row(title, [each[run.sites] for each in seeds], [each[ALONE] for each in seeds]))
    if options.check:
        check = results.get(f"{recipe} checked at {link}", f"{task}, check", partial(predict, runs[1], data, link))
        rows.append(f"| {task}, `check` | | | {check['seconds']:.1f} | | | {check['speed-up']:.2f} | |")
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_rig_option(parser)
    parser.add_argument("--out", type=Path, help="Directory for the results and the logs. Default: a temporary one.")
    parser.add_argument("--tasks", nargs="+", choices=list(MODELS), default=["lora", "vision"])
    parser.add_argument("--strategy", default="auto", help="That of `anabranch host`. Default: auto.")
    parser.add_argument("--peers", nargs="+", choices=list(VARIANTS), default=[])
    parser.add_argument("--first-variant", action="store_true", help="Run only the variant that sends least.")
    parser.add_argument("--model", help="Another pretrained model for one task.")
    parser.add_argument("--steps", type=int, help="For torchft and Flower, it must be a multiple of 8.")
    parser.add_argument("--rate", type=float, help="The learning rate, which is then not tuned.")
    parser.add_argument("--seeds", type=int, default=3, help="With 0, it only tunes, which needs no idle machine.")
    parser.add_argument("--only-equal", action="store_true", help="Leave out the runs with a slow site.")
    parser.add_argument("--no-check", dest="check", action="store_false", help="Leave out `anabranch check`.")
    parser.add_argument("--checked", action="store_true", help="Let `anabranch host` check each job.")
    parser.add_argument("--mbit", type=float, default=20)
    parser.add_argument("--delay-ms", type=float, default=50, help="One-way delay. Default: 50.")
    options = parser.parse_args()
    if "torchft" in options.peers and not options.rig:
        parser.error("On loopback, torchft's servers would listen on all of this machine's addresses. Add --rig.")
    installers = {"torchft": install_torchft, "Flower": install_flower}
    folders = [str(install()) for peer, install in installers.items() if peer in options.peers]
    sys.path += folders
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), *folders]))
    os.environ["OMP_NUM_THREADS"] = "1"
    torch.set_num_threads(1)
    options.out = options.out or Path(tempfile.mkdtemp(prefix="fine-tuning-"))
    options.out.mkdir(parents=True, exist_ok=True)
    rows = [row for task in options.tasks for row in measure_task(task, options)]
    link = Link(options.rig, options.mbit, options.delay_ms)
    ratios = "speed-up of the steps (range) | of the whole command (range)"
    print(f"\n| {link} | test loss | accuracy | start, s | steps, s | end, s | {ratios} |")
    print("|---|" + "---:|" * 7, *rows, sep="\n")


if __name__ == "__main__":
    main()
