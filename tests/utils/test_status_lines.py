"""Status lines are printed literally, whatever characters they contain."""

import io

import pytest
from rich.console import Console

from anabranch.training.callbacks.progress import BarDisplay, PlainDisplay
from anabranch.utils.output import print_plain


@pytest.mark.parametrize(
    "print_line",
    [
        print_plain,
        lambda console, text: PlainDisplay(console).print_status(text),
        lambda c, text: BarDisplay(c).print_status(text),
    ],
)
def test_status_line_ignores_markup_and_escapes_control_characters(print_line) -> None:
    output = io.StringIO()
    print_line(
        Console(file=output, force_terminal=True, width=20),
        "a [red]class[/] :heart:\x1b[31m of two\nlines, long as it is",
    )
    assert output.getvalue() == "a [red]class[/] :heart:\\x1b[31m of two\\nlines, long as it is\n"
