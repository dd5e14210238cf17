"""What `anabranch evaluate` has measured: as data for JSON, and as lines for people."""

from collections.abc import Sequence
from dataclasses import asdict
from textwrap import wrap
from typing import Any

from anabranch.models import DBN
from anabranch.objectives.evaluation.judgement import Judgement
from anabranch.objectives.evaluation.measures import LayerFit
from anabranch.training.pretrain import layer_name
from anabranch.utils.formatting import amount, visible

COLUMNS = 80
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
