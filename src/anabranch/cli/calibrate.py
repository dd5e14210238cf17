"""`anabranch calibrate`: measure this machine's compute and MPI performance, and write a cluster file."""

import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import torch
import tyro

from anabranch.cli.finished import check_file_name
from anabranch.comm.base import Communicator
from anabranch.comm.simulated import SimulatedWorld
from anabranch.errors import UsageError
from anabranch.simulation.calibration.communication import run_while_others_sleep
from anabranch.simulation.calibration.measurements import (
    COARSE,
    THOROUGH,
    CalibrationSettings,
    Measurements,
)
from anabranch.simulation.calibration.procedure import measure_communication, measure_computation, write_cluster_file
from anabranch.simulation.calibration.report import ComputeCalibration
from anabranch.utils.command_line import parse_options
from anabranch.utils.cores import LoadMonitor, count_usable_cores
from anabranch.utils.files import make_writable_folder
from anabranch.utils.formatting import shell_quote
from anabranch.utils.launch import ABORTED_WITHOUT_OUTPUT, find_mpirun, run_mpirun
from anabranch.utils.launch_info import count_mpi_ranks
from anabranch.utils.output import print_line
from anabranch.utils.platforms import get_load_average

DESCRIPTION = """\
The result is a cluster file for `anabranch simulate --cluster FILE.toml`. Measuring takes about two minutes and needs
an idle machine.
"""
IDLE_LOAD = 0.5  # Highest load average at which the machine counts as idle.


@dataclass(frozen=True)
class CalibrateArguments:
    """Options of `anabranch calibrate`."""

    out: Annotated[str, tyro.conf.arg(metavar="FILE.toml")] = "cluster.toml"
    """Cluster file to write."""
    overwrite: bool = False
    """Replace the file if it exists."""
    ranks: Annotated[str | None, tyro.conf.arg(metavar="LIST")] = None
    """Comma-separated numbers of MPI ranks to measure. Not allowed under mpirun or srun.
    Default: 2 and twice the number of cores, or only 2 with --quick."""
    name: str | None = None
    """Name of the cluster in result tables, or None for the name of the file."""
    quick: bool = False
    """Measure coarsely, in a few seconds."""
    findings: Annotated[str | None, tyro.conf.arg(metavar="FILE.json")] = None
    """Internal: measure only communication and write it to this file, for the command that launched these ranks."""


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch calibrate` with the command-line `arguments` and return the exit code."""
    options = parse_options(CalibrateArguments, arguments, "anabranch calibrate", DESCRIPTION)
    counts = _check_options(options)
    torch.set_num_threads(1)
    thoroughness = COARSE if options.quick else THOROUGH
    if count_mpi_ranks():
        from anabranch.comm.mpi import world as mpi_world  # Imported late, because the import initializes MPI.

        return _calibrate_as_rank(options, thoroughness, mpi_world.join(count_mpi_ranks()))
    return _calibrate_standalone(options, thoroughness, counts)


def _check_options(options: CalibrateArguments) -> list[int]:
    """Validate the options, create the output directory, and return the rank counts to measure."""
    path, started = Path(options.out), count_mpi_ranks()
    check_file_name("--out", path)
    if options.findings is not None and not started:
        raise UsageError("--findings only works under mpirun or srun. Remove it, or use one of these launchers.")
    if path.suffix.lower() != ".toml":
        raise UsageError(
            f"The cluster file {path} must end in .toml. Use --out {shell_quote(path.with_suffix('.toml'))}."
        )
    if started and options.ranks is not None:
        raise UsageError(
            f"--ranks cannot be used under mpirun or srun, because calibration then measures the {started} ranks that "
            "are already running. Remove --ranks."
        )
    if options.findings is None and path.exists() and not options.overwrite:
        raise UsageError(f"{path} already exists. Add --overwrite to replace it, or choose another --out.")
    counts = _parse_rank_counts(options)
    make_writable_folder(path.parent)
    return counts


def _parse_rank_counts(options: CalibrateArguments) -> list[int]:
    if options.ranks is None:
        return [2] if options.quick or count_usable_cores() < 2 else [2, 2 * count_usable_cores()]
    parts = [part.strip() for part in options.ranks.split(",")]
    if not all(part.isascii() and part.isdigit() and int(part) > 1 for part in parts):
        raise UsageError(f"Invalid --ranks '{options.ranks}'. Pass comma-separated integers of 2 or more, as in 2,4.")
    return sorted({int(part) for part in parts})


def _calibrate_standalone(options: CalibrateArguments, thoroughness: CalibrationSettings, counts: Sequence[int]) -> int:
    """Measure compute speed in this process, then launch mpirun for each rank count to measure communication."""
    if (load := get_load_average()) > IDLE_LOAD:
        print_line(f"load average is {load:.1f}: other processes will distort the measurements")
    if options.ranks is not None:
        find_mpirun()  # Fail now rather than after the compute measurements.
    elif not _has_mpi():
        counts = []
    watch = LoadMonitor()
    computed = SimulatedWorld(1).run(lambda comm: measure_computation(thoroughness, comm))[0]
    measurements = []
    with tempfile.TemporaryDirectory(prefix="anabranch-") as folder:
        for ranks in counts:
            path = Path(folder) / f"{ranks}.json"
            print_line(f"starting {ranks} ranks …")
            quick = ["--quick"] if options.quick else []
            code = run_mpirun(
                ranks, ["calibrate", "--findings", str(path), *quick], abort_message=ABORTED_WITHOUT_OUTPUT
            )
            if code:
                return code
            measurements.append(Measurements.read(path))
    _write_results(options, computed, measurements, watch.measure_other_load())
    return 0


def _calibrate_as_rank(options: CalibrateArguments, thoroughness: CalibrationSettings, comm: Communicator) -> int:
    """Run the measurements as one of the ranks that mpirun or srun started."""
    computed, watch, background_load = None, LoadMonitor(), 0.0
    if options.findings is None:
        computed = run_while_others_sleep(comm, [0], lambda: measure_computation(thoroughness, comm))
        background_load = (
            watch.measure_other_load()
        )  # Read this before the other ranks compute, or they would count as background load.
    measurements = measure_communication(thoroughness, comm)
    if measurements and options.findings is not None:
        measurements.write(Path(options.findings))
    if measurements and computed:
        _write_results(options, computed, [measurements], background_load)
    return 0


def _has_mpi() -> bool:
    try:
        find_mpirun()
    except UsageError as error:
        print_line(f"communication is not measured: {error}")
        return False
    return True


def _write_results(
    options: CalibrateArguments,
    computed: ComputeCalibration,
    measurements: Sequence[Measurements],
    background_load: float,
) -> None:
    for line in write_cluster_file(Path(options.out), options.name, computed, measurements, background_load):
        print_line(line)
