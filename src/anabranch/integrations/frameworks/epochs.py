"""The place of a trainer's steps in its data, if its epochs do not all have the same length."""

from anabranch.feed.notes import JobNotes

_TOPIC = "epoch"


class EpochStart:
    """The latest epoch of a trainer that has begun at another step than its number implies. The later ones follow it.

    A site that skips steps calls no callback that could end an epoch, so it learns of that from the job's `notes`.

    Attributes:
        epoch: The number of that epoch, or 0 if there is none.
        step: The step at which it has begun.
    """

    def __init__(self, notes: JobNotes) -> None:
        self._notes = notes
        self.epoch = 0
        self.step = 0

    def record(self, epoch: int, step: int) -> None:
        """Note that the `epoch` begins at that `step`."""
        if epoch > self.epoch:
            self.epoch = epoch
            self.step = step
            self._notes.post(_TOPIC, str(epoch), str(step))

    def follow(self, steps: int) -> None:
        """Take the latest start within that many `steps` that a checkpoint or another site has. Collective."""
        texts = self._notes.list_texts(_TOPIC).items()
        starts = [(int(epoch), int(step)) for epoch, step in texts if epoch.isdecimal() and step.isdecimal()]
        self.record(*max((start for start in starts if start[1] <= steps), default=(0, 0)))

    def await_end(self, epoch: int) -> None:
        """Wait until it is known whether a callback has ended the `epoch` in the step that was skipped. Collective."""
        self._notes.wait(_TOPIC, str(epoch + 1))

    def locate(self, step: int) -> tuple[int, int]:
        """Return the number of an epoch, and the steps from its start to `step`, which may reach into later ones."""
        return self.epoch, max(0, step - self.step)

    def count_left_out(self, epoch_steps: int) -> int:
        """Return the steps that the epochs so far have left out, if each should have had `epoch_steps`."""
        return self.epoch * epoch_steps - self.step if epoch_steps else 0
