"""The benchmarks that calibrate a machine's cost model, and the containers for their results."""

import json
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from time import monotonic

from anabranch.comm.base import Communicator
from anabranch.errors import AnabranchError
from anabranch.kernels.products import PLAIN
from anabranch.objectives import Precision
from anabranch.simulation.calibration.communication import (
    Contention,
    RankHosts,
    Sample,
    SingleRankCommunicator,
    Table,
    fit_link,
    gather_hosts,
    measure_collectives,
    measure_contention,
    measure_interface_latency,
    ping_pong,
    run_while_others_sleep,
    to_measured_tables,
)
from anabranch.simulation.calibration.compute import (
    FULL,
    GRADIENTS,
    QUICK,
    Grid,
    Shape,
    measure_recording_seconds,
    measure_step_seconds,
    select_typical_backend,
)
from anabranch.simulation.calibration.fit import StepMeasurement
from anabranch.simulation.cluster import Link, Measured
from anabranch.simulation.cluster.collectives import interpolate
from anabranch.utils.files import write_json
from anabranch.utils.platforms import get_affinity
from anabranch.utils.status import logger
from anabranch.utils.toml import dump_dataclass, load_dataclass


@dataclass(frozen=True)
class Measurements:
    """The communication and CPU contention timings that a calibration measured for one group of ranks.

    Attributes:
        ranks: Number of ranks.
        nodes: Number of machines on which the ranks ran.
        most: Largest number of ranks on one machine.
        cores: Largest number of cores available to the ranks on one machine.
        slowdown: Factor by which a step takes longer when `most` ranks compute at the same time.
        interface_latency: Overhead of a communicator call in seconds.
        inside: Link between two ranks on the same node, or None if no node has two ranks.
        between: Link between two nodes, or None if there is only one.
        measured: Times of collectives. They are measured only if all ranks are on one node.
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
        """Write the measurements to `path` as JSON."""
        write_json(path, dump_dataclass(self))

    @classmethod
    def read(cls, path: Path) -> "Measurements":
        """Read measurements from the JSON file `path`. Raise `AnabranchError` if the ranks did not write it."""
        try:
            return load_dataclass(cls, json.loads(path.read_text(encoding="utf-8")), str(path))
        except OSError as error:
            raise AnabranchError(
                f"Cannot read the calibration results that the ranks should have written to {path}: {error.strerror}."
            ) from error


def combine_rounds(
    hosts_info: RankHosts,
    latency: float,
    inside: Sequence[Sequence[Sample]],
    between: Sequence[Sequence[Sample]],
    collective_times: Sequence[Table],
    contentions: Sequence[Contention],
) -> Measurements:
    """Average the repeated communication benchmarks of a calibration into one `Measurements` object.

    Links and collectives use the mean over the rounds, because an epoch sees both the fast and the slow periods of a
    machine whose speed varies.
    """
    ranks, ratios = len(hosts_info.hosts), [each.slowdown for each in contentions]
    return Measurements(
        ranks=ranks,
        nodes=hosts_info.nodes,
        most=hosts_info.max_per_node,
        cores=hosts_info.cores,
        slowdown=statistics.median(ratios) if ratios else 1.0,
        interface_latency=latency,
        inside=fit_link(average_rounds(inside)) if inside else None,
        between=fit_link(average_rounds(between)) if between else None,
        measured=build_collective_tables(collective_times, contentions, ranks) if collective_times else (),
    )


def average_rounds[K](rounds: Iterable[Iterable[tuple[K, float]]]) -> list[tuple[K, float]]:
    """Average each benchmark's time over several repetitions (`rounds`).

    Each round is a sequence of (key, seconds) pairs. The result has one such pair per key.
    """
    times: dict[K, list[float]] = {}
    for points in rounds:
        for key, seconds in points:
            times.setdefault(key, []).append(seconds)
    return [(key, statistics.fmean(samples)) for key, samples in times.items()]


def build_collective_tables(
    collective_times: Sequence[Table], contentions: Sequence[Contention], ranks: int
) -> tuple[Measured, ...]:
    """Build a table of measured time against message size for each collective, averaging repeated measurements.

    For sizes in the range of the measured gradients, the time of an allreduce is the time that it adds to a training
    step, but at least its time in isolation.
    """
    isolated = dict(average_rounds(table.items() for table in collective_times))
    added = average_rounds([(each.gradient_bytes, each.allreduce)] for each in contentions)
    if not added:
        return to_measured_tables(isolated, ranks)
    isolated_allreduce = next(table for table in to_measured_tables(isolated, ranks) if table.operation == "allreduce")
    smallest = min(size for size, _ in added)
    unchanged = {
        (name, size): seconds for (name, size), seconds in isolated.items() if name != "allreduce" or size < smallest
    }
    during_training = {
        ("allreduce", size): max(seconds, interpolate(isolated_allreduce, size)) for size, seconds in added
    }
    return to_measured_tables(unchanged | during_training, ranks)


PROGRESS_SECONDS = 5.0  # Seconds between two progress messages.


@dataclass(frozen=True)
class CalibrationSettings:
    """The settings that trade the accuracy of a calibration against its duration.

    Attributes:
        grid: Training steps to time.
        gradients: Networks whose gradient allreduce is measured during training.
        rounds: Number of repetitions of all multi-rank measurements, because a machine's speed varies over time.
        seconds: Duration of each contention measurement.
    """

    grid: Grid
    gradients: tuple[Shape, ...]
    rounds: int
    seconds: float


THOROUGH = CalibrationSettings(FULL, GRADIENTS, rounds=4, seconds=0.1)
COARSE = CalibrationSettings(QUICK, GRADIENTS[1::2], rounds=2, seconds=0.03)


def time_training_steps(
    settings: CalibrationSettings, precisions: Sequence[Precision], comm: Communicator
) -> list[StepMeasurement]:
    """Time each benchmark configuration on this rank alone, and return the median step time of each.

    Each is timed with `plain`, which small runs and custom modules use, and with the matmul backend of other runs.
    """
    cases = [
        case
        for precision in precisions
        for matmul in (PLAIN, select_typical_backend(precision))
        for case in settings.grid.cases(precision, matmul)
    ]
    times: list[list[float]] = [[] for _ in cases]
    single_rank, recording = SingleRankCommunicator(comm), measure_recording_seconds()
    total, next_log_time = len(cases) * settings.grid.rounds, monotonic()
    for round_index in range(settings.grid.rounds):
        for number, case in enumerate(cases):
            if monotonic() >= next_log_time:
                logger.info(f"timing training steps: {round_index * len(cases) + number + 1} of {total}")
                next_log_time = monotonic() + PROGRESS_SECONDS
            times[number].append(measure_step_seconds(case, single_rank, seconds=settings.grid.seconds))
    return [
        StepMeasurement(
            case.shape.load, case.batch, case.precision, case.fused, statistics.median(samples) + recording, case.matmul
        )
        for case, samples in zip(cases, times, strict=True)
    ]


def time_communication(settings: CalibrationSettings, precision: Precision, comm: Communicator) -> Measurements | None:
    """Measure the links, collectives and compute contention between the ranks of `comm`.

    Collective. Rank 0 returns the measurements, and the other ranks return None.
    """
    hosts_info, latency = gather_hosts(comm, get_affinity()), measure_interface_latency(comm)
    inside: list[list[Sample]] = []
    between: list[list[Sample]] = []
    collective_times: list[Table] = []
    contentions: list[Contention] = []
    for round_index in range(settings.rounds):
        if comm.rank == 0:
            logger.info(f"{comm.size} ranks: round {round_index + 1} of {settings.rounds}")
        inside += _sample_link(comm, hosts_info.inside)
        between += _sample_link(comm, hosts_info.between)
        if hosts_info.nodes == 1:
            collective_times.append(measure_collectives(comm))
        if hosts_info.max_per_node > 1:
            contentions += [
                measure_contention(comm, shape, precision, settings.seconds) for shape in settings.gradients
            ]
    if comm.rank != 0:
        return None
    return combine_rounds(hosts_info, latency, inside, between, collective_times, contentions)


def _sample_link(comm: Communicator, pair: tuple[int, int] | None) -> list[list[Sample]]:
    """Time messages of several sizes between the two ranks in `pair`, while the other ranks sleep.

    Return a list that holds the round's samples on rank 0. Return an empty list on other ranks, or if `pair` is None.
    """
    if pair is None:
        return []
    local_samples = run_while_others_sleep(comm, pair, lambda: ping_pong(comm, *pair))
    gathered = comm.gather(json.dumps(local_samples)) or []
    return [json.loads(str(gathered[pair[0]]))] if gathered else []
