"""The greenlet in which `spread` runs a strategy."""

import threading

import pytest
import torch
from greenlet import getcurrent, greenlet

import anabranch
from anabranch.loop.adapters import UserLoopTask, make_resumable


def test_error_arrives_although_another_thread_has_dropped_a_paused_greenlet():
    paused = [greenlet(getcurrent().switch)]
    paused[0].switch()

    def run():
        thread = threading.Thread(target=paused.clear)  # as the garbage collector may
        thread.start()
        thread.join()
        raise ValueError("from the strategy")

    with pytest.raises(ValueError, match="from the strategy"):
        make_resumable(run)()


def test_error_in_the_loop_ends_the_paused_strategy(monkeypatch):
    epochs, ended = UserLoopTask.epochs, []

    def watch(*arguments, **options):
        try:
            yield from epochs(*arguments, **options)
        finally:
            ended.append(True)

    monkeypatch.setattr(UserLoopTask, "epochs", watch)
    model = torch.nn.Linear(2, 1)
    replica = anabranch.spread(model, torch.optim.SGD(model.parameters()), "diloco", every=4)
    assert not ended
    with pytest.raises(ValueError, match="from the loop"), replica:
        raise ValueError("from the loop")
    assert ended
