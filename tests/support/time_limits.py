"""Time limits that grow with ANABRANCH_TEST_SLOWDOWN, so that a busy machine does not fail a correct test.

Run as a script with a number of seconds, this file prints the scaled limit for a shell.
"""

import math
import os
import sys


def read_slowdown() -> float:
    text = os.environ.get("ANABRANCH_TEST_SLOWDOWN") or "1"
    try:
        slowdown = float(text)
    except ValueError:
        slowdown = math.nan
    if not 1 <= slowdown < math.inf:
        raise SystemExit(f"ANABRANCH_TEST_SLOWDOWN is {text!r}. Set it to a factor of 1 or more, such as 3.")
    return slowdown


SLOWDOWN = read_slowdown()


def scale_timeout(seconds: float) -> float:
    return seconds * SLOWDOWN


if __name__ == "__main__":
    print(scale_timeout(float(sys.argv[1])))
