"""docs/extending.md: the example strategies train and pass the conformance checks on all backends.

The page takes half a minute, because its Python runs the contract and a comparison as they are written.
"""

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
from anabranch.testing import check_strategy

PAGE = "docs/extending.md"
SYNCHRONOUS, CHECK, ASYNCHRONOUS, OBJECTIVE, *_ = texts(PAGE, "python")


def get_variable(ran: Ran, name: str) -> Any:
    """Return the value of a variable after the page has run."""
    return ran.python_results()[-1].names[name]


def test_example_strategies_have_fewer_than_fifty_lines() -> None:
    assert all(len(text.splitlines()) < 50 for text in (SYNCHRONOUS, ASYNCHRONOUS))


def test_example_strategy_learns_and_is_ranked_with_the_built_in_ones(ran: Ran) -> None:
    assert get_variable(ran, "trained").test_error < 0.3
    (result,) = [item for item in ran.python_results() if item.block.text == CHECK]
    assert all(name in result.output for name in ("ClippedMean(radius=0.5)", "allreduce", "averaging"))


def test_asynchronous_example_passes_the_conformance_checks(ran: Ran) -> None:
    check_strategy(get_variable(ran, "LocalSteps"))


def test_example_objective_finds_the_coefficients(ran: Ran) -> None:
    for weights in anabranch.simulated(2).run(get_variable(ran, "train")):
        assert weights.tolist() == pytest.approx([1, 2, 3], abs=0.01)


def test_command_line_loads_custom_strategies_by_module_path(ran: Ran) -> None:
    summaries = [json.loads(path.read_text()) for path in ran.folder.glob("runs/*/summary.json")]
    by_strategy = {summary["strategy"]: summary for summary in summaries}
    clipped, local = by_strategy["clipped:ClippedMean"], by_strategy["local_steps:LocalSteps"]
    assert clipped["workers"] == 4
    assert any("radius = 0.5" in path.read_text() for path in ran.folder.glob("runs/*/config.toml"))
    assert (local["every"], local["workers"], local["server"]) == (8, 3, "ranks:1")


ON_MPI = """
import json, sys
from pathlib import Path

import torch
from anabranch.errors import UsageError
from anabranch.testing import check_world
from torch import nn

comm = anabranch.mpi()
check_world(ClippedMean(), comm)
torch.manual_seed(comm.rank)  # fit must broadcast the weights of rank 0
network = nn.Sequential(nn.Linear(64, 8), nn.BatchNorm1d(8), nn.Linear(8, 10))
epochs = []
trained = anabranch.fit(network, "digits", strategy=ClippedMean, epochs=2, learning_rate=0.05, progress=False,
                        on_epoch=epochs.append)
result = {"errors": trained.errors, "sha": trained.summary["weights_sha256"], "callbacks": len(epochs),
          "sum": sum(float(t.double().sum()) for t in network.state_dict().values()),
          "waiting": [worker.waiting for worker in trained.workers], "loop": train(comm).tolist()}
try:
    anabranch.fit(network, "digits" if comm.rank else (1, 2, 3), progress=False)
except UsageError as error:
    result["message"] = str(error)
Path(sys.argv[1] + str(comm.rank)).write_text(json.dumps(result))
"""


@pytest.mark.skipif(find_mpirun() is None, reason="no mpirun beside this Python or on the path")
def test_synchronous_example_on_mpi_is_bitwise_identical_to_simulation(ran: Ran, tmp_path: Path) -> None:
    script, out = tmp_path / "script.py", tmp_path / "out"
    loop = OBJECTIVE[: OBJECTIVE.index("\n\nprint(")]
    script.write_text("\n".join((SYNCHRONOUS, loop, ON_MPI)))
    result = run_mpi(2, script, [str(out)], tmp_path, seconds=120)
    assert result.returncode == 0, result.stderr
    first, second = (json.loads(Path(f"{out}{rank}").read_text()) for rank in range(2))
    assert (first["callbacks"], second["callbacks"]) == (2, 0)
    assert first["message"].startswith("Unsupported data type tuple.")
    assert second["message"] == first["message"] + " (rank 0)"
    for key in ("errors", "sha", "sum", "waiting", "loop"):
        assert first[key] == second[key]
    assert all(seconds > 0 for seconds in first["waiting"])

    torch.manual_seed(0)
    network = nn.Sequential(nn.Linear(64, 8), nn.BatchNorm1d(8), nn.Linear(8, 10))
    simulated = anabranch.fit(
        network,
        "digits",
        strategy=get_variable(ran, "ClippedMean"),
        workers=2,
        epochs=2,
        learning_rate=0.05,
        progress=False,
    )
    assert (list(simulated.errors), simulated.summary["weights_sha256"]) == (first["errors"], first["sha"])


HOSTED_ON_MPI = """
from anabranch.testing import check_world

check_world(LocalSteps(), anabranch.mpi())
check_world(LocalSteps(hosting=Hosting("ranks", 1)), anabranch.mpi())
print("passed")
"""


@pytest.mark.skipif(find_mpirun() is None, reason="no mpirun beside this Python or on the path")
def test_asynchronous_example_passes_conformance_checks_on_mpi(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text("\n".join((ASYNCHRONOUS, HOSTED_ON_MPI)))
    result = run_mpi(3, script, [], tmp_path, seconds=120)
    assert result.returncode == 0, result.stderr
    assert result.stdout.split() == ["passed"] * 3
