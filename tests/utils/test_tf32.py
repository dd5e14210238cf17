"""TF32 is set for a run and restored afterwards, whichever of torch's APIs the program uses. No GPU is needed."""

import threading
from collections.abc import Iterator
from contextlib import ExitStack

import pytest
import torch

from anabranch.utils.torch_modes import allowing_tf32

OLD = ["get_float32_matmul_precision()", "backends.cuda.matmul.allow_tf32", "backends.cudnn.allow_tf32"]
NEW = [f"backends.{name}.fp32_precision" for name in ("cuda.matmul", "cudnn.conv", "cudnn.rnn", "mkldnn.matmul")]


def read(switch: str) -> object:
    try:
        return eval(f"torch.{switch}")
    except (RuntimeError, AttributeError):
        return "raises"


@pytest.fixture(autouse=True)
def restore_defaults() -> Iterator[None]:
    yield
    torch.set_float32_matmul_precision("highest")
    torch.backends.cudnn.allow_tf32 = True
    for name in ("", ".cuda.matmul", ".mkldnn.matmul"):
        exec(f"torch.backends{name}.fp32_precision = 'none'")


@pytest.mark.parametrize("allow", [False, True])
@pytest.mark.parametrize(
    "setting",
    [
        "backends.cuda.matmul.allow_tf32 = True",
        "backends.cudnn.allow_tf32 = False",
        "set_float32_matmul_precision('medium')",
        "backends.fp32_precision = 'tf32'",
        "backends.fp32_precision = 'ieee'",
        "backends.cuda.matmul.fp32_precision = 'tf32'",
        "backends.cudnn.conv.fp32_precision = 'ieee'",
    ],
)
def test_tf32_setting_applies_inside_the_block_and_is_restored_afterwards(setting: str, allow: bool) -> None:
    exec(f"torch.{setting}")
    before = [read(switch) for switch in OLD + NEW]
    with allowing_tf32(allow):
        assert [read(switch) for switch in OLD] == ["high" if allow else "highest", allow, allow]
        assert {read(switch) for switch in NEW[:3]} == {"tf32" if allow else "ieee"}
    assert [read(switch) for switch in OLD + NEW] == before


def test_tf32_stays_enabled_until_the_last_overlapping_block_exits() -> None:
    first, second = ExitStack(), ExitStack()
    first.enter_context(allowing_tf32(True))
    second.enter_context(allowing_tf32(True))
    first.close()
    assert torch.backends.cuda.matmul.allow_tf32
    second.close()
    assert not read(OLD[1])


def test_thread_that_disables_tf32_waits_while_another_thread_has_it_enabled() -> None:
    seen = []

    def run() -> None:
        with allowing_tf32(False):
            seen.append(read(OLD[1]))

    thread = threading.Thread(target=run)
    with allowing_tf32(True):
        thread.start()
        thread.join(0.05)
        seen.append(read(OLD[1]))
    thread.join()
    assert seen == [True, False]
