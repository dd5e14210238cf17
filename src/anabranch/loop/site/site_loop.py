"""A user's loop, as the `ElasticGroup` of its site sees it."""

from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor

from anabranch.job.site_loop import LoopPlace, SiteLoop
from anabranch.loop.site.place import DataPlace
from anabranch.loop.site.precision import PrecisionWatch


class UserSiteLoop(SiteLoop):
    """The loop of a site whose script has that `seed`. The other arguments are the attributes of `SiteLoop`.

    The site enters its job before the loop has a `LoopProgress`. Until then, it passes on what it has received.

    Attributes:
        data: Its place in the job's data.
        export_own_course: Function that answers for `export_course`, once a trainer has set it.
        precision: The watch on its arithmetic, if the job's codec depends on that.
    """

    def __init__(self, seed: int, *, has_common_end: bool, offers_state: bool, keeps_exact: bool) -> None:
        self.keeps_exact = keeps_exact
        self.precision: PrecisionWatch | None = None
        self.has_common_end = has_common_end
        self.offers_state = offers_state
        self.data = DataPlace()
        self.export_own_course: Callable[[], Mapping[str, Tensor]] = dict
        self._course: Mapping[str, Tensor] = {}
        self._received: Mapping[str, Any] = {}
        self._describe: Callable[[], Mapping[str, Any]] = lambda: self._received or {"seed": seed}
        self._read_rates: Callable[[], tuple[float, float]] = super().read_rates
        self._is_normalized: Callable[[int], bool] = super().is_normalized

    def follow(self, describe: Callable[[], Mapping[str, Any]], read_rates: Callable[[], tuple[float, float]]) -> None:
        """Let these functions of the loop's progress answer for the methods of their names."""
        self._describe = describe
        self._read_rates = read_rates

    def follow_optimizers(self, is_normalized: Callable[[int], bool]) -> None:
        """Let that function of the loop's optimizers answer for the method of its name."""
        self._is_normalized = is_normalized

    def is_normalized(self, parameter: int) -> bool:
        return self._is_normalized(parameter)

    def is_half_precision(self) -> bool:
        return self.precision is not None and self.precision.is_half

    def read_place(self, step: int) -> LoopPlace:
        return LoopPlace(*self.data.read(step))

    def follow_place(self, step: int, place: float, *, is_member: bool) -> None:
        self.data.follow(step, place, is_member=is_member)

    def describe(self) -> Mapping[str, Any]:
        return self._describe()

    def receive(self, description: Mapping[str, Any]) -> None:
        self._received = description

    def take_received(self) -> Mapping[str, Any]:
        """Return and forget the description that has come from another site, or {} if there is none."""
        received = self._received
        self._received = {}
        return received

    def export_course(self) -> Mapping[str, Tensor]:
        return self._course or self.export_own_course()

    def receive_course(self, course: Mapping[str, Tensor]) -> None:
        self._course = course

    def take_course(self) -> Mapping[str, Tensor]:
        """Return and forget the course that has come from another site, or {} if there is none."""
        course = self._course
        self._course = {}
        return course

    def read_rates(self) -> tuple[float, float]:
        return self._read_rates()
