"""`anabranch calibrate`: this machine's computing and its MPI, measured and written as a cluster file."""

import os
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import torch
import tyro

from anabranch.cli.finished import check_named
from anabranch.comm.base import Communicator
from anabranch.comm.simulated import SimulatedWorld
from anabranch.errors import UsageError
from anabranch.simulation.calibration.communication import while_others_rest
from anabranch.simulation.calibration.measurements import (
    COARSE,
    THOROUGH,
    Measurements,
    Thoroughness,
)
from anabranch.simulation.calibration.procedure import measure_communication, measure_computation, write_cluster_file
from anabranch.simulation.calibration.report import Computing
from anabranch.utils.cores import LoadWatch, cores
from anabranch.utils.files import make_writable_folder
from anabranch.utils.formatting import quoted
from anabranch.utils.launch import NOTHING_KEPT, find_mpirun, run_mpirun
from anabranch.utils.launch_info import own_rank, started_ranks
from anabranch.utils.output import print_line

DESCRIPTION = """\
Measure how fast this machine trains and how fast its ranks talk, and write that as a cluster file for
`anabranch simulate --cluster FILE.toml`. It takes two minutes; nothing else should run meanwhile.

  anabranch calibrate                          this machine: one process, then 2 ranks, then more ranks than cores
  anabranch calibrate --quick                  coarser, in some seconds
  mpirun -n 8 anabranch calibrate              the ranks that mpirun or srun started, on one node or several
"""
IDLE = 0.5  # load average up to which a machine counts as idle


@dataclass(frozen=True)
class CalibrateArguments:
    """All options of `anabranch calibrate`."""

    out: Annotated[str, tyro.conf.arg(metavar="FILE.toml")] = "cluster.toml"
    """The file to write."""
    overwrite: bool = False
    """Replace the file if it exists."""
    ranks: Annotated[str | None, tyro.conf.arg(metavar="LIST")] = None
    """Numbers of MPI ranks to measure; 2 and twice the cores unless given, with --quick 2. Not under mpirun or srun."""
    name: str | None = None
    """Of the cluster, in tables; the file's name unless given."""
    quick: bool = False
    """Measure coarsely, in some seconds."""
    findings: Annotated[str | None, tyro.conf.arg(metavar="FILE.json")] = None
    """Write only what these ranks take to talk: for the command that has started them."""


def main(arguments: Sequence[str]) -> int:
    """Run the command; return the exit code.

    Raises:
        AnabranchError: every foreseen failure.
    """
    options = tyro.cli(
        CalibrateArguments,
        args=arguments,
        prog="anabranch calibrate",
        description=DESCRIPTION,
        console_outputs=own_rank() == 0,
    )
    counts = _checked(options)
    torch.set_num_threads(1)
    how = COARSE if options.quick else THOROUGH
    if started_ranks():
        from anabranch.comm.mpi import world as mpi_world  # starts MPI: only where it is wanted

        return _as_rank(options, how, mpi_world.join(started_ranks()))
    return _alone(options, how, counts)


def _checked(options: CalibrateArguments) -> list[int]:
    """The numbers of ranks to start."""
    path, started = Path(options.out), started_ranks()
    check_named("--out", path)
    if options.findings is not None and not started:
        raise UsageError("--findings is for ranks that were started: leave it out, or start them with mpirun or srun.")
    if path.suffix.lower() != ".toml":
        raise UsageError(
            f"a cluster file ends in .toml, which {path} does not: use --out {quoted(path.with_suffix('.toml'))}."
        )
    if started and options.ranks is not None:
        raise UsageError(f"{started} ranks were started, and these are measured: leave --ranks out.")
    if options.findings is None and path.exists() and not options.overwrite:
        raise UsageError(f"{path} exists: use --overwrite to replace it, or another --out.")
    counts = _counts(options)
    make_writable_folder(path.parent)
    return counts


def _counts(options: CalibrateArguments) -> list[int]:
    if options.ranks is None:
        return [2] if options.quick or cores() < 2 else [2, 2 * cores()]
    parts = [part.strip() for part in options.ranks.split(",")]
    if not all(part.isascii() and part.isdigit() and int(part) > 1 for part in parts):
        raise UsageError(
            f"'{options.ranks}' is no list of numbers of ranks: write numbers of 2 or more with commas, as in 2,4."
        )
    return sorted({int(part) for part in parts})


def _alone(options: CalibrateArguments, how: Thoroughness, counts: Sequence[int]) -> int:
    """Compute here, and have mpirun start the ranks that talk."""
    if (load := os.getloadavg()[0]) > IDLE:
        print_line(f"the load of this machine is {load:.1f}: what else runs now makes the figures worse")
    if options.ranks is not None:
        find_mpirun()  # refuses now, not when computing was measured
    elif not _has_mpi():
        counts = []
    watch = LoadWatch()
    computed = SimulatedWorld(1).run(lambda comm: measure_computation(how, comm))[0]
    measurements = []
    with tempfile.TemporaryDirectory(prefix="anabranch-") as folder:
        for ranks in counts:
            path = Path(folder) / f"{ranks}.json"
            print_line(f"starting {ranks} ranks …")
            quick = ["--quick"] * options.quick
            code = run_mpirun(ranks, ["calibrate", "--findings", str(path), *quick], at_once=NOTHING_KEPT)
            if code:
                return code
            measurements.append(Measurements.read(path))
    _conclude(options, computed, measurements, watch.share())
    return 0


def _as_rank(options: CalibrateArguments, how: Thoroughness, comm: Communicator) -> int:
    """Measure as one of the ranks that mpirun or srun has started."""
    computed, watch, others = None, LoadWatch(), 0.0
    if options.findings is None:
        computed = while_others_rest(comm, [0], lambda: measure_computation(how, comm))
        others = watch.share()  # before the other ranks compute, which are no children of this one
    measurements = measure_communication(how, comm)
    if measurements and options.findings is not None:
        measurements.write(Path(options.findings))
    if measurements and computed:
        _conclude(options, computed, [measurements], others)
    return 0


def _has_mpi() -> bool:
    try:
        find_mpirun()
    except UsageError:
        return False
    return True


def _conclude(
    options: CalibrateArguments, computed: Computing, measurements: Sequence[Measurements], others: float
) -> None:
    for line in write_cluster_file(Path(options.out), options.name, computed, measurements, others):
        print_line(line)
