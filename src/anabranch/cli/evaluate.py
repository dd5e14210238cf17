"""`anabranch evaluate`: the error of a trained model, class by class; or how well the RBMs of a stack fit the data."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from textwrap import wrap
from typing import Annotated, Any, Literal

import tyro

from anabranch.api.loading import Trained, class_names, read_trained
from anabranch.api.selection import (
    Part,
    Selection,
    count_outputs,
    estimate_likelihood,
    fit_to_network,
    iterate_batches,
    other_part,
    own_part,
    write_predictions,
)
from anabranch.cli.finished import alone, check_spared, use_threads
from anabranch.data import Scale, check_unit_interval
from anabranch.data.dataset import check_taken
from anabranch.errors import UsageError
from anabranch.models import DBN
from anabranch.objectives.evaluation.classification import Judgement, judge
from anabranch.objectives.evaluation.measures import LayerFit, layer_fits
from anabranch.objectives.evaluation.partition import RUNS, STEPS
from anabranch.objectives.evaluation.regression import regress
from anabranch.seeding import generator
from anabranch.training.gallery import locate
from anabranch.training.pretrain import layer_name
from anabranch.utils.files import make_folder, write_json
from anabranch.utils.formatting import COLUMNS, amount, counted, likelihood_lines, regression_text, visible, wrapped
from anabranch.utils.output import print_line

_LONGEST, _LONGEST_HEAD = 20, 7  # letters of a class's name, before its row and above its column
MOST = 10  # confusions that are listed where the matrix is too wide


def judgement_data(found: Judgement, names: Sequence[str]) -> dict[str, Any]:
    """The figures, for JSON; `names` are those of the classes."""
    return {
        "examples": found.examples,
        "wrong": found.wrong,
        "error": found.error,
        "loss": found.loss,
        "class_errors": found.class_errors,
        "confusion": found.confusion.tolist(),
        "class_names": list(names),
        **found.scores,
        "auc": found.auc,
        "mistakes": found.as_json()["mistakes"],
    }


def judgement_lines(found: Judgement, names: Sequence[str]) -> list[str]:
    """The figures in at most 80 columns: a table of the classes, with the confusion matrix where there is room."""
    names = [visible(name) for name in names]
    heads = _heads(names)
    names = [_cut(name, _LONGEST) for name in names]
    first = max(6, *map(len, names))
    head = f"error {100 * found.error:.2f} % ({found.wrong:,} of {found.examples:,} wrong), loss {found.loss:.4g}"
    counts, errors = found.counts.tolist(), found.class_errors
    rows = [
        f"{name:>{first}} {n:>9,} {'' if error is None else f'{100 * error:.2f} %':>9}"
        for name, n, error in zip(names, counts, errors, strict=True)
    ]
    width = max(len(str(max(counts))), *map(len, heads)) + 1
    title = f"{'class':>{first}} {'examples':>9} {'error':>9}"
    if len(title) + 3 + width * len(counts) > COLUMNS:
        return [head, title, *rows, *_confusions(found, names)]
    matrix = found.confusion.tolist()
    cells = ["".join(f"{count or '·':>{width}}" for count in row) for row in matrix]
    tops = "".join(f"{head:>{width}}" for head in heads)
    return [head, f"{'':{len(title)}}   taken for", f"{title}  {tops}"] + [
        f"{row}  {counts}" for row, counts in zip(rows, cells, strict=True)
    ]


def score_lines(found: Judgement, names: Sequence[str]) -> list[str]:
    """Precision, recall and F1 of each class, and the area under the ROC curve."""
    columns = [["-" if value is None else f"{value:.3f}" for value in scores] for scores in found.scores.values()]
    short = [_cut(visible(name), _LONGEST) for name in names]
    rows, first = [("class", "precision", "recall", "F1"), *zip(short, *columns, strict=True)], max(6, *map(len, short))
    lines = [f"{name:>{first}}" + "".join(f"{text:>10}" for text in texts) for name, *texts in rows]
    return ["", *lines, *([] if found.auc is None else [f"AUC {found.auc:.3f}"])]


def mistake_lines(mistakes: Sequence[dict[str, Any]], names: Sequence[str]) -> list[str]:
    """Where each is, what it is and was taken for, and its cells; a regression has no `names` of classes."""
    lines = []
    for one in mistakes:
        place = next(f"{kind} {one[kind]}" for kind in ("file", "line", "index", "row") if kind in one)
        own, taken = (names[one[key]] if names else amount(one[key]) for key in ("label", "predicted"))
        sure = f" with {100 * one['probability']:.1f} %" if names else ""
        cells = visible(", ".join(f"{name}={text}" for name, text in one.get("cells", {}).items()))
        lines += [f"  {place} is {own}, predicted {taken}{sure}", *(f"    {part}" for part in wrap(cells, COLUMNS - 4))]
    return ["", "the worst mistakes:", *lines, ""] if lines else []


def _heads(names: Sequence[str]) -> list[str]:
    """Short names for narrow columns: their beginnings, or, where these do not tell them apart, their ends."""
    heads = [_cut(name, _LONGEST_HEAD) for name in names]
    if len(set(heads)) == len(names):
        return heads
    return [name if len(name) <= _LONGEST_HEAD else f"…{name[1 - _LONGEST_HEAD :]}" for name in names]


def _cut(name: str, most: int) -> str:
    return name if len(name) <= most else f"{name[: most - 1]}…"


def _confusions(found: Judgement, names: Sequence[str]) -> list[str]:
    most = sorted(found.taken.items(), key=lambda pair: (-pair[1], pair[0]))[:MOST]
    lines = [f"  {names[own]} taken for {names[predicted]}: {times:,} times" for (own, predicted), times in most]
    return ["the most frequent confusions (--json writes all):", *lines] if lines else []


def fit_data(dbn: DBN, fits: Sequence[LayerFit], through: float) -> dict[str, Any]:
    """The figures, for JSON."""
    layers = [
        {"layer": layer_name(number, rbm)} | asdict(fit)
        for number, (rbm, fit) in enumerate(zip(dbn.layers, fits, strict=True))
    ]
    return {"layers": layers, "reconstruction_error": through}


def fit_lines(dbn: DBN, fits: Sequence[LayerFit], through: float) -> list[str]:
    """The figures, for people."""
    lines = []
    for number, (rbm, fit) in enumerate(zip(dbn.layers, fits, strict=True)):
        likelihood = fit.pseudo_log_likelihood
        more = "" if likelihood is None else f", pseudo-log-likelihood {likelihood:.4g} nats"
        lines.append(f"  {layer_name(number, rbm):<22} reconstruction error {fit.reconstruction_error:.4g}{more}")
    if len(fits) > 1:
        lines.append(f"  {'up and down again':<22} reconstruction error {through:.4g}")
    return lines


DESCRIPTION = """\
Measure what a run has learnt. Examples:

  anabranch evaluate RUN                  on the examples that it held out
  anabranch evaluate RUN --mistakes 10    with its ten worst mistakes
  anabranch evaluate RUN --data more.csv  on other data with labels

A classifier gets its confusions, precision, recall, F1 and AUC; a regression R² and its mean absolute error. RBMs \
without either get the error of their reconstructions and their log-likelihood. For data without labels there is \
anabranch predict.
"""

_STREAM = int.from_bytes(b"evalu")


@dataclass(frozen=True)
class Arguments:
    """All options of `anabranch evaluate`."""

    run: tyro.conf.Positional[Annotated[str, tyro.conf.arg(metavar="RUN")]]
    """The run's folder."""
    data: Annotated[str | None, tyro.conf.arg(metavar="NAME|PATH")] = None
    """Other data, named as for training; the run's own unless given."""
    labels: Annotated[str | None, tyro.conf.arg(metavar="COLUMN")] = None
    """Where the labels of other data are, as for training; unless given, where the run's are."""
    part: Annotated[Part | None, tyro.conf.arg(metavar="train|validation|test")] = None
    """Of the data. Unless given: that on which the run was measured; of other data the test part, or all of them."""
    test_fraction: Annotated[float | None, tyro.conf.arg(metavar="FLOAT")] = None
    """Hold out such a part of other data, as training would, and measure on that alone."""
    scale: Annotated[Scale | None, tyro.conf.arg(metavar="auto|none|minmax|standard")] = None
    """Scale other data by themselves; unless given, as the run's data were scaled."""
    predictions: Annotated[str | None, tyro.conf.arg(metavar="FILE.csv")] = None
    """Write there what the classifier takes each example for; the data need no labels then."""
    mistakes: Annotated[int, tyro.conf.arg(metavar="N")] = 3
    """How many of the worst mistakes to show, up to 20, each with its file, or its line and cells."""
    likelihood: Annotated[Literal["auto", "yes", "no"], tyro.conf.arg(metavar="auto|yes|no")] = "auto"
    """Whether to find the log-likelihood of a dbn, which may take minutes. auto: if it has not learnt from labels."""
    ais_runs: int = RUNS
    """Runs of annealed importance sampling, where the top RBM is too large to be summed."""
    ais_steps: int = STEPS
    """Steps of each."""
    json: Annotated[str | None, tyro.conf.arg(metavar="FILE.json")] = None
    """Write the figures there, too; a file that exists is replaced, but for those of the run itself."""


def main(arguments: Sequence[str]) -> int:
    """Run the command; return the exit code.

    Raises:
        AnabranchError: every foreseen failure.
    """
    alone("evaluate")
    options = tyro.cli(Arguments, args=arguments, prog="anabranch evaluate", description=DESCRIPTION)
    trained = read_trained(Path(options.run))
    _check_written(options, trained)
    use_threads(trained.config)
    selection = _selected(options, trained)
    if trained.pictures is not None:
        check_taken(selection.shape, trained.pictures, selection.name)
    print_line(f"{trained.config.model.model} of {options.run}")
    print_line(f"{selection.name}: {counted(len(selection.examples), 'example')}")
    selection = fit_to_network(trained, selection)
    if options.predictions is not None:
        write_predictions(trained, selection, Path(options.predictions))
        if not selection.classes:
            return 0
    lines, figures = _measured(trained, selection, options)
    generative = trained.config.training.pretraining == "contrastive"
    if options.likelihood == "yes" or (options.likelihood == "auto" and trained.network is None and generative):
        name = options.part or ("their" if options.data else trained.config.measured_on)
        with_training = options.data is None and options.part is None
        figures["likelihood"] = estimate = estimate_likelihood(
            trained,
            selection.examples,
            name,
            with_training=with_training,
            runs=options.ais_runs,
            steps=options.ais_steps,
        )
        lines += [*wrapped(estimate["says"], COLUMNS), *likelihood_lines(estimate)]
    if options.json is not None:
        path = Path(options.json)
        make_folder(path.parent)
        write_json(path, {"run": options.run, "model": trained.config.model.model, "data": selection.name} | figures)
        print_line(f"written to {path}")
    for line in lines:
        print_line(line)
    return 0


def _check_written(options: Arguments, trained: Trained) -> None:
    """Refuse to write over what is read, or one result over the other."""
    named = (("--json", options.json), ("--predictions", options.predictions))
    files = {option: Path(file) for option, file in named if file is not None}
    for option, path in files.items():
        check_spared(trained, option, path, data=options.data)
    places = [path.resolve() for path in files.values() if path.is_file() or not path.exists()]  # no pipe, no device
    if len(places) > len(set(places)):
        raise UsageError(f"--json and --predictions both name {options.json}: give each a file of its own.")


def _measured(trained: Trained, selection: Selection, options: Arguments) -> tuple[list[str], dict[str, Any]]:
    """Of the classifier, if there is one and there are labels, else of the RBMs: lines for people, and data."""
    config, batches = trained.config, iterate_batches(trained, selection)
    noted = trained.folder.read_data_note()
    known = noted.preparation if noted else None

    def worst(mistakes: list[dict[str, Any]], names: Sequence[str] = ()) -> list[str]:
        locate(mistakes, selection.examples, known and replace(known, scaling=selection.scaling or known.scaling))
        return mistake_lines(mistakes[: max(0, options.mistakes)], names)

    if trained.network is not None and known and known.targets:
        figures = regress(trained.network, batches, known.targets).as_json()
        del figures["pairs"]
        return [*worst(figures["mistakes"]), regression_text(figures["regression"])], figures
    if trained.network is not None and selection.classes:
        count_outputs(trained.network, selection, config)
        found = judge(trained.network, batches, config.model.outputs)
        names = class_names(noted, selection.class_names, len(found.counts))
        figures, (error, *table) = judgement_data(found, names), judgement_lines(found, names)
        return [*table, *score_lines(found, names), *worst(figures["mistakes"], names), error], figures
    if trained.dbn is None:
        raise UsageError(
            f"{selection.name}: there are no labels, by which a classifier is judged; name data with labels, or have "
            "what it takes them for written by --predictions FILE.csv."
        )
    if config.model.units == "bernoulli" and options.data is not None:  # its own test part may leave the range a little
        check_unit_interval(selection.examples, selection.name)
    chance = generator(_STREAM) if config.training.pretraining == "contrastive" else None
    fits, through = layer_fits(trained.dbn, batches, chance)
    return fit_lines(trained.dbn, fits, through), fit_data(trained.dbn, fits, through)


def _selected(options: Arguments, trained: Trained) -> Selection:
    if options.data is not None:
        return other_part(
            trained.config,
            options.data,
            options.part,
            labels=options.labels,
            test_fraction=options.test_fraction,
            scale=options.scale,
            width=trained.inputs,
            noted=trained.folder.read_data_note(),
        )
    for name, value in (
        ("--test-fraction", options.test_fraction),
        ("--scale", options.scale),
        ("--labels", options.labels),
    ):
        if value is not None:
            raise UsageError(
                f"{name} {value} is for other data (--data): the run's own are divided and scaled as they were."
            )
    return own_part(trained.config, options.part, width=trained.inputs, noted=trained.folder.read_data_note())
