"""A step that a check asks of a loop, and its outcome."""

from collections.abc import Callable, Generator, Mapping, Sequence
from enum import Enum, Flag, auto
from typing import NamedTuple

import torch
from torch import Tensor

from anabranch.utils.shares import Parts


class Noise(Enum):
    """The way in which a compared step gets its random numbers."""

    SEEDED = auto()  # Each microbatch, and each part of it, begins with the same state of the global generators.
    ROWS = auto()  # A part also gets its rows of what torch has drawn for the whole microbatch.
    EQUAL = auto()  # Every example gets the first of those rows, so their order does not matter.
    FREE = auto()  # The generators run on.


class Draws(Flag):
    """The treatment of the random numbers of a step."""

    NONE = 0
    ANY = auto()  # It has drawn some.
    CUT = auto()  # It has got rows of the whole microbatch's.
    DOUBTFUL = auto()  # Some of them may not be those that its examples had in the whole microbatch.


class Request(NamedTuple):
    """A step on the batches from the number `start`, with the present share.

    Attributes:
        is_compared: Whether it samples its gradients, and leaves the weights as they were. Only then do `noise` and
            the four attributes after it count.
        rule: The way in which a user's own loop weights its part. If that is unknown, it goes by what its loss shows.
        noise: The way in which it gets its random numbers.
        is_silenced: Whether dropout and batch statistics are off.
        sets_direction: Whether its gradient gives the direction in which later steps move the weights.
        distance: How far each weight moves in that direction before the step, over the weights' root mean square.
        nudge: How far each then moves in a random direction, so that every layer rounds differently.
        is_undone: Whether it leaves the weights as they were, even if it is not compared.
        samples_state: Whether its outcome has the `state` that it has left in the module, without any update.
    """

    start: int
    is_compared: bool = False
    rule: Parts = Parts.UNKNOWN
    noise: Noise = Noise.SEEDED
    is_silenced: bool = True
    sets_direction: bool = False
    distance: float = 0.0
    nudge: float = 0.0
    is_undone: bool = False
    samples_state: bool = False


class Gradient(NamedTuple):
    """A `sample` of what has reached an optimizer, and the `items` and `terms` by which a site would count, or 0."""

    sample: Tensor
    items: float = 0.0
    terms: float = 0.0


class Outcome(NamedTuple):
    """The result of a `Request`.

    Attributes:
        gradients: Those of the step's optimizers, if it is compared.
        seconds: Its time.
        batches: The number of batches that the loop has drawn for it.
        overlap_seconds: The time of sending that its last backward pass would hide.
        draws: What has happened to its random numbers.
        has_scaler: Whether a `GradScaler` lowers its scale after a gradient that is not finite.
        loss: The weighted sum of the losses of its backward passes, if it is compared and those were seen.
        state: The samples of the module's buffers and frozen parameters at some moments, if it has asked for those.
        has_batch_statistics: Whether a batch norm has then used the statistics of its batch.
        own_seconds: The part of its time that the program would not need without Anabranch.
    """

    gradients: Sequence[Gradient]
    seconds: float
    batches: int = 1
    overlap_seconds: float = 0.0
    draws: Draws = Draws.NONE
    has_scaler: bool = False
    loss: float | None = None
    state: Sequence[Mapping[str, Tensor]] = ()
    has_batch_statistics: bool = False
    own_seconds: float = 0.0

    @property
    def sample(self) -> Tensor:
        """The samples of all its gradients."""
        return torch.cat([each.sample for each in self.gradients])


type Steps[T] = Generator[Request, Outcome, T]
"""A generator that yields each step to take, and receives its outcome."""

TakeStep = Callable[[Sequence[int], int, Request], Steps[Outcome]]
"""A function that takes a step on a part of a batch. It gets the sizes of all parts, and the number of that one."""
