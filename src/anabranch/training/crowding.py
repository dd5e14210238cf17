"""Workers that gain nothing: too many for the data, or under a strategy that keeps what one of them learns."""

from anabranch.notices import notice
from anabranch.options.steps import LEAST_ALONE, TRIAL, USUAL_STEPS
from anabranch.strategies.declaration import Entry
from anabranch.wording import counted

WORTHWHILE = LEAST_ALONE * USUAL_STEPS
"""Examples of a worker: with fewer its minibatch can shrink no further, and its epochs have fewer steps."""


def tell_idle(examples: int, workers: int, entry: Entry) -> None:
    """A notice if fewer of the `workers` that share the `examples` would learn as much."""
    if examples < TRIAL:
        return
    paying = max(1, examples // WORTHWHILE)
    if workers > 1 and entry.overwrites:
        notice(f"under {entry.name} workers overwrite what others learn, so that 1 would do as well: use fetch-add.")
    elif workers > paying:
        notice(
            f"{workers} workers have {counted(examples // workers, 'example')} each: {paying} would do as well, and "
            "sooner."
        )
