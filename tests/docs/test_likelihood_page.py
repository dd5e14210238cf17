"""docs/likelihood.md: the example RBM imputes a missing value."""

import re

PAGE = "docs/likelihood.md"


def test_example_imputes_the_missing_number_of_legs(ran):
    (python,) = ran.python_results()
    assert re.search(r"dog +4", python.output)
