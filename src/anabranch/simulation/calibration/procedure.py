"""The stages of a calibration: measuring computation, measuring communication, and writing the cluster file."""

from collections.abc import Sequence
from datetime import date
from pathlib import Path

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import share_text
from anabranch.objectives import Precision
from anabranch.simulation.calibration.communication import add_bandwidth
from anabranch.simulation.calibration.compute import augmentation_speed
from anabranch.simulation.calibration.fit import fit
from anabranch.simulation.calibration.measurements import (
    Measurements,
    Thoroughness,
    computing,
    talking,
)
from anabranch.simulation.calibration.report import Computing, about, cluster, sentences
from anabranch.simulation.cluster import load_cluster, to_toml
from anabranch.training.device import measured_rates
from anabranch.training.resolve import make_ready
from anabranch.utils.cores import cores, disturbance
from anabranch.utils.files import write_text

LIKE = "laptop"  # The built-in cluster whose links are used if MPI is not available.


def measure_computation(settings: Thoroughness, comm: Communicator) -> Computing:
    """Measure this process's training speed in each precision that suits the machine."""
    precisions: list[Precision] = ["float32"]
    if measured_rates().choice == "bf16-mixed":
        precisions.append("bf16-mixed")
    for precision in precisions:
        make_ready(precision, augmented=True)
    rows = computing(settings, precisions, comm)
    return Computing(
        fit(rows), add_bandwidth(), cores(), augmentation_speed(settings.grid.rounds, settings.grid.seconds)
    )


def measure_communication(settings: Thoroughness, comm: Communicator) -> Measurements | None:
    """Measure the communication between the ranks of `comm`. Collective; only rank 0 gets the result."""
    precision: Precision = "bf16-mixed" if share_text(comm, measured_rates().choice) == "bf16-mixed" else "float32"
    make_ready(precision)
    return talking(settings, precision, comm)


def write_cluster_file(
    path: Path, name: str | None, computed: Computing, measurements: Sequence[Measurements], other_load: float
) -> list[str]:
    """Write the measured cluster to `path`, and return a summary for the user.

    Args:
        path: The file to write.
        name: Name of the cluster. Default: the file name without its suffix.
        computed: The result of `measure_computation`.
        measurements: The results of `measure_communication`, one for each number of ranks.
        other_load: Fraction of the CPU time that other programs used during the calibration.
    """
    fallback = load_cluster(LIKE)
    text = about(computed.fit, measurements, fallback, date.today())
    if warning := disturbance(other_load):
        text += f"{warning[0].upper()}{warning[1:]}.\n"
    write_text(path, to_toml(cluster(name or path.stem, text, computed, measurements, fallback)))
    return [*sentences(computed, measurements, fallback, path), *filter(None, [warning])]
