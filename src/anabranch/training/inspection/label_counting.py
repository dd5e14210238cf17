"""Detection of padded or masked labels, and of whether a loss is the mean over the remaining ones.

Nothing about a loss is assumed. Each property is tested with trial passes in which some labels are hidden:

    a label is ignored           the loss is NaN or 0 if all labels have that value
    the first is not predicted   the loss with only the first label equals that with none
    the loss is a mean           the loss of two examples is the weighted mean, not the sum, of those with one hidden
"""

import math
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from itertools import islice

import torch
from torch import Tensor, nn

from anabranch.comm.base import Communicator, get_untimed
from anabranch.comm.tensors import all_gather_object
from anabranch.data import Dataset, Examples
from anabranch.data.lazy.lazy_dataset import LazyExamples
from anabranch.data.lazy.torch_datasets import STREAM_SCAN_LENGTH
from anabranch.data.tensors import tensor_to_device
from anabranch.errors import DataError
from anabranch.models.trial import leaving_no_trace
from anabranch.objectives import Loss
from anabranch.objectives.label_counts import LabelCounter, is_labeled
from anabranch.objectives.model_loss import IGNORED_LABEL, call_module
from anabranch.training.inspection.model_checks import run_trial_forward
from anabranch.types import Batch
from anabranch.utils.notices import notice
from anabranch.utils.status import logger

_SAMPLE_SIZE = 16  # examples with labels, from which the trial batches are chosen
_MAX_PAIRS = 4
_CHUNK_LABELS = 2**22
_EXACT = 1e-5  # relative difference of two losses that rounding explains
_CLOSE = 0.05  # the same, with room for auxiliary losses and half precision
_USUAL_PADDING = (0, 255)  # in text, and in segmentation masks


def find_label_counter(module: nn.Module, loss: Loss | None, dataset: Dataset) -> LabelCounter | None:
    """Return the rule by which `loss` averages over labels, or None if all minibatches should count equally.

    Raises:
        DataError: No training example has a label to predict.
    """
    train = dataset.train
    if loss is None or train.labels is None or any(p.is_meta for p in module.parameters()):
        return None
    probe = _Probe(module, loss, train)
    if (ignoring := probe.find_ignored_label()) is None:
        return None
    counter, is_guess = ignoring
    sample = probe.sample(counter)
    if sample:
        counter = replace(counter, shifted_axis=probe.find_shifted_axis(counter, sample[-1]))
        sample = probe.sample(counter)
    if not sample:
        _report_no_labels(dataset, counter, probe.scanned)
        return None
    verified = probe.verify(counter, sample, exactly=is_guess)
    return verified and replace(verified, per_example=probe.count_per_example(verified))


def share_label_counter(comm: Communicator, counter: LabelCounter | None) -> LabelCounter | None:
    """Return one counter for ranks that have examined different partitions of the data. Collective."""
    records = all_gather_object(get_untimed(comm), counter and asdict(counter))
    counters = [LabelCounter(**record) for record in records if record]
    return max(counters, key=lambda each: each.is_masked, default=None)


def _report_equal_weights(counter: LabelCounter, is_guess: bool) -> None:
    if counter.is_masked and not is_guess:
        logger.info(f"The loss is not a mean over the labels other than {counter.ignored}: minibatches count equally.")


def _report_no_labels(dataset: Dataset, counter: LabelCounter, scanned: int) -> None:
    which = "training examples" if scanned == len(dataset.train) else f"first {scanned:,} training examples"
    first = "" if counter.shifted_axis is None else ", apart from the first of a sequence, which is never predicted"
    message = (
        f"The {which} {'of this rank ' if dataset.partitions else ''}have no label to learn from: all labels are "
        f"{counter.ignored}{first}. Check the masking, and that truncation does not cut off the labeled tokens."
    )
    if dataset.partitions or scanned < len(dataset.train):
        notice(message)
    else:
        raise DataError(message)


@dataclass(frozen=True)
class _Pair:
    """The losses of a batch in two halves: with all labels, with those of each half alone, and with none."""

    labels: tuple[Tensor, Tensor]
    joint: float
    alone: tuple[float, float]
    unlabeled: float

    def mean_error(self, first: float, second: float) -> float:
        """Return the relative difference between the joint loss and the mean of the halves with these weights."""
        mean = (first * self.alone[0] + second * self.alone[1]) / (first + second) if first + second else math.inf
        return abs(mean - self.joint) / (abs(self.joint) or 1.0)

    def counter_error(self, counter: LabelCounter) -> float:
        return self.mean_error(*map(counter.count, self.labels))

    @property
    def sum_error(self) -> float:
        constant = self.unlabeled if math.isfinite(self.unlabeled) else 0.0  # such as a penalty on the weights
        return abs(sum(self.alone) - constant - self.joint) / (abs(self.joint) or 1.0)


class _Probe:
    """Trial passes of a module and its loss on training examples with edited labels."""

    def __init__(self, module: nn.Module, loss: Loss, train: Examples) -> None:
        self._module, self._loss, self._train = module, loss, train
        self._parameter = next(module.parameters())
        is_lazy = isinstance(train, LazyExamples)
        self._is_stream = is_lazy and getattr(train, "is_stream", False)
        self._stored = None if getattr(train, "variable_targets", False) else train.labels
        self._is_partial = self._is_stream or not train.holds_labels
        self.scanned = min(len(train), STREAM_SCAN_LENGTH) if self._is_partial else len(train)
        if not train.holds_labels:
            self._stored = _labels_of(self._take(*range(self.scanned)))
        self._read_labels: dict[int, Tensor] = {}
        function = getattr(loss, "function", None) or loss
        self._options = getattr(function, "keywords", {})  # of a partial
        self._owners = [*(function.modules() if isinstance(function, nn.Module) else [function]), *module.modules()]

    def find_ignored_label(self) -> tuple[LabelCounter, bool] | None:
        """Return a counter with the label that the loss ignores, and whether that label was only guessed."""
        if self._stored is not None:
            chunks, ends = list(self._iter_stored()), self._stored.reshape(len(self._stored), -1)[:, -1]
            guesses = [ends.long().mode().values.item()]
        else:
            rows = sorted(range(min(_SAMPLE_SIZE, self.scanned)), key=lambda row: self._labels(row).numel())
            chunks = [self._labels(row) for row in rows]
            with suppress(Exception):  # A collate function pads the shorter of two examples, if it takes two.
                chunks.append(_labels_of(self._take(rows[0], rows[-1])))
            padded = chunks[-1] if chunks[-1].ndim > 1 else chunks[-1].reshape(1, -1)
            guesses = [padded[at].flatten()[0].item() for at in ((0, -1), (0, 0), (-1, 0)) if padded.numel()]

        def occurs(label: int) -> bool:
            return not all(bool(is_labeled(chunk, label).all()) for chunk in chunks)

        settings = [self._options.get("ignore_index"), *(getattr(each, "ignore_index", None) for each in self._owners)]
        declared = [label for label in settings if isinstance(label, int)]
        is_integer = not (chunks[0].is_floating_point() or chunks[0].dtype == torch.bool)
        if occurs(IGNORED_LABEL) and is_integer:
            return LabelCounter(), False
        if is_integer and (label := next(filter(occurs, declared), None)) is not None:
            return LabelCounter(label), False
        candidates = [IGNORED_LABEL]
        if is_integer:
            candidates += [min(int(chunk.min()) for chunk in chunks if chunk.numel())] if chunks[0].is_signed() else []
            candidates = [label for label in candidates if label < 0]
            candidates += [*map(int, guesses), *_USUAL_PADDING] if chunks[0].ndim > 1 else []
        for label in filter(occurs, dict.fromkeys(candidates)):
            batch = self._take(0)
            value = self._compute_loss(batch, torch.full_like(_labels_of(batch), label))
            if value is not None and (math.isnan(value) or not value):
                return LabelCounter(label), True
        # Examples that have not been read may be padded or differ in length. On a GPU, a module that cannot take
        # the label -100 would end the process, so it is tried only on models of transformers.
        may_try = self._parameter.is_cpu or hasattr(self._module, "main_input_name")
        is_open = self._stored is None or (self._is_partial and chunks[0].ndim > 1)
        if is_open and is_integer and chunks[0].is_signed() and may_try:
            return LabelCounter(next(iter(declared), IGNORED_LABEL), is_masked=False), False
        return None

    def sample(self, counter: LabelCounter) -> list[int]:
        """Return the indices of the first examples that have labels, ordered by their count."""
        counts = ((counter.count(self._labels(row)), row) for row in range(self.scanned))
        return [row for _, row in sorted(islice((pair for pair in counts if pair[0]), _SAMPLE_SIZE))]

    def find_shifted_axis(self, counter: LabelCounter, row: int) -> int | None:
        """Return the axis of the labels whose first position the loss does not predict, or None."""
        batch = self._take(row)
        labels = _labels_of(batch)
        if labels.ndim < 2 or not (valid := labels[is_labeled(labels, counter.ignored)]).numel():
            return None
        hidden = torch.full_like(labels, counter.ignored)
        without = self._compute_loss(batch, hidden)
        for axis in (axis for axis in reversed(range(labels.ndim)) if labels.shape[axis] > 1):
            value = self._compute_loss(batch, hidden.index_fill(axis, torch.tensor([0]), valid[0]))
            if _is_same(value, without) and (value is not None or self._compute_loss(batch, labels) is not None):
                return axis
        return None

    def verify(self, counter: LabelCounter, sample: list[int], *, exactly: bool) -> LabelCounter | None:
        """Return `counter`, with any class weights, if it gives the divisor of the loss. Otherwise return None."""
        rows = list(zip(sample[:_MAX_PAIRS], reversed(sample), strict=False))
        candidates = [*((first, (first, second)) for first, second in rows), *((row, (row,)) for _, row in rows)]
        measured = (self._measure_pair(counter, first, both) for first, both in candidates)
        pairs = list(islice(filter(None, measured), 2))
        if not pairs or not all(math.isfinite(value) for pair in pairs for value in (pair.joint, *pair.alone)):
            _report_equal_weights(counter, exactly)
            return None

        def error(candidate: LabelCounter) -> float:
            try:
                return max(pair.counter_error(candidate) for pair in pairs)
            except IndexError:  # The tensor holds no class weights.
                return math.inf

        if error(counter) > _EXACT:
            weighted = (replace(counter, class_weights=weights) for weights in self._iter_class_weights())
            counter = next((candidate for candidate in weighted if error(candidate) <= _EXACT), counter)
        if (least := error(counter)) > _EXACT:
            is_per_example = all(pair.mean_error(1, 1) <= _EXACT for pair in pairs)
            is_sum = max(pair.sum_error for pair in pairs) < least
            is_between = all(
                min(pair.alone) - slack <= pair.joint <= max(pair.alone) + slack
                for pair in pairs
                for slack in [_CLOSE * abs(pair.joint)]
            )
            if exactly or is_per_example or is_sum or not is_between:
                _report_equal_weights(counter, exactly)
                return None
            logger.info("Minibatches are weighted by their number of labels, which only approximates this loss.")
        return replace(counter, initial_loss=pairs[0].joint)

    def count_per_example(self, counter: LabelCounter) -> float:
        """Return the mean count of an example."""
        if self._stored is not None:
            return sum(map(counter.count, self._iter_stored())) / len(self._stored)
        return sum(map(counter.count, self._read_labels.values())) / len(self._read_labels)

    def _measure_pair(self, counter: LabelCounter, first: int, rows: tuple[int, ...]) -> _Pair | None:
        """Return the losses of the two examples `rows`, or of two halves of one. None if they cannot be computed."""
        try:
            batch = self._take(*rows)
        except Exception:  # A collate function may take only one example.
            return None
        labels, single = _labels_of(batch), self._labels(first)
        sizes = list(enumerate(zip(single.shape, labels.shape, strict=False)))
        axes = [axis for axis, size in sizes if size == (1, 2)] or [axis for axis, size in sizes if size[0] != size[1]]
        is_first = torch.zeros_like(labels, dtype=torch.bool)
        if axes:
            is_first.narrow(axes[0], 0, min(single.shape[axes[0]], labels.shape[axes[0]])).fill_(True)
        else:
            position = is_labeled(labels, counter.ignored).flatten().cumsum(0).view_as(labels)
            is_first = position <= (position.max() + 1) // 2
        halves = labels.masked_fill(~is_first, counter.ignored), labels.masked_fill(is_first, counter.ignored)
        if not all(map(counter.count, halves)):
            return None
        joint, left, right = (self._compute_loss(batch, y) for y in (labels, *halves))
        if joint is None or left is None or right is None:
            return None
        unlabeled = self._compute_loss(batch, torch.full_like(labels, counter.ignored))
        if joint == left == right == unlabeled and "shift_labels" not in (batch.inputs or ((), {}))[1]:
            return None  # The loss does not read the labels, nor the shifted copy that transformers prefers.
        return _Pair(halves, joint, (left, right), math.nan if unlabeled is None else unlabeled)

    def _iter_class_weights(self) -> Iterator[list[float]]:
        """Yield the vectors that the loss or the module holds besides parameters, which may be class weights."""
        held = (x for each in self._owners for x in getattr(each, "__dict__", {}).values())
        buffers = (x for each in self._owners if isinstance(each, nn.Module) for x in each.buffers(recurse=False))
        cells = (cell for each in self._owners for cell in getattr(each, "__closure__", None) or ())
        for x in (*self._options.values(), *buffers, *held, *(cell.cell_contents for cell in cells)):
            if isinstance(x, Tensor) and x.ndim == 1 and x.is_floating_point() and not x.requires_grad:
                yield x.tolist()

    def _compute_loss(self, batch: Batch, labels: Tensor) -> float | None:
        """Return the loss of `batch` with other `labels`, or None if user code raises. Nothing is changed."""
        module, loss = self._module, self._loss
        function = getattr(loss, "function", None) or loss
        with suppress(Exception), leaving_no_trace(module):
            if not module.training:
                module.train()
            forward = partial(call_module, module, loss=loss)
            output = run_trial_forward(module, replace(batch, y=labels.clone()), forward=forward)
            with leaving_no_trace(function if isinstance(function, nn.Module) else nn.Module()):
                return float(loss(output, tensor_to_device(labels.clone(), self._parameter.device)).detach())
        return None

    def _take(self, *rows: int) -> Batch:
        return self._train.take(torch.tensor(rows), self._parameter.dtype)

    def _labels(self, row: int) -> Tensor:
        if self._stored is not None:
            return self._stored[row : row + 1]
        if row not in self._read_labels:
            self._read_labels[row] = _labels_of(self._take(row))
        return self._read_labels[row]

    def _iter_stored(self) -> Iterator[Tensor]:
        assert self._stored is not None
        yield from torch.split(self._stored, max(1, _CHUNK_LABELS // max(1, self._stored[0].numel())))


def _labels_of(batch: Batch) -> Tensor:
    assert batch.y is not None
    return batch.y


def _is_same(first: float | None, second: float | None) -> bool:
    return first == second or (first is not None and second is not None and math.isnan(first) and math.isnan(second))
