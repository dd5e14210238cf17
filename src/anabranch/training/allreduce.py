"""The choice between the ordered and the native allreduce for a run."""

from contextlib import AbstractContextManager, nullcontext

from anabranch.comm.base import Communicator
from anabranch.comm.native import NativeCommunicator, using_allreduce
from anabranch.errors import flag
from anabranch.strategies.sync.native_allreduce import explain_strategy, report_unused
from anabranch.training.backend import Backend
from anabranch.training.run import ResolvedRun


def open_allreduce(run: ResolvedRun, backend: Backend, comm: Communicator) -> AbstractContextManager[Communicator]:
    """Return a context that yields `comm`, wrapped if the run uses the native allreduce. Collective."""
    mode, device = run.config.parallel.allreduce, run.numerics.device
    if mode == "ordered" or (mode == "auto" and (device.type == "cpu" or backend.virtual_time)):
        return nullcontext(comm)
    if reason := _explain_backend(backend, comm) or _explain_strategies(run):
        if mode == "native" and comm.rank == 0:
            report_unused(reason)
        return nullcontext(comm)
    return nullcontext(NativeCommunicator(comm)) if backend.virtual_time else using_allreduce(comm, mode, device)


def _explain_strategies(run: ResolvedRun) -> str | None:
    if run.model_parallel_size > 1:  # The shards of a model sum their activations under any strategy.
        return None
    phases = [phase for phase in (run.training, run.finetuning) if phase is not None]
    reasons = [explain_strategy(phase.plan.strategy, on_gpu=run.numerics.device.type == "cuda") for phase in phases]
    return reasons[0] if all(reasons) else None


def _explain_backend(backend: Backend, comm: Communicator) -> str | None:
    if backend.virtual_time:
        return None
    if backend.comm is None or backend.comm.size == 1:
        return "the run has only one process"
    if comm is not backend.comm:
        return f"workers that share processes or use {flag('survive')} add in rank order"
    return None
