"""Learning curves that are extracted from the outcome of a run."""

import pytest

from anabranch.experiments.cell import Outcome
from anabranch.experiments.comparison.curves import LearningCurve, extract_learning_curve

RUN = LearningCurve((1.0, 2.0, 3.0), (0.5, 0.2, 0.3), 3, 3.5, 0.1)


def test_time_to_target_is_the_first_time_that_the_curve_reaches_the_target_error() -> None:
    assert RUN.seconds_to(0.5) == 1
    assert RUN.seconds_to(0.2) == 2
    assert RUN.seconds_to(0.1) == 3.5  # Only the final evaluation reaches 0.1, not the last epoch.
    assert RUN.seconds_to(0.05) is None


def test_error_at_a_given_time_comes_from_the_last_completed_epoch() -> None:
    assert RUN.error_at(0.9) is None
    assert RUN.error_at(2.5) == 0.2
    assert RUN.error_at(3.2) == 0.2
    assert RUN.error_at(9) == 0.1


def epoch(task: str, seconds: float, error: float | None = None) -> dict[str, object]:
    line: dict[str, object] = {"task": task, "seconds": seconds, "virtual_clock": 10 * seconds}
    return line if error is None else line | {"test_error": error}


def test_simulated_curve_takes_times_from_virtual_clock() -> None:
    row = {"virtual_seconds": 31.0, "test_error": 0.2, "bytes_per_worker": 5.0, "waiting": 0.25, "mean_staleness": 1.5}
    lines = [epoch("layer 1", 1), epoch("fine-tuning", 2, 0.4), epoch("fine-tuning", 3, 0.3)]
    run = extract_learning_curve(Outcome(9.0, rows=[row], epochs={"4": lines}))
    assert run == LearningCurve((20.0, 30.0), (0.4, 0.3), 3, 31.0, 0.2, 5.0, 0.25, 1.5)


def test_wall_clock_curve_includes_time_spent_on_pretraining() -> None:
    tasks = [{"task": "layer 1", "seconds": 5.0}, {"task": "fine-tuning", "seconds": 2.0, "traffic": None}]
    summary = {"tasks": tasks, "seconds": 7.0, "test_error": 0.2}
    lines = [epoch("layer 1", 5), epoch("fine-tuning", 1, 0.4), epoch("fine-tuning", 2, 0.3)]
    assert extract_learning_curve(Outcome(9.0, summary=summary, epochs={"2": lines})) == LearningCurve(
        (6.0, 7.0), (0.4, 0.3), 3, 7.0, 0.2
    )


def test_diverged_run_never_reaches_target_error() -> None:
    run = extract_learning_curve(Outcome(1.0, diverged=True))
    assert run.diverged
    assert run.final == 1
    assert run.seconds_to(1.0) is None
    assert run.error_at(1e9) is None


def test_extracting_one_curve_from_a_sweep_over_worker_counts_raises_value_error() -> None:
    with pytest.raises(ValueError, match="too many"):
        extract_learning_curve(Outcome(1.0, rows=[{}], epochs={"1": [], "2": []}))
