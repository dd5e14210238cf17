"""The runs of both papers, which no command of ours can describe:  python -m … FUNCTION JSON --out FOLDER."""

import json
import math
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from anabranch.api.fit import fit
from anabranch.comm.simulated import SimulatedCommunicator, SimulatedWorld
from anabranch.experiments.papers.douillard.decoder import Decoder, cross_entropy
from anabranch.experiments.papers.douillard.text import Windows, sources, spread
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.simulation.charged import Charged, Uncomputed
from anabranch.simulation.cluster import Cluster, Failure, Link, NetworkCosts, Pace, Placement, Straggling, load_cluster
from anabranch.simulation.timing import Lengths
from anabranch.strategies import FixedEpochs, Shard, Task, strategy
from anabranch.utils.files import make_folder, write_json

Row = dict[str, float]
SHRUNK = 1000  # times fewer weights on a wire as many times as slow: the same times, with fewer messages to simulate
WORKERS, BATCH, STEPS, LENGTH = 4, 2, 32, 64  # of the transformer: windows of a step, steps of an epoch, bytes


def hours(name: str, options: dict[str, Any], weights: int, steps: int, step_seconds: float) -> Row:
    """What two replicas at 1 Gbit/s take, and one of them sends, from 200 steps in the midst of a run."""
    sites = _sites(Link(0.0, 1e9 / 8 / SHRUNK))
    short, long = (
        _timed(name, options, sites, 2, weights // SHRUNK, count, step_seconds)[0].ledger.account(0)
        for count in (200, 400)
    )
    seconds, sent = (long.clock - short.clock) * steps / 200, (long.sent - short.sent) * steps / 200
    return {"hours": seconds / 3600, "terabits": 8 * sent * SHRUNK / 1e12}


def goodput(learners: int, between: list[float], pause: float, steps: int) -> list[Row]:
    """The part of the time that goes to steps, for each mean of the seconds `between` two failures of the cluster."""
    rows, name, step_seconds = [], "allreduce" if learners == 1 else "decoupled-diloco", 2.0
    for seed, mean in enumerate(between):
        law = Straggling("pauses", every=mean * learners + pause, seconds=pause)
        sites = replace(_sites(Link(0.0, 1e9)), stragglers=(law,), seed=seed)
        _, ends = _timed(name, {}, sites, learners, 100, steps // learners, step_seconds)
        rows.append({"goodput": 100 * step_seconds * sum(map(len, ends)) / sum(own[-1] for own in ends)})
    return rows


def loss(name: str, options: dict[str, Any], epochs: int, seed: int, away: float = 0.0) -> Row:
    """Of a transformer on held-out text; one worker may be `away` for so many virtual seconds."""
    torch.manual_seed(seed)
    sites, rule = load_cluster("sites-1g"), Rule("adamw", 1.2e-3, schedule="cosine", epochs=epochs, warm_up=1)
    trained = fit(
        Decoder(128, 2, 4, LENGTH),
        Windows(sources("learnt"), WORKERS * BATCH * STEPS, LENGTH),
        test=spread(sources("judging"), 256, LENGTH),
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


def _sites(link: Link) -> Cluster:
    sites = load_cluster("sites-1g")
    return replace(sites, network=replace(sites.network, between=link))


def _timed(
    name: str, options: dict[str, Any], sites: Cluster, workers: int, weights: int, steps: int, seconds: float
) -> tuple[SimulatedWorld, list[list[float]]]:
    """The world in which the strategy has run without the mathematics, and when each worker's steps ended."""
    chosen = strategy(name, DEFAULT_RULE, options)
    servers = int(hasattr(chosen, "hosting"))
    places = Placement(sites.nodes, servers + workers, 1)

    def program(comm: SimulatedCommunicator) -> list[float]:
        pace = Pace(sites if comm.rank >= servers else replace(sites, stragglers=()), places, comm.rank)
        objective = Charged(Uncomputed(weights, torch.float32), comm, pace, lambda *_: seconds, lambda _: 0.0)
        task = Task(objective, Shard.at(Lengths(steps * workers), comm, servers, 1, 0), FixedEpochs(1))
        return [comm.clock() for _ in chosen.run(task, comm)]

    world = SimulatedWorld(servers + workers, NetworkCosts(sites, places))
    return world, world.run(program)[servers:]


if __name__ == "__main__":
    function, arguments, _, out = sys.argv[1:]
    trials: dict[str, Callable[..., Row | list[Row]]] = {"hours": hours, "goodput": goodput, "loss": loss}
    found = trials[function](**json.loads(arguments))
    make_folder(Path(out))
    write_json(Path(out, "sweep.json"), found if isinstance(found, list) else [found])
