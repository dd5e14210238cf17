"""Without a run directory, Ctrl-C stops `fit` at the end of an epoch and keeps the trained weights."""

import signal
import sys
import weakref
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

sys.path.insert(0, str(Path(__file__).parent.parent / "support"))  # ranks import this file, too

from launching import find_mpirun, run_mpi

import anabranch
from anabranch import Epoch
from anabranch.api.interruption import UntilInterrupted
from anabranch.strategies import FixedEpochs
from anabranch.utils.signals import StopFlag

OPTIONS: dict[str, Any] = {"epochs": 30, "batch_size": 10, "learning_rate": 0.02, "threads": 1, "progress": False}
X = np.random.default_rng(0).normal(size=(300, 6)).astype(np.float32)
DATA = X, (X[:, 0] > 0).astype(int)


def press_ctrl_c(epoch: Epoch) -> None:
    """Send SIGINT at the end of the second epoch."""
    if epoch.number == 2:
        signal.raise_signal(signal.SIGINT)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"workers": 3, "every": 5},
        {"workers": 2, "strategy": "allreduce"},
        {"workers": 2, "strategy": "downpour"},
        {"workers": 2, "cluster": "ethernet-1g"},
    ],
    ids=str,
)
def test_first_ctrl_c_stops_training_at_the_end_of_an_epoch(
    options: dict[str, Any], capsys: pytest.CaptureFixture[str]
) -> None:
    module = nn.Linear(6, 2)
    before = module.weight.detach().clone()
    result = anabranch.fit(module, DATA, on_epoch=press_ctrl_c, **OPTIONS | options)
    assert result.interrupted
    assert 2 <= result.epochs[-1].number <= 4
    assert result.test_error is not None
    assert "stopped by Ctrl-C" in repr(result)
    assert not torch.equal(before, module.weight)
    assert "Stopping at the end of this epoch. Press Ctrl-C again" in capsys.readouterr().err
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


def test_ctrl_c_stops_a_loop_of_fit_calls() -> None:
    """The loop discards the results, so it never checks whether a run was interrupted."""
    started = []

    def search() -> None:
        for rate in (0.1, 0.2):
            started.append(rate)
            anabranch.fit(nn.Linear(6, 2), DATA, on_epoch=press_ctrl_c, **OPTIONS | {"learning_rate": rate})

    with pytest.raises(KeyboardInterrupt):
        search()
    assert started == [0.1]


def test_ctrl_c_is_not_swallowed_by_weakref_callbacks_on_the_module() -> None:
    """torch.compile registers such callbacks, and Python ignores exceptions raised inside them."""
    references = list[weakref.ref[nn.Module]]()

    def search() -> None:
        for _ in range(2):
            network = nn.Linear(6, 2)
            references.append(weakref.ref(network, lambda _: None))
            fitted = [anabranch.fit(network, DATA, on_epoch=press_ctrl_c, **OPTIONS)]
            del network
            fitted.clear()

    with pytest.raises(KeyboardInterrupt):
        search()
    assert len(references) == 1


def test_next_fit_raises_keyboard_interrupt_if_caller_ignored_an_earlier_ctrl_c() -> None:
    first_result = anabranch.fit(nn.Linear(6, 2), DATA, on_epoch=press_ctrl_c, **OPTIONS)
    with pytest.raises(KeyboardInterrupt):
        anabranch.fit(nn.Linear(6, 2), DATA, **OPTIONS)
    assert first_result.interrupted
    assert not anabranch.fit(nn.Linear(6, 2), DATA, **OPTIONS | {"epochs": 1}).interrupted


def test_pending_ctrl_c_is_raised_in_the_main_thread_not_in_other_threads() -> None:
    first_result = anabranch.fit(nn.Linear(6, 2), DATA, on_epoch=press_ctrl_c, **OPTIONS)
    with ThreadPoolExecutor(1) as pool:
        other = pool.submit(anabranch.fit, nn.Linear(6, 2), DATA, **OPTIONS | {"epochs": 1})
    assert other.exception() is None
    assert not other.result().interrupted
    with pytest.raises(KeyboardInterrupt):
        anabranch.fit(nn.Linear(6, 2), DATA, **OPTIONS)
    assert first_result.interrupted


def test_second_ctrl_c_raises_immediately_and_keeps_trained_weights() -> None:
    module, seen = nn.Linear(6, 2), list[torch.Tensor]()

    def twice(epoch: Epoch) -> None:
        seen.append(module.weight.detach().clone())
        press_ctrl_c(epoch)
        press_ctrl_c(epoch)

    with pytest.raises(KeyboardInterrupt):
        anabranch.fit(module, DATA, on_epoch=twice, **OPTIONS)
    assert len(seen) == 2
    assert torch.equal(module.weight, seen[-1]), "the module holds the trained weights"


def test_fit_does_not_replace_a_custom_sigint_handler() -> None:
    received = list[int]()
    before = signal.signal(signal.SIGINT, lambda number, _: received.append(number))
    try:
        result = anabranch.fit(nn.Linear(6, 2), DATA, on_epoch=press_ctrl_c, **OPTIONS | {"epochs": 4})
    finally:
        signal.signal(signal.SIGINT, before)
    assert received == [signal.SIGINT]
    assert not result.interrupted
    assert len(result.epochs) == 4


def test_workers_stop_at_the_same_epoch_after_sigint() -> None:
    """This holds even if they see the signal at different times."""
    flag = StopFlag()
    criterion = UntilInterrupted(FixedEpochs(9), flag)
    assert not criterion.done([0.5])
    flag.signal_number = signal.SIGINT
    assert not criterion.done([0.5]), "the first worker has already started the next epoch"
    assert criterion.done([0.5, 0.4])


SCRIPT = """
import sys
sys.path.insert(0, sys.argv[1])
from test_interruption import DATA, OPTIONS, anabranch, nn

def fail(epoch):
    raise LookupError("mine")

anabranch.fit(nn.Linear(6, 2), DATA, on_epoch=fail, **OPTIONS)
"""


@pytest.mark.processes
@pytest.mark.skipif(find_mpirun() is None, reason="no mpirun beside this Python or on the path")
def test_exception_in_epoch_callback_terminates_all_mpi_ranks(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    done = run_mpi(2, tmp_path / "script.py", [str(Path(__file__).parent)], tmp_path, seconds=60)
    assert done.returncode not in (0, 124, 137), "the job must fail, but not by timeout"
    assert "LookupError: mine" in done.stderr
