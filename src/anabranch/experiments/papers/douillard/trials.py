"""Training and timing runs for the two DiLoCo papers, written in Python because the CLI cannot express them.

Usage: `python -m anabranch.experiments.papers.douillard.trials FUNCTION JSON --out FOLDER`. Stored command lines
contain this module's name, the FUNCTION names and the parameter names, so none of them may change.
"""

import json
import math
import sys
import sysconfig
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F
from torch.utils.data import Dataset

from anabranch.api.fit import fit
from anabranch.comm.simulated import SimulatedCommunicator, SimulatedWorld
from anabranch.models.transformer import Decoder
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.simulation.cluster import Cluster, Failure, Link, NetworkCosts, Pace, Placement, Straggling, load_cluster
from anabranch.simulation.cost_wrappers import ChargedObjective, TimingOnlyObjective
from anabranch.simulation.timing import PlaceholderRows
from anabranch.strategies import FixedEpochs, Shard, Task, strategy
from anabranch.strategies.registry.declaration import capabilities_of
from anabranch.training.run_directory import SweepDirectory
from anabranch.utils.files import make_folder, write_json


def cross_entropy(logits: Tensor, targets: Tensor) -> Tensor:
    """Return the cross-entropy in nats per byte, averaged over the batch and all positions."""
    return F.cross_entropy(logits.flatten(0, 1), targets.flatten())


EXCLUDED_FOLDERS = {"test", "tests", "idle_test", "site-packages", "dist-packages"}
HELD_OUT = 10  # Every tenth file is excluded from training.
SPLITS = ("train", "validation", "test")


@cache
def load_stdlib_corpus(split: str) -> Tensor:
    """Return the "train", "validation" or "test" split of Python's standard library source as a uint8 tensor.

    This corpus needs no download. Files are concatenated in name order. Nine of every ten files are used for training,
    and the tenth goes alternately to the validation and the test set.
    """
    folder = Path(sysconfig.get_paths()["stdlib"])
    files = [path for path in folder.rglob("*.py") if not EXCLUDED_FOLDERS & set(path.relative_to(folder).parts[:-1])]
    names = sorted(files, key=lambda path: path.relative_to(folder).as_posix())
    split_files = [path for number, path in enumerate(names) if _assign_split(number) == split]
    return torch.frombuffer(bytearray(b"".join(path.read_bytes() for path in split_files)), dtype=torch.uint8)


def _assign_split(number: int) -> str:
    if number % HELD_OUT:
        return "train"
    return SPLITS[1 + number // HELD_OUT % 2]


class Windows(Dataset[tuple[Tensor, Tensor]]):
    """Dataset of `count` random substrings of `text`, each as a pair (input bytes, next-byte targets).

    Every access draws a new substring.
    """

    def __init__(self, text: Tensor, count: int, length: int) -> None:
        self._text, self._count, self._length = text, count, length

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        if not 0 <= index < self._count:
            raise IndexError(index)
        start = int(torch.randint(len(self._text) - self._length, ()))
        return split_inputs_and_targets(self._text[start : start + self._length + 1])


def make_even_windows(text: Tensor, count: int, length: int) -> tuple[Tensor, Tensor]:
    """Return `count` evenly spaced windows of `text` as (input bytes, next bytes), each of shape [count, length]."""
    starts: Sequence[int] = torch.linspace(0, len(text) - length - 1, count).long().tolist()
    return split_inputs_and_targets(torch.stack([text[start : start + length + 1] for start in starts]))


def split_inputs_and_targets(window: Tensor) -> tuple[Tensor, Tensor]:
    """Split windows [..., length + 1] into int64 inputs and next-byte targets, each of shape [..., length]."""
    return window[..., :-1].long(), window[..., 1:].long()


Row = dict[str, float]
SCALE_DOWN = (
    1000  # Dividing model size and bandwidth by this factor keeps the times and needs fewer simulated messages.
)
WORKERS, BATCH, STEPS, LENGTH = 4, 2, 32, 64  # Workers, windows per step, steps per epoch and bytes per window.


def hours(name: str, options: dict[str, Any], weights: int, steps: int, step_seconds: float) -> Row:
    """Estimate the hours that two replicas need to train with the strategy `name` over a 1 Gbit/s link.

    Also return the terabits that each replica sends.

    Both are extrapolated from 200 steps in the middle of a run.
    """
    sites = _make_cluster(Link(0.0, 1e9 / 8 / SCALE_DOWN))
    short, long = (
        _simulate_timing(name, options, sites, 2, weights // SCALE_DOWN, count, step_seconds)[0].ledger.account(0)
        for count in (200, 400)
    )
    seconds, sent = (long.clock - short.clock) * steps / 200, (long.sent - short.sent) * steps / 200
    return {"hours": seconds / 3600, "terabits": 8 * sent * SCALE_DOWN / 1e12}


def goodput(learners: int, between: list[float], pause: float, steps: int) -> list[Row]:
    """Simulate training with failures, and return the goodput: the percentage of time spent on training steps.

    The result has one row for each mean time between failures in `between`.
    """
    rows, name, step_seconds = [], "allreduce" if learners == 1 else "decoupled-diloco", 2.0
    for seed, mean in enumerate(between):
        pauses = Straggling("pauses", every=mean * learners + pause, seconds=pause)
        sites = replace(_make_cluster(Link(0.0, 1e9)), stragglers=(pauses,), seed=seed)
        _, ends = _simulate_timing(name, {}, sites, learners, 100, steps // learners, step_seconds)
        rows.append(
            {"goodput": 100 * step_seconds * sum(map(len, ends)) / sum(worker_ends[-1] for worker_ends in ends)}
        )
    return rows


def loss(name: str, options: dict[str, Any], epochs: int, seed: int, away: float = 0.0) -> Row:
    """Train the transformer and return its test loss in bits per byte and the simulated training time.

    If `away` is positive, one worker goes offline for that many simulated seconds.
    """
    torch.manual_seed(seed)
    sites, rule = load_cluster("sites-1g"), Rule("adamw", 1.2e-3, schedule="cosine", epochs=epochs, warm_up=1)
    trained = fit(
        Decoder(128, 2, 4, LENGTH),
        Windows(load_stdlib_corpus("train"), WORKERS * BATCH * STEPS, LENGTH),
        test=make_even_windows(load_stdlib_corpus("test"), 256, LENGTH),
        loss=cross_entropy,
        strategy=strategy(name, rule, options),
        workers=WORKERS,
        cluster=replace(sites, failures=(Failure("leave", 2, away, seconds=away),) if away else ()),
        epochs=epochs,
        batch_size=BATCH,
        seed=seed,
        threads=1,
        progress=False,
    )
    return {"bits": (trained.test_loss or math.nan) / math.log(2), "seconds": trained.virtual_seconds or math.nan}


def _make_cluster(link: Link) -> Cluster:
    sites = load_cluster("sites-1g")
    return replace(sites, network=replace(sites.network, between=link))


def _simulate_timing(
    name: str, options: dict[str, Any], sites: Cluster, workers: int, weights: int, steps: int, seconds: float
) -> tuple[SimulatedWorld, list[list[float]]]:
    """Simulate how long training with the strategy `name` takes, without computing gradients.

    Return the simulated world and the end time of each worker's steps.
    """
    instance = strategy(name, DEFAULT_RULE, options)
    servers = int(capabilities_of(instance).asynchronous)
    placement = Placement(sites.nodes, servers + workers, 1)

    def program(comm: SimulatedCommunicator) -> list[float]:
        pace = Pace(sites if comm.rank >= servers else replace(sites, stragglers=()), placement, comm.rank)
        objective = ChargedObjective(
            TimingOnlyObjective(weights, torch.float32), comm, pace, lambda *_: seconds, lambda _: 0.0
        )
        task = Task(
            objective, Shard.with_servers(PlaceholderRows(steps * workers), comm, servers, 1, 0), FixedEpochs(1)
        )
        return [comm.clock() for _ in instance.run(task, comm)]

    world = SimulatedWorld(servers + workers, NetworkCosts(sites, placement))
    return world, world.run(program)[servers:]


if __name__ == "__main__":
    function, arguments, _, out = sys.argv[1:]
    trials: dict[str, Callable[..., Row | list[Row]]] = {"hours": hours, "goodput": goodput, "loss": loss}
    trial_result = trials[function](**json.loads(arguments))
    make_folder(Path(out))
    write_json(SweepDirectory(Path(out)).results, trial_result if isinstance(trial_result, list) else [trial_result])
