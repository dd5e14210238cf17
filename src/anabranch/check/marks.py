"""The huge numbers that a check puts in a loop's variables, by which it recognizes a sum in the script's output.

A sum over a counter is a mean, which is right at any site. It stays far below a sum over the size of a data set:

    the script prints             about
    a counter, or its rate        1e13
    a sum over a counter          1e23
    a sum over a fixed number     1e36 over that number
"""

import math
import re

SUM = 1e36  # A hundred times this still fits in float32.
COUNTER = 1e13

_LEAST_SHOWN = 1e27
_LEAST_MARK = 1e10
_NUMBER = re.compile(r"(?<![\w.])\d[\d,_]*(?:\.\d*)?(?:[eE][-+]?\d+)?(?![\w])")


def is_mark(number: float) -> bool:
    """Return whether `number` has come from a marked variable."""
    return abs(number) > _LEAST_MARK


def shows_sum(text: str, examples: int) -> bool:
    """Return whether `text` has a sum. Each pass had that many `examples`, which the length of a list may count.

    Example:
        >>> shows_sum(f"{COUNTER} {SUM / COUNTER} {SUM / 8}", 8), shows_sum(f"accuracy {SUM / 640:.2%}", 8)
        (False, True)
    """
    numbers = (float(re.sub("[,_]", "", each)) for each in _NUMBER.findall(text))
    return any(
        not any(math.isclose(number * examples, SUM * unit, rel_tol=0.01) for unit in (1, 100))
        for number in numbers
        if _LEAST_SHOWN < number < SUM * _LEAST_MARK
    )
