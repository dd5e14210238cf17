"""A step log that has lost lines gets a gap, and the positions in all checkpoints stay valid."""

import pytest

from anabranch.errors import CheckpointError
from anabranch.training.callbacks.recorder import Recorder
from anabranch.training.run_directory import read_record
from anabranch.types import Step
from anabranch.utils.notices import Notice


def record(recorder, steps):
    for index in steps:
        recorder.on_step("training", Step(index, 0, 1.0, 8))
    return recorder.flush()


def list_steps(path):
    return [line["step"] for line in read_record(path, steps=True)]


@pytest.fixture
def log(tmp_path):
    """The path of a log that lost its lines in the middle of step 3, and the prefixes after 2, 6 and 10 steps."""
    path = tmp_path / "steps.jsonl"
    recorder = Recorder(path)
    prefixes = [record(recorder, steps) for steps in (range(2), range(2, 6), range(6, 10))]
    lines = path.read_bytes().splitlines(keepends=True)
    path.write_bytes(b"".join(lines[:3]) + lines[3][:20])
    with pytest.warns(Notice, match="curves have a gap"):
        recorder = Recorder(path, prefixes[-1])
    prefixes.append(record(recorder, range(10, 12)))
    record(recorder, range(12, 14))
    return path, prefixes


def test_complete_lines_before_a_gap_are_kept(log):
    assert list_steps(log[0]) == [0, 1, 2, 10, 11, 12, 13]


@pytest.mark.parametrize(("checkpoint", "steps"), [(0, [0, 1]), (2, [0, 1, 2]), (3, [0, 1, 2, 10, 11])])
def test_later_resume_drops_exactly_the_lines_after_its_checkpoint(log, checkpoint, steps):
    path, prefixes = log
    Recorder(path, prefixes[checkpoint])
    assert list_steps(path) == steps


def test_return_to_a_checkpoint_inside_the_gap_shortens_the_gap(log):
    path, prefixes = log
    with pytest.warns(Notice, match="curves have a gap"):
        recorder = Recorder(path, prefixes[1])
    Recorder(path, record(recorder, [6]))
    assert list_steps(path) == [0, 1, 2, 6]


def test_log_with_other_lines_is_refused_and_left_as_it_is(log):
    path, prefixes = log
    path.write_bytes(content := path.read_bytes().replace(b"\n", b"\r\n"))
    with pytest.raises(CheckpointError, match="its content differs"):
        Recorder(path, prefixes[0])
    assert path.read_bytes() == content
