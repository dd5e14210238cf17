"""Tests that `check_strategy` explains each contract violation of an asynchronous strategy."""

from collections.abc import Iterator
from dataclasses import dataclass

import pytest
import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.errors import AnabranchError, UsageError
from anabranch.optim import Rule
from anabranch.strategies import Hosting, Strategy, Task
from anabranch.strategies.parameter_server import WINDOW, Plan, Replica, asynchronous
from anabranch.strategies.parameter_server.update import Add
from anabranch.testing import BrokenContract, check_strategy
from anabranch.testing.asynchronous import RULE, make_hosting_variants
from anabranch.types import Step

pytestmark = pytest.mark.slow


@dataclass(frozen=True)
class Local:
    """Strategy that fetches, trains locally on a few batches and pushes the difference, with an optional defect."""

    defect: str = ""
    every: int = 4
    rule: Rule = RULE
    hosting: Hosting = WINDOW

    def __post_init__(self) -> None:
        if self.defect in {"no windows", "nowhere"} and self.hosting.kind == "window":
            raise UsageError("not in windows.")
        if self.defect == "nowhere":
            raise UsageError("not on servers, either.")

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        if self.defect == "resets weights":
            return asynchronous(task, comm, Plan(self.hosting, Add(), self.rule), self._forgetful)
        return asynchronous(task, comm, Plan(self.hosting, Add(), self.rule), self._work)

    def _work(self, task: Task, replica: Replica) -> Iterator[Step]:
        w, optimizer = replica.weights, task.optimizer(self.rule, replica.weights)
        before, outgoing = w.clone(), torch.zeros_like(w)
        since = 0
        for _, batch in replica.batches():
            if not since:
                replica.fetch()
                before.copy_(w)
            loss = task.objective.descend(batch, optimizer)
            if self.defect == "silent":
                continue
            yield replica.step(loss, batch)
            since += 1
            if since == self.every and self.defect != "never pushed":
                outgoing, since = replica.push(self._difference(w, before, outgoing)), 0
        if since and self.defect not in {"rest forgotten", "never pushed"}:
            replica.push(self._difference(w, before, outgoing))

    def _difference(self, w: Tensor, before: Tensor, outgoing: Tensor) -> Tensor:
        torch.sub(w, before, out=outgoing)
        if self.defect == "uphill":
            outgoing.neg_()
        if self.defect == "global rng":
            outgoing.add_(torch.rand(()), alpha=1e-6)
        return outgoing

    def _forgetful(self, task: Task, replica: Replica) -> Iterator[Step]:
        """Reset the trained weights to zero with the first push, and then train."""
        replica.fetch()
        replica.push(-replica.weights)
        yield from self._work(task, replica)


def test_strategy_checker_accepts_a_correct_asynchronous_strategy() -> None:
    check_strategy(Local())


@pytest.mark.parametrize(
    ("defect", "error_type", "message"),
    [
        ("silent", UsageError, r"Yield replica.step\(loss, batch\) for every batch"),
        ("never pushed", BrokenContract, "Push the result of every batch, because progress is measured by pushes"),
        ("uphill", AnabranchError, "from the minimum of a quadratic|use a lower learning rate"),
        ("rest forgotten", BrokenContract, r"Gradients were computed for \d+ examples, but pushed for \d+"),
        ("global rng", BrokenContract, "Two simulated runs with the same seed gave different results"),
        ("resets weights", BrokenContract, "resumed after . epochs continued with an error of"),
    ],
)
def test_strategy_checker_explains_each_defect_of_a_faulty_asynchronous_strategy(
    defect: str, error_type: type[Exception], message: str
) -> None:
    with pytest.raises(error_type, match=message):
        check_strategy(Local(defect))


def test_strategy_checker_tries_every_supported_parameter_server_setup() -> None:
    def hostings(strategy: Strategy) -> list[str]:
        return [str(each.hosting) for each in make_hosting_variants(strategy)]  # type: ignore[attr-defined]

    assert hostings(Local()) == ["window", "ranks:1", "ranks:2"]
    assert hostings(Local("no windows", hosting=Hosting("ranks", 3))) == ["ranks:1", "ranks:2"]
    check_strategy(Local("no windows", hosting=Hosting("ranks", 3)))
    unsupported = Local()
    object.__setattr__(unsupported, "defect", "nowhere")
    with pytest.raises(UsageError, match="not in windows"):
        check_strategy(unsupported)
