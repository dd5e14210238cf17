"""What is said on a terminal is text, whatever names are in it."""

import io

import pytest
from rich.console import Console

from anabranch.training.callbacks.progress import BarDisplay, PlainDisplay
from anabranch.utils.output import print_plain


@pytest.mark.parametrize(
    "saying",
    [
        print_plain,
        lambda console, text: PlainDisplay(console).print_status(text),
        lambda c, text: BarDisplay(c).print_status(text),
    ],
)
def test_nothing_in_a_line_acts(saying) -> None:
    shown = io.StringIO()
    saying(
        Console(file=shown, force_terminal=True, width=20),
        "a [red]class[/] :heart:\x1b[31m of two\nlines, long as it is",
    )
    assert shown.getvalue() == "a [red]class[/] :heart:\\x1b[31m of two\\nlines, long as it is\n"
