"""What `fit` adds to a run: the program's own module, its Ctrl-C, and the same result on every rank."""

import json
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch import nn

from anabranch.api.folder import as_decided, run_folder
from anabranch.api.inputs import FitInputs, loaded, resolved
from anabranch.api.interruption import catching_ctrl_c, until_interrupted
from anabranch.api.module import share_module, trained_model
from anabranch.api.predictor import Predictor
from anabranch.api.result import Fit, History, fit_of
from anabranch.comm.base import Communicator
from anabranch.comm.multiplexed import carried_by
from anabranch.comm.processes import PROCESSES, joined
from anabranch.comm.tensors import gather_all, share_text
from anabranch.data import Preparation, Scaling
from anabranch.data.lazy.lazy_dataset import Asked
from anabranch.errors import UsageError
from anabranch.models import DBN
from anabranch.objectives.sharing import share_module_tensors
from anabranch.simulation.cluster import Cluster
from anabranch.simulation.stage import ClusterBackend, Stage, make_stage, unpriced
from anabranch.training.backend import make_backend
from anabranch.training.callbacks.base import Callback
from anabranch.training.callbacks.progress import Display, make_display
from anabranch.training.checkpoint import load_world
from anabranch.training.config.schema import Config
from anabranch.training.device import using_device, with_device
from anabranch.training.run import ResolvedRun
from anabranch.training.run_directory import RunDirectory
from anabranch.training.setup import set_up
from anabranch.training.trainer import Trainer
from anabranch.training.world import check_same_options, check_started, joins_nobody, own_cores, with_world
from anabranch.utils import gpus
from anabranch.utils.cores import using_threads
from anabranch.utils.formatting import counted
from anabranch.utils.launch_info import (
    group_ranks,
    may_be_restarted,
    on_its_own,
    started_ranks,
    torch_ranks,
)
from anabranch.utils.notices import notice
from anabranch.utils.status import logger, printing_status


def fitted(
    config: Config,
    given: FitInputs,
    cluster: Cluster | None,
    callbacks: Sequence[Callback],
    *,
    resume: bool,
    progress: bool,
) -> Fit:
    """Train what was `given`; on ranks that are processes every one calls it, and all get the same."""
    world = config.parallel.world
    check_started(world, config.layout.ranks)
    device, module = config.training.device, None if isinstance(given.model, str) else given.model
    if cluster is not None and module is not None and device != "cpu" and gpus.count():
        raise UsageError("on a cluster a module of your own is timed on the CPU: leave device out, or cluster.")
    with using_device(device, module), on_its_own(joins_nobody(world) or _simulates(config, cluster)):
        resume = resume or (config.run.out is not None and may_be_restarted())
        if resume and config.run.out is not None:
            given, config = given.as_in(RunDirectory(Path(config.run.out))), as_decided(config)
        config = with_world(config)
        world = config.parallel.world
        if cluster is not None and world in PROCESSES:
            raise UsageError(f"a cluster is simulated, world {world} is not: leave one of them out.")
        with joined(world) if world in PROCESSES else nullcontext() as comm:
            leads = comm is None or comm.rank == 0
            display = make_display() if progress and leads else Display()
            # Without progress, the leader's status lines go to the program's log handlers.
            with printing_status(None if leads and not progress else display.say):
                return _fitted_on(comm, config, given, cluster, callbacks, display, resume=resume)


def _simulates(config: Config, cluster: Cluster | None) -> bool:
    """Whether a program that has made a process group asks for other workers than these processes; it is told so."""
    if config.parallel.world != "auto" or not (size := group_ranks()) or torch_ranks() or started_ranks():
        return False
    if cluster is None and (config.parallel.workers == 1 or config.layout.ranks == size):
        return False
    notice(
        f"each of the {size} processes of the group simulates {counted(config.parallel.workers, 'worker')} by itself: "
        'leave workers and cluster out to train together, or say world="simulated".'
    )
    return True


def _fitted_on(
    comm: Communicator | None,
    config: Config,
    given: FitInputs,
    cluster: Cluster | None,
    callbacks: Sequence[Callback],
    display: Display,
    *,
    resume: bool,
) -> Fit:
    if not resume and config.run.out is not None and not (comm and comm.rank):
        RunDirectory(Path(config.run.out)).check_free()
    config, cores = with_device(config), own_cores(comm)
    if (module := given.module) is not None:
        _check_no_inference_tensors(module)
        if comm:
            share_module(comm, module)
    stage_of = cache(lambda run: make_stage(run, cluster, None) if cluster else None)

    def folder_of(run: ResolvedRun) -> RunDirectory | None:
        stage_of(run)  # what the cluster refuses leaves no folder
        if cluster and (missing := unpriced(run, cluster)):
            logger.info(missing)
        return run_folder(run.config, cluster, resume=resume)

    with using_threads(), given.in_training(config):  # resolving sets the run's own threads
        pooled = None
        if comm and any(gather_all(comm, given.partitioned)):
            check_same_options(config, comm)
            pooled = loaded(config, given, comm)

        def resolve(decided: Config) -> ResolvedRun:
            return resolved(decided, given, *(pooled or loaded(decided, given)), cores)

        run, folder = set_up(config, comm, resolve, folder_of)
        return _trained(run, folder, display, comm, stage_of(run), given, callbacks)


def _check_no_inference_tensors(module: nn.Module) -> None:
    for name, tensor in module.named_parameters():
        if not isinstance(tensor, nn.UninitializedParameter) and tensor.is_inference():
            raise UsageError(
                f"Parameter {name} was created under torch.inference_mode(), so it cannot be trained. Create the "
                "module outside that block."
            )


def _trained(
    run: ResolvedRun,
    folder: RunDirectory | None,
    display: Display,
    comm: Communicator | None,
    stage: Stage | None,
    given: FitInputs,
    callbacks: Sequence[Callback],
) -> Fit:
    ended: list[tuple[nn.Module, Any, Any]] = []
    first = carried_by(comm.rank, comm.size, run.ranks).start if comm else 0

    def finished(living: Communicator, model: nn.Module, network: nn.Module | None, summary: object) -> None:
        epochs = history.as_json()
        if comm:
            for one in {id(module): module for module in (model, network) if module is not None}.values():
                share_module_tensors(living, one)
            epochs, summary = json.loads(share_text(living, json.dumps([epochs, summary])))
        if (comm and comm.size == run.ranks) or living.rank == first:
            ended.append((trained_model(given.model, model, network), epochs, summary))

    history = History()
    run = replace(run, parts=replace(run.parts, finished=finished, first_rank=first))
    cluster = stage and ClusterBackend(stage, start=load_world(folder.checkpoints) if folder else [])
    with nullcontext() if folder or comm else catching_ctrl_c() as stop:
        run = until_interrupted(run, stop) if stop else run
        summary = Trainer(run, cluster or make_backend(comm), folder, display, [history, *callbacks]).train()
    if comm:
        return fit_of(*ended[0], _predictor(ended[0][0], run))
    virtual = max(account.clock for account in cluster.ledger.accounts()) if cluster else None
    trained = fit_of(*ended[0][:2], summary, _predictor(ended[0][0], run), virtual)
    return replace(trained, interrupted=bool(stop and stop.signal_number))


def _predictor(model: nn.Module, run: ResolvedRun) -> Predictor | None:
    dataset = run.dataset
    if isinstance(dataset.test, Asked) and dataset.test.take(torch.arange(1)).inputs:
        return None
    preparation = dataset.preparation or Preparation(
        Scaling(dataset.train.scale, dataset.train.shift), dataset.class_names
    )
    classifies = dataset.classes > 0 and run.parts.classifies and not isinstance(model, DBN)
    return Predictor(model, preparation, run.config, dataset.train.width, classifies, dataset.train.shape)
