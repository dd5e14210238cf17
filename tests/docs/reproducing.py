"""Check a page's `anabranch reproduce` command by listing and parsing its trials without running them."""

import inspect
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib import import_module
from unittest import mock

from documented_options import parse_command

from anabranch.cli.main import main
from anabranch.cli.reproduce import parse as parse_reproduce
from anabranch.experiments.catalogue import PAPERS
from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.findings import Findings
from anabranch.experiments.paper import Paper, Repeats, Scope
from anabranch.objectives import Precision


@dataclass(frozen=True)
class DryRunPaper:
    """A paper that records its trials and runs none, because they take hours. See tests/experiments/papers."""

    wrapped: Paper
    seen: list[Cell]

    @property
    def title(self) -> str:
        return self.wrapped.title

    @property
    def quick_differences(self) -> tuple[str, ...]:
        return self.wrapped.quick_differences

    @property
    def repeats(self) -> Repeats | None:
        return self.wrapped.repeats

    @property
    def fixed_dtype(self) -> Precision | None:
        return self.wrapped.fixed_dtype

    def cells(self, scope: Scope) -> list[Cell]:
        self.seen.extend(self.wrapped.cells(scope))
        return []

    def findings(self, outcomes: Mapping[str, Outcome], scope: Scope) -> Findings:
        return Findings((), (), ())


def reproduce(argv: Sequence[str]) -> None:
    """Run the command on a `DryRunPaper`, and parse the arguments of one trial of each kind."""
    name = parse_reproduce(argv).paper
    paper = DryRunPaper(PAPERS[name], [])
    with mock.patch.dict(PAPERS, {name: paper}):
        code = main(["reproduce", *argv])
    assert code == 0, f"anabranch reproduce ended with exit code {code}"
    assert paper.seen
    kinds = {tuple(argument for argument in cell.arguments if argument.startswith("--")): cell for cell in paper.seen}
    for cell in kinds.values():
        if cell.arguments[0] == "-m":
            _, module, function, arguments = cell.arguments
            inspect.signature(getattr(import_module(module), function)).bind(**json.loads(arguments))
        else:
            assert parse_command(cell.arguments)
