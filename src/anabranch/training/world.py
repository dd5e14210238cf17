"""Choice of a run's backend and parameter server placement, and checks that all ranks are set up consistently."""

import json
import os
import platform
import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch

from anabranch.comm.base import Communicator, Feature
from anabranch.comm.launchers import detect_launched_ranks
from anabranch.comm.processes import PROCESS_BACKENDS
from anabranch.comm.tensors import all_gather_object, broadcast_text
from anabranch.errors import AnabranchError, UsageError, flag
from anabranch.sites import find_relay, find_token_address, is_relay_address
from anabranch.strategies.parameter_server.onesided import ProbeResult, probe
from anabranch.training.config.checks import check_before_launch, check_own_options
from anabranch.training.config.parallel import expand_custom_options
from anabranch.training.config.schema import OPTION_DECLARATIONS, Config
from anabranch.training.initial_weights import resolve_source
from anabranch.utils import gpus
from anabranch.utils.cores import CpuLimits, compute_cores_per_rank, estimate_standalone_cores, get_cpu_limits
from anabranch.utils.fields import DefaultFloat
from anabranch.utils.files import write_text
from anabranch.utils.formatting import format_count
from anabranch.utils.launch import has_mpirun
from anabranch.utils.launch_info import (
    SINGLE_PROCESS_BACKENDS,
    check_process_backends,
    count_mpi_ranks,
    count_torchrun_ranks,
    local_rank,
)
from anabranch.utils.platforms import delete_file
from anabranch.utils.status import logger

SHARED_MEMORY_FEATURES = frozenset(
    {Feature.SHARED, Feature.WINDOW}
)  # needed by workers that share parameters and atomic counters
SERVER_REQUIRED = ProbeResult(False, "the strategy or one of its options requires a server")

_FILE_VISIBILITY_TIMEOUT = 10.0  # how long to wait for a network file system to show a new file


def resolve_backend(config: Config) -> Config:
    """Return `config` with a concrete backend, and a worker count that matches the launched processes.

    Processes may have been launched by mpirun, srun or torchrun.

    A rank that a launcher has started also selects its GPU here.
    """
    if config.training.device == "cuda":
        gpus.check()
    if config.training.device != "cpu" and (count_mpi_ranks() or count_torchrun_ranks()) and gpus.count():
        gpus.select(local_rank())  # must precede MPI's start, which picks the NIC nearest to the current GPU
    backend, workers = config.parallel.backend, config.parallel.workers
    launcher_backend, n_launched = detect_launched_ranks(backend)
    config = resolve_site(config)
    if config.parallel.join is None:
        config = resolve_source(config)
        check_before_launch(config)
    else:  # `Joiner` does the rest, once the site has the job's options.
        check_own_options(config)
    processes = config.parallel.processes
    if backend == "auto" and not n_launched and (processes or config.parallel.survive * workers) > 1:
        backend = "mpi" if config.parallel.survive or has_mpirun() else "torch"
    if backend in SINGLE_PROCESS_BACKENDS and (processes or 1) > 1:
        raise UsageError(
            f"The {backend} backend runs in one process, but got {flag('processes')} {processes}. Remove "
            f"{flag('processes')}."
        )
    if backend == "auto":
        backend = launcher_backend if n_launched else "single" if config.layout.ranks == 1 else "simulated"
    if backend in PROCESS_BACKENDS:
        check_process_backends()
    if backend == "single" and config.layout.ranks > 1:
        server_counts = {"server": config.layout.servers, "data server": config.parallel.data_servers}
        servers_text = "".join(f" and {format_count(count, kind)}" for kind, count in server_counts.items() if count)
        raise UsageError(
            "The single backend supports only one worker, but the run needs "
            f"{format_count(workers, 'worker')}{servers_text}. Use {flag('backend')} simulated or {flag('backend')} "
            "mpi."
        )
    if backend in PROCESS_BACKENDS and (
        count := n_launched if backend == launcher_backend and n_launched else processes
    ):
        if processes not in (None, count):
            raise UsageError(
                f"Got {flag('processes')} {processes}, but the launcher started {count} processes. "
                f"Remove {flag('processes')}."
            )
        if count < config.layout.ranks and (processes or workers > 1):
            _check_can_multiplex(config, processes := count)
        elif not n_launched and workers > 1 and count > config.layout.ranks:
            raise UsageError(
                f"{flag('processes')} {count} is too many for a run with {workers} workers. Use at most "
                f"{config.layout.ranks} processes."
            )
        else:
            workers = config.layout.count_workers(count)
    if launcher_backend == "mpi" and backend != "mpi" and n_launched > 1:
        raise UsageError(
            f"The launcher started {n_launched} MPI ranks, but with the {backend} backend each would train separately. "
            f"Use {flag('backend')} mpi."
        )
    return config.with_options(backend=backend, workers=workers, processes=processes)


def resolve_site(config: Config) -> Config:
    """Return `config` with the address and the name in the site's token, if it joins through a relay."""
    # A token in the environment must not make a site of every run.
    if config.parallel.join is None and (
        config.parallel.token_file or config.parallel.min_sites or config.parallel.start_sites
    ):
        config = config.with_options(join=find_token_address(token_file=config.parallel.token_file))
    parallel = config.parallel
    if is_relay_address(parallel.join) and (relay := find_relay(parallel.join, token_file=parallel.token_file)):
        return config.with_options(site=relay.choose_name(parallel.site))
    return config


def _check_can_multiplex(config: Config, processes: int) -> None:
    """Raise if the run's ranks cannot share processes, because it uses shared memory or MPI one-sided windows.

    Call this when the run has fewer `processes` than ranks.
    """
    shares_memory = any(entry.one_node for entry in config.all_capabilities) or config.layout.workers_per_replica > 1
    if shares_memory or config.parallel.server == "window":
        raise UsageError(
            "This run uses shared memory or MPI one-sided windows, which require one process per rank. It has "
            f"{config.layout.ranks} ranks, but the number of processes is {processes}. Start {config.layout.ranks} "
            f"processes, or use {flag('backend')} simulated."
        )


def count_process_cores(comm: Communicator | None) -> int:
    """Return the number of CPU cores that this process may use. Collective, unless `comm` is None."""
    if comm is None:
        return estimate_standalone_cores()
    return compute_cores_per_rank([CpuLimits(*limits) for limits in all_gather_object(comm, get_cpu_limits())])


def resolve_server(config: Config, comm: Communicator) -> Config:
    """Resolve `--server auto`: store the parameters on the workers or on dedicated server ranks. Collective.

    Return `config` with that choice and a matching worker count. One-sided MPI windows are used if a quick probe shows
    that they work well. Otherwise the first ranks become dedicated parameter servers. `Unsupported` is raised if the
    backend lacks a feature that the strategy needs.
    """
    _check_features(config, comm)
    copies = config.parallel.copies
    if copies > 1 and Feature.FAILURES not in comm.provides:
        logger.info(
            f"{flag('copies')} {copies} has no effect: any rank failure ends the run, unless it is launched with "
            "Open MPI 5 and mpirun --with-ft ulfm"
        )
    if config.parallel.survive and Feature.FAILURES not in comm.provides:
        logger.info("--survive has no effect: it requires Open MPI 5 and mpirun --with-ft ulfm")
    if config.parallel.server != "auto" or config.layout.hosting is None:
        return config
    if config.layout.processes < config.layout.ranks:
        return config.with_options(server=f"ranks:{copies}")
    probe_result = SERVER_REQUIRED if config.layout.needs_server else probe(comm)
    server = "window" if probe_result.works else f"ranks:{copies}"
    servers_text = "server rank 0" if copies == 1 else f"server ranks 0 to {copies - 1}"
    holder = "the workers in MPI windows" if probe_result.works else servers_text
    logger.info(f"parameters are held by {holder}: {probe_result.reason}")
    workers = (comm.size - config.layout.data_servers) // config.layout.span - (0 if probe_result.works else copies)
    return config.with_options(server=server, workers=workers)


def _check_features(config: Config, comm: Communicator) -> None:
    """Check that the backend supports the shared memory and MPI windows that the run needs.

    Trying them here makes an unsuitable backend fail before the data is loaded.
    """
    if any(entry.one_node for entry in config.all_capabilities) and not comm.provides >= SHARED_MEMORY_FEATURES:
        with comm.shared(torch.zeros(0)), comm.window(torch.zeros(0)):
            pass
    if config.parallel.server == "window" and Feature.WINDOW not in comm.provides:
        with comm.window(torch.zeros(0)):
            pass


def check_same_options(config: Config, comm: Communicator) -> None:
    """Raise on all ranks if any rank's options differ from rank 0's. Collective."""
    shared = {name: config[name] for name, terms in OPTION_DECLARATIONS.items() if not terms.local}
    local_options = {name: _format_option_value(value) for name, value in expand_custom_options(shared).items()}
    leader_options: dict[str, str] = json.loads(broadcast_text(comm, json.dumps(local_options)))

    def compare() -> None:
        names = local_options | leader_options
        mismatch = next((name for name in names if local_options.get(name) != leader_options.get(name)), None)
        if mismatch is not None:
            raise UsageError(
                f"{flag(mismatch)} is {local_options.get(mismatch)} on this rank, but {leader_options.get(mismatch)} "
                "on rank 0. Give all ranks the same options, or launch the runs separately."
            )

    run_and_sync_errors(comm, compare, UsageError)


def check_shared_directory(folder: Path, comm: Communicator) -> None:
    """Raise unless all ranks see the same `folder`, as complete checkpoints require. Collective."""
    token = folder / broadcast_text(comm, f".shared-{secrets.token_hex(8)}")

    def wait_for_token() -> None:
        deadline = time.monotonic() + _FILE_VISIBILITY_TIMEOUT
        while not token.exists():
            if time.monotonic() > deadline:
                raise UsageError(
                    f"Host {platform.node()} cannot see the files that rank 0 writes to {folder}, so checkpoints would "
                    f"be incomplete. Choose an {flag('out')} directory on a file system that all machines share."
                )
            time.sleep(0.2)
            for directory in (*reversed(folder.parents), folder):  # opening a directory refreshes its NFS cache
                with suppress(OSError):
                    os.close(os.open(directory, os.O_RDONLY))

    run_and_sync_errors(comm, lambda: None if comm.rank else write_text(token, ""))
    try:
        run_and_sync_errors(comm, wait_for_token)
    finally:
        if comm.rank == 0:
            delete_file(token, missing_ok=True)


def _format_option_value(value: Any) -> str:
    """Format an option value for comparison across ranks, marking a default value as "unset".

    The mark matters because other options depend on whether the user set this one.
    """
    return f"unset (default {value:g})" if isinstance(value, DefaultFloat) else str(value)


def run_and_sync_errors[R](comm: Communicator, fn: Callable[[], R], expected_error: type[Exception] = Exception) -> R:
    """Call `fn` on every rank and return its local result. If it raises on any rank, raise on all ranks. Collective.

    Only exceptions of type `expected_error` are propagated. The lowest rank that failed re-raises its own exception.
    The other ranks raise a `UsageError` with the same message and exit code.
    """
    result, failure, local_error = None, "", Exception()
    try:
        result = fn()
    except expected_error as error:  # includes errors in user code, which would otherwise leave the other ranks waiting
        message = error.marked if isinstance(error, AnabranchError) else str(error)
        local_error, failure = error, json.dumps([message or type(error).__name__, getattr(error, "exit_code", 1)])
    all_failures = comm.gather(failure)
    local_first = next(((rank, text) for rank, text in enumerate(all_failures or []) if text), None)
    first_failure = json.loads(broadcast_text(comm, json.dumps(local_first)))
    if first_failure is None:
        return result  # type: ignore[return-value]
    rank, text = first_failure
    if rank == comm.rank:
        raise local_error
    message, code = json.loads(text)
    remote_error = UsageError(f"{message} (rank {rank})")
    remote_error.exit_code, remote_error.of_rank = code, rank
    raise remote_error
