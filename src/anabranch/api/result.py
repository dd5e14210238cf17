"""What `fit` returns: how it is put together while a run goes on, and shown."""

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
from anabranch.training.summary import answer
from anabranch.utils.formatting import counted

_WIDTH, _HEIGHT, _MARGIN = 360, 120, 6
_SVG = (
    '<svg role="img" viewBox="0 0 {width} {height}" width="{width}" height="{height}" fill="none" '
    'stroke="currentColor"><title>{title}</title>'
    '<path d="M{left} {top}V{bottom}H{right}" stroke-opacity="0.4"/>'
    '<polyline points="{points}" stroke-width="2" stroke-linejoin="round"/>{dots}</svg>'
)
_PAGE = (
    '<div style="max-width: 60em"><div>{text}</div><figure style="margin: 0.5em 0">{curve}'
    "<figcaption><small>{caption}</small></figcaption></figure></div>"
)


@dataclass(frozen=True)
class Fit:
    """A trained model, and how it became one. On MPI every rank has the same.

    Attributes:
        model: what was given to `fit`, with the weights that were learnt; or what its name stands for. Of a deep belief
            network that was fine-tuned, the classifier.
        epochs: of all tasks, in order; of this call, where a run was resumed.
        workers: what each rank did: examples, seconds of work and of waiting, on a cluster in virtual time.
        summary: what `anabranch train` writes to summary.json; and "test_loss", where `fit` was given a loss.
        virtual_seconds: of all workers, on a simulated cluster; None elsewhere.
        interrupted: whether Ctrl-C has ended it early.
        predictor: `model` with what was done to its data; `predict`, `predict_proba` and `transform` are its methods.
    """

    model: nn.Module
    epochs: tuple[Epoch, ...]
    workers: tuple[Throughput, ...]
    summary: dict[str, Any]
    virtual_seconds: float | None = None
    interrupted: bool = InterruptedFlag()  # type: ignore[assignment]
    predictor: Predictor | None = field(default=None, compare=False)

    def predict(self, rows: Any) -> Array:
        """The classes or numbers for `rows` as training got them: see `Predictor`."""
        return self._predictor.predict(rows)

    def predict_proba(self, rows: Any) -> Array:
        """The probability of each of `classes`, [n, classes]."""
        return self._predictor.predict_proba(rows)

    def transform(self, rows: Any) -> Array:
        """The activities of the last hidden layer, [n, units]."""
        return self._predictor.transform(rows)

    @property
    def density(self) -> Density:
        """The RBMs as a model of the data: likelihoods, missing values, samples."""
        return Density(self._predictor)

    @property
    def classes(self) -> Array:
        """As the data had them."""
        return self._predictor.classes

    @property
    def _predictor(self) -> Predictor:
        if self.predictor is None:
            raise UsageError(
                "this module takes several inputs, or what a collate_fn makes, unscaled: call it yourself."
            )
        return self.predictor

    def __repr__(self) -> str:
        return as_text(self)

    def _repr_html_(self) -> str:
        return as_html(self)

    @property
    def losses(self) -> tuple[float, ...]:
        """Mean training loss of each epoch of the last task."""
        return tuple(epoch.loss for epoch in self._last)

    @property
    def errors(self) -> tuple[float, ...]:
        """What the stopping criterion watched, of each epoch of the last task."""
        return tuple(epoch.error for epoch in self._last)

    @property
    def test_error(self) -> float | None:
        """The fraction of test examples that are classified wrongly; None where there are no classes."""
        found: float | None = self.summary["test_error"]
        return found

    @property
    def test_loss(self) -> float | None:
        """The loss that was given, of the test examples; None where none was, or where it cannot take them."""
        return self.summary.get("test_loss")

    @property
    def metrics(self) -> dict[str, float | None]:
        """Those that were given, of the test part; None of one that is no number, or cannot take the examples."""
        return dict(self.summary.get("metrics", {}))

    @property
    def read(self) -> str | None:
        """What was read: examples, features, how they were scaled, and what the classes are called."""
        found: str | None = self.summary.get("read")
        return found

    @property
    def seconds(self) -> float:
        """Wall-clock seconds of training."""
        return float(self.summary["seconds"])

    @property
    def _last(self) -> Sequence[Epoch]:
        return [epoch for epoch in self.epochs if epoch.task == self.epochs[-1].task]


class History(Callback):
    """A callback that keeps the epochs of a run, and each rank's total throughput."""

    def __init__(self) -> None:
        self.epochs: list[Epoch] = []
        self.workers: dict[int, Throughput] = {}

    def on_epoch(self, epoch: Epoch) -> None:
        """Keep the epoch, and add its throughput to each rank's total."""
        self.epochs.append(dataclasses.replace(epoch, workers=()))
        for worker in epoch.workers:
            self.workers[worker.rank] = _sum(self.workers.get(worker.rank), worker)

    def as_json(self) -> dict[str, Any]:
        """For the other ranks."""
        return {
            "epochs": [dataclasses.asdict(epoch) for epoch in self.epochs],
            "workers": [dataclasses.asdict(self.workers[rank]) for rank in sorted(self.workers)],
        }


def fit_of(
    model: nn.Module,
    history: dict[str, Any],
    summary: dict[str, Any],
    predictor: Predictor | None,
    virtual: float | None = None,
) -> Fit:
    """From what `History.as_json` gave."""
    epochs = tuple(Epoch(**epoch | {"workers": ()}) for epoch in history["epochs"])
    return Fit(
        model, epochs, tuple(Throughput(**one) for one in history["workers"]), summary, virtual, predictor=predictor
    )


def _sum(before: Throughput | None, one: Throughput) -> Throughput:
    if before is None:
        return one
    waiting = None if one.waiting is None else (before.waiting or 0.0) + one.waiting
    return Throughput(one.rank, before.examples + one.examples, before.working + one.working, waiting)


def as_text(fit: Fit) -> str:
    """What a person wants to know: how good it is, how long it took and whose work it was, and what was read."""
    epochs = counted(len(fit.epochs), "epoch")
    stopped = ", stopped by Ctrl-C" if fit.interrupted else ""
    number, strategy = fit.summary["workers"], fit.summary["strategy"]
    workers = counted(number, "worker") + (f" ({strategy})" if number > 1 else "")
    virtual = "" if fit.virtual_seconds is None else f", {fit.virtual_seconds:.4g} s in virtual time"
    read = f"; {fit.read}" if fit.read else ""
    more = "".join(
        f", {name} {'no number' if value is None else f'{value:.4g}'}" for name, value in fit.metrics.items()
    )
    return f"Fit: {_quality(fit)}{more}; {epochs} in {fit.seconds:.1f} s{virtual}{stopped}; {workers}{read}"


def as_html(fit: Fit) -> str:
    """The same with the curve of the last task, in the colours of the notebook around it."""
    if not fit.epochs:
        return f"<div>{escape(as_text(fit))}</div>"
    last, errors = fit.epochs[-1], fit.errors
    first = last.number - len(errors) + 1
    caption = f"{last.task}: {last.quantity} {errors[0]:.4g} in epoch {first}, {errors[-1]:.4g} in epoch {last.number}"
    return _PAGE.format(text=escape(as_text(fit)), curve=_curve(errors, caption), caption=escape(caption))


def _quality(fit: Fit) -> str:
    if fit.test_error is None and answer(fit.summary):
        return answer(fit.summary)
    if fit.test_error is not None:
        return f"{fit.summary['measured_on']} error {fit.test_error:.2%}"
    if fit.test_loss is not None:
        return f"test loss {fit.test_loss:.4g}"
    return f"{fit.epochs[-1].quantity} {fit.errors[-1]:.4g}" if fit.epochs else "trained before"


def _curve(values: Sequence[float], title: str) -> str:
    low, high = min(values), max(values)
    across, up = _WIDTH - 2 * _MARGIN, _HEIGHT - 2 * _MARGIN
    places = [
        (
            _MARGIN + across * number / max(len(values) - 1, 1),
            _MARGIN + up * (high - value) / ((high - low) or 1.0),
        )
        for number, value in enumerate(values)
    ]
    x, y = places[-1]
    return _SVG.format(
        width=_WIDTH,
        height=_HEIGHT,
        title=escape(title),
        left=_MARGIN / 2,
        top=_MARGIN / 2,
        bottom=_HEIGHT - _MARGIN / 2,
        right=_WIDTH - _MARGIN / 2,
        points=" ".join(f"{x:.1f},{y:.1f}" for x, y in places),
        dots=f'<circle cx="{x:.1f}" cy="{y:.1f}" r="3" fill="currentColor"/>',
    )
