"""A run's world: which it is, who serves parameters there, and that its ranks agree."""

import json
import os
import platform
import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar, get_args

import torch

from anabranch.comm.base import Communicator, Feature
from anabranch.comm.processes import PROCESSES
from anabranch.comm.tensors import gather_all, share_text
from anabranch.errors import AnabranchError, UsageError, flag, unknown_name
from anabranch.strategies.parameter_server.onesided import ProbeResult, probe
from anabranch.training.config.checks import check_before_launch
from anabranch.training.config.schema import TERMS, Config, World
from anabranch.utils import gpus
from anabranch.utils.cores import Allotment, allotment, least_share, unjoined_share
from anabranch.utils.fields import Usual
from anabranch.utils.files import write_text
from anabranch.utils.formatting import counted
from anabranch.utils.launch import has_mpirun
from anabranch.utils.launch_info import (
    IN_ONE_PROCESS,
    announced_ranks,
    group_ranks,
    in_pool,
    joinable_ranks,
    local_rank,
    refuse_torchrun,
    started_ranks,
    torch_ranks,
)
from anabranch.utils.notices import notice
from anabranch.utils.status import logger

ONE_NODE = frozenset({Feature.SHARED, Feature.WINDOW})  # what workers need that share all parameters, and count in turn
SERVED = ProbeResult(False, "the strategy, or one of its options, needs a server")

_VISIBLE_SECONDS = 10.0  # until a network file system shows a new file

R = TypeVar("R")


def with_world(config: Config) -> Config:
    """`config` with its world decided, and the number of workers that mpirun, srun or torchrun started, if one did.

    A rank that a launcher has started also selects its GPU here.
    """
    if config.training.device == "cuda":
        gpus.check()
    if config.training.device != "cpu" and (started_ranks() or torch_ranks()) and gpus.count():
        gpus.take(local_rank())  # before MPI starts, which picks the network card nearest to the current GPU
    world, workers = config.parallel.world, config.parallel.workers
    launched, started = found_ranks(world)
    check_before_launch(config)
    asked = config.parallel.processes
    if world == "auto" and not started and (asked or config.parallel.survive * workers) > 1:
        world = "mpi" if config.parallel.survive or has_mpirun() else "torch"
    if world in IN_ONE_PROCESS and (asked or 1) > 1:
        raise UsageError(f"the {world} world is one process, not {asked}: leave {flag('processes')} out.")
    if world == "auto":
        world = launched if started else "single" if config.layout.ranks == 1 else "simulated"
    if world == "single" and config.layout.ranks > 1:
        others = {"server": config.layout.servers, "data server": config.parallel.data_servers}
        more = "".join(f" and {counted(count, kind)}" for kind, count in others.items() if count)
        raise UsageError(
            f"a single process is one worker, not {workers}{more}: use {flag('world')} simulated or {flag('world')} "
            "mpi."
        )
    if world in PROCESSES and (count := started if world == launched and started else asked):
        if asked not in (None, count):
            raise UsageError(f"{flag('processes')} {asked}, but {count} were started: leave it out.")
        if count < config.layout.ranks and (asked or workers > 1):
            _check_carried(config, asked := count)
        elif not started and workers > 1 and count > config.layout.ranks:
            raise UsageError(
                f"{flag('processes')} {count} are more than {workers} workers can use: give at most "
                f"{config.layout.ranks}."
            )
        else:
            workers = config.layout.workers_among(count)
    if launched == "mpi" and world != "mpi" and started > 1:
        raise UsageError(f"{started} ranks were started, each of which would run alone: use {flag('world')} mpi.")
    return config.changed(world=world, workers=workers, processes=asked)


def _check_carried(config: Config, processes: int) -> None:
    """Refuse what needs a process for each worker."""
    sharing = any(entry.one_node for entry in config.all_capabilities) or config.layout.workers_per_replica > 1
    if sharing or config.parallel.server == "window":
        raise UsageError(
            f"workers that share memory or windows need a process each, and there are {processes} for "
            f"{config.layout.ranks}: start as many, or use {flag('world')} simulated."
        )


def found_ranks(asked: World) -> tuple[World, int]:
    """In which world this process is a rank, and among how many; 0 where it is none. `asked` decides between two."""
    group, started = group_ranks(), started_ranks()
    by_mpirun = group == started and "OMPI_COMM_WORLD_SIZE" in os.environ  # srun's tasks may have no MPI
    if torch_ranks() or (group and asked != "mpi" and (asked == "torch" or not by_mpirun)):
        return "torch", group or torch_ranks()
    if started == 1 and asked in ("auto", "mpi"):  # the launcher does not say how many
        from anabranch.comm.mpi.world import size  # starts MPI

        return "mpi", size()
    return "mpi", started


def joins_nobody(asked: World) -> bool:
    """Whether a program that has `asked` for this world trains in its own process, whatever ranks are around it."""
    return asked in IN_ONE_PROCESS or (asked == "auto" and not group_ranks() and in_pool())


def check_started(world: World, ranks: int) -> None:
    """Refuse a program a world of so many processes, which nobody has started or connected; say who is not joined."""
    if world not in get_args(World):
        raise unknown_name("world", str(world), get_args(World))
    if world == "mpi":
        refuse_torchrun("python script.py")
    if world in IN_ONE_PROCESS or started_ranks() or (world != "mpi" and (group_ranks() or torch_ranks())):
        return
    if world != "mpi" and (others := announced_ranks()):
        sentence = (
            f"WORLD_SIZE tells of {others} processes, but they have no group, so that each would train alone: call "
            'torch.distributed.init_process_group("gloo") first, or start them by torchrun.'
        )
        if world == "torch":
            raise UsageError(sentence)
        notice(sentence.replace("would train", "trains"))
    elif world != "auto" and (joinable_ranks() if world == "mpi" else 1) < ranks:
        launcher = "mpirun -n {} python" if world == "mpi" else "torchrun --nproc-per-node {}"
        raise UsageError(
            "no ranks were started, and a program that runs cannot start itself anew: start it by  "
            f"{launcher.format(max(ranks, 2))} script.py"
        )


def own_cores(comm: Communicator | None) -> int:
    """Cores for this process, which is a rank of `comm` or else alone. Collective."""
    if comm is None:
        return unjoined_share()
    return least_share([Allotment(*one) for one in gather_all(comm, allotment())])


def with_server(config: Config, comm: Communicator) -> Config:
    """`config` with its server decided by a trial, and the workers that are left. Collective.

    Where windows do not do, the first rank serves instead of working.

    Raises:
        Unsupported: the strategy needs what this world has not.
    """
    _check_features(config, comm)
    copies = config.parallel.copies
    if copies > 1 and Feature.FAILURES not in comm.provides:
        logger.info(
            f"{flag('copies')} {copies} does not help here, where the first death ends the run: only Open MPI 5 under "
            "mpirun --with-ft ulfm goes on"
        )
    if config.parallel.survive and Feature.FAILURES not in comm.provides:
        logger.info("--survive needs Open MPI 5 under mpirun --with-ft ulfm: here a death ends all processes")
    if config.parallel.server != "auto" or config.layout.hosting is None:
        return config
    if config.layout.processes < config.layout.ranks:
        return config.changed(server=f"ranks:{copies}")
    found = SERVED if config.layout.needs_server else probe(comm)
    server = "window" if found.works else f"ranks:{copies}"
    care = "the care of rank 0" if copies == 1 else f"the care of ranks 0 to {copies - 1}"
    logger.info(f"parameters in {'windows of the workers' if found.works else care}: {found.reason}")
    workers = (comm.size - config.layout.data_servers) // config.layout.span - (0 if found.works else copies)
    return config.changed(server=server, workers=workers)


def _check_features(config: Config, comm: Communicator) -> None:
    """Have the world say now what it lacks, and not when the data are loaded."""
    if any(entry.one_node for entry in config.all_capabilities) and not comm.provides >= ONE_NODE:
        with comm.shared(torch.zeros(0)), comm.window(torch.zeros(0)):
            pass
    if config.parallel.server == "window" and Feature.WINDOW not in comm.provides:
        with comm.window(torch.zeros(0)):
            pass


def check_same_options(config: Config, comm: Communicator) -> None:
    """Refuse options that differ from rank 0's. Collective."""
    mine = {name: _written(config[name]) for name, terms in TERMS.items() if not terms.local}
    first: dict[str, str] = json.loads(share_text(comm, json.dumps(mine)))

    def compare() -> None:
        other = next((name for name in mine if mine[name] != first.get(name)), None)
        if other is not None:
            raise UsageError(
                f"{flag(other)} is {mine[other]}, but {first.get(other)} on rank 0: give all ranks the same options, "
                "or start each run by itself."
            )

    agreed(comm, compare, UsageError)


def check_shared(folder: Path, comm: Communicator) -> None:
    """Refuse a folder that is another one on some machine, where its checkpoints would lack a part. Collective."""
    token = folder / share_text(comm, f".shared-{secrets.token_hex(8)}")

    def look() -> None:
        until = time.monotonic() + _VISIBLE_SECONDS
        while not token.exists():
            if time.monotonic() > until:
                raise UsageError(
                    f"{platform.node()} does not see what rank 0 has written to {folder}, so that no checkpoint would "
                    f"be whole: choose an {flag('out')} that all machines share."
                )
            time.sleep(0.2)
            for place in (*reversed(folder.parents), folder):  # opening a folder has NFS forget what it knows of it
                with suppress(OSError):
                    os.close(os.open(place, os.O_RDONLY))

    agreed(comm, lambda: None if comm.rank else write_text(token, ""))
    try:
        agreed(comm, look)
    finally:
        if comm.rank == 0:
            token.unlink(missing_ok=True)


def _written(value: Any) -> str:
    """Other options may follow from whether a rate was named."""
    return f"left out ({value:g})" if isinstance(value, Usual) else str(value)


def agreed(comm: Communicator, work: Callable[[], R], foreseen: type[Exception] = Exception) -> R:
    """What `work` returns on this rank. Collective.

    Raises:
        Exception: on the first rank to fail, what it raised.
        UsageError: on the others, its sentence.
    """
    result, failure, own = None, "", Exception()
    try:
        result = work()
    except foreseen as error:  # of a user's own data set or module, too: the other ranks must not wait for ever
        sentence = error.marked if isinstance(error, AnabranchError) else str(error)
        own, failure = error, json.dumps([sentence or type(error).__name__, getattr(error, "exit_code", 1)])
    told = comm.gather(failure)
    first = next(((rank, text) for rank, text in enumerate(told or []) if text), None)
    found = json.loads(share_text(comm, json.dumps(first)))
    if found is None:
        return result  # type: ignore[return-value]
    rank, text = found
    if rank == comm.rank:
        raise own
    sentence, code = json.loads(text)
    theirs = UsageError(f"{sentence} (rank {rank})")
    theirs.exit_code, theirs.of_rank = code, rank
    raise theirs
