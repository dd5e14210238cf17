"""What `fit` adds to a run: the program's own module, its Ctrl-C, and the same result on every rank."""

import json
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

from anabranch.cluster import Cluster
from anabranch.comm.base import Communicator
from anabranch.comm.processes import PROCESSES, Processes, processes
from anabranch.comm.staging import reaching
from anabranch.comm.tensors import share_tensors, share_text
from anabranch.errors import AnabranchError, Interrupted, UsageError
from anabranch.fitting.folder import as_decided, run_folder
from anabranch.fitting.inputs import FitInputs, resolved
from anabranch.fitting.interruption import catching_ctrl_c, until_interrupted
from anabranch.fitting.loop import mpi
from anabranch.fitting.module import name_of, trained_model
from anabranch.fitting.result import Fit, History, fit_of
from anabranch.options.config import Config
from anabranch.records.checkpoint import load_world
from anabranch.records.folder import RunFolder
from anabranch.records.progress import Display, Silence, make_display
from anabranch.simulate.plan import make_stage, unpriced
from anabranch.simulate.stage import Stage
from anabranch.system.started import joinable_ranks, own_rank, refuse_torchrun, started_ranks, torch_ranks
from anabranch.training.device import with_device
from anabranch.training.drive import drive, set_up, using_threads
from anabranch.training.run import ResolvedRun
from anabranch.training.world import agreed, join, with_world


def fitted(
    config: Config, given: FitInputs, cluster: Cluster | None, history: History, *, resume: bool, progress: bool
) -> Fit:
    """Train what was `given`; on ranks that are processes every one calls it, and all get the same.

    Raises:
        UsageError, DataError: on all ranks, what is wrong on one.
    """
    _check_started(config)
    if not resume and config.run.out is not None and own_rank() == 0:
        RunFolder(Path(config.run.out)).check_free()
    if resume and config.run.out is not None:
        given, config = given.as_in(RunFolder(Path(config.run.out))), as_decided(config)
    config = with_device(with_world(config), (make_display() if progress and not own_rank() else Silence()).say)
    if cluster is not None and config.parallel.world in PROCESSES:
        raise UsageError(f"a cluster is simulated, world {config.parallel.world} is not: leave one of them out.")
    if cluster is not None and given.module is not None and config.training.device != "cpu":
        raise UsageError("on a cluster a module of your own is timed on the CPU: leave device out, or cluster.")
    comm, cores = join(config, mpi() if config.parallel.world == "mpi" else None)
    display: Display = make_display() if progress and not (comm and comm.rank) else Silence()
    if comm and (module := given.module) is not None:
        agreed(comm, partial(check_alike, comm, module))
        for tensor in module.state_dict().values():
            share_tensors(reaching(comm, tensor.device), [tensor])
    stage_of = cache(lambda run: make_stage(run, cluster, None) if cluster else None)

    def folder_of(run: ResolvedRun) -> RunFolder | None:
        stage_of(run)  # what the cluster refuses leaves no folder
        if cluster and (missing := unpriced(run, cluster)):
            display.say(missing)
        return run_folder(run.config, cluster, resume=resume)

    with using_threads(torch.get_num_threads()), given.in_training(config):  # resolving sets the run's own
        run, folder = set_up(config, comm, display, lambda one: resolved(one, given, cores, display), folder_of)
        return _trained(run, folder, display, comm, stage_of(run), given, history)


def _trained(
    run: ResolvedRun,
    folder: RunFolder | None,
    display: Display,
    comm: Communicator | None,
    stage: Stage | None,
    given: FitInputs,
    history: History,
) -> Fit:
    ended: list[tuple[nn.Module, Any, Any]] = []

    def finished(living: Communicator, model: nn.Module, network: nn.Module | None, summary: object) -> None:
        epochs = history.as_json()
        if comm:
            for one in {id(module): module for module in (model, network) if module is not None}.values():
                share_tensors(living, one.state_dict().values())
            epochs, summary = json.loads(share_text(living, json.dumps([epochs, summary])))
        if comm or living.rank == 0:
            ended.append((trained_model(given.model, model, network), epochs, summary))

    run = replace(run, parts=replace(run.parts, records=[history], finished=finished))
    if comm:
        with ending_all(comm, processes(run.config.parallel.world)):
            drive(run, folder, display, comm)
        return fit_of(*ended[0])
    with nullcontext() if folder else catching_ctrl_c() as stop:
        run = until_interrupted(run, stop) if stop else run
        if stage is None:
            summary, virtual = drive(run, folder, display), None
        else:
            world = stage.world(start=load_world(folder.checkpoints) if folder else [])
            summary = drive(run, folder, display, world, staged=stage.staged, read=stage.read)
            virtual = max(account.clock for account in world.ledger.accounts())
    return replace(fit_of(*ended[0][:2], summary, virtual), interrupted=bool(stop and stop.signal_number))


def check_alike(comm: Communicator, module: nn.Module) -> None:
    """Refuse a module that differs from rank 0's in its tensors. Collective.

    Raises:
        UsageError: it does.
    """
    mine = json.dumps([[name, str(x.dtype), list(x.shape)] for name, x in module.state_dict().items()])
    if share_text(comm, mine) != mine:
        raise UsageError(f"{name_of(module)} has other tensors than rank 0's: make the same model on all ranks.")


@contextmanager
def ending_all(comm: Communicator, own: Processes) -> Iterator[None]:
    """Have an error that this rank alone has end all ranks, for the others would wait for it for ever."""
    try:
        yield
    except Interrupted:
        raise  # all have agreed on it
    except BaseException as error:
        if comm.size == 1:
            raise
        if not own.speaks():
            pass
        elif isinstance(error, AnabranchError):
            print(f"anabranch: {error} (rank {comm.rank})", file=sys.stderr, flush=True)
        else:
            traceback.print_exception(error)
        own.end_all(getattr(error, "exit_code", 1))


def _check_started(config: Config) -> None:
    """Refuse a world of processes that nobody has started: a program that runs cannot start itself anew."""
    world, asked = config.parallel.world, max(config.parallel.workers, 2)
    if world == "mpi":
        refuse_torchrun("python script.py")
    there, launcher = joinable_ranks(), f"mpirun -n {asked} python"
    if world == "torch":
        there, launcher = max(1, torch_ranks()), f"torchrun --nproc-per-node {asked}"
    if world in PROCESSES and not started_ranks() and there < config.layout.ranks:
        raise UsageError(
            "no ranks were started, and a program that runs cannot start itself anew: start it by  "
            f"{launcher} script.py"
        )
