"""The rule for whether two gradients differ only by their rounding, which a check and a fingerprint share.

A GPU chooses its kernels by the shape and the card. One changed bit then spreads through the layers, and flips ReLUs.
So how far that moves a gradient depends on the model, and is measured.
"""

MAX_ROUNDING = 0.25
"""The change of a gradient by rounding above which its direction says nothing. Its length and the loss still do."""

_ROUNDING_FACTOR = 2
_LOSS_SHARE = 0.2  # of the gradient's limit, since a loss is a mean of many rounded terms


def find_length_limit(tolerance: float, rounding: float) -> float:
    """Return the relative change of a gradient's length that its precision's `tolerance` and its `rounding` allow."""
    return tolerance + min(rounding, MAX_ROUNDING)


def find_loss_limit(tolerance: float, rounding: float) -> float:
    """Like `find_length_limit`, for the loss."""
    return _LOSS_SHARE * find_length_limit(tolerance, rounding)


def find_difference_limit(tolerance: float, rounding: float) -> float:
    """Like `find_length_limit`, for the distance of two gradients. It holds up to `MAX_ROUNDING`."""
    return tolerance + _ROUNDING_FACTOR * rounding


def is_rounding(difference: float, length: float, tolerance: float, rounding: float) -> bool:
    """Return whether rounding can explain a relative `difference` of two gradients, and the ratio of their `length`.

    Example:
        >>> is_rounding(0.2, 1.02, 0.1, 0.15), is_rounding(0.2, 1.02, 0.1, 0.01), is_rounding(0.6, 0.5, 0.1, 0.4)
        (True, False, False)
    """
    is_close = rounding > MAX_ROUNDING or difference <= find_difference_limit(tolerance, rounding)
    return is_close and abs(1 - length) <= find_length_limit(tolerance, rounding)
