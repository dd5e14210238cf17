"""What the field of a run's option says beside its type, default and help: its range, and what it goes with."""

from dataclasses import Field, dataclass, field
from typing import Any, Literal

Need = Literal[
    "dbn",
    "fine-tuning",
    "network",
    "denoising",
    "contrastive",
    "activation",
    "mlp",
    "adamw",
    "update rule",
    "parameter server",
    "no parts",
    "split",
    "whole layers",
    "in step",
]
"""What a run must have for an option to act: `checks.py` finds out whether it has."""


@dataclass(frozen=True)
class Terms:
    """On which an option may be given.

    Attributes:
        needs: without these it is refused, unless it has its default.
        least: its lowest value. Update rules, criteria and models check what they are given themselves.
        reason: for `least`, as the refusal begins.
        resumable: whether a resumed run may change it. Most such options do not touch the result.
        local: whether ranks may differ in it.
        timing: whether it changes a run's virtual time, but not what it learns.
    """

    needs: tuple[Need, ...] = ()
    least: int | None = None
    reason: str = ""
    resumable: bool = False
    local: bool = False
    timing: bool = False

    @classmethod
    def of(cls, option: Field[Any]) -> "Terms":
        """Those of a field; one with a plain default goes with everything, and is kept."""
        terms: Terms = option.metadata.get(cls, cls())
        return terms


def setting(
    default: Any,
    *needs: Need,
    least: int | None = None,
    reason: str = "",
    resumable: bool = False,
    local: bool = False,
    timing: bool = False,
) -> Any:
    """A field with `Terms`; the string below it is its help."""
    return field(default=default, metadata={Terms: Terms(needs, least, reason, resumable or timing, local, timing)})
