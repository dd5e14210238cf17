"""Checks that stored weights go into the module that was trained with them. `module_probe.py` has the comparison."""

from contextlib import nullcontext, suppress

from torch import nn

from anabranch.errors import CheckpointError, UsageError, flag
from anabranch.models.trial import leaving_no_trace
from anabranch.training.build import build_for_shapes, building_in_files
from anabranch.training.checkpoint.weights import StoredWeights, open_weights
from anabranch.training.initial_weights import is_needed, open_source
from anabranch.training.module_probe import METADATA_KEY, find_difference, has_other_buffers
from anabranch.training.run import ResolvedRun
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.notices import hiding_notices, notice


def load_and_check(module: nn.Module, weights: StoredWeights, name: str, folder: RunDirectory) -> None:
    """Load the `weights` of the run in `folder` into `module`, and raise if that has changed since they were stored."""
    _check_same(_load_and_compare(module, weights), name, folder)
    if weights.first_worker:
        weights.load_into(module)


def check_resumed_module(run: ResolvedRun, folder: RunDirectory) -> None:
    """Raise a `CheckpointError` if `folder` has weights, and another module than that of `run` has trained them."""
    if not (run.model.is_user_module and folder.find_newest_model()):
        return
    module = _build_module(run)
    try:
        with hiding_notices():
            weights = open_weights(folder, run.config, module)
    except (CheckpointError, UsageError):  # The resume itself deals with damaged files.
        return
    if has_other_buffers(module, weights.metadata):  # The resume restores them, so these outputs would prove nothing.
        return
    _check_same(_compare_on_trial(run, module, weights), run.model.name, folder)


def compare_with_source(run: ResolvedRun) -> None:
    """Give a notice if `run` starts from weights that another module than its own has trained."""
    if not (run.model.is_user_module and is_needed(run.config)):
        return
    module = _build_module(run)
    with hiding_notices():
        weights = open_source(run.config, module)
    if difference := _compare_on_trial(run, module, weights):
        notice(
            f"The module {run.model.name} differs from the one that {run.config.model.init_from} has trained: "
            f"{difference}. Training starts from those weights all the same."
        )


def _build_module(run: ResolvedRun) -> nn.Module:
    with building_in_files(None) if run.config.parallel.parallelism == "fsdp" else nullcontext():
        return build_for_shapes(run.user_objects.build, run.config.model, run.dataset, run.seed, run.numerics)


def _load_and_compare(module: nn.Module, weights: StoredWeights) -> str:
    (weights.first_worker or weights).load_into(module)
    return find_difference(module, weights.metadata, weights.source)


def _compare_on_trial(run: ResolvedRun, module: nn.Module, weights: StoredWeights) -> str:
    if METADATA_KEY in weights.metadata:
        is_callers = run.model.kind == "object"
        # Other code reports weights that do not fit.
        with suppress(RuntimeError), leaving_no_trace(module, on_host=True) if is_callers else nullcontext():
            return _load_and_compare(module, weights)
    return ""


def _check_same(difference: str, name: str, folder: RunDirectory) -> None:
    if difference:
        raise CheckpointError(
            f"The module {name} has changed since the run in {folder.path} trained it: {difference}. Restore its "
            f"original code, or start a new run. With {flag('init_from', folder.path)}, that begins with these weights."
        )
