"""Ctrl-C ends `fit` with the epoch, where no folder keeps what was learnt."""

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


def pressing(epoch: Epoch) -> None:
    """Ctrl-C in the second epoch."""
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
def test_the_first_ends_training_with_an_epoch(options: dict[str, Any], capsys: pytest.CaptureFixture[str]) -> None:
    module = nn.Linear(6, 2)
    before = module.weight.detach().clone()
    found = anabranch.fit(module, DATA, on_epoch=pressing, **OPTIONS | options)
    assert found.interrupted
    assert 2 <= found.epochs[-1].number <= 4
    assert found.test_error is not None
    assert "stopped by Ctrl-C" in repr(found)
    assert not torch.equal(before, module.weight)
    assert "stopping at the end of this epoch; Ctrl-C again: at once" in capsys.readouterr().err
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


def test_a_program_that_does_not_ask_ends() -> None:
    begun = []

    def search() -> None:
        for rate in (0.1, 0.2):
            begun.append(rate)
            anabranch.fit(nn.Linear(6, 2), DATA, on_epoch=pressing, **OPTIONS | {"learning_rate": rate})

    with pytest.raises(KeyboardInterrupt):
        search()
    assert begun == [0.1]


def test_it_ends_though_others_are_called_when_the_network_is_dropped() -> None:
    """As torch's compiler is: an exception there would be lost."""
    watched = list[weakref.ref[nn.Module]]()

    def search() -> None:
        for _ in range(2):
            network = nn.Linear(6, 2)
            watched.append(weakref.ref(network, lambda _: None))
            fitted = [anabranch.fit(network, DATA, on_epoch=pressing, **OPTIONS)]
            del network
            fitted.clear()

    with pytest.raises(KeyboardInterrupt):
        search()
    assert len(watched) == 1


def test_a_program_that_keeps_the_result_and_does_not_ask_ends_before_it_trains_again() -> None:
    kept = anabranch.fit(nn.Linear(6, 2), DATA, on_epoch=pressing, **OPTIONS)
    with pytest.raises(KeyboardInterrupt):
        anabranch.fit(nn.Linear(6, 2), DATA, **OPTIONS)
    assert kept.interrupted
    assert not anabranch.fit(nn.Linear(6, 2), DATA, **OPTIONS | {"epochs": 1}).interrupted


def test_fit_in_another_thread_leaves_the_ctrl_c_to_the_main_thread() -> None:
    kept = anabranch.fit(nn.Linear(6, 2), DATA, on_epoch=pressing, **OPTIONS)
    with ThreadPoolExecutor(1) as pool:
        other = pool.submit(anabranch.fit, nn.Linear(6, 2), DATA, **OPTIONS | {"epochs": 1})
    assert other.exception() is None
    assert not other.result().interrupted
    with pytest.raises(KeyboardInterrupt):
        anabranch.fit(nn.Linear(6, 2), DATA, **OPTIONS)
    assert kept.interrupted


def test_the_second_ends_it_at_once() -> None:
    module, seen = nn.Linear(6, 2), list[torch.Tensor]()

    def twice(epoch: Epoch) -> None:
        seen.append(module.weight.detach().clone())
        pressing(epoch)
        pressing(epoch)

    with pytest.raises(KeyboardInterrupt):
        anabranch.fit(module, DATA, on_epoch=twice, **OPTIONS)
    assert len(seen) == 2
    assert torch.equal(module.weight, seen[-1]), "what was learnt is there"


def test_a_program_keeps_a_handler_of_its_own() -> None:
    heard = list[int]()
    before = signal.signal(signal.SIGINT, lambda number, _: heard.append(number))
    try:
        found = anabranch.fit(nn.Linear(6, 2), DATA, on_epoch=pressing, **OPTIONS | {"epochs": 4})
    finally:
        signal.signal(signal.SIGINT, before)
    assert heard == [signal.SIGINT]
    assert not found.interrupted
    assert len(found.epochs) == 4


def test_workers_agree_on_the_epoch_though_the_signal_comes_between_them() -> None:
    flag = StopFlag()
    criterion = UntilInterrupted(FixedEpochs(9), flag)
    assert not criterion.done([0.5])
    flag.signal_number = signal.SIGINT
    assert not criterion.done([0.5]), "the first worker has gone on"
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
def test_an_exception_of_a_callback_ends_all_ranks(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    done = run_mpi(2, tmp_path / "script.py", [str(Path(__file__).parent)], tmp_path, seconds=60)
    assert done.returncode not in (0, 124, 137), "neither well nor by the time's limit"
    assert "LookupError: mine" in done.stderr
