"""The rule that ends a step of a loop with several optimizers, of which some may be idle."""

from collections import Counter

from anabranch.utils.notices import notice

_MAX_REPEATS = 10  # A critic usually takes up to this many steps for one of its generator.


class OpenStep:
    """The optimizers that have stepped since the loop's last step ended.

    A step ends once all have stepped. Otherwise it ends with its batch. If Anabranch does not see the batches, it ends
    when one optimizer keeps stepping without the others.

    Attributes:
        size: The number of optimizers.
        sees_batches: Whether `end_batch` will be called after the present batch.
        waits_for_all: Whether only the steps of all optimizers end a step, as in a loop that release 0.5 began.
    """

    def __init__(self) -> None:
        self.size = 1
        self.sees_batches = False
        self.waits_for_all = False
        self._has_reported = False
        self._counts = Counter[object]()
        self._batches = 0
        self._has_stepped_in_batch = False
        self._is_any_idle = False
        self._ends_with_each_batch = False

    @property
    def has_begun(self) -> bool:
        """Whether any optimizer has stepped."""
        return bool(self._counts)

    def add(self, optimizer: object) -> bool:
        """Count a step of `optimizer`, and return whether that ends the loop's step."""
        self._counts[optimizer] += 1
        self._has_stepped_in_batch = True
        if len(self._counts) < self.size:
            return False
        self._is_any_idle = False
        self._clear()
        return True

    def end_before(self, optimizer: object) -> int:
        """Return the number of the loop's steps that end because `optimizer` is about to step again."""
        repeats = self._counts[optimizer]
        if self.sees_batches or self.waits_for_all or repeats < (1 if self._is_any_idle else _MAX_REPEATS):
            return 0
        self._is_any_idle = True
        self._report_once("each step of the others")
        self._clear()
        return repeats

    def end_batch(self, *, may_alternate: bool) -> int:
        """Return the number of the loop's steps that end with a batch.

        With `may_alternate`, optimizers that take one batch each in turn share a step.
        """
        if self._has_stepped_in_batch:
            self._batches += 1
        self._has_stepped_in_batch = False
        batches = self._batches
        if batches > len(self._counts):
            self._ends_with_each_batch = True
        if self.waits_for_all or (may_alternate and not self._ends_with_each_batch):
            return 0
        if may_alternate and batches:
            self._report_once("each batch")
        self._clear()
        return batches

    def _report_once(self, counted: str) -> None:
        if not self._has_reported:
            self._has_reported = True
            notice(
                f"An optimizer is idle, so {counted} counts as a step. Release 0.5 counted only the steps of the "
                "rarest optimizer. If steps and every mean those, raise them in proportion."
            )

    def _clear(self) -> None:
        self._counts.clear()
        self._batches = 0
        self._has_stepped_in_batch = False
