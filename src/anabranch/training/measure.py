"""The metrics used to rank runs in a strategy comparison, and their formatting.

HTML reports use this module, so it does not import torch.
"""

from dataclasses import dataclass


@dataclass(frozen=True)
class Measure:
    """A test metric, such as the error rate or log-likelihood, by which a strategy comparison ranks runs.

    Comparisons convert the metric to an error, for which lower is better.

    Attributes:
        key: Key in `comparison.json`.
        recorded: Key in an epoch's line of `steps.jsonl`.
        name: Name to use in a sentence.
        unit: Unit in which values are displayed. It may be empty.
        phase: Text that follows "epoch" in an axis label, and names the training phase that measures the metric.
        sign: Factor, 1 or -1, that converts the recorded value to the error.
        scale: Factor that converts the recorded value to the displayed value.
        worst: Error assigned to a run that diverged.
        slack: Fraction by which the default target error exceeds the error of a single process.
        proportion: Whether the metric is a fraction of the examples. It is then never negative, and its resolution
            depends on their number.
        raced: Whether runs are ranked by their time to reach a target, rather than only by their final value.
        template: Format of a displayed value.
    """

    key: str
    recorded: str
    name: str
    unit: str
    phase: str
    sign: int
    scale: int
    worst: float
    slack: float
    proportion: bool
    raced: bool
    template: str = "{:.2f}"

    @property
    def label(self) -> str:
        """The label for a chart axis or a table column, such as "error (%)"."""
        return f"{self.name} ({self.unit})" if self.unit else self.name

    def to_display_value(self, error: float) -> float:
        """Convert a run's score to display units, such as an error rate of 0.031 to 3.1 (percent).

        A lower `error` is always better.
        """
        return self.sign * self.scale * error

    def format_error(self, error: float) -> str:
        """Format an error with its unit, such as '3.10%' or '-21.50 nats'."""
        value = self.template.format(self.to_display_value(error))
        return f"{value}{self.unit}" if self.unit in ("%", "") else f"{value} {self.unit}"

    def to_recorded_value(self, error: float) -> float | None:
        """Convert a lower-is-better `error` back to the metric's original sign, as logged in `steps.jsonl`.

        This negates the value for a log-likelihood. Return None for infinity, which JSON cannot represent.
        """
        return None if error == float("inf") else self.sign * error


ERROR = Measure(
    key="error",
    recorded="test_error",
    name="error",
    unit="%",
    phase="of supervised training",
    sign=1,
    scale=100,
    worst=1.0,
    slack=0.1,
    proportion=True,
    raced=True,
)
LOSS = Measure(
    key="loss",
    recorded="test_loss",
    name="loss",
    unit="",
    phase="of supervised training",
    sign=1,
    scale=1,
    worst=float("inf"),
    slack=0.1,
    proportion=False,
    raced=True,
    template="{:.4g}",
)
LIKELIHOOD = Measure(
    key="log_likelihood",
    recorded="log_likelihood",
    name="log-likelihood",
    unit="nats",
    phase="of the top layer",
    sign=-1,
    scale=1,
    worst=float("inf"),
    slack=0.01,
    proportion=False,
    raced=False,  # Only the last estimate of a run is checked for reliability.
)

UNRELIABLE_MARK = "?"
"""Marker that follows an unreliable log-likelihood estimate."""


def select_measure(finetuning: int | None, *, by_loss: bool = False) -> Measure:
    """Return the metric for comparing runs: log-likelihood for a DBN without fine-tuning, else the test error or loss.

    `finetuning` is the number of fine-tuning epochs, or None if the model is not a DBN.
    """
    return LIKELIHOOD if finetuning == 0 else LOSS if by_loss else ERROR
