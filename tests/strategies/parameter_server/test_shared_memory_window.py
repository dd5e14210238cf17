"""Tests of `SharedMemoryWindow`, which gives lock-free shared memory the interface of an MPI window."""

import pytest
import torch

from anabranch.strategies.parameter_server.onesided import SharedMemoryWindow


def ramp() -> SharedMemoryWindow:
    return SharedMemoryWindow(torch.arange(6.0))


def test_get_put_and_accumulate_operate_at_given_offset() -> None:
    window, out = ramp(), torch.zeros(2)
    window.get(0, out, 3)
    assert out.tolist() == [3, 4]
    window.put(0, torch.tensor([-1.0, -2.0]), 1)
    window.accumulate(0, torch.tensor([10.0]), 5)
    assert window.local.tolist() == [0, -1, -2, 3, 4, 15]
    window.get_accumulate(0, torch.ones(2), out, 1)
    assert out.tolist() == [-1, -2]
    assert window.local.tolist() == [0, 0, -1, 3, 4, 15]


def test_shared_memory_reads_and_writes_start_at_offset_zero_by_default() -> None:
    window, out = ramp(), torch.zeros(6)
    window.accumulate(0, torch.ones(6))
    window.get(0, out)
    assert out.tolist() == [1, 2, 3, 4, 5, 6]


def test_nonblocking_operations_complete_immediately() -> None:
    window, out = ramp(), torch.zeros(6)
    adding = window.start_accumulate(0, torch.ones(2), 4)
    assert adding.done()
    getting = window.start_get(0, out)
    assert getting.done()
    getting.wait()
    adding.wait()
    assert out.tolist() == [0, 1, 2, 3, 5, 6]


def test_get_returns_copy_unaffected_by_later_put() -> None:
    window, out = ramp(), torch.zeros(6)
    window.get(0, out)
    window.put(0, torch.zeros(6))
    assert out.tolist() == [0, 1, 2, 3, 4, 5]


def test_windows_on_same_tensor_share_memory() -> None:
    memory = torch.zeros(3)
    for window in (SharedMemoryWindow(memory), SharedMemoryWindow(memory)):
        window.accumulate(0, torch.ones(3))
    assert memory.tolist() == [2, 2, 2]


def test_atomic_fetch_and_add_raises_not_implemented_error() -> None:
    with pytest.raises(NotImplementedError, match=r"does not support atomic fetch_add. Use an MPI window"):
        ramp().fetch_add(0, 0, 1)
