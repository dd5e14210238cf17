"""`anabranch predict`: write the predictions of a trained model for new data as CSV or Parquet."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Annotated

import tyro

from anabranch.api.loading import load_trained_run
from anabranch.api.predictions import write_predictions
from anabranch.api.predictor import Predictor
from anabranch.cli.finished import check_not_overwriting, check_single_process, use_threads
from anabranch.utils.command_line import NOT_NEGATABLE, parse_options
from anabranch.utils.formatting import COLUMNS, split_names
from anabranch.utils.notices import reporting_replaced
from anabranch.utils.output import print_line
from anabranch.utils.table_writer import check_table_path, is_parquet, is_stream

DESCRIPTION = """\
Columns are matched by name and preprocessed as in training; other columns are ignored. Each output row has the input's
line number (the header is line 1) or file name, the prediction, and the true label if DATA has one. A classifier adds
the probability of each class. An unsupervised model writes the activations of its top layer.
"""

_PREVIEW_LINES = 6


@dataclass(frozen=True)
class Arguments:
    """Options of `anabranch predict`."""

    run: tyro.conf.Positional[Annotated[str, tyro.conf.arg(metavar="RUN")]]
    """Run directory or URL of its backup, whose newest model is used, or RUN:STEP for the checkpoint at that step."""
    data: tyro.conf.Positional[Annotated[str, tyro.conf.arg(metavar="DATA")]]
    """Input data: a table, an array file, an image or a directory of images."""
    out: Annotated[str | None, tyro.conf.arg(metavar="FILE")] = None
    """Output file (.csv or .parquet), replaced if it exists, or - for standard output. Default: RUN/predictions.csv."""
    keep: Annotated[str | None, tyro.conf.arg(metavar="COLUMNS")] = None
    """Comma-separated columns of DATA, such as identifiers, to copy to the output unchanged."""
    reconstruction_error: Annotated[bool, NOT_NEGATABLE] = False
    """Add each row's reconstruction error, which is large for an outlier. It needs a model without labels."""


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch predict` with the command-line `arguments` and return the exit code."""
    check_single_process("predict")
    options = parse_options(Arguments, arguments, "anabranch predict", DESCRIPTION)
    trained = load_trained_run(options.run)
    path = trained.output_folder / "predictions.csv" if options.out is None else Path(options.out)
    check_not_overwriting(trained, "--out", path, data=options.data)
    check_table_path(path)
    use_threads(trained.config)
    with reporting_replaced(path):
        predictor = Predictor.from_trained(trained)
        keep = split_names(options.keep or "")
        count = write_predictions(predictor, options.data, path, keep, with_error=options.reconstruction_error)
    if is_stream(path):
        return 0
    if not is_parquet(path):
        with path.open(encoding="utf-8") as file:
            for line in islice(file, _PREVIEW_LINES):
                print_line(f"  {line.rstrip()}" if len(line) < COLUMNS else f"  {line[: COLUMNS - 3]}…")
    print_line(f"{count:,} prediction{'s' if count > 1 else ''} in {path}")
    return 0
