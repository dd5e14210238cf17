"""docs/extending.md: its strategies learn, and keep their contracts in all worlds."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from launching import find_mpirun, run_mpi
from markdown_pages import texts
from running import Ran
from torch import nn

import anabranch

PAGE = "docs/extending.md"
SYNCHRONOUS, ASYNCHRONOUS, CHECK, _ = texts(PAGE, "python")
LOOP = texts("docs/python.md", "python")[-1]  # it shares this page's start of MPI


def named(ran: Ran, name: str) -> Any:
    """What a name stands for once the strategies have been checked."""
    (done,) = [each for each in ran.of_python() if each.block.text == CHECK]
    return done.names[name]


def test_its_strategies_have_fewer_than_fifty_lines() -> None:
    assert all(len(text.splitlines()) < 50 for text in (SYNCHRONOUS, ASYNCHRONOUS))


@pytest.mark.parametrize("name", ["ring", "local"])
def test_the_strategy_keeps_the_contract_and_trains(ran: Ran, name: str) -> None:
    epochs = [epoch for epoch in named(ran, name).epochs if epoch.task == "layer 1 (64-50)"]
    assert [epoch.number for epoch in epochs] == [1, 2]
    assert epochs[1].error < epochs[0].error


def test_the_command_line_finds_the_strategies(ran: Ran) -> None:
    summaries = [json.loads(path.read_text()) for path in ran.folder.glob("runs/*/summary.json")]
    found = {summary["strategy"]: summary for summary in summaries}
    ring, local = found["gossip:RingGossip"], found["local_steps:LocalSteps"]
    assert (ring["every"], ring["workers"]) == (4, 5)
    assert (local["every"], local["workers"], local["server"]) == (8, 3, "ranks:1")


ON_MPI = """
import json, sys
from pathlib import Path

import torch
from anabranch.errors import UsageError
from anabranch.testing import check_world
from torch import nn

comm = anabranch.mpi()
check_world(RingGossip(), comm)
torch.manual_seed(comm.rank)  # all begin with the first rank's module
network = nn.Sequential(nn.Linear(64, 8), nn.BatchNorm1d(8), nn.Linear(8, 10))
heard = []
trained = anabranch.fit(network, "digits", strategy=RingGossip, epochs=2, learning_rate=0.05, progress=False,
                        on_epoch=heard.append)
found = {"errors": trained.errors, "sha": trained.summary["weights_sha256"], "heard": len(heard),
         "sum": sum(float(t.double().sum()) for t in network.state_dict().values()),
         "waiting": [worker.waiting for worker in trained.workers], "loop": program(comm)}
try:
    anabranch.fit(network, "digits" if comm.rank else (1, 2, 3), progress=False)
except UsageError as error:
    found["refused"] = str(error)
Path(sys.argv[1] + str(comm.rank)).write_text(json.dumps(found))
"""


@pytest.mark.skipif(find_mpirun() is None, reason="no mpirun beside this Python or on the path")
def test_the_synchronous_strategy_runs_on_mpi_with_the_same_bits(ran: Ran, tmp_path: Path) -> None:
    script, out = tmp_path / "script.py", tmp_path / "out"
    loop = LOOP[: LOOP.index("\n\nprint(")]
    script.write_text("\n".join((SYNCHRONOUS, loop, ON_MPI)))
    done = run_mpi(2, script, [str(out)], tmp_path, seconds=120)
    assert done.returncode == 0, done.stderr
    first, second = (json.loads(Path(f"{out}{rank}").read_text()) for rank in range(2))
    assert (first["heard"], second["heard"]) == (2, 0)
    assert first["refused"] == "a tuple is no data: " + first["refused"].partition(": ")[2]
    assert second["refused"] == first["refused"] + " (rank 0)"
    for key in ("errors", "sha", "sum", "waiting"):
        assert first[key] == second[key]
    assert all(seconds > 0 for seconds in first["waiting"])

    torch.manual_seed(0)
    network = nn.Sequential(nn.Linear(64, 8), nn.BatchNorm1d(8), nn.Linear(8, 10))
    here = anabranch.fit(
        network,
        "digits",
        strategy=named(ran, "RingGossip"),
        workers=2,
        epochs=2,
        learning_rate=0.05,
        progress=False,
    )
    assert (list(here.errors), here.summary["weights_sha256"]) == (first["errors"], first["sha"])


HOSTED_ON_MPI = """
from anabranch.testing import check_world

check_world(LocalSteps(), anabranch.mpi())
check_world(LocalSteps(hosting=Hosting("ranks", 1)), anabranch.mpi())
print("kept")
"""


@pytest.mark.skipif(find_mpirun() is None, reason="no mpirun beside this Python or on the path")
def test_the_asynchronous_strategy_keeps_the_contract_on_mpi(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text("\n".join((ASYNCHRONOUS, HOSTED_ON_MPI)))
    done = run_mpi(3, script, [], tmp_path, seconds=120)
    assert done.returncode == 0, done.stderr
    assert done.stdout.split() == ["kept"] * 3
