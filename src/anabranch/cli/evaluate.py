"""`anabranch evaluate`: report the test metrics of a trained model, or how well the RBMs of a DBN fit the data."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Annotated, Any, Literal

import tyro

from anabranch.api.language import measure_text, select_text
from anabranch.api.loading import TrainedRun, find_run_outputs, get_output_class_names, load_trained_run
from anabranch.api.selection import (
    Selection,
    SplitName,
    count_outputs,
    estimate_likelihood,
    iterate_batches,
    load_other_split,
    load_run_split,
    reshape_for_network,
    write_predictions,
)
from anabranch.cli.finished import check_not_overwriting, check_single_process, reject_options, use_threads
from anabranch.data import Scale, check_unit_interval
from anabranch.data.dataset import warn_if_reshaped
from anabranch.data.tokens import TokenWindows
from anabranch.errors import UsageError
from anabranch.models import DBN
from anabranch.objectives.evaluation.classification import ClassificationResult, evaluate_classifier
from anabranch.objectives.evaluation.measures import LayerFit, evaluate_layers
from anabranch.objectives.evaluation.partition import RUNS, STEPS
from anabranch.objectives.evaluation.regression import evaluate_regressor
from anabranch.seeding import generator
from anabranch.training.pretrain import layer_name
from anabranch.training.report_assets import annotate_mistakes
from anabranch.training.summary import SCORE_DOUBT
from anabranch.utils.command_line import parse_options
from anabranch.utils.files import make_folder, write_json
from anabranch.utils.formatting import (
    COLUMNS,
    format_amount,
    format_count,
    format_likelihood_lines,
    format_regression_metrics,
    wrap_lines,
)
from anabranch.utils.notices import notice, reporting_replaced
from anabranch.utils.output import print_line
from anabranch.utils.tables import format_table

MAX_MATRIX_CLASSES = 16
MAX_CONFUSIONS = 10  # Number of confusions to list instead of the confusion matrix of more classes.


def classification_metrics_json(result: ClassificationResult, names: Sequence[str]) -> dict[str, Any]:
    """Return classification metrics as a JSON-serializable dict. `names` are the class names."""
    return {
        "examples": result.examples,
        "wrong": result.wrong,
        "error": result.error,
        "loss": result.loss,
        "class_errors": result.class_errors,
        "confusion": result.confusion.tolist(),
        "class_names": list(names),
        **result.scores,
        "auc": result.auc,
        "mistakes": result.as_json()["mistakes"],
    }


def format_classification_table(result: ClassificationResult, names: Sequence[str]) -> list[str]:
    """Format the overall error and a per-class error table, with the confusion matrix unless there are many classes."""
    misclassified = f"{result.wrong:,} of {result.examples:,} misclassified"
    head = f"error {100 * result.error:.2f}% ({misclassified}), loss {result.loss:.4g}"
    headers = ("class", "examples", "error")
    rows = [
        (name, f"{count:,}", "" if error is None else f"{100 * error:.2f}%")
        for name, count, error in zip(names, result.counts.tolist(), result.class_errors, strict=True)
    ]
    if len(names) > MAX_MATRIX_CLASSES:
        return [head, *format_table(headers, rows), *_format_confusions(result, names)]
    matrix = zip(rows, result.confusion.tolist(), strict=True)
    cells = [(*row, *(str(count or "·") for count in counts)) for row, counts in matrix]
    title = "confusion matrix (rows: true class, columns: predicted class)"
    return [head, *format_table((*headers, *names), cells, title=title)]


def format_class_scores(result: ClassificationResult, names: Sequence[str]) -> list[str]:
    """Format the precision, recall and F1 score of each class, and the area under the ROC curve."""
    columns = [["-" if value is None else f"{value:.3f}" for value in scores] for scores in result.scores.values()]
    lines = format_table(("class", "precision", "recall", "F1"), zip(names, *columns, strict=True))
    return ["", *lines, *([] if result.auc is None else [f"AUC {result.auc:.3f}"])]


def format_mistakes(mistakes: Sequence[dict[str, Any]], names: Sequence[str]) -> list[str]:
    """Format the worst predictions with their location, true value and features. `names` is empty for regression."""
    lines = []
    for mistake in mistakes:
        location = next(f"{kind} {mistake[kind]}" for kind in ("file", "line", "index", "row") if kind in mistake)
        actual, predicted = (
            names[mistake[key]] if names else format_amount(mistake[key]) for key in ("label", "predicted")
        )
        confidence = f" ({100 * mistake['probability']:.1f}%)" if names else ""
        cells = ", ".join(f"{name}={text}" for name, text in mistake.get("cells", {}).items())
        lines.append(f"  {location}: true {actual}, predicted {predicted}{confidence}")
        lines += wrap_lines(cells, COLUMNS, "    ", "    ")
    return ["", "worst predictions:", *lines, ""] if lines else []


def _format_confusions(result: ClassificationResult, names: Sequence[str]) -> list[str]:
    most_frequent = sorted(result.misclassified.items(), key=lambda pair: (-pair[1], pair[0]))[:MAX_CONFUSIONS]
    lines = [
        f"  {names[actual]} predicted as {names[predicted]}: {times:,} times"
        for (actual, predicted), times in most_frequent
    ]
    return ["most frequent confusions (--json writes all):", *lines] if lines else []


def layer_fits_json(dbn: DBN, fits: Sequence[LayerFit], stack_error: float) -> dict[str, Any]:
    """Return the quality metrics of each DBN layer and the DBN's overall reconstruction error as a dict for JSON."""
    layers = [
        {"layer": layer_name(number, rbm)} | asdict(fit)
        for number, (rbm, fit) in enumerate(zip(dbn.layers, fits, strict=True))
    ]
    return {"layers": layers, "reconstruction_error": stack_error}


def format_layer_fits(dbn: DBN, fits: Sequence[LayerFit], stack_error: float) -> list[str]:
    """Format the reconstruction error and pseudo-log-likelihood of each DBN layer for the terminal.

    A DBN with several layers also gets a row with the reconstruction error through all of them.
    """
    rows = [
        (
            layer_name(number, rbm),
            f"{fit.reconstruction_error:.4g}",
            "" if fit.pseudo_log_likelihood is None else f"{fit.pseudo_log_likelihood:.4g}",
        )
        for number, (rbm, fit) in enumerate(zip(dbn.layers, fits, strict=True))
    ]
    if len(fits) > 1:
        rows.append(("all layers", f"{stack_error:.4g}", ""))
    count = 3 if any(row[2] for row in rows) else 2
    headers = ("", "reconstruction error", "pseudo-log-likelihood (nats)")
    return format_table(headers[:count], [row[:count] for row in rows])


DESCRIPTION = """\
For a classifier, this prints the confusion matrix, precision, recall, F1 and AUC. For regression, it prints R² and the
mean absolute error. For an unsupervised DBN, it prints the reconstruction error and the log-likelihood. For a language
model, it prints the loss and the perplexity per token. For data without labels, use `anabranch predict`.
"""

_STREAM = int.from_bytes(b"evalu")
_ROUNDING = 1e-6


@dataclass(frozen=True)
class Arguments:
    """Options of `anabranch evaluate`."""

    run: tyro.conf.Positional[Annotated[str, tyro.conf.arg(metavar="RUN")]]
    """Run directory or URL of its backup, whose newest model is used, or RUN:STEP for the checkpoint at that step."""
    data: Annotated[str | None, tyro.conf.arg(metavar="NAME|PATH")] = None
    """Dataset to evaluate on, as a name or a path. Default: the run's own dataset."""
    labels: Annotated[str | None, tyro.conf.arg(metavar="COLUMN")] = None
    """Column or array that holds the labels of --data. Default: the same as in training."""
    part: Annotated[SplitName | None, tyro.conf.arg(metavar="train|validation|test")] = None
    """Split to evaluate on. Default: the split that the run reported its result on.
    For --data, its test set, or all examples if it has none."""
    test_fraction: Annotated[float | None, tyro.conf.arg(metavar="FLOAT")] = None
    """Hold out this fraction of --data as training would, and evaluate only on that fraction."""
    scale: Annotated[Scale | None, tyro.conf.arg(metavar="auto|none|minmax|standard|robust")] = None
    """Scale --data by its own statistics. Default: apply the scaling of the training data."""
    tokens: Annotated[int | None, tyro.conf.arg(metavar="N")] = None
    """Number of tokens to evaluate on, evenly spaced in a file of token ids. Default: at most 262,144."""
    predictions: Annotated[str | None, tyro.conf.arg(metavar="FILE")] = None
    """Write the predicted class of each example to this CSV or Parquet file. The data then needs no labels."""
    mistakes: Annotated[int, tyro.conf.arg(metavar="N")] = 3
    """Number of worst predictions to show, up to 20, each with its file or its line and features."""
    likelihood: Annotated[Literal["auto", "yes", "no"], tyro.conf.arg(metavar="auto|yes|no")] = "auto"
    """Whether to estimate the log-likelihood of a DBN, which can take minutes. auto: only if it was not fine-tuned."""
    ais_runs: int = RUNS
    """Number of annealed importance sampling (AIS) runs, used if the top RBM is too large for an exact likelihood."""
    ais_steps: int = STEPS
    """Number of steps in each annealed importance sampling run."""
    json: Annotated[str | None, tyro.conf.arg(metavar="FILE.json")] = None
    """Also write the metrics to this file. An existing file is replaced, unless it belongs to the run."""


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch evaluate` with the command-line `arguments` and return the exit code."""
    check_single_process("evaluate")
    options = parse_options(Arguments, arguments, "anabranch evaluate", DESCRIPTION, main_flag="--data")
    trained = load_trained_run(options.run)
    _check_output_paths(options, trained)
    use_threads(trained.config)
    if trained.config.model.description.is_language_model:
        _print_results(options, trained, *_evaluate_text(options, trained))
        return 0
    reject_options(options, ("tokens",), trained)
    selection = _select_examples(options, trained)
    if trained.image_shape is not None:
        warn_if_reshaped(selection.shape, trained.image_shape, selection.name)
    print_line(f"{trained.config.model.model} from {options.run}")
    print_line(f"{selection.name}: {format_count(len(selection.examples), 'example')}")
    selection = reshape_for_network(trained, selection)
    if options.predictions is not None:
        with reporting_replaced(Path(options.predictions)):
            write_predictions(trained, selection, Path(options.predictions))
        if not selection.classes:
            return 0
    lines, metrics = _evaluate(trained, selection, options)
    generative = trained.config.training.pretraining == "contrastive"
    if options.likelihood == "yes" or (options.likelihood == "auto" and trained.network is None and generative):
        name = options.part or ("their" if options.data else trained.config.evaluation_split)
        with_training = options.data is None and options.part is None
        metrics["likelihood"] = estimate = estimate_likelihood(
            trained,
            selection.examples,
            name,
            with_training=with_training,
            runs=options.ais_runs,
            steps=options.ais_steps,
        )
        lines += [*wrap_lines(estimate["says"], COLUMNS), *format_likelihood_lines(estimate)]
    _print_results(options, trained, selection.name, lines, metrics)
    return 0


def _print_results(
    options: Arguments, trained: TrainedRun, name: str, lines: Sequence[str], metrics: dict[str, Any]
) -> None:
    if options.json is not None:
        path = Path(options.json)
        make_folder(path.parent)
        step = {} if trained.step is None else {"step": trained.step}
        with reporting_replaced(path):
            write_json(path, {"run": options.run, **step, "model": trained.config.model.model, "data": name} | metrics)
        print_line(f"written to {path}")
    for line in lines:
        print_line(line)
    if options.data is None and (doubt := (trained.folder.read_summary() or {}).get(SCORE_DOUBT)):
        notice(doubt)


def _evaluate_text(options: Arguments, trained: TrainedRun) -> tuple[str, list[str], dict[str, Any]]:
    """Evaluate a language model, and return the name of the text, the lines to print and the metrics for JSON."""
    unused = ("labels", "test_fraction", "scale", "predictions", "mistakes", "likelihood", "ais_runs", "ais_steps")
    reject_options(options, unused, trained)
    name, windows = select_text(trained, options.data, options.part)
    if isinstance(windows, TokenWindows):
        if options.tokens is not None and options.tokens < 1:
            raise UsageError(f"--tokens must be at least 1, got {options.tokens}.")
        windows = windows.sample(options.tokens)
    elif options.tokens is not None:
        raise UsageError(f"--tokens samples a file of token ids, but {name} is text. Remove it.")
    print_line(f"{trained.config.model.model} from {options.run}")
    print_line(f"{name}: {format_count(len(windows), 'window')} of {windows.width:,} tokens")
    if isinstance(windows, TokenWindows) and len(windows) < len(windows.span):
        print_line(f"This is a sample of {len(windows.span):,} windows. --tokens N sets its size.")
    loss = measure_text(trained, windows)
    perplexity = "" if loss.perplexity is None else f", perplexity {loss.perplexity:,.2f}"
    metrics = {"tokens": loss.count, "loss": loss.value, "perplexity": loss.perplexity}
    return name, [f"loss {loss.value:.4g} per token{perplexity}"], metrics


def _check_output_paths(options: Arguments, trained: TrainedRun) -> None:
    """Reject --json and --predictions paths that would overwrite an input file or each other."""
    named = (("--json", options.json), ("--predictions", options.predictions))
    files = {option: Path(file) for option, file in named if file is not None}
    for option, path in files.items():
        check_not_overwriting(trained, option, path, data=options.data)
    # Pipes and devices may be shared by both outputs.
    regular_files = [path.resolve() for path in files.values() if path.is_file() or not path.exists()]
    if len(regular_files) > len(set(regular_files)):
        raise UsageError(f"--json and --predictions both write to {options.json}. Use two different files.")


def _evaluate(trained: TrainedRun, selection: Selection, options: Arguments) -> tuple[list[str], dict[str, Any]]:
    """Evaluate the trained model, and return the lines to print and the metrics for the JSON output.

    If supervised evaluation is not possible, the model's RBMs are evaluated instead.
    """
    config, batches = trained.config, iterate_batches(trained, selection)
    data_note = trained.folder.read_data_record()
    preparation = data_note.preparation if data_note else None

    def format_worst(mistakes: list[dict[str, Any]], names: Sequence[str] = ()) -> list[str]:
        annotate_mistakes(
            mistakes,
            selection.examples,
            preparation
            and replace(preparation, scaling=selection.scaling or preparation.scaling, encoding=selection.encoding),
        )
        return format_mistakes(mistakes[: max(0, options.mistakes)], names)

    if trained.network is not None and preparation and preparation.targets:
        metrics = evaluate_regressor(trained.network, batches, preparation.targets).as_json()
        del metrics["pairs"]
        return [*format_worst(metrics["mistakes"]), format_regression_metrics(metrics["regression"])], metrics
    if trained.network is not None and selection.classes:
        count_outputs(trained.network, selection, config)
        kind = find_run_outputs(config, trained.network, selection.examples)
        result = evaluate_classifier(trained.network, batches, kind)
        names = get_output_class_names(data_note, selection.class_names, len(result.counts))
        metrics, (error, *table) = (
            classification_metrics_json(result, names),
            format_classification_table(result, names),
        )
        return [*table, *format_class_scores(result, names), *format_worst(metrics["mistakes"], names), error], metrics
    if trained.dbn is None:
        raise UsageError(
            f"Cannot evaluate the classifier on {selection.name}, which has no labels. Pass labeled data, or write "
            "the predictions with --predictions FILE.csv."
        )
    if trained.network is not None:
        notice("The examples have no labels, so only the pretrained layers can be evaluated.")
    if config.model.units == "bernoulli" and options.scale is not None:
        check_unit_interval(selection.examples, selection.name)
    elif config.model.units == "bernoulli" and options.data is not None:
        _report_outliers(trained, selection)
    rng = generator(_STREAM) if config.training.pretraining == "contrastive" else None
    fits, stack_error = evaluate_layers(trained.dbn, batches, rng)
    return format_layer_fits(trained.dbn, fits, stack_error), layer_fits_json(trained.dbn, fits, stack_error)


def _report_outliers(trained: TrainedRun, selection: Selection) -> None:
    """Give a notice if the run's scaling has left values of `selection` outside [0, 1], which its units cannot give."""
    rows = 0
    features = set[int]()
    for batch in iterate_batches(trained, selection):
        is_outside = (batch.x < -_ROUNDING) | (batch.x > 1 + _ROUNDING)
        rows += int(is_outside.any(1).sum())
        features.update(is_outside.any(0).nonzero().view(-1).tolist())
    if not rows:
        return
    names = [column.name for column in selection.encoding for _ in range(column.width)]
    place = f"the column '{names[min(features)]}'" if names else f"feature {min(features) + 1}"
    notice(
        f"Values of {format_count(rows, 'example')} lie outside the training range, as in {place}, which raises the "
        "reconstruction error. For that of each row, run `anabranch predict` with --reconstruction-error."
    )


def _select_examples(options: Arguments, trained: TrainedRun) -> Selection:
    if options.data is not None:
        return load_other_split(
            trained.config,
            options.data,
            options.part,
            labels=options.labels,
            test_fraction=options.test_fraction,
            scale=options.scale,
            width=trained.inputs,
            data_note=trained.folder.read_data_record(),
        )
    for option, value in (
        ("--test-fraction", options.test_fraction),
        ("--scale", options.scale),
        ("--labels", options.labels),
    ):
        if value is not None:
            raise UsageError(
                f"{option} {value} requires --data, because the run's own dataset is always split and scaled as in "
                f"training. Add --data, or remove {option}."
            )
    return load_run_split(
        trained.config, options.part, width=trained.inputs, data_note=trained.folder.read_data_record()
    )
