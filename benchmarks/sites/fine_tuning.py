"""Measure in whole runs how much sooner a user's script fine-tunes a pretrained model on two sites than on one.

    python benchmarks/sites/fine_tuning.py --rig --out FOLDER    # as root; 40 minutes; continues if it is stopped
    python benchmarks/sites/fine_tuning.py --rig --tasks lora --seeds 1 --rate 0.004    # without tuning

In "lora", the Trainer fine-tunes distilgpt2 on our source. In "vision", a plain loop fine-tunes all of DINOv2 on
CIFAR-10, from the folder ANABRANCH_DATA. A site's script differs only in Anabranch's lines, with `split_batches=True`.

One site first halves or doubles its rate for as long as the validation loss falls, with a seed of its own. Each site
has one core, and they connect through the relay. The slow site sleeps for as long as its forward and backward passes
have taken. A time runs from the first step to the final weights, and ratios are medians over the seeds.
The README's chart is FOLDER/lora.png.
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
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import peft
import torch
import transformers
from torch.utils.data import DataLoader, RandomSampler, TensorDataset

import anabranch
from anabranch.integrations.transformers import SpreadCallback
from anabranch.utils.plotting import BLUE, REFERENCE_COLOR, styled_figure

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.hosted_runs import Link
from harness.language_runs import cut_examples, read_files
from harness.results import Results
from harness.rig import add_rig_option
from harness.sites import Hosts, open_hosts, wait_until

MODELS = {"lora": "distilbert/distilgpt2", "vision": "facebook/dinov2-small"}
RATES = {"lora": 0.008, "vision": 1.25e-5}
STEPS = {"lora": 40, "vision": 40}
SLOWNESS = {"one site": (1,), "two sites": (1, 1), "two sites, one of half the speed": (1, 2)}
TEXT_BATCH, LENGTH, TEST_WINDOWS = 16, 32, 128
IMAGE_BATCH, PIXELS, TEST_IMAGES = 64, 56, 1000
_TUNING_SEED = 100
_WINDOW = 8
_AS_COMMAND = "--as-command"


class Run(NamedTuple):
    task: str
    model: str
    steps: int
    rate: float
    seed: int = _TUNING_SEED
    sites: str = "one site"

    @property
    def title(self) -> str:
        return f"{self.task}, rate {self.rate}, seed {self.seed}, {self.sites}"


class Clock(transformers.TrainerCallback):
    """The start and the loss of each step, and the seconds of its passes, which `slowness` prolongs."""

    def __init__(self, slowness: float) -> None:
        self._slowness = slowness
        self.starts = list[float]()
        self.passes = list[float]()
        self.losses = list[float]()

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        self.starts.append(time.monotonic())

    def on_pre_optimizer_step(self, *_: Any, **__: Any) -> None:
        time.sleep((self._slowness - 1) * (time.monotonic() - self.starts[-1]))
        self.passes.append(time.monotonic() - self.starts[-1])

    def note_loss(self, module: torch.nn.Module, _: Any, output: Any) -> None:
        if module.training and len(self.losses) < len(self.starts):
            self.losses.append(output.loss.item())


def load_windows(run: Run) -> list[Any]:
    """Return the training, validation and test examples, which are from different files."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(run.model)
    files = read_files()
    training = [file for number, file in enumerate(files) if number % 10 > 1]
    parts = [(training, run.steps * TEXT_BATCH), (files[::10], TEST_WINDOWS), (files[1::10], TEST_WINDOWS)]
    return [cut_examples(part, count, LENGTH, tokenizer) for part, count in parts]


def load_images(run: Run) -> list[Any]:
    path = Path(os.environ.get("ANABRANCH_DATA", "data"), "cifar10", "data_batch_1.bin.gz")
    if not path.exists():
        raise SystemExit(f"{path} is missing. Compress that file of CIFAR-10's binary version, or pass --tasks lora.")
    rows = torch.frombuffer(bytearray(gzip.decompress(path.read_bytes())), dtype=torch.uint8).view(-1, 3073)
    parts = [rows[2 * TEST_IMAGES :][: run.steps * IMAGE_BATCH], *rows[: 2 * TEST_IMAGES].chunk(2)]
    resize = partial(torch.nn.functional.interpolate, size=PIXELS, mode="bicubic")
    return [TensorDataset(resize(x[:, 1:].view(-1, 3, 32, 32) / 58 - 2), x[:, 0].long()) for x in parts]


def train_lora(run: Run, data: Any, test: Any, clock: Clock, site: dict[str, Any] | None) -> dict[str, float]:
    adapter = peft.LoraConfig(r=8, lora_alpha=16, fan_in_fan_out=True, task_type="CAUSAL_LM")
    model = peft.get_peft_model(transformers.AutoModelForCausalLM.from_pretrained(run.model), adapter)
    arguments = transformers.TrainingArguments(
        per_device_train_batch_size=TEXT_BATCH,
        num_train_epochs=1,
        learning_rate=run.rate,
        warmup_steps=run.steps // 10,
        logging_steps=10,
        save_strategy="no",
        use_cpu=True,
        seed=run.seed,
    )
    model.register_forward_hook(clock.note_loss)
    trainer = transformers.Trainer(model, arguments, train_dataset=data, callbacks=[clock])
    if site is not None:
        trainer.add_callback(SpreadCallback(split_batches=True, **site))
    assert trainer.train().global_step == run.steps
    return {"end": time.monotonic(), "loss": trainer.evaluate(test)["eval_loss"]}


def train_vision(run: Run, data: Any, test: Any, clock: Clock, site: dict[str, Any] | None) -> dict[str, float]:
    model = transformers.AutoModelForImageClassification.from_pretrained(run.model, num_labels=10).train()
    groups = [{"params": model.base_model.parameters()}, {"params": model.classifier.parameters(), "lr": 0.003}]
    optimizer = torch.optim.AdamW(groups, run.rate, fused=True)
    scheduler = transformers.get_linear_schedule_with_warmup(optimizer, run.steps // 10, run.steps)
    # With a generator of its own, the sampler has the same order without Anabranch.
    loader = DataLoader(
        data, IMAGE_BATCH, sampler=RandomSampler(data, generator=torch.Generator().manual_seed(run.seed))
    )
    if site is not None:
        replica = anabranch.spread(model, optimizer, steps=run.steps, scheduler=scheduler, split_batches=True, **site)
        loader = replica.prepare(loader)
    for images, labels in loader:
        clock.on_step_begin()
        optimizer.zero_grad()
        model(images, labels=labels).loss.backward()
        optimizer.step()
        scheduler.step()
    if site is not None:
        replica.finish()
    end = time.monotonic()
    images, labels = test.tensors
    with torch.no_grad():
        logits = torch.cat([model.eval()(part).logits for part in images.split(IMAGE_BATCH)])
    loss = torch.nn.functional.cross_entropy(logits, labels).item()
    return {"end": end, "loss": loss, "accuracy": (logits.argmax(1) == labels).float().mean().item()}


def train_site(run: Run, number: int, data: list[Any], hosts: Hosts) -> None:
    is_tuning = run.seed == _TUNING_SEED
    if not is_tuning:
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, {cores[number % len(cores)]})
    os.chdir(hosts.folder)
    hosts.invite(str(number))
    transformers.set_seed(run.seed)
    slowness = SLOWNESS[run.sites]
    site = {"join": hosts.coordinator, "start_sites": len(slowness)} if len(slowness) > 1 else None
    clock = Clock(slowness[number])
    train = train_lora if run.task == "lora" else train_vision
    launched = time.monotonic()
    result = train(run, data[0], data[1 if is_tuning else 2], clock, site)
    print(
        f"Seconds of each step at site {number}:",
        *(f"{b - a:.2f}" for a, b in pairwise([*clock.starts, result["end"]])),
    )
    result |= {"start": clock.starts[0], "start-up": clock.starts[0] - launched}
    Path(f"steps-{number}.json").write_text(json.dumps(vars(clock)), encoding="utf-8")
    Path(f"{number}.json").write_text(json.dumps(result), encoding="utf-8")


def measure(run: Run, data: list[Any], link: Link, log: Path) -> dict[str, float]:
    sites = len(SLOWNESS[run.sites])
    # The hosts cannot download anything.
    transformers.AutoConfig.from_pretrained(run.model)
    run = run._replace(model=str(Path(transformers.utils.cached_file(run.model, "model.safetensors")).parent.resolve()))
    with open_hosts(sites, link.rig if sites > 1 else None, link.mbit, link.delay_ms, is_relayed=True) as hosts:
        if sites > 1:
            hosts.start_coordinator()
        for process in [hosts.start(x, "sites", partial(train_site, run, x, data, hosts)) for x in range(sites)]:
            wait_until(lambda process=process: time.sleep(0.3) or hosts.poll(process) is not None, 3600)
        log.write_bytes((hosts.folder / "sites.log").read_bytes())
        results = [json.loads(path.read_text(encoding="utf-8")) for path in hosts.folder.glob("?.json")]
        steps = [json.loads(path.read_text(encoding="utf-8")) for path in sorted(hosts.folder.glob("steps-?.json"))]
        log.with_suffix(".json").write_text(json.dumps(steps), encoding="utf-8")
    if len(results) < sites or len({each["loss"] for each in results}) > 1:
        raise SystemExit(f"The sites of {run} have failed or differ. See {log}.")
    seconds = max(each.pop("end") for each in results) - min(each.pop("start") for each in results)
    return {name: round(value, 4) for name, value in (results[0] | {"seconds": seconds}).items()}


def predict(run: Run, link: Link) -> dict[str, float]:
    """Return the speed-up of two sites that `anabranch check` predicts from one core, and the check's own seconds."""
    with tempfile.TemporaryDirectory() as folder:
        options = ["--json", f"--upload={link.mbit}Mbit/s", f"--latency={link.delay_ms}ms"]
        command = [sys.executable, "-m", "anabranch", "check", *options, "--", sys.executable, __file__]
        command += [_AS_COMMAND, json.dumps(run)]
        began = time.monotonic()
        output = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, check=True).stdout
    return {"speed-up": json.loads(output)["predictions"][0]["speedup"], "seconds": time.monotonic() - began}


def train_as_command(run: Run) -> None:
    """Train as the command of `predict`."""
    data = (load_windows if run.task == "lora" else load_images)(run)[0]
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    (train_lora if run.task == "lora" else train_vision)(run, data, None, Clock(1), {})


def draw(results: dict[Run, dict[str, float]], folder: Path) -> None:
    """Draw the training loss of these runs against time, from the files beside their logs in `folder`."""
    with styled_figure(6.4, 2.6) as figure:
        axes = figure.subplots()
        for (run, result), color in zip(results.items(), (REFERENCE_COLOR, BLUE), strict=True):
            sites = json.loads((folder / f"{run.title}.json").read_text(encoding="utf-8"))
            first, *later = sites[0]["starts"]
            ends = [*(start - first for start in later), result["seconds"]]
            losses = [statistics.fmean(step) for step in zip(*(site["losses"] for site in sites), strict=True)]
            smooth = [statistics.fmean(losses[max(0, end - _WINDOW) : end]) for end in range(1, len(losses) + 1)]
            axes.plot(ends, smooth, color=color, linewidth=2, marker="o", markevery=[-1])
            label = f"{run.sites}: {result['seconds']:.0f} s"
            axes.annotate(label, (ends[-1], smooth[-1]), (0, -19), textcoords="offset points", color=color, ha="center")
        axes.margins(0.1, 0.15)
        axes.set(xlabel="seconds from the first step", ylabel=f"training loss, mean of {_WINDOW} steps", xlim=0)
        figure.savefig(folder / "lora.png", dpi=120)


def measure_task(task: str, options: argparse.Namespace) -> list[str]:
    """Return the rows of the table for `task`."""
    recipe = Run(task, options.model or MODELS[task], options.steps or STEPS[task], options.rate or RATES[task])
    data = load_windows(recipe) if task == "lora" else load_images(recipe)
    link = Link(options.rig, options.mbit, options.delay_ms)
    results = Results(options.out / "fine_tuning.jsonl")

    def get(run: Run) -> dict[str, float]:
        key = str(run) if run.sites == "one site" else f"{run} at {link}"
        return results.get(key, run.title, partial(measure, run, data, link, options.out / f"{run.title}.log"))

    for factor in () if options.rate else (2, 0.5):
        while get(recipe)["loss"] > get(neighbor := recipe._replace(rate=recipe.rate * factor))["loss"]:
            recipe = neighbor
    kinds = list(SLOWNESS)[: None if task == "lora" and not options.only_equal else 2]
    # The runs of a seed follow each other, because the machine's speed drifts.
    seeds = [{x: get(recipe._replace(seed=seed, sites=x)) for x in kinds} for seed in range(options.seeds)]
    if task == "lora" and seeds:
        ranked = sorted(seeds, key=lambda runs: runs["one site"]["seconds"] / runs["two sites"]["seconds"])
        middle = ranked[len(ranked) // 2]
        draw({recipe._replace(seed=seeds.index(middle), sites=x): middle[x] for x in kinds[:2]}, options.out)
    rows = []
    for kind in kinds if seeds else ():
        median = {name: statistics.median(runs[kind][name] for runs in seeds) for name in seeds[0][kind]}
        ratios = sorted(runs["one site"]["seconds"] / runs[kind]["seconds"] for runs in seeds)
        accuracy = f"{median['accuracy']:.1%}" if "accuracy" in median else ""
        rows.append(
            f"| {task} at {recipe.rate}, {kind} | {median['loss']:.3f} | {accuracy} | {median['start-up']:.1f} | "
            f"{median['seconds']:.1f} | {statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f}) |"
        )
    if seeds:
        check = results.get(f"{recipe} checked at {link}", f"{task}, check", partial(predict, recipe, link))
        rows.append(f"| {task}, two sites by `check` | | | | {check['seconds']:.1f} | {check['speed-up']:.2f} |")
    return rows


def main() -> None:
    torch.set_num_threads(1)
    if sys.argv[1:2] == [_AS_COMMAND]:
        train_as_command(Run(*json.loads(sys.argv[2])))
        return
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_rig_option(parser)
    parser.add_argument("--out", type=Path, help="Directory for the results and the logs. Default: a temporary one.")
    parser.add_argument("--tasks", nargs="+", choices=list(MODELS), default=list(MODELS))
    parser.add_argument("--model", help="Another pretrained model for one task.")
    parser.add_argument("--steps", type=int)
    parser.add_argument("--rate", type=float, help="The learning rate, which is then not tuned.")
    parser.add_argument("--seeds", type=int, default=3, help="With 0, it only tunes, which needs no idle machine.")
    parser.add_argument("--only-equal", action="store_true", help="Leave out the runs with a slow site.")
    parser.add_argument("--mbit", type=float, default=20)
    parser.add_argument("--delay-ms", type=float, default=50, help="One-way delay. Default: 50.")
    options = parser.parse_args()
    options.out = options.out or Path(tempfile.mkdtemp(prefix="fine-tuning-"))
    options.out.mkdir(parents=True, exist_ok=True)
    rows = [row for task in options.tasks for row in measure_task(task, options)]
    link = Link(options.rig, options.mbit, options.delay_ms)
    print(f"\n| {link} | test loss | accuracy | start-up, s | seconds | ends sooner by (range) |")
    print("|---|" + "---:|" * 5, *rows, sep="\n")


if __name__ == "__main__":
    main()
