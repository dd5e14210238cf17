"""docs/python.md: the examples are short, train successfully, and run on MPI."""

import re
import runpy

import pytest
from launching import find_mpirun
from markdown_pages import texts
from running import Ran, StepResult

PAGE = "docs/python.md"
NETWORK, DATA, OPTIMIZERS, BEST, RESUMABLE, CALLBACK = texts(PAGE, "python")


def result_of(ran: Ran, program: str) -> StepResult:
    """Return the result of the block whose text is `program`."""
    (result,) = [item for item in ran.python_results() if item.block.text == program]
    return result


@pytest.mark.parametrize("program", [NETWORK, DATA], ids=["network", "data"])
def test_introductory_examples_have_at_most_ten_lines(program: str) -> None:
    assert len([line for line in program.splitlines() if line.strip()]) <= 10


def test_first_example_trains_the_network_in_place(ran: Ran) -> None:
    result = result_of(ran, NETWORK)
    assert result.names["trained"].test_error < 0.1
    assert result.names["trained"].model is result.names["network"]
    assert result.output.count("\n") > 3


def test_early_stopping_example_keeps_the_best_epoch(ran: Ran) -> None:
    result = result_of(ran, BEST)
    best = result.names["best"]
    kept = best.summary["tasks"][0]["kept_epoch"]
    assert kept == len(best.epochs) - 5 or len(best.epochs) == 60
    assert best.errors[kept - 1] == min(best.errors)
    assert best.metrics["top3"] > 1 - best.test_error
    assert f"{len(best.epochs)} epochs, test error" in result.output


def test_callback_example_stops_at_the_target_loss(ran: Ran) -> None:
    result = result_of(ran, CALLBACK)
    *earlier, last = result.names["stopped"].losses
    assert last < 0.5 <= min(earlier)
    assert result.names["stopped"].epochs[-1].metrics["norm"] == pytest.approx(
        result.names["linear"].weight.norm().item()
    )


def test_running_the_resumable_script_again_loads_the_weights_without_training(
    ran: Ran, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(ran.folder)
    first, second = result_of(ran, RESUMABLE).names, runpy.run_path("resumable.py")
    assert (len(first["trained"].epochs), len(second["trained"].epochs)) == (10, 0)
    assert second["network"][0].weight.equal(first["network"][0].weight)


def test_regression_example_reaches_low_test_loss(ran: Ran) -> None:
    result = result_of(ran, DATA)
    assert result.names["trained"].test_loss < 0.1 * result.names["y"].var()
    assert "mean squared error" in result.output


@pytest.mark.skipif(find_mpirun() is None, reason="no mpirun beside this Python or on the path")
def test_script_reports_the_same_test_error_on_all_mpi_ranks(ran: Ran) -> None:
    (started,) = ran.command_results("mpirun")
    errors = re.findall(r"test error (\d+\.\d)%", started.output)
    assert len(errors) == 2  # one per rank
    assert len(set(errors)) == 1
