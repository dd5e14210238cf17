"""docs/algorithms/fetch-put.md: the example of lost updates prints what the page shows."""

import re

import pytest
from markdown_pages import texts
from running import Ran

PAGE = "docs/algorithms/fetch-put.md"
(PROGRAM,) = texts(PAGE, "python")


def test_python_example_prints_the_documented_output(ran: Ran) -> None:
    """The tolerance allows for rounding differences between CPUs."""
    (program,) = [result for result in ran.python_results() if result.block.text == PROGRAM]
    (printed,) = [text for text in texts(PAGE, "text") if text.startswith("FetchPut")]
    number = re.compile(r"\d+\.\d+")
    output = program.output
    assert number.sub("", output) == number.sub("", printed)
    actual, expected = ([float(item) for item in number.findall(text)] for text in (output, printed))
    assert actual == pytest.approx(expected, abs=0.3)
