"""Resolution of a run's options and creation of its run directory, with the same result on every rank."""

import json
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import cast

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import all_gather_object, broadcast_text
from anabranch.training.changes import change_plan
from anabranch.training.checkpoint.format import check_checkpoints_can_be_written
from anabranch.training.config.schema import Config
from anabranch.training.device import measure_matmul_rates, warn_if_device_changed
from anabranch.training.joining.joiner import Joiner
from anabranch.training.module_checks import check_resumed_module, compare_with_source
from anabranch.training.resume import check_resumable, update_time_limit
from anabranch.training.run import ResolvedRun
from anabranch.training.run_directory import RunDirectory, claim_run_path
from anabranch.training.tokenizer_copy import copy_tokenizer
from anabranch.training.world import check_same_options, check_shared_directory, resolve_server, run_and_sync_errors
from anabranch.utils.cores import using_threads
from anabranch.utils.environment import get_processor_name
from anabranch.utils.launch import report_run_directory
from anabranch.utils.signals import format_stop_advice
from anabranch.utils.status import logger


def set_up[Folder: RunDirectory | None](
    config: Config,
    comm: Communicator | None,
    resolve_run: Callable[[Config], ResolvedRun] | Joiner,
    open_folder: Callable[[ResolvedRun], Folder],
    expected_error: type[Exception] = Exception,
    step: int | None = None,
) -> tuple[ResolvedRun, Folder]:
    """Prepare a run for training: fill in its automatic options and open its output directory. Collective.

    All ranks get consistent results. Rank 0 goes first, because it may have to download the data. It also chooses the
    dtype, device and matmul backend for all ranks, and creates the directory.

    Args:
        config: The options, with the backend already resolved.
        comm: Communicator of all ranks, or None if this process runs all of them.
        resolve_run: Function that loads the data and resolves the run, or a `Joiner` if the run may be a site.
        open_folder: Function that creates or reopens the run directory, or returns None if the run has none.
        expected_error: Type of the exceptions that cause an error on all ranks if one rank raises them.
        step: The step of the checkpoint to which a resumed run returns. Default: it continues from the newest.
    """
    joiner = resolve_run if isinstance(resolve_run, Joiner) else Joiner(lambda options, _: resolve_run(options))
    joiner.step = step

    def with_folder(run: ResolvedRun) -> tuple[ResolvedRun, Folder]:
        compare_with_source(run)
        if (folder := open_folder(run)) is not None:
            check_resumed_module(run, folder)
            update_time_limit(folder, run.config.run.max_seconds)
            if folder.config.exists():
                change_plan(folder, run, joiner.step, joiner.rollbacks)
                if not folder.summary.exists():  # A finished run is only read.
                    check_checkpoints_can_be_written(folder)
                    copy_tokenizer(folder, run.config)
        return run, folder

    if comm is None:
        return with_folder(joiner.lead(config))
    check_same_options(config, comm)
    config = _with_common_dtype(resolve_server(config, comm), comm)
    leader_run = run_and_sync_errors(comm, lambda: None if comm.rank else joiner.lead(config), expected_error)
    if config.training.matmul == "auto":
        matmul = broadcast_matmul_choice(comm, leader_run.numerics.matmul if leader_run else "")
        if leader_run and matmul != leader_run.numerics.matmul:
            logger.info(f"matmul backend: {matmul}, because one rank's CPU lacks fused multiply-add")
            numerics = replace(leader_run.numerics, matmul=matmul)
            leader_run = replace(leader_run, config=leader_run.config.with_options(matmul=matmul), numerics=numerics)
    leader_result = run_and_sync_errors(comm, lambda: with_folder(leader_run) if leader_run else None, expected_error)
    choices, path = json.loads(
        broadcast_text(comm, json.dumps(_get_leader_choices(*leader_result) if leader_result else None))
    )
    if path is not None:
        check_shared_directory(Path(path), comm)
    adoption = "" if config.parallel.join is None else broadcast_text(comm, joiner.adoption)
    follow = partial(joiner.follow, config.with_options(**choices), adoption)
    run = run_and_sync_errors(comm, lambda: leader_result[0] if leader_result else follow(), expected_error)
    return run, cast(Folder, None if path is None else RunDirectory(Path(path)))


def broadcast_matmul_choice(comm: Communicator, matmul: str) -> str:
    """Broadcast rank 0's automatically chosen matmul implementations, and return them. Collective.

    The `tiled` implementation is replaced by torch's if it would be slow on any rank.
    """
    matmul = broadcast_text(comm, matmul)
    if "tiled" not in matmul:
        return matmul
    from anabranch.kernels.machine import has_fma  # imports Numba

    if all(all_gather_object(comm, has_fma())):
        return matmul
    names = matmul.replace("tiled", "torch").split(",")
    return names[0] if len(set(names)) == 1 else ",".join(names)


def _with_common_dtype(config: Config, comm: Communicator) -> Config:
    """Choose float32 on all ranks if dtype is "auto" and bfloat16 is slow on any rank's CPU. Collective.

    The CPUs are only timed if the ranks have different CPU models.
    """
    if config.training.dtype != "auto" or config.training.device != "cpu":
        return config
    if len(set(all_gather_object(comm, get_processor_name()))) == 1:
        return config
    with using_threads(1):
        choices = all_gather_object(comm, measure_matmul_rates().choice)
    if "float32" not in choices:
        return config
    logger.info(f"dtype auto: float32 (bfloat16 is not faster on rank {choices.index('float32')})")
    return config.with_options(dtype="float32")


def _get_leader_choices(run: ResolvedRun, folder: RunDirectory | None) -> tuple[dict[str, str], str | None]:
    """Return the dtype, device and matmul implementation that rank 0 chose, and the run directory's path."""
    choices = {name: run.config[name] for name in ("dtype", "device", "matmul")}
    return choices, None if folder is None else str(folder.path)


def open_run_directory(run: ResolvedRun, *, resume: bool, overwrite: bool = False) -> RunDirectory:
    """Create the run directory, or reopen it when resuming, and return it.

    Also report the directory to the launcher, and log how to stop the run.
    """
    folder = RunDirectory(Path(run.config.run.out or claim_run_path(run.config)))
    if resume:
        warn_if_device_changed(folder, run.config)
        check_resumable(folder)
    else:
        folder.create(run.config, overwrite=overwrite)
    report_run_directory(folder.path)
    if stop_advice := format_stop_advice():
        logger.info(stop_advice)
    return folder
