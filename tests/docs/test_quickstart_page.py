"""docs/quickstart.md: a newcomer's first network learns."""

import json
import re

import pytest
from programs import has_no_mpi
from running import Ran

PAGE = "docs/quickstart.md"


def test_the_network_of_ones_own_learns(ran: Ran) -> None:
    _, python = ran.of_python()
    (error,) = re.findall(r"test error (\d+\.\d)%", python.said)
    assert float(error) < 10


@pytest.mark.skipif(has_no_mpi(), reason="no mpirun beside this Python or on the path")
def test_its_ranks_train_the_module_and_keep_the_scaling(ran: Ran) -> None:
    run = ran.folder / "runs/wine"
    assert json.loads((run / "summary.json").read_text())["world"] == "mpi"
    assert json.loads((run / "data.json").read_text())["scaling"].keys() >= {"scale", "shift"}
