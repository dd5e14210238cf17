"""The record of how a run has held out its examples, which `data.json` stores and later sites adopt."""

from dataclasses import asdict, dataclass, field
from typing import Any, Literal, get_args

from anabranch.data.tensors import Array
from anabranch.errors import flag

Holdout = Literal["auto", "random", "content", "stratified"]
"""The option that chooses held-out examples: by a rule that suits the data, or at random.

"content" and "stratified" are the rules of stored runs. See `migrations.holdout`.
"""

Rule = Literal["hash", "groups", "time"] | Holdout
"""The rule in use. "auto" stands for one of the first three, and is stored only if each rank chooses its own."""

_RULES = ("hash", "groups", "time", *get_args(Holdout))
LAST_KEY = 2**63 - 1


@dataclass(frozen=True)
class Cut:
    """The boundary of a held-out set. An example is held out if its key is at most the limit of its class.

    Attributes:
        fraction: Share of the examples that was asked for. 0 for a test set that the user has provided.
        limits: Largest held-out key of each class, or of all examples if the rule ignores classes. It is -1 if nothing
            is held out, and None for a class without examples.
        skipped: Keys within the limits that are not held out, because they were learned or have too many examples.
    """

    fraction: float
    limits: tuple[int | None, ...] = ()
    skipped: tuple[int, ...] = ()

    @classmethod
    def from_json(cls, content: dict[str, Any]) -> "Cut":
        """Restore a cut from the dict of its fields."""
        cut = cls(float(content["fraction"]), tuple(content["limits"]), tuple(content["skipped"]))
        if not all(-1 <= key <= LAST_KEY for key in (*cut.limits, *cut.skipped) if key is not None):
            raise ValueError("a key of the held-out examples is out of range")
        return cut


@dataclass(frozen=True)
class HoldoutPlan:
    """The rule and the cuts by which examples are held out.

    Attributes:
        rule: Rule that gives each example its key.
        seed: Seed of the keys.
        column: Name of the column of groups or dates that the rule uses.
        test: Cut of the test set.
        validation: Cut of the validation set, among the remaining examples.
        learned: Hashes of the examples that the model has learned, if the plan is that of a run whose weights another
            starts from. They are stored in a file of their own, and never published.
    """

    rule: Rule
    seed: int
    column: str = ""
    test: Cut | None = None
    validation: Cut | None = None
    learned: Array | None = field(default=None, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "seed", int(self.seed))  # not a subclass that marks a default option

    def describe(self, name: str) -> str:
        """Return the sentence that says how the `name` set, such as "test", was chosen."""
        chosen = {
            "groups": f"whole groups of '{self.column}', so that no group is also trained on",
            "time": f"the latest rows by '{self.column}'",
        }
        if self.rule == "hash":
            return f"The {name} set is chosen by a hash of the features, so copies stay together."
        if self.rule in ("content", "stratified"):
            return f"The {name} set is that of the stored run."
        if self.rule not in chosen:
            return f"The {name} set has random examples."
        return f"The {name} set has {chosen[self.rule]}. For random ones, use {flag('holdout', 'random')}."

    def as_json(self) -> dict[str, Any]:
        """Return a JSON-serializable dict from which `from_json` restores the plan, without `learned`."""
        cuts = {name: asdict(cut) for name, cut in (("test", self.test), ("validation", self.validation)) if cut}
        return {"rule": self.rule, "seed": self.seed, "column": self.column} | cuts

    @classmethod
    def from_json(cls, content: dict[str, Any]) -> "HoldoutPlan":
        """Restore the plan from the dict that `as_json` returned."""
        if content["rule"] not in _RULES:
            raise ValueError("the rule for held-out examples is unknown")
        test, validation = (Cut.from_json(content[x]) if x in content else None for x in ("test", "validation"))
        return cls(content["rule"], int(content["seed"]), content["column"], test, validation)
