"""docs/python.md: its examples are short and learn, and its script runs on MPI."""

import json
import re

import pytest
from launching import find_mpirun
from markdown_pages import texts
from running import Done, Ran
from understood import understood

PAGE = "docs/python.md"
NETWORK, BEST, CALLBACK, DATA, SPARSE, SHIFTED, LOOP = texts(PAGE, "python")


def of(ran: Ran, program: str) -> Done:
    """What was done by a block."""
    (found,) = [each for each in ran.of_python() if each.block.text == program]
    return found


@pytest.mark.parametrize("program", [NETWORK, DATA], ids=["network", "data"])
def test_its_examples_have_ten_lines(program: str) -> None:
    assert len([line for line in program.splitlines() if line.strip()]) <= 10


def test_the_network_learns(ran: Ran) -> None:
    done = of(ran, NETWORK)
    assert done.names["trained"].test_error < 0.1
    assert done.names["trained"].model is done.names["network"]
    assert done.said.count("\n") > 3


def test_it_ends_early_and_keeps_the_best_epoch(ran: Ran) -> None:
    done = of(ran, BEST)
    ended = done.names["ended"]
    kept = ended.summary["tasks"][0]["kept_epoch"]
    assert kept == len(ended.epochs) - 5 or len(ended.epochs) == 60
    assert ended.errors[kept - 1] == min(ended.errors)
    assert ended.metrics["among three"] > 1 - ended.test_error
    assert f"of which {kept} is kept" in done.said


def test_the_callback_stops_at_its_loss(ran: Ran) -> None:
    done = of(ran, CALLBACK)
    *earlier, last = done.names["stopped"].losses
    assert last < 0.5 <= min(earlier)
    assert "training: at most 50 epochs" in done.said


def test_a_loss_that_names_the_network_is_learnt(ran: Ran) -> None:
    done = of(ran, SPARSE)
    assert done.names["trained"].losses[-1] < done.names["trained"].losses[0]


def test_the_regression_learns(ran: Ran) -> None:
    done = of(ran, DATA)
    assert done.names["trained"].test_loss < 0.1 * done.names["y"].var()
    assert "mean squared error" in done.said


def test_shifted_digits_are_learnt(ran: Ran) -> None:
    assert of(ran, SHIFTED).names["trained"].test_error < 0.3


def test_its_commands_have_several_workers(ran: Ran) -> None:
    done = ran.of_commands("anabranch", "train")
    assert len(done) == 2
    for each in done:
        options = understood(each.command[1:])
        assert options is not None
        assert options.parallel.workers > 1


def test_the_loop_runs(ran: Ran) -> None:
    errors = json.loads(of(ran, LOOP).said)
    assert len(errors) == 3
    assert errors[-1] < errors[0]


@pytest.mark.skipif(find_mpirun() is None, reason="no mpirun beside this Python or on the path")
def test_its_script_has_one_result_on_mpi(ran: Ran) -> None:
    (started,) = ran.of_commands("mpirun")
    errors = re.findall(r"test error (\d+\.\d)%", started.said)
    assert len(errors) == 4  # every rank tells it
    assert len(set(errors)) == 1
