"""A run's world: which it is, who serves parameters there, and that its ranks agree."""

import json
from collections.abc import Callable
from typing import Any, TypeVar

import torch

from anabranch.comm.base import Communicator, Feature
from anabranch.comm.processes import PROCESSES, processes
from anabranch.comm.tensors import share_text
from anabranch.errors import AnabranchError, UsageError, flag
from anabranch.fields import Usual
from anabranch.options.checks import check_before_launch
from anabranch.options.config import TERMS, Config, World
from anabranch.records.progress import Display
from anabranch.server.probe import ProbeResult, probe
from anabranch.strategies.catalogue import find
from anabranch.system import gpus
from anabranch.system.launch import cores
from anabranch.system.started import started_ranks, torch_ranks
from anabranch.wording import counted

ONE_NODE = frozenset({Feature.SHARED, Feature.WINDOW})  # what workers need that share all parameters, and count in turn
SERVED = ProbeResult(False, "the strategy, or one of its options, needs a server")

R = TypeVar("R")


def with_world(config: Config) -> Config:
    """`config` with its world decided, and the number of workers that mpirun, srun or torchrun started, if one did.

    Raises:
        UsageError: the number of workers does not fit the world, an option the strategy, or there is no GPU where one
            was asked for.
    """
    if config.training.device == "cuda":
        gpus.check()
    world, workers = config.parallel.world, config.parallel.workers
    launched: World = "torch" if torch_ranks() else "mpi"
    started = torch_ranks() or started_ranks()
    check_before_launch(config)
    if world == "auto":
        world = launched if started else "single" if config.layout.ranks == 1 else "simulated"
    if world == "single" and config.layout.ranks > 1:
        others = {"server": config.layout.servers, "data server": config.parallel.data_servers}
        more = "".join(f" and {counted(count, kind)}" for kind, count in others.items() if count)
        raise UsageError(
            f"a single process is one worker, not {workers}{more}: use {flag('world')} simulated or {flag('world')} "
            "mpi."
        )
    if world == launched and started:
        workers = config.layout.workers_among(started)
    if launched == "mpi" and world != "mpi" and started > 1:
        raise UsageError(f"{started} ranks were started, each of which would run alone: use {flag('world')} mpi.")
    return config.changed(world=world, workers=workers)


def join(config: Config, comm: Communicator | None = None) -> tuple[Communicator | None, int]:
    """The communicator of all ranks, None where this process holds them all; and its cores. Collective.

    Args:
        config: all options, their world decided.
        comm: of all ranks, where a program has joined them already.

    Raises:
        UsageError: the ranks do not find each other.
    """
    if config.parallel.world not in PROCESSES:
        return None, cores()
    own = processes(config.parallel.world)
    return comm or own.join(config.layout.ranks), own.own_cores()


def with_server(config: Config, comm: Communicator, display: Display) -> Config:
    """`config` with its server decided by a trial, and the workers that are left. Collective.

    Where windows do not do, the first rank serves instead of working.

    Raises:
        Unsupported: the strategy needs what this world has not.
    """
    _check_features(config, comm)
    copies = config.parallel.copies
    if copies > 1 and Feature.FAILURES not in comm.provides:
        display.say(
            f"{flag('copies')} {copies} does not help here, where the first death ends the run: only Open MPI 5 under "
            "mpirun --with-ft ulfm goes on"
        )
    if config.parallel.server != "auto" or config.layout.hosting is None:
        return config
    found = SERVED if config.layout.needs_server else probe(comm)
    server = "window" if found.works else f"ranks:{copies}"
    care = "the care of rank 0" if copies == 1 else f"the care of ranks 0 to {copies - 1}"
    display.say(f"parameters in {'windows of the workers' if found.works else care}: {found.reason}")
    workers = (comm.size - config.layout.data_servers) // config.layout.span - (0 if found.works else copies)
    return config.changed(server=server, workers=workers)


def _check_features(config: Config, comm: Communicator) -> None:
    """Have the world say now what it lacks, and not when the data are loaded."""
    if any(find(name).one_node for name in config.strategy_names) and not comm.provides >= ONE_NODE:
        with comm.shared(torch.zeros(0)), comm.window(torch.zeros(0)):
            pass
    if config.parallel.server == "window" and Feature.WINDOW not in comm.provides:
        with comm.window(torch.zeros(0)):
            pass


def check_same_options(config: Config, comm: Communicator) -> None:
    """Refuse options that differ from rank 0's. Collective.

    Raises:
        UsageError: names the first that does.
    """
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
