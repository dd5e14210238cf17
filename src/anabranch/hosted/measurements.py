"""The facts about a user's training that only running it can show. A check measures them for a whole job."""

import json
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from anabranch.utils.shares import Parts


class Counting(Enum):
    """The use that a loss makes of the Trainer's count of the step's labels."""

    DIVIDES = "divides"
    IGNORES = "ignores"
    MIXES = "mixes"  # It divides one term, and adds another, such as that of a router.


class LossScale(NamedTuple):
    """The behavior of a Trainer's loss.

    Attributes:
        counting: Its use of the count.
        is_mean: Whether it is divided by the number of microbatches.
        is_multiplied: Whether it is multiplied by the number of devices, so that their mean becomes a sum.
    """

    counting: Counting
    is_mean: bool
    is_multiplied: bool = False


@dataclass(frozen=True)
class Measurements:
    """The findings on a training's loss and optimizers.

    Attributes:
        is_checked: Whether they come from a check, so that no site runs a trial.
        parts: How the parts of a microbatch add up.
        losses: The kinds of loss that a user's own loop has shown. `parts` holds only for those.
        scale: The behavior of a Trainer's loss, if it was needed.
        trainer: The release and the settings of the Trainer that has shown that.
        optimizers: The groups of each optimizer as `describe_scalings` has them, by its class.
        counts_batches: Whether a loop with Accelerate's accumulation needs every batch of its loader.
        clips_last: Whether a loop clips only after the last backward pass of a step, and needs no scaler for that.
        has_batch_statistics: Whether a batch norm trains on the statistics of its batch.
    """

    is_checked: bool = False
    parts: Parts = Parts.UNKNOWN
    losses: tuple[str, ...] = ()
    scale: LossScale | None = None
    trainer: str = ""
    optimizers: dict[str, str] = field(default_factory=dict)
    counts_batches: bool = False
    clips_last: bool = False
    has_batch_statistics: bool = False

    @property
    def text(self) -> str:
        """The form in which they are stored and sent."""
        scale = self.scale and [self.scale.counting.value, *self.scale[1:]]
        return json.dumps(vars(self) | {"parts": self.parts.name.lower(), "scale": scale})

    @classmethod
    def parse(cls, text: str | None) -> "Measurements":
        """Return the findings with that `text`, or none if it is missing or invalid.

        Example:
            >>> measured = Measurements(True, Parts.SUM, scale=LossScale(Counting.MIXES, is_mean=False))
            >>> Measurements.parse(measured.text) == measured, Measurements.parse("[3]") == Measurements()
            (True, True)
        """
        try:
            content = json.loads(text or "")
            scale = content["scale"]
            return cls(
                content["is_checked"] is True,
                Parts[content["parts"].upper()],
                tuple(map(str, content["losses"])),
                LossScale(Counting(scale[0]), scale[1] is True, scale[2] is True) if scale else None,
                str(content["trainer"]),
                {name: str(groups) for name, groups in content["optimizers"].items()},
                content.get("counts_batches") is True,
                content.get("clips_last") is True,
                content.get("has_batch_statistics") is True,
            )
        except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
            return cls()
