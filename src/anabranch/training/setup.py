"""Resolution of a run and creation of its folder, with the same result on every rank."""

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
    resolved: Callable[[Config], ResolvedRun],
    folder_of: Callable[[ResolvedRun], Folder],
    expected_error: type[Exception] = Exception,
) -> tuple[ResolvedRun, Folder]:
    """The run and its folder, on every rank. Collective.

    First by the first rank alone, which may have to download the data, decides dtype and device, and makes the folder.

    Args:
        config: all options, their world decided.
        comm: of all ranks; None where this process holds them all.
        resolved: loads the data, and resolves the run.
        folder_of: makes the run's folder, or finds it, if it has one.
        expected_error: type of the exceptions that are raised on all ranks if one rank raises them.

    Raises:
        Exception: as `agreed`.
    """

    def with_folder(run: ResolvedRun) -> tuple[ResolvedRun, Folder]:
        if (folder := folder_of(run)) is not None:
            update_time_limit(folder, run.config.run.max_seconds)
        return run, folder

    if comm is None:
        return with_folder(resolved(config))
    check_same_options(config, comm)
    config = _with_common_dtype(with_server(config, comm), comm)
    first = agreed(comm, lambda: None if comm.rank else resolved(config), expected_error)
    if config.training.products == "auto":
        products = share_products(comm, first.numerics.products if first else "")
        if first and products != first.numerics.products:
            logger.info(f"matrix products: {products}, because a rank has no fused multiply-add")
            numerics = replace(first.numerics, products=products)
            first = replace(first, config=first.config.changed(products=products), numerics=numerics)
    ready = agreed(comm, lambda: with_folder(first) if first else None, expected_error)
    decided, path = json.loads(share_text(comm, json.dumps(_decisions(*ready) if ready else None)))
    if path is not None:
        check_shared(Path(path), comm)
    run = agreed(comm, lambda: ready[0] if ready else resolved(config.changed(**decided)), expected_error)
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


def _decisions(run: ResolvedRun, folder: RunDirectory | None) -> tuple[dict[str, str], str | None]:
    """What was measured or found on the first rank's machine, and where the run's folder is."""
    decided = {name: run.config[name] for name in ("dtype", "device", "products")}
    return decided, None if folder is None else str(folder.path)


def open_run_directory(run: ResolvedRun, *, resume: bool, overwrite: bool = False) -> RunDirectory:
    """Create or reopen the directory of `run`, and tell the launcher and the user about it."""
    folder = RunDirectory(Path(run.config.run.out or claim_run_path(run.config)))
    if resume:
        tell_moved(folder, run.config)
        recover_checkpoints(folder)
    else:
        folder.create(run.config, overwrite=overwrite)
    tell_folder(folder.path)
    if stopping := how_to_stop():
        logger.info(stopping)
    return folder
