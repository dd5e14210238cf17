"""Access to private names of torch's DDP and `GradScaler`, of transformers' `Trainer`, and of Lightning.

Each entry says why no public API suffices. A name is looked up only when it is used. `utils/torch_compat.py` has the
other private names that Anabranch needs.
"""

import sys
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import OptState
from torch.distributed import ProcessGroup
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from anabranch.utils.portable import choose_sum_dtype

# GradScaler

FUSED_FLAG = "_step_supports_amp_scaling"
"""The attribute of an optimizer that `GradScaler.step` always reads. The scaler has no hooks."""


def get_inverse_scale(scaler: Any) -> Tensor:
    """Return the factor by which `scaler` unscales gradients. The public `get_scale` waits for the device."""
    inverse: Tensor = scaler._scale.to(choose_sum_dtype(scaler._scale)).reciprocal().float()
    return inverse


def unscale_gradients(scaler: Any, optimizer: Optimizer, *, allow_float16: bool) -> bool:
    """Unscale the gradients of `optimizer` with `scaler` unless already done, and return whether any is inf or NaN.

    Unlike the public `GradScaler.unscale_`, this may be called twice, and accepts float16 gradients if `allow_float16`.
    """
    state = scaler._per_optimizer_states[id(optimizer)]
    if state["stage"] is OptState.READY:
        flag = torch.zeros_like(scaler._scale)
        state["found_inf_per_device"] = scaler._unscale_grads_(
            optimizer, get_inverse_scale(scaler), flag, allow_float16
        )
        state["stage"] = OptState.UNSCALED
    return any(flag.item() for flag in state["found_inf_per_device"].values())


def forget_unscaling(scaler: Any, optimizer: Optimizer) -> None:
    """Let `scaler` unscale the gradients of `optimizer` again in this step, because others have replaced them."""
    scaler._per_optimizer_states.pop(id(optimizer), None)


def is_unscaled(scaler: Any, optimizers: Iterable[Optimizer]) -> bool:
    """Return whether `scaler` has unscaled the present gradients of any of the `optimizers`."""
    states = scaler._per_optimizer_states
    return any(id(each) in states and states[id(each)]["stage"] is OptState.UNSCALED for each in optimizers)


def report_overflow(scaler: Any, optimizer: Optimizer, *, overflow: bool = True) -> None:
    """Replace what `scaler` has found. After an `overflow`, it skips the step of `optimizer` and lowers its scale."""
    flags = scaler._per_optimizer_states[id(optimizer)]["found_inf_per_device"]
    flags.clear()
    flags[scaler._scale.device] = torch.full_like(scaler._scale, overflow)


def get_running_ddp() -> DistributedDataParallel | None:
    """Return the DDP wrapper whose forward pass is running, if any. A module has no reference to its wrapper."""
    return DistributedDataParallel._active_ddp_module


def find_hidden_ddp(module: nn.Module) -> DistributedDataParallel | None:
    """Return the internal DDP wrapper that torch's composable `replicate(module)` has created, or None without one."""
    composable = sys.modules.get("torch.distributed._composable.replicate")
    if composable is None or not isinstance(module, composable.DDP):
        return None
    state = composable.replicate.state(module)
    if not state.has_initialized:  # In the first forward pass, it would overwrite weights that a rank has restored.
        state.lazy_init()
    return cast(DistributedDataParallel, state._ddp)


def set_hidden_ddp_sync(module: nn.Module, *, enabled: bool) -> bool:
    """Turn gradient averaging on or off for a `module` under torch's `replicate`, and return the previous setting.

    No public API reads that setting.
    """
    state = sys.modules["torch.distributed._composable.replicate"].replicate.state(module)
    was_enabled = not state._no_sync
    state._no_sync = not enabled
    return was_enabled


def awaits_static_graph(wrapper: DistributedDataParallel) -> bool:
    """Return whether the DDP `wrapper` has `static_graph=True` and has not yet run its first backward pass.

    That pass averages the gradients even under `no_sync`.
    """
    return bool(wrapper.static_graph and not wrapper._static_graph_delay_allreduce_enqueued)


def has_comm_hook(wrapper: Any) -> bool:
    """Return whether a DDP `wrapper` has a communication hook.

    Only DDP's private logging data shows this for both Python hooks and built-in hooks.
    """
    return bool(wrapper._get_ddp_logging_data().get("comm_hook"))


def set_ddp_group(wrapper: Any, group: ProcessGroup) -> None:
    """Make an existing DDP `wrapper` average its gradients over `group`.

    DDP's public API takes a group only at construction, and the trainers construct the wrapper themselves.
    """
    wrapper._update_process_group(group)


def broadcast_ddp_buffers(wrapper: Any) -> None:
    """Make a DDP `wrapper` broadcast its module's buffers now. The public API does so only in a forward pass."""
    wrapper._sync_buffers()


def is_fsdp1_parameter(parameter: Tensor) -> bool:
    """Return whether FSDP1 has flattened `parameter`. Its class is private, and slow to import."""
    return bool(getattr(parameter, "_is_flat_param", False))


def is_creating_state(optimizer: Optimizer) -> bool:
    """Return whether `torch.distributed.checkpoint` is calling `optimizer.step()` only to initialize its state.

    Such a call has a learning rate of 0. So does the first step of a warm-up, so only the call stack tells them apart.
    """
    if optimizer.state or optimizer.param_groups[0].get("lr"):
        return False
    return any(frame.f_code.co_name == "_init_optim_state" for frame, _ in traceback.walk_stack(None))


def allow_scheduler_step(optimizer: Any) -> None:
    """Keep torch from warning that a scheduler steps before `optimizer` has, as it does after an empty epoch."""
    optimizer._opt_called = True


def is_shuffled_stream(dataset: object) -> bool:
    """Return whether `dataset` is a stream of `datasets` that shuffles. Nothing public tells that."""

    def is_random(stage: Any) -> bool:
        sources = [getattr(stage, "ex_iterable", None), *getattr(stage, "ex_iterables", ())]
        return "Shuffled" in type(stage).__name__ or any(is_random(each) for each in sources if each is not None)

    return is_random(getattr(dataset, "_ex_iterable", None))


# The Trainer of transformers has no events before these methods, and none with which a callback can skip an epoch.

LOG_SAVE_EVALUATE = "_maybe_log_save_evaluate"
SAVE_CHECKPOINT = "_save_checkpoint"
LOAD_BEST_MODEL = "_load_best_model"
RUN_EPOCH = "_run_epoch"
FINALIZE_TRAINING = "_finalize_training"
HAS_OWN_SCHEDULER = "_created_lr_scheduler"
LAST_LOGGED_STEP = "_globalstep_last_logged"
COUNT_INPUT_TOKENS = "_track_num_input_tokens"


def set_unlogged_loss(trainer: Any, total: float) -> None:
    """Replace the sum of the losses of the steps since the last log of `trainer`."""
    trainer._tr_loss.fill_(total)


def scale_total_loss(trainer: Any, factor: float) -> None:
    """Multiply the sum of all training losses, from which `trainer` computes its final `train_loss`."""
    unlogged = trainer._tr_loss.item()
    trainer._total_loss_scalar = (trainer._total_loss_scalar + unlogged) * factor - unlogged


def get_output_folder(trainer: Any, trial: Any) -> str:
    """Return the folder for the checkpoints of `trainer`. In a hyperparameter search it is not `args.output_dir`."""
    return str(trainer._get_output_dir(trial))


# Lightning


def find_averaged_model(callback: object) -> nn.Module | None:
    """Return the moving-average copy of the model that a Lightning `callback` holds, or None if it has none.

    Lightning's callbacks have no public attribute for that copy.
    """
    average = getattr(callback, "_average_model", None)
    return average if isinstance(average, nn.Module) else None


# Lightning's loops have no hooks by which a site could skip steps, change the loaders or share its metrics.

BEFORE_FIRST_PASS = "_load_combined_loader_states"
END_VALIDATION = "_on_evaluation_epoch_end"
IS_VALIDATION_DUE = "_should_check_val_fx"
SKIPS_SAVING = "_should_skip_saving_checkpoint"
SKIPS_STOPPING_CHECK = "_should_skip_check"


def get_loaders(loop: Any) -> Any:
    """Return the `CombinedLoader` of a fit loop or a validation loop."""
    return loop._combined_loader


def restart_loaders(fit_loop: Any) -> None:
    """Begin a new pass over the loaders of `fit_loop`."""
    iter(fit_loop._data_fetcher)


def has_read_all_batches(epoch_loop: Any) -> bool:
    """Return whether `epoch_loop` has reached the end of its epoch."""
    return bool(epoch_loop._num_ready_batches_reached())


def prepare_transfer(module: Any, batch: Any) -> Any:
    """Call `on_before_batch_transfer` of Lightning's `module` or of its data module. No public method chooses."""
    return module._on_before_batch_transfer(batch, dataloader_idx=0)


def call_training_step(module: Any, call: Callable[[], Any]) -> Any:
    """Return the result of `call`, within which Lightning's `module` logs as it does in a training step."""
    earlier = module._current_fx_name
    module._current_fx_name = "training_step"
    try:
        return call()
    finally:
        module._current_fx_name = earlier


def is_accumulating(epoch_loop: Any) -> bool:
    """Return whether the current batch of `epoch_loop` ends without a step."""
    return bool(epoch_loop._should_accumulate())


def count_logged_step(epoch_loop: Any) -> None:
    """Advance the step that the loggers show."""
    epoch_loop._batches_that_stepped += 1


def discard_epoch_metrics(trainer: Any) -> None:
    """End the logging of an epoch without calling any hook."""
    trainer._logger_connector.epoch_end_reached()
    trainer._logger_connector.reset_results()


@contextmanager
def in_validation_mode(validation_loop: Any) -> Iterator[None]:
    """Let the module change its mode as it does around a validation. Only the loop knows the earlier modes."""
    validation_loop._on_evaluation_model_eval()
    yield
    validation_loop._on_evaluation_model_train()


def save_as_best(callback: Any, trainer: Any, metrics: dict[str, Tensor]) -> None:
    """Let a `ModelCheckpoint` save a model of an earlier step with these `metrics`, and take that for its best."""
    earlier = callback._last_global_step_saved, callback._last_checkpoint_saved
    callback._update_best_and_save(metrics[callback.monitor], trainer, metrics)
    callback.best_model_path = callback._last_checkpoint_saved
    callback._last_global_step_saved, callback._last_checkpoint_saved = earlier


def get_epoch_metrics(trainer: Any) -> dict[str, Tensor]:
    """Return the running loop's metrics, which share their memory with those of the loggers and the callbacks."""
    return dict(trainer._results.metrics(on_step=False)["callback"])


def get_logger_connector(trainer: Any) -> Any:
    """Return the object that decides when the metrics of a training step are logged."""
    return trainer._logger_connector


def get_step_metrics(trainer: Any) -> dict[str, Tensor]:
    """Like `get_epoch_metrics`, for the present training step."""
    return dict(trainer._results.metrics(on_step=True)["callback"])


# Schedulers

INNER_SCHEDULERS = "_schedulers"
"""The key of the parts in the state of a chained or sequential scheduler, which has no public list of them."""
