"""A site's comparison of its own data with that of the others, and the doubt that this casts on its test score."""

from anabranch.sites import Membership
from anabranch.training.joining.examples_hash import DataMarks
from anabranch.utils.formatting import escape_unprintable
from anabranch.utils.notices import notice

LEAK = "If the sites' data share rows, one may have trained on another's test examples, so the score may be too good."


class DataComparison:
    """The comparison of a site whose data have these `marks`. They are windows of a text if it `is_text`."""

    def __init__(self, marks: DataMarks, *, is_text: bool) -> None:
        self._marks = marks
        self._is_text = is_text
        self._reported = set[tuple[float, ...]]()

    @property
    def is_doubted(self) -> bool:
        """Whether any site may have trained on this one's test examples."""
        return bool(self._marks.is_doubted)

    def doubt(self) -> None:
        """Let the site be doubted for the rest of its job."""
        self._marks = self._marks._replace(is_doubted=1)

    def compare(self, membership: Membership) -> None:
        """Publish the marks, and give a notice for each further kind of data among the present members."""
        for name, numbers in membership.board.exchange_data_marks(self._marks).items():
            if len(numbers) != len(DataMarks._fields):
                continue
            other = DataMarks(*numbers)
            may_leak = self._marks.may_leak(other)
            if may_leak or other.is_doubted:  # The site that it has met may have left.
                self.doubt()
            if other[:-1] not in self._reported and (text := self._marks.explain(other, is_text=self._is_text)):
                self._reported.add(other[:-1])
                effect = f" {LEAK}" if may_leak else ""
                notice(
                    f"The site {escape_unprintable(name)} {text}. Unless that is intended, give all sites one copy of "
                    f"the data.{effect}"
                )
