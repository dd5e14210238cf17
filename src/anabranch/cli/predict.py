"""`anabranch predict`: what a trained model makes of new data, as a table."""

import sys
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Annotated

import tyro

from anabranch.api.loading import read_trained
from anabranch.api.predictor import Predictor, write_predictions
from anabranch.cli.finished import alone, check_spared, use_threads
from anabranch.utils.files import make_folder, replacing
from anabranch.utils.formatting import COLUMNS
from anabranch.utils.output import print_line

DESCRIPTION = """\
Predict classes or numbers for new data, and write them as CSV. Examples:

  anabranch predict runs/houses new.csv --out prices.csv
  anabranch predict runs/pets pictures/

Columns are found by their names, and treated as in training; others are left out. Each row of the result has its line \
in DATA (the header is line 1) or its file, the prediction, and the true label if DATA has one. A classifier adds each \
class's probability. A model that has learnt without labels writes its top layer's activities.
"""

_SHOWN = 6  # lines of the result


@dataclass(frozen=True)
class Arguments:
    """All options of `anabranch predict`."""

    run: tyro.conf.Positional[Annotated[str, tyro.conf.arg(metavar="RUN")]]
    """The run's folder."""
    data: tyro.conf.Positional[Annotated[str, tyro.conf.arg(metavar="DATA")]]
    """A table, arrays, a picture, or a folder of pictures."""
    out: Annotated[str | None, tyro.conf.arg(metavar="FILE.csv")] = None
    """Where to write; - is the standard output. RUN/predictions.csv unless given. A file that exists is replaced."""


def main(arguments: Sequence[str]) -> int:
    """Run the command; return the exit code.

    Raises:
        AnabranchError: every foreseen failure.
    """
    alone("predict")
    options = tyro.cli(Arguments, args=arguments, prog="anabranch predict", description=DESCRIPTION)
    trained = read_trained(Path(options.run))
    path = trained.folder.path / "predictions.csv" if options.out is None else Path(options.out)
    check_spared(trained, "--out", path, data=options.data)
    use_threads(trained.config)
    predictor = Predictor.of(trained)
    if options.out == "-" or (path.exists() and not path.is_file()):  # a pipe
        with nullcontext(sys.stdout) if options.out == "-" else path.open("w", encoding="utf-8") as stream:
            write_predictions(predictor, options.data, stream)
        return 0
    make_folder(path.parent)
    with replacing(path) as partial, partial.open("w", encoding="utf-8", errors="backslashreplace") as file:
        count = write_predictions(predictor, options.data, file)
    say = print_line
    with path.open(encoding="utf-8") as file:
        for line in islice(file, _SHOWN):
            say(f"  {line.rstrip()}" if len(line) < COLUMNS else f"  {line[: COLUMNS - 3]}…")
    say(f"{count:,} prediction{'s' * (count > 1)} in {path}")
    return 0
