"""The result of `fit`: the `Fit` class, the callback that records its history, and its text and HTML forms."""

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass, field
from html import escape
from typing import Any

from torch import nn

from anabranch.api.density import Density
from anabranch.api.interruption import InterruptedFlag
from anabranch.api.predictor import Predictor
from anabranch.data.tensors import Array
from anabranch.errors import UsageError
from anabranch.strategies import Throughput
from anabranch.training.callbacks.base import Callback, Epoch
from anabranch.training.run_directory import RunDirectory
from anabranch.training.summary import format_main_result
from anabranch.utils.formatting import format_count, format_throughput

_WIDTH, _HEIGHT, _MARGIN = 360, 120, 6
_SVG = (
    '<svg role="img" viewBox="0 0 {width} {height}" width="{width}" height="{height}" fill="none" '
    'stroke="currentColor"><title>{title}</title>'
    '<path d="M{left} {top}V{bottom}H{right}" stroke-opacity="0.4"/>'
    '<polyline points="{points}" stroke-width="2" stroke-linejoin="round"/>{dots}</svg>'
)
_HTML = (
    '<div style="max-width: 60em"><div>{text}</div><figure style="margin: 0.5em 0">{curve}'
    "<figcaption><small>{caption}</small></figcaption></figure></div>"
)


@dataclass(frozen=True)
class Fit:
    """The result of `anabranch.fit`: the trained model, its training history and its test results.

    In a multi-process run the ranks' results differ only in `rank`. Most runs have a single training phase, or task. A
    deep belief network (DBN) has one for each layer and one for fine-tuning.

    Attributes:
        model: The trained module: the one passed to `fit`, or the one built from a model name. For a fine-tuned DBN it
            is the classifier.
        epochs: Results of every epoch of every phase, in order. After a resume, only the epochs of this call. With
            `eval_every`, the results of every evaluation.
        workers: Each rank's total number of examples, working time and waiting time. On a simulated cluster the times
            are simulated.
        summary: The contents of the run's summary.json.
        virtual_seconds: Simulated duration of the run, or None if `fit` was passed no `cluster`.
        interrupted: Whether Ctrl-C ended training early.
        predictor: `model` together with its fitted preprocessing, which `predict`, `predict_proba` and `transform` use.
            None if the module takes several inputs or the batches of a `collate_fn`.
        rank: Rank of this process under any launcher, or 0 if it trained alone or simulated the workers. To print or
            save only once, test `result.rank == 0`.
    """

    model: nn.Module
    epochs: tuple[Epoch, ...]
    workers: tuple[Throughput, ...]
    summary: dict[str, Any]
    virtual_seconds: float | None = None
    interrupted: bool = InterruptedFlag()  # type: ignore[assignment]
    predictor: Predictor | None = field(default=None, compare=False)
    rank: int = field(default=0, compare=False)
    _logged: tuple[tuple[float, float], ...] = field(default=(), compare=False)  # see `History.read_log`

    def predict(self, rows: Any) -> Array:
        """Return the predicted class or regression values of each row, of shape [n] or [n, outputs].

        Pass `rows` unscaled, like the data that `fit` received. `Predictor` lists the accepted formats.
        """
        return self._predictor.predict(rows)

    def predict_proba(self, rows: Any) -> Array:
        """Return the class probabilities of the unscaled `rows`, of shape [n, classes], in the order of `classes`."""
        return self._predictor.predict_proba(rows)

    def transform(self, rows: Any) -> Array:
        """Return the activations of the last hidden layer for the unscaled `rows`, with shape [n, units]."""
        return self._predictor.transform(rows)

    @property
    def density(self) -> Density:
        """The trained RBMs as a generative model, for computing likelihoods, imputing missing values and sampling."""
        return Density(self._predictor)

    @property
    def classes(self) -> Array:
        """The class labels of the training data, in the order of the columns of `predict_proba`."""
        return self._predictor.classes

    @property
    def _predictor(self) -> Predictor:
        if self.predictor is None:
            raise UsageError(
                "Prediction is not available, because the module takes several inputs or was trained with a custom "
                "collate_fn. Call the module directly, on unscaled inputs as in training."
            )
        return self.predictor

    def __repr__(self) -> str:
        return format_text(self)

    def _repr_html_(self) -> str:
        return format_html(self)

    @property
    def losses(self) -> tuple[float, ...]:
        """Mean training loss of each epoch.

        If training had several phases (DBN layers, then fine-tuning), only the last is included. After a resume, it
        covers the epochs of this call, or all epochs if the run had already finished.
        """
        return tuple(epoch.loss for epoch in self._last_task_epochs) or tuple(loss for loss, _ in self._logged)

    @property
    def errors(self) -> tuple[float, ...]:
        """Per-epoch values of the metric that the stopping criterion monitors, such as the validation loss.

        If training had several phases (DBN layers, then fine-tuning), only the last is included.

        `Epoch.quantity` names it. With early stopping it is the validation loss. It covers the same epochs as `losses`.
        """
        return tuple(epoch.error for epoch in self._last_task_epochs) or tuple(error for _, error in self._logged)

    @property
    def test_error(self) -> float | None:
        """The fraction of misclassified test examples, or None if the model is not a classifier."""
        error: float | None = self.summary["test_error"]
        return error

    @property
    def test_loss(self) -> float | None:
        """The mean loss on the test set, or None if it failed or is the default cross-entropy of a classifier.

        For a language model it is the mean over all predicted tokens.
        """
        return self.summary.get("test_loss")

    @property
    def test_perplexity(self) -> float | None:
        """The perplexity per token on the test set, or None if the model is not a language model."""
        return self.summary.get("test_perplexity")

    @property
    def validation_loss(self) -> float | None:
        """A custom loss, or the module's own, on the examples held out for early stopping. Otherwise None."""
        return self.summary.get("validation_loss")

    @property
    def validation_perplexity(self) -> float | None:
        """Like `test_perplexity`, but on the examples held out for early stopping. None if there are none."""
        return self.summary.get("validation_perplexity")

    @property
    def metrics(self) -> dict[str, float | None]:
        """The test-set value of each metric passed to `fit`, by name.

        The value is None if the metric failed or did not return a number.
        """
        return dict(self.summary.get("metrics", {}))

    @property
    def data_description(self) -> str | None:
        """A one-line description of the data: the numbers of examples and features, the scaling and the class names."""
        description: str | None = self.summary.get("read")
        return description

    @property
    def seconds(self) -> float:
        """Wall-clock training time in seconds."""
        return float(self.summary["seconds"])

    @property
    def tokens_per_second(self) -> float | None:
        """The tokens that all workers trained on per second, or None unless the data are sequences of one length."""
        return self.summary.get("tokens_per_second")

    @property
    def mfu(self) -> float | None:
        """The model FLOPs utilization of a model on tokens as a fraction, or None if its FLOPs or the peak are unknown.

        `summary["mfu_peak_source"]` says which peak it refers to.
        """
        return self.summary.get("mfu")

    @property
    def _last_task_epochs(self) -> Sequence[Epoch]:
        return [epoch for epoch in self.epochs if epoch.task == self.epochs[-1].task]


class History(Callback):
    """A callback that collects the statistics of every epoch, and each rank's throughput over the whole run."""

    def __init__(self) -> None:
        self.epochs: list[Epoch] = []
        self.workers: dict[int, Throughput] = {}
        self.logged: list[tuple[float, float]] = []

    def read_log(self, folder: RunDirectory) -> None:
        """Read the loss and the error of each epoch of the last task from a run that had already finished."""
        lines = folder.read_epochs()
        self.logged = [(line["loss"], line["error"]) for line in lines if line["task"] == lines[-1]["task"]]

    def on_epoch(self, epoch: Epoch) -> None:
        """Store the statistics of `epoch`, and update each rank's cumulative throughput."""
        self.epochs.append(dataclasses.replace(epoch, workers=()))
        for worker in epoch.workers:
            self.workers[worker.rank] = _add_throughput(self.workers.get(worker.rank), worker)

    def as_json(self) -> dict[str, Any]:
        """Return the history as JSON-serializable values, to be sent to the other ranks."""
        return {
            "epochs": [dataclasses.asdict(epoch) for epoch in self.epochs],
            "workers": [dataclasses.asdict(self.workers[rank]) for rank in sorted(self.workers)],
            "logged": self.logged,
        }


def build_fit(
    model: nn.Module,
    history: dict[str, Any],
    summary: dict[str, Any],
    predictor: Predictor | None,
    virtual_seconds: float | None = None,
    rank: int = 0,
) -> Fit:
    """Build a `Fit` from a trained model and the `history` that `History.as_json` returned."""
    epochs = tuple(Epoch(**epoch | {"workers": ()}) for epoch in history["epochs"])
    return Fit(
        model,
        epochs,
        tuple(Throughput(**worker) for worker in history["workers"]),
        summary,
        virtual_seconds,
        predictor=predictor,
        rank=rank,
        _logged=tuple(map(tuple, history["logged"])),
    )


def _add_throughput(total: Throughput | None, increment: Throughput) -> Throughput:
    if total is None:
        return increment
    waiting = None if increment.waiting is None else (total.waiting or 0.0) + increment.waiting
    return Throughput(increment.rank, total.examples + increment.examples, total.working + increment.working, waiting)


def format_text(fit: Fit) -> str:
    """Summarize `fit` in one line: test results, training time, workers and data."""
    epochs = format_count(len(fit.epochs), "epoch")
    if fit.epochs and "steps" in fit.summary["tasks"][-1]:
        epochs = format_count(fit.epochs[-1].steps, "step")
    stopped = ", stopped by Ctrl-C" if fit.interrupted else ""
    worker_count, strategy = fit.summary["workers"], fit.summary["strategy"]
    workers = format_count(worker_count, "worker") + (f" ({strategy})" if worker_count > 1 else "")
    virtual = "" if fit.virtual_seconds is None else f", {fit.virtual_seconds:.4g} s of simulated time"
    description = f"; {fit.data_description}" if fit.data_description else ""
    metrics = "".join(f", {name} {'n/a' if value is None else f'{value:.4g}'}" for name, value in fit.metrics.items())
    quality = _format_quality(fit)
    speed = f", {format_throughput(fit.tokens_per_second)} tokens/s" if fit.tokens_per_second else ""
    speed += f", MFU {fit.mfu:.1%}" if fit.mfu else ""
    return f"Fit: {quality}{metrics}; {epochs} in {fit.seconds:.1f} s{speed}{virtual}{stopped}; {workers}{description}"


def format_html(fit: Fit) -> str:
    """Render the result `fit` as HTML for a notebook, with a one-line summary and a learning curve.

    The curve shows only the last training phase, such as fine-tuning.
    """
    if not fit.epochs:
        return f"<div>{escape(format_text(fit))}</div>"
    last, errors = fit.epochs[-1], fit.errors
    start, end = f"in epoch {last.number - len(errors) + 1}", f"in epoch {last.number}"
    if last.evaluation:
        start, end = f"at step {fit.epochs[-len(errors)].steps}", f"at step {last.steps}"
    caption = f"{last.task}: {last.quantity} {errors[0]:.4g} {start}, {errors[-1]:.4g} {end}"
    return _HTML.format(text=escape(format_text(fit)), curve=_render_curve(errors, caption), caption=escape(caption))


def _format_quality(fit: Fit) -> str:
    if fit.test_error is None and format_main_result(fit.summary):
        return format_main_result(fit.summary)
    if fit.test_error is not None:
        return f"{fit.summary['measured_on']} error {fit.test_error:.2%}"
    return f"{fit.epochs[-1].quantity} {fit.errors[-1]:.4g}" if fit.epochs else "already trained"


def _render_curve(values: Sequence[float], title: str) -> str:
    low, high = min(values), max(values)
    plot_width, plot_height = _WIDTH - 2 * _MARGIN, _HEIGHT - 2 * _MARGIN
    points = [
        (
            _MARGIN + plot_width * index / max(len(values) - 1, 1),
            _MARGIN + plot_height * (high - value) / ((high - low) or 1.0),
        )
        for index, value in enumerate(values)
    ]
    x, y = points[-1]
    return _SVG.format(
        width=_WIDTH,
        height=_HEIGHT,
        title=escape(title),
        left=_MARGIN / 2,
        top=_MARGIN / 2,
        bottom=_HEIGHT - _MARGIN / 2,
        right=_WIDTH - _MARGIN / 2,
        points=" ".join(f"{x:.1f},{y:.1f}" for x, y in points),
        dots=f'<circle cx="{x:.1f}" cy="{y:.1f}" r="3" fill="currentColor"/>',
    )
