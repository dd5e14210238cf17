"""What a comparison judges runs by, and how that is said. No torch: pages need it, too."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Measure:
    """A figure of held-out examples. Comparisons reckon with it as an error, of which less is better.

    Attributes:
        key: its name in `comparison.json`.
        recorded: its name in the record of an epoch.
        name: in a sentence.
        unit: in which it is shown.
        amount: what follows a number that stands without the name.
        phase: in which epochs it is found.
        sign: the error is the recorded figure times this.
        scale: what is shown is the recorded figure times this.
        worst: the error of a run that diverged.
        slack: how much worse than one process a target is, as a part of its error.
        proportion: it is a part of the examples: never negative, and as coarse as they are few.
        raced: places go by the time to a target, and not by the end alone.
    """

    key: str
    recorded: str
    name: str
    unit: str
    amount: str
    phase: str
    sign: int
    scale: int
    worst: float
    slack: float
    proportion: bool
    raced: bool

    @property
    def label(self) -> str:
        """Of an axis or a column."""
        return f"{self.name}, {self.unit}"

    def shown(self, error: float) -> float:
        """In the unit."""
        return self.sign * self.scale * error

    def text(self, error: float) -> str:
        """Such as '3.10 %' or '-21.50 nats'."""
        return f"{self.shown(error):.2f} {self.unit}"

    def stored(self, error: float) -> float | None:
        """As it was recorded; None for infinity, which JSON has not."""
        return None if error == float("inf") else self.sign * error


ERROR = Measure(
    key="error",
    recorded="test_error",
    name="error",
    unit="%",
    amount="% wrong",
    phase="with labels",
    sign=1,
    scale=100,
    worst=1.0,
    slack=0.1,
    proportion=True,
    raced=True,
)
LIKELIHOOD = Measure(
    key="log_likelihood",
    recorded="log_likelihood",
    name="log-likelihood",
    unit="nats",
    amount="nats",
    phase="of the top layer",
    sign=-1,
    scale=1,
    worst=float("inf"),
    slack=0.01,
    proportion=False,
    raced=False,  # only the last estimate of a run is checked
)

DOUBT = "?"
"""After an estimate that may not be quoted."""


def measure_of(finetuning: int | None) -> Measure:
    """Of runs with so many epochs of fine-tuning; None where the model is no DBN."""
    return LIKELIHOOD if finetuning == 0 else ERROR
