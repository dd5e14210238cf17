"""The execution of a `fit` call: joining the backend, training, handling Ctrl-C and sharing the result."""

import json
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext
from dataclasses import replace
from functools import cache
from numbers import Integral
from pathlib import Path
from typing import Any

import torch
from torch import nn

from anabranch.api.inputs import FitInputs, load_fit_data, resolve_fit_run
from anabranch.api.interruption import catching_ctrl_c, make_interruptible
from anabranch.api.module import select_result_model
from anabranch.api.predictor import Predictor
from anabranch.api.report.output import write_run_report
from anabranch.api.result import Fit, History, build_fit
from anabranch.api.run_directory import inherit_stored_settings, open_fit_directory
from anabranch.comm.base import Communicator
from anabranch.comm.launchers import check_ranks_launched, is_standalone
from anabranch.comm.multiplexed import get_process_ranks
from anabranch.comm.native import using_allreduce
from anabranch.comm.processes import PROCESS_BACKENDS, open_session
from anabranch.comm.tensors import all_gather_object, broadcast_text
from anabranch.data import Preparation, Scaling
from anabranch.data.lazy.lazy_dataset import LazyExamples
from anabranch.errors import UsageError, flag
from anabranch.models import DBN
from anabranch.objectives.sharing import broadcast_module, share_module_tensors
from anabranch.simulation.cluster import Cluster
from anabranch.simulation.cluster.toml import with_saved_prices
from anabranch.simulation.stage import (
    ClusterBackend,
    SimulationContext,
    describe_unmodeled_costs,
    leaves_network_unused,
    make_simulation_context,
)
from anabranch.simulation.sweep import describe_unused_network
from anabranch.training.backend import make_backend
from anabranch.training.backup import backing_up, locate_backups, restoring_run
from anabranch.training.callbacks.base import Callback
from anabranch.training.callbacks.progress import Display, make_display
from anabranch.training.checkpoint.manager import load_virtual_times
from anabranch.training.config.kinds import find_given_options
from anabranch.training.config.schema import Config
from anabranch.training.device import resolve_device, using_device
from anabranch.training.inputs.vocabulary import fit_vocabulary
from anabranch.training.inspection.model_checks import check_not_sharded
from anabranch.training.joining.joiner import Joiner
from anabranch.training.resume import describe_finished, keep_later_changes
from anabranch.training.run import ResolvedRun
from anabranch.training.run_directory import RunDirectory, split_run_step
from anabranch.training.setup import set_up
from anabranch.training.trainer import Trainer
from anabranch.training.world import check_same_options, count_process_cores, resolve_backend
from anabranch.utils import gpus
from anabranch.utils.cores import using_threads
from anabranch.utils.files import check_local_path
from anabranch.utils.formatting import format_count
from anabranch.utils.launch_info import (
    count_mpi_ranks,
    count_process_group_ranks,
    count_torchrun_ranks,
    ignoring_launcher,
    may_be_restarted,
)
from anabranch.utils.notices import notice
from anabranch.utils.status import log_wrapped, logger, printing_status


def execute_fit(
    config: Config,
    inputs: FitInputs,
    cluster: Cluster | None,
    callbacks: Sequence[Callback],
    *,
    tasks_per_node: int | None = None,
    resume: bool | str,
    progress: bool,
) -> Fit:
    """Train the model and return the `Fit`. In a multi-process run every rank calls this and gets the same result."""
    _check_tasks_per_node(tasks_per_node, cluster)
    with _restoring(config, resume) as restored:
        return _start(restored, inputs, cluster, callbacks, tasks_per_node, resume=resume, progress=progress)


def _start(
    config: Config,
    inputs: FitInputs,
    cluster: Cluster | None,
    callbacks: Sequence[Callback],
    tasks_per_node: int | None,
    *,
    resume: bool | str,
    progress: bool,
) -> Fit:
    config, step = _find_resumed_step(config, resume)
    if config.run.keep_every and config.run.out is None:
        raise UsageError("keep_every needs a directory for the checkpoints. Pass out too.")
    backend = config.parallel.backend
    check_ranks_launched(backend, config.layout.ranks)
    device, module = config.training.device, None if isinstance(inputs.model, str) else inputs.model
    if module is not None:
        check_not_sharded(module)
    if cluster is not None and module is not None and device != "cpu" and gpus.count():
        raise UsageError(
            "A simulated cluster (cluster=...) cannot be used with your own module on a GPU (device=...), because the "
            "module is timed on the CPU. Remove device or cluster."
        )
    with (
        using_device(device, module),
        ignoring_launcher(is_standalone(backend) or _simulates_despite_group(config, cluster)),
    ):
        is_restart = config.run.out is not None and (may_be_restarted() or config.run.backup is not None)
        if is_restart and not resume and (folder := RunDirectory(Path(config.run.out or ""))).config.is_file():
            config = keep_later_changes(folder, config)
        resume = bool(resume) or is_restart
        inputs = replace(inputs, named=find_given_options(config, inputs.named))
        if resume and config.run.out is not None:
            inputs = inputs.for_resuming(RunDirectory(Path(config.run.out)))
            config = inherit_stored_settings(config, [*inputs.named, *inputs.list_replaced_options()])
        config = resolve_backend(config)
        backend = config.parallel.backend
        if cluster is not None and backend in PROCESS_BACKENDS:
            raise UsageError(
                f"The cluster argument requires simulated workers, but the backend is '{backend}'. Remove that "
                "argument, or pass backend='simulated'."
            )
        with open_session(backend) if backend in PROCESS_BACKENDS else nullcontext() as comm:
            is_leader = comm is None or comm.rank == 0
            display = make_display() if progress and is_leader else Display()
            # With progress=False, the leader's status lines go to the user's logging handlers.
            with printing_status(None if is_leader and not progress else display.print_status):
                return _set_up_and_train(
                    comm, config, inputs, cluster, tasks_per_node, callbacks, display, resume=resume, step=step
                )


@contextmanager
def _restoring(config: Config, resume: object) -> Iterator[Config]:
    """Fill the run's directory from its backup if it needs that, and yield `config` with that backup's address."""
    if config.run.backup is None:
        yield config
        return
    path, step = split_run_step(resume) if isinstance(resume, str | Path) else (None, None)
    if (out := config.run.out or path) is None:
        raise UsageError("backup needs a directory for the checkpoints. Pass out too.")
    folder = RunDirectory(Path(out))
    config = config.with_options(backup=locate_backups(config, folder))
    with restoring_run(config, folder, step):
        yield config


def _find_resumed_step(config: Config, resume: object) -> tuple[Config, int | None]:
    """Return `config` with the run directory in `resume`, and the step if that has the form "RUN:STEP"."""
    if not isinstance(resume, str | Path):
        return config, None
    check_local_path(resume, flag("resume"))
    path, step = split_run_step(resume)
    if step is None and not RunDirectory(path).is_run():  # Any other text counts as True or False.
        return config, None
    if config.run.out is not None and Path(config.run.out).resolve() != path.resolve():
        raise UsageError(f"resume names the run {path}, but out is {config.run.out}. Remove out, or use init_from.")
    if not RunDirectory(path).is_run():
        raise UsageError(f"No run found in {path}. Pass a run directory and a step as resume.")
    return config.with_options(out=str(path)), step


def _check_tasks_per_node(count: object, cluster: Cluster | None) -> None:
    if count is None:
        return
    if cluster is None:
        raise UsageError("tasks_per_node places workers on a simulated cluster. Pass cluster too, or remove it.")
    if isinstance(count, bool) or not isinstance(count, Integral) or int(count) < 1:
        raise UsageError(f"tasks_per_node must be a positive integer, got {count!r}. Pass 1 for one worker per node.")


def _simulates_despite_group(config: Config, cluster: Cluster | None) -> bool:
    """Return whether to ignore the user's torch.distributed process group and simulate the workers instead.

    This is the case if `workers` does not match the size of the group or `cluster` is set. A notice tells the user.
    """
    if (
        config.parallel.backend != "auto"
        or not (size := count_process_group_ranks())
        or count_torchrun_ranks()
        or count_mpi_ranks()
    ):
        return False
    if cluster is None and (config.parallel.workers == 1 or config.layout.ranks == size):
        return False
    notice(
        f"Each of the {size} processes in the process group simulates "
        f"{format_count(config.parallel.workers, 'worker')} "
        'independently. Remove workers and cluster to train together, or pass backend="simulated" to confirm.'
    )
    return True


def _set_up_and_train(
    comm: Communicator | None,
    config: Config,
    inputs: FitInputs,
    cluster: Cluster | None,
    tasks_per_node: int | None,
    callbacks: Sequence[Callback],
    display: Display,
    *,
    resume: bool,
    step: int | None,
) -> Fit:
    if not resume and config.run.out is not None and not (comm and comm.rank):
        RunDirectory(Path(config.run.out)).check_free()
    config, cores = resolve_device(config), count_process_cores(comm)
    if (module := inputs.module) is not None:
        _check_no_inference_tensors(module)
        if comm:
            _broadcast_initial_weights(comm, module, config)
    if cluster and resume and config.run.out is not None:
        cluster = with_saved_prices(cluster, RunDirectory(Path(config.run.out)).cluster)
    get_stage = cache(lambda run: make_simulation_context(run, cluster, tasks_per_node) if cluster else None)

    def open_folder(run: ResolvedRun) -> RunDirectory | None:
        stage = get_stage(run)  # runs first, so that a run that the cluster rejects leaves no directory behind
        if stage and leaves_network_unused(run, stage):
            notice(" ".join(describe_unused_network(run.workers, stage.cluster.name)))
        if cluster and (warning := describe_unmodeled_costs(run, cluster)):
            logger.info(warning)
        return open_fit_directory(run.config, cluster, tasks_per_node, resume=resume)

    with using_threads(), inputs.converted_for_training(config):  # resolving the run changes the thread count
        partitioned_data = None
        if comm and any(all_gather_object(comm, inputs.partitioned)):
            check_same_options(config, comm)
            partitioned_data = load_fit_data(config, inputs, comm)

        def resolve(final_config: Config, shared: Preparation | None) -> ResolvedRun:
            final_config = fit_vocabulary(final_config, inputs.data, inputs.test)
            dataset, user_objects = partitioned_data or load_fit_data(final_config, inputs.with_shared(shared))
            return resolve_fit_run(final_config, inputs, dataset, user_objects, cores)

        directory = RunDirectory(Path(config.run.out or ""))
        resumed = directory if resume and config.run.out and directory.config.is_file() else None
        joiner = Joiner(resolve, inputs.named, inputs.list_replaced_options(), resumed)
        if resumed:
            config = config.with_options(tokenizer=resumed.find_tokenizer(config.data.tokenizer))
        with closing(joiner):
            run, folder = set_up(config, comm, joiner, open_folder, step=step)
            if folder and folder.summary.exists() and not (comm and comm.rank):
                log_wrapped(describe_finished(folder))
            with backing_up(run, folder, comm) as watched:
                return _train(watched, folder, display, comm, get_stage(run), inputs, callbacks)


def _broadcast_initial_weights(comm: Communicator, module: nn.Module, config: Config) -> None:
    """Give all ranks the module of rank 0, through NCCL if it is already on their GPUs. Collective."""
    device = next((p.device for p in module.parameters() if p.is_cuda), None)
    is_direct = all(all_gather_object(comm, device is not None and config.parallel.allreduce != "ordered"))
    with using_allreduce(comm, "auto", device) if device and is_direct else nullcontext(comm) as sender:
        broadcast_module(sender, module)


def _check_no_inference_tensors(module: nn.Module) -> None:
    for name, tensor in module.named_parameters():
        if not isinstance(tensor, nn.UninitializedParameter) and tensor.is_inference():
            raise UsageError(
                f"Parameter {name} was created under torch.inference_mode(), so it cannot be trained. Create the "
                "module outside that block."
            )


def _train(
    run: ResolvedRun,
    folder: RunDirectory | None,
    display: Display,
    comm: Communicator | None,
    stage: SimulationContext | None,
    inputs: FitInputs,
    callbacks: Sequence[Callback],
) -> Fit:
    results: list[tuple[nn.Module, Any, Any]] = []
    first_local_rank = get_process_ranks(comm.rank, comm.size, run.ranks).start if comm else 0

    def finished(survivors: Communicator, model: nn.Module, network: nn.Module | None, summary: object) -> None:
        if folder and summary is not None:  # Only the leader has a summary.
            write_run_report(folder.path)  # before the broadcast, so that the file exists when any rank returns
            if not history.epochs:
                history.read_log(folder)
        epochs = history.as_json()
        if comm:
            for unique_module in {id(module): module for module in (model, network) if module is not None}.values():
                share_module_tensors(survivors, unique_module)
            epochs, summary = json.loads(broadcast_text(survivors, json.dumps([epochs, summary])))
        if (comm and comm.size == run.ranks) or survivors.rank == first_local_rank:
            results.append((select_result_model(inputs.model, model, network), epochs, summary))

    history = History()
    run = replace(run, user_objects=replace(run.user_objects, finished=finished, first_rank=first_local_rank))
    cluster = stage and ClusterBackend(stage, start=load_virtual_times(folder.checkpoints) if folder else [])
    shares_phases = run.config.parallel.join and run.model.kind == "dbn"  # A site cannot hurry through those alone.
    with nullcontext() if folder or comm or shares_phases else catching_ctrl_c() as stop:
        run = make_interruptible(run, stop) if stop else run
        summary = Trainer(run, cluster or make_backend(comm), folder, display, [history, *callbacks]).train()
    if comm:
        return build_fit(*results[0], _build_predictor(results[0][0], run), rank=comm.rank)
    virtual_seconds = max(account.clock for account in cluster.ledger.accounts()) if cluster else None
    trained = build_fit(*results[0][:2], summary, _build_predictor(results[0][0], run), virtual_seconds)
    return replace(trained, interrupted=bool(stop and stop.signal_number))


def _build_predictor(model: nn.Module, run: ResolvedRun) -> Predictor | None:
    dataset = run.dataset
    if isinstance(dataset.test, LazyExamples) and dataset.test.take(torch.arange(1)).inputs:
        return None
    preparation = dataset.preparation or Preparation(
        Scaling(dataset.train.scale, dataset.train.shift), dataset.class_names
    )
    classifies = dataset.classes > 0 and run.user_objects.classifies and not isinstance(model, DBN)
    return Predictor(model, preparation, run.config, dataset.train.width, classifies, dataset.train.shape)
