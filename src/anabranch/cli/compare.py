"""`anabranch compare`: several strategies on one network and one data set, on equal terms."""

from collections.abc import Sequence
from pathlib import Path

from rich.console import Console

from anabranch.experiments.comparison.options import CompareArguments, default_config
from anabranch.experiments.comparison.ranking import answer
from anabranch.experiments.comparison.runner import run_comparison, time_comparison, to_terminal_table
from anabranch.experiments.comparison.study import Study
from anabranch.experiments.comparison.tables import all_sheets
from anabranch.experiments.comparison.writing import notes
from anabranch.experiments.output import write_page
from anabranch.training.config.arguments import parse
from anabranch.utils.output import print_line, say

DESCRIPTION = f"""\
Which strategy is best for this network, these data and this cluster? Each trains the same network from the same weights
on the same data; learning rates are tried on a part of the training examples ({5} for each unless --budget says
otherwise), then every strategy, and one process alone, runs with several seeds. The answer names the first, says which
differences are beyond the noise, and whether to distribute at all. --epochs, --model and all other options are those of
`anabranch train`; a strategy may have some of its own. Started again with the same --out, it goes on where it was.
A dbn that learns no labels is tuned and ranked by its log-likelihood.

  anabranch compare
  anabranch compare --strategies allreduce,averaging,downpour,easgd --workers 8 --data mnist --cluster ethernet-1g
  anabranch compare --strategies "averaging --every 16,averaging --every 64,bmuf" --workers 16 --tasks-per-node 4
  anabranch compare --model dbn:64-16 --finetune-epochs 0
  anabranch compare --timing-only --workers 16 --tasks-per-node 1
  anabranch compare --world mpi --workers 2 --strategies allreduce,averaging --target-error 0.05
"""


def main(arguments: Sequence[str]) -> int:
    """Run the command and return its exit code."""
    options, console = parse(arguments, "anabranch compare", DESCRIPTION, CompareArguments, default_config()), Console()
    if options.timing_only:
        for line in str(time_comparison(options)).splitlines():
            print_line(line)
    else:
        folder = Path(options.run.out or "comparison")
        _show(run_comparison(options, folder, console), folder, console)
    return 0


def _show(study: Study, folder: Path, console: Console) -> None:
    for sheet in all_sheets(study):
        console.print(to_terminal_table(sheet))
    for note in notes(study):
        say(console, note)
    say(console, f"results in {folder}:")
    say(console, "  comparison.md, comparison.json, curves.png, cells/")
    write_page(folder)
    say(console, answer(study.places, study.target, study.equal_seconds))
