"""The patches with which three lines are enough for a loop of the user's own: they show when it clips and saves.

They act right after each library's import, since a script may import the functions by name. Without a loop that is a
site, they only pass each call on.
"""

from collections.abc import Callable
from functools import wraps
from types import ModuleType
from typing import Any

from anabranch.hosted.site import ClipCall, process


def patch_torch() -> None:
    """Let a site's loop see the calls of torch's clipping functions and of `torch.save`."""
    import torch
    from torch.nn import utils

    utils.clip_grad_norm_ = _watch_clipping(utils.clip_grad_norm_, "max_norm")
    utils.clip_grad_value_ = _watch_clipping(utils.clip_grad_value_, "clip_value")
    utils.clip_grad.clip_grad_norm_ = utils.clip_grad_norm_
    utils.clip_grad.clip_grad_value_ = utils.clip_grad_value_
    torch.save = _watch_saving(torch.save)


def patch_safetensors() -> None:
    """Let it see the calls of `save_file` in `safetensors.torch`."""
    from safetensors import torch as safetensors_torch

    safetensors_torch.save_file = _watch_saving(safetensors_torch.save_file)


def patch_accelerator(module: ModuleType) -> None:
    """Let it see the clipping of the `Accelerator` in this `module`, which does not use torch's function."""
    clip = module.Accelerator.clip_grad_norm_

    @wraps(clip)
    def clip_grad_norm_(self: Any, parameters: Any, max_norm: float, *args: Any, **keywords: Any) -> Any:
        if process.on_clip is None:
            return clip(self, parameters, max_norm, *args, **keywords)
        listed = _to_list(parameters)
        self.unscale_gradients()

        def run(limit: float) -> Any:
            self.unscale_gradients = lambda *_: None  # A scaler refuses to do that twice.
            try:
                return clip(self, listed, limit, *args, **keywords)
            finally:
                del self.unscale_gradients

        return process.on_clip(ClipCall(run, listed, max_norm, self.scaler, knows_scaler=True))

    module.Accelerator.clip_grad_norm_ = clip_grad_norm_


def _watch_clipping(clip: Callable[..., Any], limit_name: str) -> Callable[..., Any]:
    @wraps(clip)
    def clip_at_right_time(parameters: Any, *args: Any, **keywords: Any) -> Any:
        if process.on_clip is None or not (args or limit_name in keywords):
            return clip(parameters, *args, **keywords)
        listed = _to_list(parameters)
        limit = args[0] if args else keywords.pop(limit_name)
        return process.on_clip(ClipCall(lambda x: clip(listed, x, *args[1:], **keywords), listed, limit))

    return clip_at_right_time


def _watch_saving(save: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(save)
    def save_and_note(*args: Any, **keywords: Any) -> Any:
        result = save(*args, **keywords)
        content, target = [*args, *keywords.values()][:2]
        if process.on_save and not hasattr(target, "getbuffer"):  # Torch pickles each tensor in memory.
            process.on_save(content)
        return result

    return save_and_note


def _to_list(parameters: Any) -> list[Any]:
    return [parameters] if hasattr(parameters, "requires_grad") else list(parameters)
