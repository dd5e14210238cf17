"""Runs of a small language model on our source: with `fit`, and in a plain loop under DDP, torchft or Flower."""

import io
import math
import random
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel

import anabranch
from anabranch.job.exact_steps import ExactSteps
from anabranch.models.llama import Transformer, TransformerShape
from anabranch.optim.muon import orthogonalize
from harness.flower_site import join_flower
from harness.torchft_site import join_torchft

MODEL = "transformer:layers=5,hidden=128,heads=4,qk_norm=true,vocabulary=256,sequence_length=64"
SPLIT_MODEL = "transformer:layers=5,hidden=96,heads=3,qk_norm=true,vocabulary=256,sequence_length=64"
SMALL_MODEL = "transformer:layers=2,hidden=48,heads=3,qk_norm=true,vocabulary=256,sequence_length=32"
BETA_2, WEIGHT_DECAY = 0.99, 0.01
TEXT_COMMIT = "391d732e"
_FIXED_PART = 0.02
_ROOT = Path(__file__).resolve().parents[2]
Times = list[float]
"""The time at the end of each step, and then that at which the site has the final weights."""


@dataclass(frozen=True)
class Run:
    """One run with a complete schedule. For a peer, `strategy` is the built-in one with the same arithmetic.

    `momentum` is Muon's. With a `pace`, each step sleeps until it has taken that many seconds, as if on a GPU.

    If the run `is_split`, the sites divide `batch`, and `pace` is the time for all of it, of which 2% are fixed. The
    paced steps of the last site take `slowness` times as long.
    """

    model: str
    batch: int
    library: str
    strategy: str
    sites: int
    optimizer: str
    rate: float
    steps: int = 0
    seed: int = 0
    split: str = "test"
    held_out_tokens: int = 1 << 15
    momentum: float = 0.95
    pace: float = 0.0
    is_split: bool = False
    slowness: float = 1.0

    @property
    def site_batch(self) -> int:
        """The examples of each site, if all take equally many."""
        return self.batch // self.sites if self.is_split else self.batch

    def compute_pace(self, site: int, examples: int) -> float:
        """Return the seconds of a paced step of `site` on that many `examples`."""
        part = _FIXED_PART + (1 - _FIXED_PART) * examples / self.batch if self.is_split else 1
        return self.pace * part * (self.slowness if site == self.sites - 1 else 1)

    @property
    def shape(self) -> TransformerShape:
        return TransformerShape.parse(self.model)

    @property
    def weights(self) -> int:
        return _count_weights(self.model)

    def get_option(self, name: str, default: float = 0) -> float:
        words = self.strategy.split()
        return float(words[words.index(f"--{name}") + 1]) if f"--{name}" in words else default


@cache
def _count_weights(model: str) -> int:
    return sum(p.numel() for p in Transformer(TransformerShape.parse(model)).parameters())


@cache
def read_files(folder: str = "src", suffix: str = ".py") -> list[bytes]:
    try:
        archive = subprocess.run(["git", "archive", TEXT_COMMIT, folder], cwd=_ROOT, capture_output=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        print(
            f"Git lacks the commit {TEXT_COMMIT}, so the text is today's source. Losses will differ.", file=sys.stderr
        )
        return [path.read_bytes() for path in sorted((_ROOT / folder).rglob(f"*{suffix}"))]
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        return [files.extractfile(name).read() for name in sorted(files.getnames()) if name.endswith(suffix)]


def cut_examples(files: list[bytes], count: int, length: int, tokenizer: Any) -> list[dict[str, list[int]]]:
    """Return `count` examples of `length` tokens for the Trainer, which do not overlap."""
    ids = [token for file in files for token in tokenizer(file.decode(), verbose=False).input_ids]
    starts = random.Random(0).sample(range(0, len(ids) - length, length), count)
    return [dict.fromkeys(("input_ids", "labels"), ids[start : start + length]) for start in starts]


@cache
def load_text(split: str) -> Tensor:
    """Return the bytes of the "train", "validation" or "test" files. Each of the last two has one file in twenty."""
    splits = {0: "validation", 10: "test"}
    files = [text for number, text in enumerate(read_files()) if splits.get(number % 20, "train") == split]
    return torch.frombuffer(bytearray(b"".join(files)), dtype=torch.uint8)


def cut_windows(split: str, length: int) -> Tensor:
    text = load_text(split)
    return text[: len(text) // length * length].view(-1, length)


def sample_held_out(run: Run) -> Tensor:
    windows = cut_windows(run.split, run.shape.sequence_length)
    return windows[np.linspace(0, len(windows) - 1, run.held_out_tokens // windows.shape[1]).astype(int)]


class _Clock(anabranch.Callback):
    """Notes the times, and makes each step of `site` last its pace from its forward pass. Rounds add to that."""

    def __init__(self, run: Run, site: int) -> None:
        self.times: Times = []
        self.losses = list[float]()
        self._run, self._site, self._began, self._hook = run, site, math.inf, None
        self._round_ended = math.inf
        self._optimizer_seconds = 0.0

    def on_step(self, _: str, step: Any) -> None:
        self.losses.append(float(step.loss))
        self._optimizer_seconds = max(0, time.monotonic() - self._round_ended)
        self._round_ended = math.inf
        if self._run.pace:
            self._sleep(step.examples)
            self._hook = nn.modules.module.register_module_forward_pre_hook(self._begin_step)
        self.times.append(time.monotonic())

    def _sleep(self, examples: int) -> None:
        pace = self._run.compute_pace(self._site, examples)
        time.sleep(min(max(0, self._began + pace - time.monotonic()), pace))
        self._began = -math.inf

    def pace_gradients(self) -> None:
        """In this process, sleep before the round of an exact step, which the pace would otherwise hide.

        The pace includes the optimizer, as at one site. That runs after the round, and so shortens the next sleep.
        """
        average = ExactSteps.average

        def sleep_and_average(steps: ExactSteps, own: Any) -> Any:
            self._sleep(own.examples)
            result = average(steps, own)
            self._round_ended = time.monotonic()
            return result

        ExactSteps.average = sleep_and_average

    def _begin_step(self, *_: object) -> None:
        self._began = time.monotonic() - self._optimizer_seconds
        self._hook.remove()

    def on_task_end(self, _: str) -> None:
        self.times.append(time.monotonic())


def train_with_fit(run: Run, number: int = 0, **placement: Any) -> tuple[float, Times, list[float]]:
    """Return the held-out loss, and the time and the loss of each step of the site with that `number`."""
    clock = _Clock(run, number)
    if run.pace and "join" in placement:
        clock.pace_gradients()
    result = anabranch.fit(
        run.model,
        load_text("train").numpy(),
        test=sample_held_out(run).flatten().numpy(),
        strategy=f"{run.strategy} --beta2 {BETA_2}" + f" --muon-momentum {run.momentum}" * (run.optimizer == "muon"),
        optimizer=run.optimizer,
        learning_rate=run.rate,
        weight_decay=WEIGHT_DECAY,
        decay="weights",
        schedule="wsd",
        warm_up_steps=run.steps // 20,
        clip_norm=1,
        max_steps=run.steps,
        batch_size=None if run.is_split and number else run.batch,  # A later site names none, and so gets a share.
        seed=run.seed,
        threads=1,
        progress=False,
        callbacks=clock,
        **placement,
    )
    return result.test_loss, clock.times, clock.losses


class Muon(torch.optim.Optimizer):
    """torch's Muon, but with our iteration in float32. Its own in bfloat16 would slow the peers on most CPUs."""

    def __init__(self, matrices: list[nn.Parameter], rate: float, momentum: float) -> None:
        super().__init__(matrices, {"lr": rate, "momentum": momentum})

    @torch.no_grad()
    def step(self) -> None:
        rate, beta = self.param_groups[0]["lr"], self.param_groups[0]["momentum"]
        for matrix in self.param_groups[0]["params"]:
            momentum = self.state[matrix].setdefault("momentum", torch.zeros_like(matrix)).lerp_(matrix.grad, 1 - beta)
            update = orthogonalize(matrix.grad.lerp(momentum, beta))
            matrix.mul_(1 - rate * WEIGHT_DECAY).add_(update, alpha=-0.2 * math.sqrt(max(matrix.shape)) * rate)


def _make_optimizers(model: Transformer, run: Run) -> list[torch.optim.Optimizer]:
    hidden = [p for p in model.model.layers.parameters() if p.ndim == 2 and run.optimizer == "muon"]
    others = [p for p in model.parameters() if not any(p is matrix for matrix in hidden)]
    groups = [
        {"params": [p for p in others if p.ndim == 2], "weight_decay": WEIGHT_DECAY},
        {"params": [p for p in others if p.ndim < 2], "weight_decay": 0.0},
    ]
    adamw = torch.optim.AdamW(groups, run.rate, (0.9, BETA_2), fused=True)
    return [Muon(hidden, run.rate, run.momentum), adamw] if hidden else [adamw]


def _iter_rate_factors(steps: int) -> Iterator[float]:
    warm_up = steps // 20
    for step in range(steps):
        yield step / warm_up if step < warm_up else min(1, (steps - step) / (0.2 * (steps - warm_up)))


def train_with_peer(run: Run, site: int, address: str) -> tuple[float, Times, list[float]]:
    """Like `train_with_fit`, as one site. `address` is that of DDP's first rank, or of the peer's server."""
    torch.manual_seed(run.seed)
    model = wrapped = Transformer(run.shape)
    optimizers, times, losses = _make_optimizers(model, run), [], []
    windows = cut_windows("train", run.shape.sequence_length)[site :: run.sites]
    order = torch.cat([torch.randperm(len(windows)) for _ in range(1 + run.steps * run.site_batch // len(windows))])
    schedule = zip(_iter_rate_factors(run.steps), order.split(run.site_batch), strict=False)

    def train(steps: int) -> None:
        if len(times) == run.steps:  # These are the final weights.
            times.append(time.monotonic())
        for factor, rows in islice(schedule, steps):
            tokens = windows[rows].long()
            model.zero_grad()
            (loss := wrapped(tokens, tokens)["loss"]).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1)
            for optimizer in optimizers:
                for group in optimizer.param_groups:
                    group["lr"] = factor * run.rate
                optimizer.step()
            losses.append(loss.item())
            times.append(time.monotonic())

    with ExitStack() as stack:
        if run.library == "DDP":
            dist.init_process_group("gloo", f"tcp://{address}", rank=site, world_size=run.sites)
            wrapped = DistributedDataParallel(model, gradient_as_bucket_view=True, bucket_cap_mb=1)
            wrapped.register_comm_hook(None, fp16_compress_hook)
        elif run.library == "torchft":
            options = {name: run.get_option(name) for name in ("outer-learning-rate", "outer-momentum", "delay")}
            job = join_torchft(
                model,
                optimizers[-1],  # torchft counts the steps of one optimizer, so that one steps last.
                int(run.get_option("every")),
                f"http://{address}",
                str(site),
                run.sites,
                outer=(options["outer-learning-rate"], options["outer-momentum"]),
                delay=int(options["delay"]),
            )
            stack.enter_context(job)
        if run.library == "Flower":
            join_flower(address, model, lambda: train(int(run.get_option("every"))))
        else:
            train(run.steps)
            times.append(times[-1])
        with torch.no_grad():
            batches = sample_held_out(run).long().split(run.batch)
            loss = sum(float(model(x, x)["loss"]) * len(x) for x in batches) / sum(map(len, batches))
    return loss, times, losses
