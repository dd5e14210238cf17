"""What data that are read batch by batch cannot have, and how their training and test parts go together."""

from dataclasses import replace

import numpy as np

from anabranch.data.lazy.items import Items
from anabranch.data.lazy.lazy_dataset import Columns, Source, Unread
from anabranch.data.lazy.samples import Sample
from anabranch.data.lazy.stream import Stream
from anabranch.data.scaling import Scale
from anabranch.data.tensors import Array
from anabranch.errors import UsageError, flag


def check_limits(x: Array, scale: Scale, *, own_module: bool, tested: bool, regression: bool) -> Scale:
    """The scaling of the features `x`, which may stand for others; `scale` unless these are several inputs.

    Args:
        x: of the training data.
        scale: as it was asked for.
        own_module: whether a program's own module learns from them.
        tested: whether there are test data of their own.
        regression: whether there is a loss that takes any targets.

    Raises:
        UsageError: the one does not go with the other.
    """
    if not isinstance(x, Unread):
        return scale
    _check_source(x, own_module=own_module, tested=tested)
    if x.loose and not regression:
        raise UsageError("the targets are more than a number for each example: give a loss that takes them.")
    if not x.several:
        return scale
    if not own_module:
        raise UsageError(
            "only a module of your own takes several inputs, or what a collate_fn makes: join them along one axis."
        )
    if scale not in ("auto", "none"):
        raise UsageError(
            f"{flag('scale')} {scale} is for one input, but the data have several: scale each before you give it."
        )
    return "none"


def _check_source(x: Unread, *, own_module: bool, tested: bool) -> None:
    if isinstance(x.source, Stream):
        source, reason = "a stream", "has no part that can be held out"
    elif isinstance(x.source, Items) and x.source.order is not None:
        source, reason = (
            "a DataLoader with a sampler of its own",
            "may draw an item twice, so that none can be held out",
        )
    else:
        return
    if not own_module:
        raise UsageError(f"{source} is for a module of your own: give a torch.nn.Module, or other data.")
    if not tested:
        raise UsageError(f"{source} {reason}: give test.")


def beside(x: Array, y: Array | None, others: Array | None) -> tuple[Array, Array | None]:
    """The features `x` and labels `y` of one part, in the manner of the features `others` of the other part.

    Several inputs, and what a program collates, reach a module in their own shape and type, and unscaled.
    """
    if others is None or not (_has_several(x) or _has_several(others)):
        return x, y
    # How wide a batch is that a program collates is its own affair.
    like = others if _is_collated(x) or (_is_collated(others) and not _has_several(x)) else x
    found = Unread.of(_as_they_are(x, y), (int(np.prod(like.shape[1:])),), np.float32, several=True)
    found.loose = any(isinstance(part, Unread) and part.loose for part in (x, others))
    return found, np.zeros(len(x), np.float32) if found.loose and y is not None else y


def _as_they_are(x: Array, y: Array | None) -> Source:
    if not isinstance(x, Unread):
        return Columns(Sample((x,), {}, y, several=True))
    if isinstance(x.source, Items):
        return replace(x.source, as_is=True)
    return Columns(replace(x.source.whole, several=True)) if isinstance(x.source, Columns) else x.source


def _has_several(x: Array) -> bool:
    return isinstance(x, Unread) and x.several


def _is_collated(x: Array) -> bool:
    return isinstance(x, Unread) and isinstance(x.source, Items) and x.source.collate is not None
