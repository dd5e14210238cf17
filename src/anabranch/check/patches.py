"""The changes to torch in a checked process. That process never trains on, so only `without_dropout` is undone."""

import io
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from typing import Any

import safetensors.torch
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.optim.lr_scheduler import LRScheduler

from anabranch.models.trial import without_noise

_DROPOUTS = ("dropout", "dropout1d", "dropout2d", "dropout3d", "alpha_dropout", "feature_alpha_dropout")
_DROPOUT_LAYERS = (nn.Dropout, nn.Dropout1d, nn.Dropout2d, nn.Dropout3d, nn.AlphaDropout, nn.FeatureAlphaDropout)
_DROPOUT_POSITION = 4  # among the arguments of the fused attention

_rates = set[float]()  # of all dropout that has been turned off


def has_dropout() -> bool:
    """Return whether `without_dropout` has turned off any."""
    return any(_rates)


@contextmanager
def without_dropout(module: nn.Module) -> Iterator[None]:
    """Like `without_noise`, which cannot reach the dropout that a module calls as a function."""
    for part in module.modules():
        if part.training and isinstance(part, _DROPOUT_LAYERS):
            _rates.add(part.p)
        elif part.training and isinstance(part, nn.RNNBase | nn.MultiheadAttention):
            _rates.add(part.dropout)
    replacements = dict.fromkeys(_DROPOUTS, _keep_all) | {"scaled_dot_product_attention": _attend_to_all}
    with without_noise(module), ExitStack() as undo:
        for name, replacement in replacements.items():
            undo.callback(setattr, F, name, getattr(F, name))
            setattr(F, name, partial(replacement, getattr(F, name)))
        yield


def _keep_all(_dropout: object, input: Tensor, p: float = 0.5, training: bool = True, *_: Any, **__: Any) -> Tensor:
    _rates.add(p if training else 0.0)
    return input


def _attend_to_all(attend: Callable[..., Tensor], *args: Any, **keywords: Any) -> Tensor:
    if len(args) > _DROPOUT_POSITION:
        _rates.add(args[_DROPOUT_POSITION])
        return attend(*args[:_DROPOUT_POSITION], 0.0, *args[_DROPOUT_POSITION + 1 :], **keywords)
    _rates.add(keywords.pop("dropout_p", 0.0))
    return attend(*args, **keywords)


def stop_schedulers() -> None:
    """Keep torch's schedulers at their first rate. A check may take more steps than one of them has."""
    step = LRScheduler.step

    @wraps(step)
    def step_at_first(self: LRScheduler, *args: Any, **keywords: Any) -> None:
        if self.last_epoch < 0:  # Its constructor calls it.
            step(self, *args, **keywords)

    LRScheduler.step = step_at_first  # type: ignore[method-assign]


def watch_losses(on_loss: Callable[[Tensor], None]) -> None:
    """Pass the loss of each backward pass to `on_loss`, unless that runs within another or has no single number."""
    backward = torch.autograd.backward
    running = threading.Lock()

    @wraps(backward)
    def watched(tensors: Any, *args: Any, **keywords: Any) -> None:
        with ExitStack() as undo:
            if running.acquire(blocking=False):
                undo.callback(running.release)
                if isinstance(tensors, Tensor) and tensors.numel() == 1:
                    on_loss(tensors)
            backward(tensors, *args, **keywords)

    torch.autograd.backward = watched


def watch_saving(on_save: Callable[[], None]) -> None:
    """Call `on_save` before the program saves tensors in a file."""

    def wrap(save: Callable[..., Any]) -> Any:
        @wraps(save)
        def announce_and_save(*args: Any, **keywords: Any) -> Any:
            if not isinstance([*args, *keywords.values()][1], io.BytesIO):  # Torch pickles each tensor in that way.
                on_save()
            return save(*args, **keywords)

        return announce_and_save

    torch.save = wrap(torch.save)
    torch.serialization.save = torch.save  # Pickle looks for it by this name.
    safetensors.torch.serialize_file = wrap(safetensors.torch.serialize_file)  # type: ignore[attr-defined]
