"""Check that two Trainers with different kinds of data, and no tuning, learn as much as one with all the data.

    python benchmarks/sites/own_data.py [--rig]

distilgpt2 is fine-tuned with LoRA. One site has our source, and the other half as much of our manual. Both add only
`SpreadCallback("auto", ...)`. Every run takes the same steps, and the pooled one has the batches of both sites.
The exit code is 1 unless the sites beat each site alone on the pooled test set, and come within 3% of the pooled run.
"""

import argparse
import json
import sys
from functools import partial
from pathlib import Path

import peft
import transformers

from anabranch.integrations.transformers import SpreadCallback

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.language_runs import cut_examples, read_files
from harness.rig import add_rig_option
from harness.sites import Hosts, open_hosts, wait_until

KINDS = {"code": ("src", ".py"), "prose": ("docs", ".md")}
LENGTH, BATCH, TEST_WINDOWS = 32, 4, 64


def train(name: str, data: list, test: dict, hosts: Hosts, options: argparse.Namespace, *, is_site: bool) -> None:
    transformers.set_seed(options.seed)
    adapter = peft.LoraConfig(r=8, lora_alpha=16, fan_in_fan_out=True, task_type="CAUSAL_LM")
    model = peft.get_peft_model(transformers.AutoModelForCausalLM.from_pretrained(options.model), adapter)
    arguments = transformers.TrainingArguments(
        hosts.folder / name,
        per_device_train_batch_size=BATCH * (2 if name == "pooled" else 1),
        learning_rate=1e-3,
        save_strategy="no",
        use_cpu=True,
        seed=options.seed,
        **({"num_train_epochs": 1} if is_site else {"max_steps": options.steps}),
    )
    hosts.invite(name)
    callbacks = [SpreadCallback("auto", join=hosts.coordinator, min_sites=2)] if is_site else []
    trainer = transformers.Trainer(model, arguments, train_dataset=data, callbacks=callbacks)
    assert trainer.train().global_step == options.steps
    losses = [trainer.evaluate(windows)["eval_loss"] for windows in test.values()]
    (hosts.folder / f"{name}.json").write_text(json.dumps([*losses, sum(losses) / len(losses)]), encoding="utf-8")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_rig_option(parser)
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--steps", type=int, default=120)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    tokenizer = transformers.AutoTokenizer.from_pretrained(options.model)
    # The hosts cannot download anything.
    options.model = Path(transformers.utils.cached_file(options.model, "model.safetensors")).parent
    data, test = {}, {}
    for divisor, (kind, place) in enumerate(KINDS.items(), 1):
        files = read_files(*place)
        test[kind] = cut_examples(files[::10], TEST_WINDOWS, LENGTH, tokenizer)
        rest = [file for number, file in enumerate(files) if number % 10]
        data[kind] = cut_examples(rest, options.steps * BATCH // divisor, LENGTH, tokenizer)
    alone = {f"{kind}-alone": windows for kind, windows in data.items()} | {"pooled": data["code"] + 2 * data["prose"]}
    print("| test loss | code | prose | both |\n|---|---:|---:|---:|")
    losses = {}
    with open_hosts(2, options.rig, 20, 50, is_relayed=True) as hosts:
        hosts.start_coordinator()
        for runs in (data, alone):
            work = [partial(train, *run, test, hosts, options, is_site=runs is data) for run in runs.items()]
            for name, process in [(x, hosts.start(n % 2, x, work[n])) for n, x in enumerate(runs)]:
                wait_until(lambda process=process: hosts.poll(process) is not None, 3600)
                if not (path := hosts.folder / f"{name}.json").exists():
                    raise SystemExit((hosts.folder / f"{name}.log").read_text(encoding="utf-8"))
                row = json.loads(path.read_text(encoding="utf-8"))
                losses[name] = row[-1]
                print(f"| {'site with ' * (runs is data)}{name} |", *(f"{x:.3f} |" for x in row), flush=True)
    return int(losses["code"] >= min(losses["code-alone"], losses["prose-alone"], 1.03 * losses["pooled"]))


if __name__ == "__main__":
    sys.exit(main())
