"""Evaluation of a run's network on the test set, after each epoch and at the end of training."""

import math
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import nn

from anabranch.data.tensors import batch_to_device
from anabranch.errors import DivergedError
from anabranch.models import DBN
from anabranch.models.modes import evaluating
from anabranch.models.shard_layout import ShardedNetwork
from anabranch.models.state import ModuleState
from anabranch.objectives import Loss
from anabranch.objectives.evaluation.classification import ClassificationResult, evaluate_classifier
from anabranch.objectives.evaluation.losses import measure_loss
from anabranch.objectives.evaluation.measures import (
    EVAL_BATCH_SIZE,
    Metric,
    compute_metric,
    evaluation_batches,
    is_only_loss,
    mean_loss,
)
from anabranch.objectives.evaluation.partition import summarize_likelihood
from anabranch.objectives.evaluation.regression import RegressionResult, evaluate_regressor
from anabranch.objectives.evaluation.shared import SharedEvaluation
from anabranch.objectives.model_loss import ModelLoss, call_module
from anabranch.objectives.outputs import LOSSES
from anabranch.training.callbacks.base import Callback, Epoch
from anabranch.training.callbacks.progress import log_progress
from anabranch.training.config.defaults import SMOKE_TEST_EXAMPLES
from anabranch.training.journal import RunJournal
from anabranch.training.report_assets import write_report_assets
from anabranch.training.roofline import get_work_by_task, with_speeds
from anabranch.training.run import ResolvedRun
from anabranch.training.run_directory import RunDirectory
from anabranch.training.summary import restore_finished, write_results
from anabranch.training.tokens import TokenMeter
from anabranch.types import Batch
from anabranch.utils.notices import notice
from anabranch.utils.status import logger
from anabranch.utils.tensor_pieces import TensorFile


@dataclass(frozen=True)
class Evaluator:
    """An evaluator that measures the error, loss and metrics of a network on the test set of `run`."""

    run: ResolvedRun
    logs_progress: bool = False
    watch: Callable[[Iterable[Batch]], Iterator[Batch]] = iter

    @property
    def classifies(self) -> bool:
        """Whether the dataset has class labels and the network outputs class scores."""
        return self.run.dataset.classes > 0 and self.run.user_objects.classifies

    def evaluate_classifier(self, network: nn.Module) -> ClassificationResult:
        """Evaluate the classifier `network` on the test set: its error, loss, per-class counts and worst mistakes."""
        loss = self._get_predicting_loss(network)
        return evaluate_classifier(network, self._batches(network, loss), self.run.outputs, loss)

    def evaluate_regression(self, network: nn.Module) -> RegressionResult | None:
        """Evaluate the regression `network` on the test set, or return None if the run is not a regression."""
        scaling = self.run.dataset.targets
        return evaluate_regressor(network, self._batches(network), scaling) if scaling else None

    def measure_error(self, network: nn.Module) -> tuple[float | None, float | None]:
        """Return the test error and the test loss.

        The error is None unless `network` is a classifier. The loss is None if it is not finite.
        """
        classification = self.evaluate_classifier(network) if self.classifies else None
        loss = classification.loss if classification else None
        if self.run.user_objects.loss is not None:
            loss = self.compute_loss(network, self.run.user_objects.loss)["test_loss"]
        elif self.run.dataset.targets:
            loss = mean_loss(network, LOSSES["linear"], self._batches(network))
        error = classification.error if classification else None
        return error, loss if loss is not None and math.isfinite(loss) else None

    def estimate_likelihood(self, model: nn.Module) -> dict[str, Any]:
        """Estimate a DBN's log-likelihood and return it as a dict for the run summary, or {} if not requested."""
        config, dataset = self.run.config, self.run.dataset
        if not (isinstance(model, DBN) and config.training.likelihood_each):
            return {}
        return {
            "likelihood": summarize_likelihood(
                model, {"training": dataset.train, config.evaluation_split: dataset.test}
            )
        }

    def compute_loss(self, network: nn.Module, loss: Loss, split: str = "test") -> dict[str, float | None]:
        """Return `loss` on the "test" or "validation" set as {"test_loss": value}, with any "test_perplexity".

        If the loss raises, the value is None and the exception is logged, so that the trained network is not lost.
        """
        try:
            if isinstance(network, ShardedNetwork):
                result = share_evaluation(self.run, network).measure_loss(split, partial(self._watch, split))
            else:
                batches = self._batches(network, loss, split)
                result = measure_loss(network, loss, batches, counter=getattr(self.run.training.plan, "counter", None))
        except Exception as error:  # User code may raise anything.
            _raise_sharded_failure(network)
            logger.info(f"Skipping the {split} loss: it raised {type(error).__name__} on the {split} set ({error}).")
            return {f"{split}_loss": None}
        perplexity = {} if result.perplexity is None else {f"{split}_perplexity": result.perplexity}
        return {f"{split}_loss": result.value, **perplexity}

    def compute_metrics(self, network: nn.Module, *, final: bool = False) -> dict[str, float | None]:
        """Return the user's metrics on the test set, by name. A metric that raises is logged and reported as None.

        The `final` evaluation gives a notice for a metric that did not get the outputs as they are.
        """
        values: dict[str, float | None] = {}
        remarks: list[str] = []

        def remark(name: str, text: str) -> None:
            remarks.append(f"The metric {name} {text}")

        for name, metric in self.run.user_objects.metrics.items():
            try:
                values[name] = self._compute_metric(network, metric, partial(remark, name))
            except Exception as error:  # User code may raise anything.
                _raise_sharded_failure(network)
                logger.info(f"Skipping the metric {name}: it raised {type(error).__name__} on the test set ({error}).")
                values[name] = None
        for text in remarks if final else ():
            notice(text)
        return values

    def _compute_metric(self, network: nn.Module, metric: Metric, report: Callable[[str], None]) -> float | None:
        loss = self._get_predicting_loss(network)
        try:
            return compute_metric(network, metric, self._batches(network, loss), loss, report)
        except Exception:  # The metric may be written for the logits that the module returns without labels.
            if isinstance(loss, ModelLoss) and self.classifies:
                with suppress(Exception):
                    return compute_metric(network, metric, self._batches(network), None, report)
            raise

    def _get_predicting_loss(self, network: nn.Module) -> Loss | None:
        """Return the run's loss, or None if `network` returns its predictions only when it gets no labels."""
        if isinstance(loss := self.run.user_objects.loss, ModelLoss):
            with suppress(Exception), evaluating(network), torch.no_grad():  # The module may require its labels.
                batch = next(_move_to_network_device(network, _read_batches(self.run, "test")))
                if is_only_loss(call_module(network, batch, loss)) and not is_only_loss(batch.through(network)):
                    return None
        return loss

    def check_finite(self, network: nn.Module, loss: float | None) -> None:
        """Raise an error or log a hint if the test `loss` is NaN or infinite.

        Raise `DivergedError` if the loss on some training examples is not finite either. Otherwise the test data is the
        likely cause, and only a hint is logged.
        """
        if loss is None or math.isfinite(loss):
            return
        run, examples = self.run, self.run.dataset.train
        index_batches = torch.split(
            torch.arange(min(EVAL_BATCH_SIZE, len(examples))), examples.max_batch or run.training.batch
        )
        batches = _move_to_network_device(
            network, (examples.take(rows, run.numerics.weight_dtype) for rows in index_batches)
        )
        loss_function = LOSSES[run.outputs] if run.user_objects.loss is None else run.user_objects.loss
        if not math.isfinite(mean_loss(network, loss_function, batches)):
            raise DivergedError(f"Training diverged: the test loss is {loss}. To avoid this, {DivergedError.remedy}.")
        logger.info(f"The test loss is {loss}. Check the test set for extreme values or missing targets.")

    def _batches(self, network: nn.Module, loss: Loss | None = None, split: str = "test") -> Iterator[Batch]:
        """Return the batches of `split`, for `call_module` with `network` and `loss`."""
        if isinstance(network, ShardedNetwork):
            return share_evaluation(self.run, network).iter_computed(split, loss, partial(self._watch, split))
        return _move_to_network_device(network, self._watch(split, _read_batches(self.run, split)))

    def _watch(self, split: str, batches: Iterable[Batch]) -> Iterator[Batch]:
        if not self.logs_progress:
            return self.watch(batches)
        return log_progress(self.watch(batches), len(getattr(self.run.dataset, split)), "examples evaluated", len)


def share_evaluation(run: ResolvedRun, network: ShardedNetwork) -> SharedEvaluation:
    """Return the means by which the processes of `network` evaluate it on the held-out examples of `run`."""
    sets = {split: partial(_read_batches, run, split) for split in ("test", "validation")}
    loss = ModelLoss(omits_logits=True) if run.model.shape else run.user_objects.loss
    counter = getattr(run.training.plan, "counter", None)
    return SharedEvaluation(network, sets, LOSSES[run.outputs] if loss is None else loss, counter)


def _read_batches(run: ResolvedRun, split: str) -> Iterator[Batch]:
    return evaluation_batches(getattr(run.dataset, split), run.numerics.weight_dtype)


def _raise_sharded_failure(network: nn.Module) -> None:
    if isinstance(network, ShardedNetwork):
        network.raise_failure()


class EpochEvaluation(Callback):
    """A callback that measures the test error and the user's metrics of `network` after each epoch."""

    def __init__(self, evaluator: Evaluator, network: nn.Module) -> None:
        self._evaluator, self._network = evaluator, network

    def evaluate(self, epoch: Epoch) -> Epoch:
        error, loss = self._evaluator.measure_error(self._network)
        return replace(epoch, test_error=error, test_loss=loss, metrics=self._evaluator.compute_metrics(self._network))


def _move_to_network_device(network: nn.Module, batches: Iterable[Batch]) -> Iterator[Batch]:
    """Move each batch to the device of `network`."""
    device = next(network.parameters()).device
    return (batch_to_device(batch, device) for batch in batches)


def conclude_run(
    run: ResolvedRun,
    folder: RunDirectory | None,
    model: nn.Module,
    network: nn.Module | None,
    journal: RunJournal,
    began: float,
    evaluated: nn.Module | None = None,
    tokens: TokenMeter | None = None,
    share: Callable[[dict[str, float | None], float], dict[str, Any]] | None = None,
    describe_model: Callable[[], dict[str, str]] = dict,
) -> dict[str, Any]:
    """Evaluate the trained model, write the results, and return the summary.

    Args:
        run: Run that has finished.
        folder: Run directory, or None to write nothing.
        model: Full (unsharded) model.
        network: Network to evaluate: the model if it is supervised, the classifier made from a DBN, or None.
        journal: Journal that holds the task summaries.
        began: Value of `time.monotonic()` at the start of training.
        evaluated: Sharded version of `network` to evaluate in its place.
        tokens: Meter of a model that trains on token sequences.
        share: `SiteRun.share_results`, if the run is a site.
        describe_model: Function that returns the metadata by which the weights recognize a user's module.
    """
    parts, evaluator = run.user_objects, Evaluator(run, logs_progress=True)
    evaluation_began = time.monotonic()
    if folder and journal.model and restore_finished(folder, model, network, journal.finished):
        module_record = TensorFile(folder.model).metadata  # The present module has not trained these weights.
    else:
        module_record = describe_model()
    # Some modules, such as quantization observers, update buffers in evaluation mode. Test data must not leak in.
    trained_state = {name: tensor.clone() for name, tensor in ModuleState(model).tensors().items()}
    tested = network if evaluated is None else evaluated
    classification = evaluator.evaluate_classifier(tested) if tested is not None and evaluator.classifies else None
    regression = None if tested is None else evaluator.evaluate_regression(tested)
    test_loss = {} if tested is None or parts.loss is None else evaluator.compute_loss(tested, parts.loss)
    if tested is not None:
        value = classification.loss if classification else float(regression.predictions.sum()) if regression else None
        evaluator.check_finite(tested, test_loss["test_loss"] if test_loss else value)
    if tested is not None and parts.loss is not None and run.dataset.validation:
        test_loss |= evaluator.compute_loss(tested, parts.loss, "validation")
    if regression and tested is not None and not test_loss:
        test_loss = {"test_loss": evaluator.measure_error(tested)[1]}
    # Metrics run on the training device.
    metrics = None if tested is None else evaluator.compute_metrics(tested, final=True)
    move_to_cpu(run, model, network)
    if folder:
        sampled = run.config.training.pretraining == "contrastive"
        write_report_assets(
            folder,
            run.dataset,
            model,
            classification or regression,
            run.numerics.weight_dtype,
            run.seed,
            sampled=sampled,
        )
    error = classification.error if classification else None
    if classification and classification.baseline_warning and len(run.dataset.train) >= SMOKE_TEST_EXAMPLES:
        journal.finished[-1].setdefault("remark", classification.baseline_warning)
    # The roofline is measured on the CPU, by one process that holds the full network.
    task_work = (
        get_work_by_task(run, model, network)
        if run.numerics.device.type == "cpu" and run.model_parallel_size == 1
        else {}
    )
    counted_work = {
        task: task_cost for task, task_cost in task_work.items() if run.get_phase(task).capabilities.counted
    }
    tasks = with_speeds(journal.finished, counted_work, journal.meter.by_task, run.numerics)
    speeds = tokens.summarize(tasks[-1], journal.meter, model) if tokens else {}
    seconds = time.monotonic() - began
    scores = {"regression": regression.scores} if regression else {"auc": classification.auc} if classification else {}
    finite_losses = {name: x if x is not None and math.isfinite(x) else None for name, x in test_loss.items()}
    loss = finite_losses.get("test_loss", classification.loss if classification else None)
    results = {"test_error": error, "test_loss": loss, **(metrics or {})}
    of_sites = share(results, time.monotonic() - evaluation_began) if share else {}
    earlier_seconds = journal.earlier_seconds
    ModuleState(model).load(trained_state)
    summary = write_results(
        folder,
        run.config,
        run.hosting,
        model,
        network,
        tasks,
        error,
        seconds,
        earlier_seconds,
        run.dataset.preparation,
        metrics,
        evaluator.estimate_likelihood(model) | scores | finite_losses | speeds | of_sites,
        module_record,
    )
    return summary | test_loss


def move_to_cpu(run: ResolvedRun, *modules: nn.Module | None) -> None:
    """Move the trained modules to the CPU. Modules on the meta device stay there."""
    if run.numerics.device.type != "cpu":
        for module in modules:
            if module is not None and not next(module.parameters()).is_meta:
                module.cpu()
