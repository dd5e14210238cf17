"""docs/likelihood.md: its machine knows how many legs a dog has."""

import re

PAGE = "docs/likelihood.md"


def test_the_gap_is_filled_in(ran):
    (python,) = ran.of_python()
    assert re.search(r"dog +4", python.said)
