"""Resolution of a run's options and creation of its run directory, with the same result on every rank."""

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TypeVar, cast

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import gather_all, share_text
from anabranch.training.config.schema import Config
from anabranch.training.device import measured_rates, tell_moved
from anabranch.training.resume import recover_checkpoints, update_time_limit
from anabranch.training.run import ResolvedRun
from anabranch.training.run_directory import RunDirectory, claim_run_path
from anabranch.training.world import agreed, check_same_options, check_shared, with_server
from anabranch.utils.cores import using_threads
from anabranch.utils.environment import processor
from anabranch.utils.launch import tell_folder
from anabranch.utils.signals import how_to_stop
from anabranch.utils.status import logger

Folder = TypeVar("Folder", bound=RunDirectory | None)


def set_up(
    config: Config,
    comm: Communicator | None,
    resolve_run: Callable[[Config], ResolvedRun],
    open_folder: Callable[[ResolvedRun], Folder],
    expected_error: type[Exception] = Exception,
) -> tuple[ResolvedRun, Folder]:
    """Resolve the run and open its run directory on every rank. Collective.

    Rank 0 goes first, because it may have to download the data. It also chooses the dtype, device and matmul backend
    for all ranks, and creates the directory.

    Args:
        config: The options, with the backend already resolved.
        comm: Communicator of all ranks, or None if this process runs all of them.
        resolve_run: Function that loads the data and resolves the run.
        open_folder: Function that creates or reopens the run directory, or returns None if the run has none.
        expected_error: Type of the exceptions that cause an error on all ranks if one rank raises them.
    """

    def with_folder(run: ResolvedRun) -> tuple[ResolvedRun, Folder]:
        if (folder := open_folder(run)) is not None:
            update_time_limit(folder, run.config.run.max_seconds)
        return run, folder

    if comm is None:
        return with_folder(resolve_run(config))
    check_same_options(config, comm)
    config = _with_common_dtype(with_server(config, comm), comm)
    leader_run = agreed(comm, lambda: None if comm.rank else resolve_run(config), expected_error)
    if config.training.products == "auto":
        products = share_products(comm, leader_run.numerics.products if leader_run else "")
        if leader_run and products != leader_run.numerics.products:
            logger.info(f"matmul backend: {products}, because one rank's CPU lacks fused multiply-add")
            numerics = replace(leader_run.numerics, products=products)
            leader_run = replace(leader_run, config=leader_run.config.changed(products=products), numerics=numerics)
    leader_result = agreed(comm, lambda: with_folder(leader_run) if leader_run else None, expected_error)
    choices, path = json.loads(
        share_text(comm, json.dumps(_get_leader_choices(*leader_result) if leader_result else None))
    )
    if path is not None:
        check_shared(Path(path), comm)
    run = agreed(
        comm, lambda: leader_result[0] if leader_result else resolve_run(config.changed(**choices)), expected_error
    )
    return run, cast(Folder, None if path is None else RunDirectory(Path(path)))


def share_products(comm: Communicator, products: str) -> str:
    """Return rank 0's automatic choice of matmul backends, without `tiled` if that is slow on any rank. Collective."""
    products = share_text(comm, products)
    if "tiled" not in products:
        return products
    from anabranch.kernels.machine import has_fma  # imports Numba

    if all(gather_all(comm, has_fma())):
        return products
    names = products.replace("tiled", "torch").split(",")
    return names[0] if len(set(names)) == 1 else ",".join(names)


def _with_common_dtype(config: Config, comm: Communicator) -> Config:
    """Resolve dtype auto to float32 if the ranks' processors differ and bfloat16 is slow on any of them. Collective."""
    if config.training.dtype != "auto" or config.training.device != "cpu":
        return config
    if len(set(gather_all(comm, processor()))) == 1:
        return config
    with using_threads(1):
        choices = gather_all(comm, measured_rates().choice)
    if "float32" not in choices:
        return config
    logger.info(f"dtype auto: float32 (bfloat16 is not faster on rank {choices.index('float32')})")
    return config.changed(dtype="float32")


def _get_leader_choices(run: ResolvedRun, folder: RunDirectory | None) -> tuple[dict[str, str], str | None]:
    """Return the machine-dependent options that rank 0 has resolved, and the path of the run directory."""
    choices = {name: run.config[name] for name in ("dtype", "device", "products")}
    return choices, None if folder is None else str(folder.path)


def open_run_directory(run: ResolvedRun, *, resume: bool, overwrite: bool = False) -> RunDirectory:
    """Create or reopen the run directory, report it to the launcher, and log how to stop the run."""
    folder = RunDirectory(Path(run.config.run.out or claim_run_path(run.config)))
    if resume:
        tell_moved(folder, run.config)
        recover_checkpoints(folder)
    else:
        folder.create(run.config, overwrite=overwrite)
    tell_folder(folder.path)
    if stop_advice := how_to_stop():
        logger.info(stop_advice)
    return folder
