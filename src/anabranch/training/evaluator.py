"""Evaluation of a run's network on its test set after each epoch, and the results at the end."""

import math
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import nn

from anabranch.data.tensors import moved
from anabranch.errors import DivergedError
from anabranch.models import DBN
from anabranch.models.state import ModuleState
from anabranch.objectives import Loss
from anabranch.objectives.evaluation.classification import Judgement, judge
from anabranch.objectives.evaluation.measures import CHUNK, evaluation_batches, mean_loss, measured
from anabranch.objectives.evaluation.partition import likelihood
from anabranch.objectives.evaluation.regression import Regression, regress
from anabranch.objectives.outputs import LOSSES
from anabranch.training.callbacks.base import Callback, Epoch
from anabranch.training.config.defaults import TRIAL
from anabranch.training.gallery import write_gallery
from anabranch.training.journal import RunJournal
from anabranch.training.roofline import with_speeds, works
from anabranch.training.run import ResolvedRun
from anabranch.training.run_directory import RunDirectory
from anabranch.training.summary import restore_finished, write_results
from anabranch.types import Batch
from anabranch.utils.status import logger


@dataclass(frozen=True)
class Evaluator:
    """The measurements of a run's network on its test set."""

    run: ResolvedRun

    @property
    def classifies(self) -> bool:
        """Whether the examples have classes, and the network tells them apart."""
        return self.run.dataset.classes > 0 and self.run.parts.classifies

    def judgement(self, network: nn.Module) -> Judgement:
        """All that is to be seen of its errors."""
        return judge(network, self._batches(network), self.run.config.model.outputs)

    def regression(self, network: nn.Module) -> Regression | None:
        """Likewise, if it is one."""
        scaling = self.run.dataset.targets
        return regress(network, self._batches(network), scaling) if scaling else None

    def measure_error(self, network: nn.Module) -> tuple[float | None, float | None]:
        """Return a classifier's error, and the built-in loss if the run uses it and it is finite."""
        if self.classifies:
            judgement = self.judgement(network)
            error, loss = judgement.error, judgement.loss
        elif self.run.dataset.targets:
            error, loss = None, mean_loss(network, LOSSES["linear"], self._batches(network))
        else:
            return None, None
        return error, loss if self.run.parts.loss is None and math.isfinite(loss) else None

    def likelihood(self, model: nn.Module) -> dict[str, Any]:
        """For the summary, if it was asked for."""
        config, dataset = self.run.config, self.run.dataset
        if not (isinstance(model, DBN) and config.training.likelihood_each):
            return {}
        return {"likelihood": likelihood(model, {"training": dataset.train, config.measured_on: dataset.test})}

    def loss(self, network: nn.Module, loss: Loss) -> dict[str, float | None]:
        """Of a loss that a program gives; None where it cannot take the test examples, for the network is trained."""
        try:
            return {"test_loss": mean_loss(network, loss, self._batches(network))}
        except Exception as error:  # a user's code may raise anything
            logger.info(f"no test loss, for on the test part it raised {type(error).__name__}: {error}")
            return {"test_loss": None}

    def metrics(self, network: nn.Module) -> dict[str, float | None]:
        """Those of a program; None of one that cannot take the test examples, for the network is trained."""
        found: dict[str, float | None] = {}
        for name, metric in self.run.parts.metrics.items():
            try:
                found[name] = measured(network, metric, self._batches(network))
            except Exception as error:  # a user's code may raise anything
                logger.info(f"no {name}, for on the test part it raised {type(error).__name__}: {error}")
                found[name] = None
        return found

    def check_finite(self, network: nn.Module, loss: float | None) -> None:
        """Say that the loss on the test part is no number, which may be due to examples there."""
        if loss is None or math.isfinite(loss):
            return
        run, examples = self.run, self.run.dataset.train
        some = torch.split(torch.arange(min(CHUNK, len(examples))), examples.max_batch or run.training.batch)
        batches = _beside(network, (examples.take(rows, run.numerics.weights) for rows in some))
        own = LOSSES[run.config.model.outputs] if run.parts.loss is None else run.parts.loss
        if not math.isfinite(mean_loss(network, own, batches)):
            raise DivergedError(f"the loss on the test part is {loss} after training: {DivergedError.remedy}.")
        logger.info(f"the loss on the test part is {loss}: look there for extreme values, or for missing targets")

    def _batches(self, network: nn.Module) -> Iterator[Batch]:
        return _beside(network, evaluation_batches(self.run.dataset.test, self.run.numerics.weights))


class EpochEvaluation(Callback):
    """A callback that measures the test error and the user's metrics of `network` after each epoch."""

    def __init__(self, evaluator: Evaluator, network: nn.Module) -> None:
        self._evaluator, self._network = evaluator, network

    def evaluate(self, epoch: Epoch) -> Epoch:
        error, loss = self._evaluator.measure_error(self._network)
        return replace(epoch, test_error=error, test_loss=loss, metrics=self._evaluator.metrics(self._network))


def _beside(network: nn.Module, batches: Iterable[Batch]) -> Iterator[Batch]:
    """`batches`, each where `network` is."""
    device = next(network.parameters()).device
    return (moved(batch, device) for batch in batches)


def conclude_run(
    run: ResolvedRun,
    folder: RunDirectory | None,
    model: nn.Module,
    network: nn.Module | None,
    journal: RunJournal,
    began: float,
) -> dict[str, Any]:
    """Evaluate the trained model, write the results, and return the summary.

    Args:
        run: The run that has finished.
        folder: The run's folder, or None to write nothing.
        model: The full model.
        network: The model if it is supervised, the classifier made from a DBN, or None.
        journal: Holds the summaries of the tasks.
        began: The `time.monotonic` at which training began.
    """
    parts, evaluator = run.parts, Evaluator(run)
    if folder and journal.model:
        restore_finished(folder, model, network, journal.finished)
    # Some modules update buffers in evaluation mode, as quantization observers do. Test data must not get there.
    trained = {name: tensor.clone() for name, tensor in ModuleState(model).tensors().items()}
    judgement = evaluator.judgement(network) if network is not None and evaluator.classifies else None
    regression = None if network is None else evaluator.regression(network)
    test_loss = {} if network is None or parts.loss is None else evaluator.loss(network, parts.loss)
    if network is not None:
        value = judgement.loss if judgement else float(regression.predictions.sum()) if regression else None
        evaluator.check_finite(network, test_loss["test_loss"] if test_loss else value)
    metrics = None if network is None else evaluator.metrics(network)  # on the device that it was trained on
    move_to_cpu(run, model, network)
    if folder:
        sampled = run.config.training.pretraining == "contrastive"
        write_gallery(
            folder,
            run.dataset,
            model,
            judgement or regression,
            run.numerics.weights,
            run.seed,
            sampled=sampled,
        )
    error = judgement.error if judgement else None
    if judgement and judgement.no_better and len(run.dataset.train) >= TRIAL:
        journal.finished[-1].setdefault("remark", judgement.no_better)
    # Measured on the CPU, by one process with all of the network.
    known = works(run, model, network) if run.numerics.device.type == "cpu" and run.span == 1 else {}
    work = {task: one for task, one in known.items() if run.phase_of(task).entry.counted}
    tasks = with_speeds(journal.finished, work, run.numerics.precision)
    seconds = time.monotonic() - began
    scores = {"regression": regression.scores} if regression else {"auc": judgement.auc} if judgement else {}
    earlier = journal.earlier_seconds
    ModuleState(model).load(trained)
    summary = write_results(
        folder,
        run.config,
        run.hosting,
        model,
        network,
        tasks,
        error,
        seconds,
        earlier,
        run.dataset.preparation,
        metrics,
        evaluator.likelihood(model) | scores,
    )
    return summary | test_loss


def move_to_cpu(run: ResolvedRun, *modules: nn.Module | None) -> None:
    """Move the trained modules to the CPU. Modules on the meta device stay there."""
    if run.numerics.device.type != "cpu":
        for module in modules:
            if module is not None and not next(module.parameters()).is_meta:
                module.cpu()
