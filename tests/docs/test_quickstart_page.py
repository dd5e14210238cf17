"""docs/quickstart.md: the examples train successfully."""

import json
import re

import pytest
from programs import has_no_mpi
from running import Ran

PAGE = "docs/quickstart.md"


def test_custom_network_example_reaches_low_test_error(ran: Ran) -> None:
    _, python = ran.python_results()
    (error,) = re.findall(r"test error (\d+\.\d)%", python.output)
    assert float(error) < 10


@pytest.mark.skipif(has_no_mpi(), reason="no mpirun beside this Python or on the path")
def test_mpi_example_trains_and_saves_the_feature_scaling(ran: Ran) -> None:
    run = ran.folder / "runs/wine"
    assert json.loads((run / "summary.json").read_text())["world"] == "mpi"
    assert json.loads((run / "data.json").read_text())["scaling"].keys() >= {"scale", "shift"}
