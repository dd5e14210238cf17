"""Tests that message headers survive conversion to tensors and back."""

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
def test_request_header_round_trips_through_tensor(header: RequestHeader) -> None:
    x = header.to_tensor()
    decoded = RequestHeader.from_tensor(x)
    assert RequestHeader.new_buffer().shape == x.shape
    assert (x.dtype, x.shape) == (torch.float64, (9,))
    assert decoded == header
    integers = (decoded.kind, decoded.piece, decoded.version, decoded.examples, decoded.taken, decoded.stop)
    assert all(type(number) is int for number in integers)
    assert type(decoded.loss) is type(decoded.waiting) is float


@given(st.builds(Answer, EXACT, EXACT, EXACT, EXACT))
def test_server_reply_round_trips_through_tensor(answer: Answer) -> None:
    assert Answer.new_buffer().shape == answer.to_tensor().shape == (4,)
    assert Answer.from_tensor(answer.to_tensor()) == answer


@given(st.builds(TaskStatus, EXACT, EXACT, EXACT, EXACT), EXACT)
def test_only_the_long_server_reply_format_preserves_the_epoch(status: TaskStatus, version: int) -> None:
    """Only runs with a quorum need the epoch, so other runs keep the shorter message."""
    long, short = (kind.from_tensor(kind.from_status(status, version).to_tensor()) for kind in (EpochAnswer, Answer))
    assert long.version == short.version == version
    assert long.status == status
    assert short.status == replace(status, epoch=0)


@given(st.builds(FinalHeader, EXACT, EXACT))
def test_header_of_the_end_of_training_message_round_trips_through_a_tensor(final: FinalHeader) -> None:
    assert FinalHeader.new_buffer().shape == final.to_tensor().shape == (2,)
    assert FinalHeader.from_tensor(final.to_tensor()) == final


def test_header_fields_have_fixed_tensor_positions() -> None:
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


def test_message_tags_are_unique() -> None:
    assert len({int(tag) for tag in Tag.__members__.values()}) == len(Tag.__members__) == 14
