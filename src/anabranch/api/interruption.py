"""Ctrl-C in a program or a notebook: training ends with the epoch, and what was learnt is there.

A program that does not ask whether it was interrupted, such as a search that trains one network after another, ends by
that Ctrl-C all the same: when it drops the result, or begins to train again. At a prompt nobody wants that.
"""

import signal
import sys
import threading
import weakref
from _thread import interrupt_main
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from anabranch.strategies import Stopping
from anabranch.training.run import ResolvedRun
from anabranch.utils.signals import StopFlag


class _LetGo(weakref.ref[Any]):
    """Of the last part of a result, to be a Ctrl-C when that is dropped.

    `interrupt_main` itself is called back, with this for the number of the signal: an exception in Python code that is
    called back is lost, and what is raised thereafter ends the program.
    """

    def __index__(self) -> int:
        return int(signal.SIGINT)


class _Last:
    """What a result drops after all else: others may be called back as its network goes, as torch's compiler is."""


class InterruptedFlag:
    """The attribute `interrupted` of a result, which notes whether anybody asks for it."""

    _unheard: _LetGo | None = None  # of the last result: a program has one Ctrl-C

    def __get__(self, result: object, _type: object = None) -> bool:
        if result is None:
            return False  # the default of a dataclass's field
        if (pending := InterruptedFlag._unheard) and pending() is vars(result).get("dropped last"):
            InterruptedFlag._unheard = None  # the result of another thread says nothing about this Ctrl-C
        return bool(vars(result)["interrupted"])

    def __set__(self, result: object, value: bool) -> None:
        vars(result)["interrupted"] = value
        if value and not hasattr(sys, "ps1"):
            last = vars(result)["dropped last"] = _Last()  # no name that an attribute may have
            InterruptedFlag._unheard = _LetGo(last, interrupt_main)  # type: ignore[arg-type]

    @staticmethod
    def insist() -> None:
        """End the program by its Ctrl-C, if nobody has asked for it."""
        if threading.current_thread() is not threading.main_thread():
            return  # only the main thread catches Ctrl-C
        unheard, InterruptedFlag._unheard = InterruptedFlag._unheard, None
        if unheard and unheard():  # what was dropped has ended the program
            raise KeyboardInterrupt


class UntilInterrupted:
    """A criterion that is met after the epoch in which `flag` was raised, too.

    Workers of one process ask one after another, and a signal may come between: the first one decides for all.
    """

    def __init__(self, criterion: Stopping, flag: StopFlag) -> None:
        self._criterion, self._flag = criterion, flag
        self._decided: dict[tuple[int, float], bool] = {}

    @property
    def limit(self) -> int:
        """As the criterion's."""
        return self._criterion.limit

    def done(self, errors: Sequence[float]) -> bool:
        """Whether the criterion is met, or a signal has come."""
        stopped = self._decided.setdefault((len(errors), errors[-1]), bool(self._flag.signal_number))
        return stopped or self._criterion.done(errors)


@contextmanager
def catching_ctrl_c() -> Iterator[StopFlag]:
    """While it lasts a first Ctrl-C raises the flag alone. A program with a handler of its own keeps that."""
    flag = StopFlag()
    main = threading.current_thread() is threading.main_thread()
    if not main or signal.getsignal(signal.SIGINT) is not signal.default_int_handler:
        yield flag
        return
    with flag.listening(announce=True, saving=False):
        yield flag


def until_interrupted(run: ResolvedRun, flag: StopFlag) -> ResolvedRun:
    """`run`, each of whose tasks ends with the epoch in which `flag` was raised; those after it have one epoch."""
    training, finetuning = run.training, run.finetuning
    criterion = UntilInterrupted(training.plan.stopping, flag)
    run = replace(run, training=replace(training, plan=replace(training.plan, stopping=criterion)))  # type: ignore[arg-type]
    if finetuning is None:
        return run
    criterion = UntilInterrupted(finetuning.plan.stopping, flag)
    return replace(run, finetuning=replace(finetuning, plan=replace(finetuning.plan, stopping=criterion)))
