"""Headers come out of their tensors as they went in."""

from dataclasses import replace

import torch
from hypothesis import given
from hypothesis import strategies as st

from anabranch.strategies.parameter_server.messages import Answer, EpochAnswer, FinalHeader, Kind, RequestHeader, Tag
from anabranch.strategies.parameter_server.transport import TaskStatus

EXACT = st.integers(0, 2**53)
LOSSES = st.floats(allow_nan=False)
KINDS = st.sampled_from(Kind)


@given(st.builds(RequestHeader, KINDS, EXACT, EXACT, EXACT, LOSSES, EXACT, EXACT, LOSSES, EXACT))
def test_a_request_comes_back(ask: RequestHeader) -> None:
    x = ask.to_tensor()
    back = RequestHeader.from_tensor(x)
    assert RequestHeader.new_buffer().shape == x.shape
    assert (x.dtype, x.shape) == (torch.float64, (9,))
    assert back == ask
    whole = (back.kind, back.piece, back.version, back.examples, back.taken, back.stop)
    assert all(type(number) is int for number in whole)
    assert type(back.loss) is type(back.waiting) is float


@given(st.builds(Answer, EXACT, EXACT, EXACT, EXACT))
def test_an_answer_comes_back(answer: Answer) -> None:
    assert Answer.new_buffer().shape == answer.to_tensor().shape == (4,)
    assert Answer.from_tensor(answer.to_tensor()) == answer


@given(st.builds(TaskStatus, EXACT, EXACT, EXACT, EXACT), EXACT)
def test_answers_tell_how_the_task_stands(status: TaskStatus, version: int) -> None:
    """The epoch with a quorum alone: without one they are as long as they were."""
    long, short = (kind.from_tensor(kind.from_status(status, version).to_tensor()) for kind in (EpochAnswer, Answer))
    assert long.version == short.version == version
    assert long.status == status
    assert short.status == replace(status, epoch=0)


@given(st.builds(FinalHeader, EXACT, EXACT))
def test_the_last_word_comes_back(final: FinalHeader) -> None:
    assert FinalHeader.new_buffer().shape == final.to_tensor().shape == (2,)
    assert FinalHeader.from_tensor(final.to_tensor()) == final


def test_fields_have_their_places() -> None:
    assert RequestHeader(Kind.PUSH, 2, 3, 4, 0.5, 6, 7, 0.25, 8).to_tensor().tolist() == [
        1,
        2,
        3,
        4,
        0.5,
        6,
        7,
        0.25,
        8,
    ]
    assert Answer(1, 2, 3, 4).to_tensor().tolist() == [1, 2, 3, 4]
    assert RequestHeader(Kind.GATHER, version=3).to_tensor().tolist() == [4, 0, 3, 0, 0, 0, 0, 0, 0]


def test_tags_differ() -> None:
    assert len({int(tag) for tag in Tag.__members__.values()}) == len(Tag.__members__) == 14
