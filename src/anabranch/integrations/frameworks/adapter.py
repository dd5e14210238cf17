"""The interface between `attach` and a framework: a description of its trainer, and the patches of that."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from torch import nn

from anabranch.integrations.frameworks.attachment import Attachment, TrainerParts
from anabranch.integrations.frameworks.joined import JoinedTrainer, Length
from anabranch.loop.progress import LoopProgress

if TYPE_CHECKING:
    from anabranch.feed.split_feed import SplitFeed
    from anabranch.loop.site.finals import Final


class SiteOffer(NamedTuple):
    """The description of a trainer that joins a job.

    Attributes:
        length: The length that it would have alone.
        examples_per_step: The examples of all its processes in a step, if it knows them.
        processor: Its tokenizer or processor, which must be that of the other sites.
        averages: The moving averages that it keeps of the module.
        reloads: Whether it makes new loaders for later epochs, whose lengths it does not know yet.
        is_half: Whether its settings ask for half precision. A compiled model does not show that.
    """

    length: Length
    examples_per_step: int | None = None
    processor: object = None
    averages: Sequence[nn.Module] = ()
    reloads: bool = False
    is_half: bool = False


class Adapter(ABC):
    """A framework's trainer that is about to train. `attach` calls the methods in the order in which they stand.

    Attributes:
        parts: The trainer's objects.
        rank: The rank of this process in the trainer.
        resumes: Whether the trainer has loaded a checkpoint.
        checkpoint: The name of that checkpoint in messages.
        steps: The steps that it has.
    """

    parts: TrainerParts
    rank: int = 0
    resumes: bool = False
    checkpoint: Any = None
    steps: int = 0

    @abstractmethod
    def make_offer(self) -> SiteOffer:
        """Describe a trainer that is a site."""

    def offer_course(self, progress: LoopProgress) -> None:  # noqa: B027
        """Let a site with that `progress` pass on its best model. A newcomer may be admitted while it resumes."""

    @abstractmethod
    def read_state(self, rank: int) -> bytes | None:
        """Return what `Attachment.serialize` has stored for `rank` in the loaded checkpoint, if anything."""

    @abstractmethod
    def check_loader(self) -> None:
        """Raise a `UsageError` unless the sites can divide the trainer's batches. Only those that do so call this."""

    @abstractmethod
    def patch(self, attachment: Attachment, progress: LoopProgress | None) -> None:
        """Let the trainer evaluate, save and end with the synchronized model. Only a site has a `progress`."""

    @abstractmethod
    def take_share(self, attachment: Attachment, job: JoinedTrainer, feed: "SplitFeed") -> None:
        """Open the trainer's loader in `feed`, which agrees on the batch, and train on its parts. Collective."""

    @abstractmethod
    def follow_job(self, attachment: Attachment, job: JoinedTrainer) -> None:
        """Let a site's trainer take the length of the `job`, skip its steps, and share its metrics. Collective."""

    def skip(self, final: "Final") -> None:
        """Let a hosted trainer end without training. Its model already has the `final` weights."""
        raise NotImplementedError
