"""Loops that skip, poll, fail and restart at random, as sites that are threads. All must end alike, and soon.

python tests/integrations/random_loops.py --seeds 200     # many seeds, on all cores
python tests/integrations/random_loops.py --first 17      # replay one, and print its loop
python tests/integrations/random_loops.py --seeds 44 --losses    # compare each kind of loss with the plain loop
"""

import argparse
import math
import multiprocessing
import os
import random
import sys
import tempfile
import time
import traceback
import warnings
from collections import Counter
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain, repeat
from pathlib import Path
from unittest import mock

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "support"))

import torch
from random_losses import DIVIDED_BY_LOOP, LOSSES
from site_threads import Crash, RelayCoordinator, flatten, make_model, start, wait_until
from time_limits import scale_timeout
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

import anabranch
from anabranch.errors import UsageError
from anabranch.feed import notes
from anabranch.hosted.measurements import Measurements
from anabranch.launcher.check import run_check
from anabranch.utils.notices import Notice

ROWS = torch.randn(120, 8, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
BATCH = 12
NAMES = ("east", "west", "north")
EXACT = "allreduce"
READABLE = {"mean", "idle first loss", "sum of means", "masked mean"}
OPTIMIZERS = {
    "adamw": lambda parameters: torch.optim.AdamW(parameters, 0.01),
    "sgd": lambda parameters: torch.optim.SGD(parameters, 0.05, momentum=0.9),
    "rmsprop": lambda parameters: torch.optim.RMSprop(parameters, 0.01, momentum=0.5),
}


class EverySetting(lr_scheduler.LRScheduler):
    """A scheduler that moves all numbers of a group."""

    def get_lr(self):
        wave = 0.05 * math.sin(self.last_epoch)
        for group in self.optimizer.param_groups:
            values = {"betas": (0.8 + wave, 0.9 - wave), "eps": 0.1 + wave, "alpha": 0.9 + wave}
            values |= {"weight_decay": 0.1 + wave, "momentum": 0.7 + wave, "dampening": 0.1 + wave}
            group.update({key: x for key, x in values.items() if key in group})
        return [rate * (1 + wave) for rate in self.base_lrs]


SCHEDULERS = {
    "none": lambda _: None,
    "one cycle": lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.05, total_steps=100),
    "every setting": EverySetting,
}


@dataclass
class Loop:
    """A script. Each of its `events` is a kind, a site's name or "all", and the step at which it happens once."""

    sites: int = 2
    strategy: str = EXACT
    has_epochs: bool = True
    splits: bool = True
    length: int = 5  # batches in an epoch
    epochs: int = 2
    accumulate: int = 1
    goes_by_index: bool = True
    clips: bool = True
    optimizer: str = "adamw"
    scheduler: str = "none"
    loss: str = "mean"
    events: list = field(default_factory=list)

    @property
    def steps(self):
        return self.epochs * math.ceil(self.length / self.accumulate)


def draw_loop(seed):
    rng = random.Random(seed)
    strategy = rng.choice([EXACT] * 6 + [f"auto --every 2 --fragments 1 --delay {delay}" for delay in (0, 1)])
    loop = Loop(rng.choice([2, 2, 3]), strategy, rng.random() < 0.7, rng.random() < 0.85)
    loop.length, loop.epochs, loop.accumulate = rng.randint(5, 9), rng.randint(3, 4), rng.choice([1, 1, 2, 3])
    loop.goes_by_index, loop.clips = rng.random() < 0.6, rng.random() < 0.7
    loop.optimizer, loop.scheduler = rng.choice(list(OPTIMIZERS)), rng.choice(list(SCHEDULERS))
    kinds = ["skip batch", "skip batch", "skip last batch", "mean", "crash"]
    if loop.clips:
        kinds += ["skip update", "skip update", "crash before update", "not finite"]
    for _ in range(rng.randint(1, 5)):
        kind = rng.choice(kinds)
        # A site that returns needs a few steps of the others.
        step = rng.randrange(1, max(2, loop.steps // 2 - 2)) if "crash" in kind else rng.randrange(loop.steps)
        where = "all" if kind == "not finite" or rng.random() < 0.25 else rng.choice(NAMES[: loop.sites])
        loop.events.append((kind, where, step))
    loop.loss = rng.choice(list(LOSSES))
    return loop


def draw_steady_loop(seed):
    """Return a loop without events whose sites should get the plain loop's weights. The seeds go through the losses."""
    loss = list(LOSSES)[seed % len(LOSSES)]
    loop = replace(draw_loop(seed), strategy=EXACT, has_epochs=True, splits=True, events=[], loss=loss)
    # Sites know only their own denominators, which is not enough for several microbatches.
    return replace(loop, accumulate=1) if loss == "masked mean" else replace(loop, length=6)


def compute_loss(model, x):
    return nn.functional.mse_loss(model(x[:, :6]), x[:, 6:].abs())


class Script:
    """One site's runs of `loop`. Without `options`, it runs without Anabranch."""

    def __init__(self, loop, name, options=None):
        self.loop, self.name, self.options = loop, name, options
        self.pending = Counter((kind, step) for kind, where, step in loop.events if where in (name, "all"))
        self.means, self.batches, self.steps, self.replica = [], [], 0, None

    def is_due(self, kind):
        key = (kind, self.step)
        self.pending[key] -= 1
        return self.pending[key] >= 0

    def run(self):
        while True:
            try:
                return self.run_once()
            except Crash:
                continue

    def run_once(self):
        loop = self.loop
        self.model = make_model()
        self.optimizer = OPTIMIZERS[loop.optimizer](self.model.parameters())
        self.scheduler = SCHEDULERS[loop.scheduler](self.optimizer)
        loader = DataLoader(ROWS[: BATCH * loop.length], BATCH)
        if self.options is None:
            for _ in range(loop.epochs):
                self.train(loader, loop.length)
            return self
        options = self.options | {"scheduler": self.scheduler, "steps": None if loop.has_epochs else loop.steps}
        with anabranch.spread(self.model, self.optimizer, loop.strategy, **options) as self.replica:
            if not loop.has_epochs:
                self.train(self.replica.batches(loader), 0)
                return self
            loader = self.replica.prepare(loader)
            for _ in range(loop.epochs):
                self.train(loader, loop.length)
                self.means.append(self.replica.mean(NAMES.index(self.name)))
        return self

    def train(self, batches, length):
        loop, replica, optimizer = self.loop, self.replica, self.optimizer
        optimizer.zero_grad()
        count = 0
        examples = 0
        for index, x in enumerate(batches):
            self.step = replica.steps if replica else self.steps
            if self.is_due("crash"):
                raise Crash
            if self.is_due("mean") and replica:
                replica.mean(1.0)
            is_last = (index + 1 if loop.goes_by_index else count + 1) % loop.accumulate == 0 or index + 1 == length
            if self.is_due("skip batch") or (is_last and self.is_due("skip last batch")):
                continue
            count += 1
            self.batches.append(x)
            is_bad = is_last and ("not finite", "all", self.step) in loop.events  # also if the step is taken again
            LOSSES[loop.loss](self.model, x * (math.nan if is_bad else 1), self.step)
            examples += len(x)
            if is_last:
                for parameter in self.model.parameters() if loop.loss == DIVIDED_BY_LOOP else ():
                    parameter.grad /= examples
                examples = 0
                self.update()
                optimizer.zero_grad()

    def update(self):
        self.steps += 1
        if self.loop.clips:
            if self.replica:
                self.replica.average_gradients()
            norm = nn.utils.clip_grad_norm_(self.model.parameters(), 0.5)
            if self.is_due("crash before update"):
                raise Crash
            if self.is_due("skip update") or not norm.isfinite():
                return
        self.optimizer.step()
        if self.scheduler:
            self.scheduler.step()


def run_job(loop, folder, **options):
    """Return the finished `Script` of each site, the oldest first. `options` are those of some sites, by name."""
    relay = RelayCoordinator(folder)
    futures = []
    try:
        for name in NAMES[: loop.sites]:
            own = {"min_sites": loop.sites, "split_batches": loop.splits, "out": Path(folder, "out")}
            own |= {"store": relay.address, **relay.invite(name), **options.get(name, {})}
            futures.append(start(Script(loop, name, own).run))
            with relay.watch() as hub:
                wait_until(lambda: len(hub.job.members) == len(futures) or hub.job.last or futures[-1].done())
        wait_until(lambda: all(x.done() for x in futures) or any(x.done() and x.exception() for x in futures), 40)
        return [future.result() for future in sorted(futures, key=lambda x: not x.done())]
    finally:
        relay.stop()


def check_alike(scripts):
    first, *others = scripts
    for other in others:
        assert other.replica.steps == first.replica.steps
        assert torch.equal(flatten(other.model), flatten(first.model))
        if first.loop.strategy == EXACT:
            states = (each.optimizer.state_dict()["state"] for each in (other, first))
            torch.testing.assert_close(*states, rtol=0, atol=0)
    assert flatten(first.model).isfinite().all()


def check_seed(seed, folder):
    # Any wait that only its limit ends would take longer than the job may.
    with mock.patch.dict(os.environ, ANABRANCH_JOIN_SECONDS=str(scale_timeout(200))):
        loop = draw_loop(seed)
        is_doubtful = loop.splits and (loop.loss not in READABLE or loop.loss == "masked mean")
        declared = {"loss_reduction": "mean"} if is_doubtful else {}  # The job would otherwise be refused.
        check_alike(run_job(loop, folder, **dict.fromkeys(NAMES, declared)))


def check_loss(seed, folder, *, is_checked):
    """Assert that the sites get the plain loop's weights. Unchecked ones may be refused before any update."""
    loop = draw_steady_loop(seed)
    known = repeat(Measurements())
    if is_checked:
        report = run_check([sys.executable, __file__, "--run", str(seed)], times_steps=False, allows_other_steps=False)
        assert report.verdict == "same", report
        known = chain([Measurements.parse(report.measurements)], known)  # Only the first site gets it.
    with (
        mock.patch.object(notes, "read_checked", side_effect=known),
        warnings.catch_warnings(record=True, action="ignore") as notices,
    ):
        warnings.simplefilter("always", Notice)
        try:
            scripts = run_job(loop, folder)
        except UsageError as error:
            is_refused = "cannot be sure" in str(error) and "loss_reduction" in str(error)
            assert is_refused and not is_checked and loop.loss not in READABLE, error  # noqa: PT017, PT018
            assert not list(Path(folder, "out").glob("*/checkpoint-[1-9]*"))
            return
    check_alike(scripts)
    assert not (is_checked and notices), [str(each.message) for each in notices]
    plain = Script(loop, "plain").run()
    torch.testing.assert_close(flatten(scripts[0].model), flatten(plain.model), rtol=0, atol=1e-9)


def check_both_ways(seed, folder):
    for is_checked in (False, True):
        check_loss(seed, Path(tempfile.mkdtemp(dir=folder)), is_checked=is_checked)


def describe_failure(seed, check=check_seed):
    torch.set_num_threads(1)
    began = time.monotonic()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        try:
            check(seed, folder)
        except Exception:
            return f"Seed {seed} after {time.monotonic() - began:.0f} s: {draw_loop(seed)}\n{traceback.format_exc(-2)}"
    return ""


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--processes", type=int, default=2 * os.cpu_count(), help="The sites mostly wait.")
    parser.add_argument("--losses", action="store_true", help="Compare steady loops with the plain ones.")
    parser.add_argument("--run", type=int, metavar="SEED", help="Only run that steady loop, for its check.")
    options = parser.parse_args()
    if options.run is not None:
        Script(draw_steady_loop(options.run), NAMES[0], {}).run()
        return False
    describe = partial(describe_failure, check=check_both_ways if options.losses else check_seed)
    if options.seeds > 1:
        warnings.simplefilter("ignore")
    else:
        print(draw_loop(options.first))
    failures = 0
    with multiprocessing.get_context("fork").Pool(options.processes, maxtasksperchild=5) as pool:
        for text in filter(None, pool.imap(describe, range(options.first, options.first + options.seeds))):
            failures += 1
            print(text, flush=True)
    print(f"{failures} of {options.seeds} seeds failed.")
    return bool(failures)


if __name__ == "__main__":
    sys.exit(main())
