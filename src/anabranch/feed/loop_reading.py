"""The meaning of one loss of a user's own loop: whether it counts as a sum or as a mean, and over how many terms.

The loop's declaration decides first, then what its check has measured, and last the loss's graph. Wherever the graph
leaves a doubt, the reading has a remark for the user. An exact step then does not count.
"""

import math
from typing import NamedTuple

from anabranch.feed.reduction import (
    Kind,
    Reduction,
    SumTerms,
    has_only_means,
    is_masked_mean,
    read_reduction,
    read_terms,
)
from anabranch.feed.weighing import is_plain_sum
from anabranch.utils.shares import Parts

UNREAD = Kind.UNKNOWN.name.lower()
"""The kind of a loss whose graph shows nothing."""

_DECLARE = (
    'Pass loss_reduction="sum" to spread if the gradient grows with the batch, and otherwise loss_reduction="mean".'
)

_DIVIDED = (
    "The loop divides a summed loss by a number that does not follow its examples, by which the sites count. If that "
    "is the number of its terms, pass it to replica.average_gradients(tokens=n). If it is fixed, pass "
    'loss_reduction="sum" to spread.'
)


class Reading(NamedTuple):
    """The meaning of a loss.

    Attributes:
        reduction: The top of its graph, without whatever cannot be trusted.
        rule: The way in which its parts are known to add up, or `Parts.UNKNOWN`.
        remark: What the user should know of it, if anything.
        looks_like_sum: Whether the graph ends in a plain sum, however the loss counts.
    """

    reduction: Reduction
    rule: Parts = Parts.UNKNOWN
    remark: str = ""
    looks_like_sum: bool = False

    @property
    def is_sum(self) -> bool:
        """Whether the loss counts as a sum over its examples."""
        return is_plain_sum(self.reduction)

    @property
    def follows_graph(self) -> bool:
        """Whether no rule overrides what the loop shows."""
        return self.rule in (Parts.UNKNOWN, Parts.EVEN)


class LoopReader:
    """The reader of the losses of a loop that has `declared` its `loss_reduction`, or None.

    Attributes:
        declared: That declaration.
        rule: The way in which the parts have been measured to add up.
        ruled: The kinds of loss on which that was measured.
        seen: The kinds that the loop has shown here.
        is_blind: Whether to act as if no graph showed anything.
        has_dividing_hook: Whether a hook has been seen to divide the gradients of a sum by its examples.
        needs_proof: Whether a loss that shows neither a mean nor a sum is doubtful too.
        accumulation: The number by which Accelerate divides each loss, or 0.
    """

    def __init__(self, declared: str | None) -> None:
        self.declared = declared
        self._divisor_per_example: float | None = None
        self.rule = Parts.UNKNOWN
        self.ruled = set[str]()
        self.seen = set[str]()
        self.is_blind = False
        self.has_dividing_hook = False
        self.needs_proof = False
        self.accumulation = 0

    def read(self, loss: object, examples: int) -> Reading:
        """Return the meaning of a `loss` on that many `examples`."""
        shown = read_reduction(loss)
        if shown.divisors[:1] == (self.accumulation,):
            shown = shown._replace(divisors=shown.divisors[1:])
        mean = Reduction(scale=shown.scale, is_empty=shown.is_empty)
        shown = mean if self.is_blind else shown
        rule = self._find_rule(shown)
        if rule is Parts.SUM:
            return Reading(Reduction(Kind.SUM, scale=shown.scale), rule)
        if rule is Parts.DIVIDED:
            return Reading(shown, rule)
        if rule is Parts.MEAN or shown.is_empty:
            return Reading(mean, rule)
        if shown.kind is Kind.MEAN and not shown.factors:
            return Reading(shown, rule)
        if self.declared:
            return Reading(mean, Parts.MEAN)
        if is_plain_sum(shown):
            is_sum, remark = self._classify_sum(read_terms(loss), examples)
            return Reading(shown if is_sum else mean, rule, remark if rule is Parts.UNKNOWN else "", True)
        is_divided = shown.kind in (Kind.SUM, Kind.TOTAL) and bool(shown.divisors)
        needs_proof = self.needs_proof and rule is Parts.UNKNOWN
        if needs_proof and is_divided and is_masked_mean(loss, shown.divisors[-1]):
            return Reading(shown, Parts.DIVIDED)
        remark = self._inspect_total(shown, examples, rule)
        if needs_proof and not (remark or has_only_means(loss, examples)):
            remark = _DIVIDED if is_divided else describe_doubt("The loop's loss shows no mean", is_sum=False)
        return Reading(mean, rule, remark)

    def _find_rule(self, shown: Reduction) -> Parts:
        is_scaled = shown.kind is not Kind.UNKNOWN and bool(shown.divisors or shown.factors)
        kind = ("scaled " if is_scaled else "") + shown.kind.name.lower()
        if not shown.is_empty:
            self.seen.add(kind)
        if self.declared == "sum":
            return Parts.SUM
        return self.rule if kind in self.ruled or shown.is_empty else Parts.UNKNOWN

    def _classify_sum(self, terms: SumTerms, examples: int) -> tuple[bool, str]:
        """Return whether a loss that ends in a sum of these `terms` grows with its `examples`, and any doubt."""
        if self.has_dividing_hook:
            return False, ""
        for mean in terms.means:
            has_averaged = mean.averaged % examples == 0
            has_each = mean.results % examples == 0
            if has_averaged and not has_each:
                return False, ""
            if mean.has_first and (has_averaged or not has_each):
                return False, describe_doubt("The loop's loss is a sum of means", is_sum=False)
        if any(math.isclose(x, size) for x in terms.divisors for size in (examples, terms.size)):
            return False, describe_doubt("The loop's loss is a sum of divided terms", is_sum=False)
        if any(x != 1 for x in terms.divisors):
            return True, describe_doubt("The loop's loss is a sum with weights, which may hide a division", is_sum=True)
        if terms.size % examples:
            return True, describe_doubt("The loop's loss is a sum whose terms do not follow its examples", is_sum=True)
        return True, ""

    def _inspect_total(self, shown: Reduction, examples: int, rule: Parts) -> str:
        """Return a remark if a sum that counts as a mean does not behave like one."""
        if shown.kind not in (Kind.SUM, Kind.TOTAL):
            return ""
        if not (shown.divisors or shown.factors):
            is_doubtful = rule is Parts.UNKNOWN and shown.terms % examples == 0
            return describe_doubt("The loop's loss ends in a sum", is_sum=False) if is_doubtful else ""
        divisor = math.prod(shown.divisors) / math.prod(shown.factors) / examples
        self._divisor_per_example = self._divisor_per_example or divisor
        return "" if math.isclose(divisor, self._divisor_per_example, rel_tol=1e-3) else _DIVIDED


def describe_doubt(finding: str, *, is_sum: bool) -> str:
    """Return the remark on a loss that seems to be a sum or a mean, although that `finding` leaves a doubt."""
    return f"{finding}. It may be a {'sum' if is_sum else 'mean'}, but that is not certain. {_DECLARE}"


def is_doubt(remark: str) -> bool:
    """Return whether `remark` has come from `describe_doubt`."""
    return remark.endswith(_DECLARE)
