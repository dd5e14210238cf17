"""The measurements of a calibration, and the order in which they are taken."""

import json
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from time import monotonic
from typing import TypeVar

from anabranch.comm.base import Communicator
from anabranch.errors import AnabranchError
from anabranch.objectives import Precision
from anabranch.simulation.calibration.communication import (
    Alone,
    Contention,
    Places,
    Sample,
    Table,
    collectives,
    contention,
    fit_link,
    interface_latency,
    ping_pong,
    places,
    tables,
    while_others_rest,
)
from anabranch.simulation.calibration.compute import (
    FULL,
    GRADIENTS,
    QUICK,
    Grid,
    Shape,
    recording_seconds,
    seconds_per_step,
)
from anabranch.simulation.calibration.fit import Row
from anabranch.simulation.cluster import Link, Measured
from anabranch.simulation.cluster.collectives import interpolate
from anabranch.utils.cores import get_affinity
from anabranch.utils.files import write_json
from anabranch.utils.status import logger
from anabranch.utils.toml import dump_dataclass, load_dataclass

K = TypeVar("K")


@dataclass(frozen=True)
class Measurements:
    """What one number of ranks has measured.

    Attributes:
        ranks: how many.
        nodes: on how many machines.
        most: ranks on the fullest of them.
        cores: of the machine with the most that these ranks may use.
        slowdown: of `most` ranks that compute at the same time.
        interface_latency: seconds of a call of the communicator.
        inside: the link between two ranks of a node, if any share one.
        between: the link between two nodes, if there are two.
        measured: collective operations, if all ranks lie on one node.
    """

    ranks: int
    nodes: int
    most: int
    cores: int
    slowdown: float
    interface_latency: float
    inside: Link | None = None
    between: Link | None = None
    measured: tuple[Measured, ...] = ()

    def write(self, path: Path) -> None:
        """Write them as JSON."""
        write_json(path, dump_dataclass(self))

    @classmethod
    def read(cls, path: Path) -> "Measurements":
        """Read what `write` wrote.

        Raises:
            AnabranchError: the file is not there, though those who were to write it ended well.
        """
        try:
            return load_dataclass(cls, json.loads(path.read_text(encoding="utf-8")), str(path))
        except OSError as error:
            raise AnabranchError(f"the ranks have left no measurements in {path}: {error.strerror}.") from error


def summed_up(
    where: Places,
    latency: float,
    inside: Sequence[Sequence[Sample]],
    between: Sequence[Sequence[Sample]],
    collected: Sequence[Table],
    contended: Sequence[Contention],
) -> Measurements:
    """Measurements from the rounds of each measurement.

    Links and collective operations are means over the rounds: where a machine is sometimes faster and sometimes slower,
    an epoch sees both.
    """
    ranks, ratios = len(where.hosts), [each.slowdown for each in contended]
    return Measurements(
        ranks=ranks,
        nodes=where.nodes,
        most=where.most,
        cores=where.cores,
        slowdown=statistics.median(ratios) if ratios else 1.0,
        interface_latency=latency,
        inside=fit_link(averaged(inside)) if inside else None,
        between=fit_link(averaged(between)) if between else None,
        measured=measured(collected, contended, ranks) if collected else (),
    )


def averaged(rounds: Iterable[Iterable[tuple[K, float]]]) -> list[tuple[K, float]]:
    """The mean over the rounds of the seconds of each thing measured."""
    times: dict[K, list[float]] = {}
    for points in rounds:
        for what, seconds in points:
            times.setdefault(what, []).append(seconds)
    return [(what, statistics.fmean(mine)) for what, mine in times.items()]


def measured(collected: Sequence[Table], contended: Sequence[Contention], ranks: int) -> tuple[Measured, ...]:
    """The tables of all operations.

    An allreduce as large as a network's gradient takes what it adds to training steps, but at least as long as one
    without any.
    """
    plain = dict(averaged(table.items() for table in collected))
    added = averaged([(each.gradient_bytes, each.allreduce)] for each in contended)
    if not added:
        return tables(plain, ranks)
    bare = next(table for table in tables(plain, ranks) if table.operation == "allreduce")
    least = min(size for size, _ in added)
    kept = {(name, size): seconds for (name, size), seconds in plain.items() if name != "allreduce" or size < least}
    among = {("allreduce", size): max(seconds, interpolate(bare, size)) for size, seconds in added}
    return tables(kept | among, ranks)


WORD_SECONDS = 5.0  # between two words about the course


@dataclass(frozen=True)
class Thoroughness:
    """How long measurements take.

    Attributes:
        grid: of training steps.
        gradients: networks between whose steps the allreduce is measured.
        rounds: over all that ranks do together, for the machine changes with time.
        seconds: of one measurement among them.
    """

    grid: Grid
    gradients: tuple[Shape, ...]
    rounds: int
    seconds: float


THOROUGH = Thoroughness(FULL, GRADIENTS, rounds=4, seconds=0.1)
COARSE = Thoroughness(QUICK, GRADIENTS[1::2], rounds=2, seconds=0.03)


def computing(how: Thoroughness, precisions: Sequence[Precision], comm: Communicator) -> list[Row]:
    """The time of each training step of the grid, by this rank alone: the median over the rounds."""
    cases = [case for precision in precisions for case in how.grid.cases(precision)]
    times: list[list[float]] = [[] for _ in cases]
    own, recording = Alone(comm), recording_seconds()
    all_of_them, next_word = len(cases) * how.grid.rounds, monotonic()
    for turn in range(how.grid.rounds):
        for number, case in enumerate(cases):
            if monotonic() >= next_word:
                logger.info(f"computing: training step {turn * len(cases) + number + 1} of {all_of_them}")
                next_word = monotonic() + WORD_SECONDS
            times[number].append(seconds_per_step(case, own, seconds=how.grid.seconds))
    return [
        Row(case.shape.load, case.batch, case.precision, case.fused, statistics.median(mine) + recording)
        for case, mine in zip(cases, times, strict=True)
    ]


def talking(how: Thoroughness, precision: Precision, comm: Communicator) -> Measurements | None:
    """What it takes these ranks to talk, and to compute at the same time; at rank 0, None elsewhere. Collective.

    Args:
        how: thoroughly this is to be measured.
        precision: of the training steps.
        comm: the ranks.
    """
    where, latency = places(comm, get_affinity()), interface_latency(comm)
    inside: list[list[Sample]] = []
    between: list[list[Sample]] = []
    collected: list[Table] = []
    contended: list[Contention] = []
    for turn in range(how.rounds):
        if comm.rank == 0:
            logger.info(f"{comm.size} ranks: round {turn + 1} of {how.rounds}")
        inside += _samples(comm, where.inside)
        between += _samples(comm, where.between)
        if where.nodes == 1:
            collected.append(collectives(comm))
        if where.most > 1:
            contended += [contention(comm, shape, precision, how.seconds) for shape in how.gradients]
    if comm.rank != 0:
        return None
    return summed_up(where, latency, inside, between, collected, contended)


def _samples(comm: Communicator, pair: tuple[int, int] | None) -> list[list[Sample]]:
    """One round of messages between a pair, at rank 0; nothing without one."""
    if pair is None:
        return []
    mine = while_others_rest(comm, pair, lambda: ping_pong(comm, *pair))
    everybodys = comm.gather(json.dumps(mine)) or []
    return [json.loads(str(everybodys[pair[0]]))] if everybodys else []
