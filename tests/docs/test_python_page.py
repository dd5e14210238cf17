"""docs/python.md: the examples are short, train successfully, and run on MPI."""

import json
import re

import pytest
from documented_options import parse_command
from launching import find_mpirun
from markdown_pages import texts
from running import Ran, StepResult

PAGE = "docs/python.md"
NETWORK, PRETRAINED, OPTIMIZERS, STEPS, BEST, CALLBACK, DATA, SPARSE, SHIFTED, LOOP = texts(PAGE, "python")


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


def test_language_model_example_beats_guessing_among_its_characters(ran: Ran) -> None:
    assert result_of(ran, PRETRAINED).names["tuned"].test_perplexity < 19


def test_example_of_training_by_steps_evaluates_at_the_documented_steps(ran: Ran) -> None:
    assert [evaluation.steps for evaluation in result_of(ran, STEPS).names["result"].epochs] == [50, 100, 120]


def test_early_stopping_example_keeps_the_best_epoch(ran: Ran) -> None:
    result = result_of(ran, BEST)
    ended = result.names["ended"]
    kept = ended.summary["tasks"][0]["kept_epoch"]
    assert kept == len(ended.epochs) - 5 or len(ended.epochs) == 60
    assert ended.errors[kept - 1] == min(ended.errors)
    assert ended.metrics["among three"] > 1 - ended.test_error
    assert f"epochs, kept epoch {kept}" in result.output


def test_callback_example_stops_at_the_target_loss(ran: Ran) -> None:
    result = result_of(ran, CALLBACK)
    *earlier, last = result.names["stopped"].losses
    assert last < 0.5 <= min(earlier)
    assert "training: up to 50 epochs" in result.output


def test_sparsity_penalty_example_reduces_the_loss(ran: Ran) -> None:
    result = result_of(ran, SPARSE)
    assert result.names["trained"].losses[-1] < result.names["trained"].losses[0]


def test_regression_example_reaches_low_test_loss(ran: Ran) -> None:
    result = result_of(ran, DATA)
    assert result.names["trained"].test_loss < 0.1 * result.names["y"].var()
    assert "mean squared error" in result.output


def test_documented_example_that_trains_on_shifted_digit_images_reaches_low_test_error(ran: Ran) -> None:
    assert result_of(ran, SHIFTED).names["trained"].test_error < 0.3


def test_documented_train_commands_use_several_workers(ran: Ran) -> None:
    result = ran.command_results("anabranch", "train")
    assert len(result) == 2
    for item in result:
        options = parse_command(item.command[1:])
        assert options is not None
        assert options.parallel.workers > 1


def test_custom_training_loop_reduces_the_error(ran: Ran) -> None:
    errors = json.loads(result_of(ran, LOOP).output)
    assert len(errors) == 3
    assert errors[-1] < errors[0]


@pytest.mark.skipif(find_mpirun() is None, reason="no mpirun beside this Python or on the path")
def test_script_reports_the_same_test_error_on_all_mpi_ranks(ran: Ran) -> None:
    (started,) = ran.command_results("mpirun")
    errors = re.findall(r"test error (\d+\.\d)%", started.output)
    assert len(errors) == 4  # one per rank
    assert len(set(errors)) == 1
