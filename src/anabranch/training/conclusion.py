"""The end of a run on its leading rank: final evaluation, and the files with the results."""

import time
from typing import Any

from torch import nn

from anabranch.models.state import ModuleState
from anabranch.training.config.defaults import TRIAL
from anabranch.training.evaluator import Evaluator
from anabranch.training.gallery import write_gallery
from anabranch.training.journal import RunJournal
from anabranch.training.roofline import with_speeds, works
from anabranch.training.run import ResolvedRun
from anabranch.training.run_directory import RunDirectory
from anabranch.training.summary import restore_finished, write_results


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
