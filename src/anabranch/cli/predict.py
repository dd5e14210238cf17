"""`anabranch predict`: write the predictions of a trained model for new data as CSV."""

import sys
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Annotated

import tyro

from anabranch.api.loading import load_trained_run
from anabranch.api.predictor import Predictor, write_predictions
from anabranch.cli.finished import check_not_overwriting, check_single_process, use_threads
from anabranch.utils.files import make_folder, replacing
from anabranch.utils.formatting import COLUMNS
from anabranch.utils.output import print_line

DESCRIPTION = """\
Predict classes or values for new data, and write them as CSV.

  Columns are matched by name and preprocessed as in training; other columns
  are ignored. Each output row has the input's line number (the header is line
  1) or file name, the prediction, and the true label if DATA has one. A
  classifier adds the probability of each class. An unsupervised model writes
  the activations of its top layer.

Examples:
  anabranch predict runs/houses new.csv --out prices.csv
  anabranch predict runs/pets images/
"""

_PREVIEW_LINES = 6


@dataclass(frozen=True)
class Arguments:
    """Options of `anabranch predict`."""

    run: tyro.conf.Positional[Annotated[str, tyro.conf.arg(metavar="RUN")]]
    """Run directory."""
    data: tyro.conf.Positional[Annotated[str, tyro.conf.arg(metavar="DATA")]]
    """Input data: a table, an array file, an image or a directory of images."""
    out: Annotated[str | None, tyro.conf.arg(metavar="FILE.csv")] = None
    """Output file, replaced if it exists, or - for standard output. Default: RUN/predictions.csv."""


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch predict` with the command-line `arguments` and return the exit code."""
    check_single_process("predict")
    options = tyro.cli(Arguments, args=arguments, prog="anabranch predict", description=DESCRIPTION)
    trained = load_trained_run(Path(options.run))
    path = trained.folder.path / "predictions.csv" if options.out is None else Path(options.out)
    check_not_overwriting(trained, "--out", path, data=options.data)
    use_threads(trained.config)
    predictor = Predictor.from_trained(trained)
    if options.out == "-" or (path.exists() and not path.is_file()):  # A pipe cannot be replaced or read back.
        with nullcontext(sys.stdout) if options.out == "-" else path.open("w", encoding="utf-8") as stream:
            write_predictions(predictor, options.data, stream)
        return 0
    make_folder(path.parent)
    with replacing(path) as partial, partial.open("w", encoding="utf-8", errors="backslashreplace") as file:
        count = write_predictions(predictor, options.data, file)
    say = print_line
    with path.open(encoding="utf-8") as file:
        for line in islice(file, _PREVIEW_LINES):
            say(f"  {line.rstrip()}" if len(line) < COLUMNS else f"  {line[: COLUMNS - 3]}…")
    say(f"{count:,} prediction{'s' * (count > 1)} in {path}")
    return 0
