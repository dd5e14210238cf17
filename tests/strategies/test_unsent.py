"""What compressed pushes leave out is there again when a stopped run goes on, wherever the parameters are served."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import pytest
import torch
from torch import Tensor

from anabranch.errors import Interrupted
from anabranch.optim import Rule
from anabranch.strategies import (
    Allreduce,
    Downpour,
    Elastic,
    FetchAdd,
    FixedEpochs,
    Hosting,
    PostLocal,
    Strategy,
    TaskState,
)
from anabranch.testing.tasks import Quadratic, StoppingJournal, train
from anabranch.types import Batch

RULE, SLOPE = Rule("sgd", 0.5), torch.arange(1.0, 7)
FALLING = Rule("sgd", 0.5, schedule="cosine", epochs=5)
PLACES = [Hosting("ranks", 1), Hosting("ranks", 2, "hashed"), Hosting("ranks", 2, copies=2)]
EVERYWHERE = pytest.mark.parametrize("hosting", PLACES, ids=["one", "two", "copies"])


class Slope(Quadratic):
    """A loss with the same gradient everywhere."""

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        return 1.0, SLOPE.clone()


def saved(
    strategy: Strategy, servers: int, workers: int, stop: int = 0, restored: list[TaskState] | None = None
) -> tuple[Tensor, list[TaskState]]:
    """The weights after five epochs, or when the first rank was to `stop`; and what each rank has saved."""
    journals = [StoppingJournal(stop if rank == 0 else 0) for rank in range(servers + workers)]
    weights = torch.zeros(6)
    try:
        ends = train(
            strategy, workers, Slope, journals=journals, servers=servers, restored=restored, stopping=FixedEpochs(5)
        )
        weights = ends[0].weights
    except Interrupted:
        assert stop
    return weights, [replace(journal.saved, errors=journals[0].saved.errors) for journal in journals]


@pytest.mark.slow
@EVERYWHERE
@pytest.mark.parametrize("later", [3, 2, 4])
@pytest.mark.parametrize(("make", "sign"), [(Downpour, -1), (FetchAdd, 1)])
def test_nothing_is_lost_between(make: Callable[..., Strategy], sign: int, hosting: Hosting, later: int) -> None:
    """With what is still unsent all weights have gone as far as their slopes, with as many workers or others."""
    strategy, servers = make(RULE, hosting=hosting, compress="topk:0.2"), hosting.servers
    _, states = saved(strategy, servers, 3, stop=2)
    assert states[0].tensors["unsent"].abs().sum(1).min() > 0
    states = (states + [replace(states[-1], tensors={})] * 3)[: servers + later]
    weights, ends = saved(strategy, servers, later, restored=states)
    way = (weights + sign * ends[0].tensors["unsent"].sum(0)) / SLOPE
    torch.testing.assert_close(way, way[:1].expand(6))


@pytest.mark.parametrize("stop", [0, 3])
@pytest.mark.parametrize("rule", [FALLING, replace(FALLING, schedule="linear", warm_up=2)], ids=["cosine", "warm-up"])
def test_what_is_left_out_keeps_the_rate_that_it_had(rule: Rule, stop: int) -> None:
    """Or weights whose gradients are sent late would go less far than the others where the rate falls."""
    strategy = Downpour(rule, hosting=PLACES[0], compress="topk:0.2")
    states = saved(strategy, 1, 1, stop)[1] if stop else None
    weights, ends = saved(strategy, 1, 1, restored=states)
    way = (weights - ends[0].tensors["unsent"].sum(0)) / SLOPE
    torch.testing.assert_close(way, way[:1].expand(6))


@pytest.mark.parametrize("stop", [0, 3])
@pytest.mark.parametrize("make", [Allreduce, partial(PostLocal, local_after=5)], ids=["allreduce", "post-local"])
def test_so_it_does_in_step(make: Callable[..., Strategy], stop: int) -> None:
    strategy = make(FALLING, compress="topk:0.34")
    states = saved(strategy, 0, 2, stop)[1] if stop else None
    weights, ends = saved(strategy, 0, 2, restored=states)
    own, other = (end.tensors["unsent"] * float(end.tensors["worth of unsent"]) for end in ends)
    left = torch.cat([own[:3] + other[:3] / 2, own[3:] / 2 + other[3:]])  # each rank serves a half
    way = (weights - left) / SLOPE
    torch.testing.assert_close(way, way[:1].expand(6))


@EVERYWHERE
def test_a_run_that_was_stopped_without_it_goes_on(hosting: Hosting) -> None:
    strategy = Elastic(RULE, hosting=hosting, compress="topk:0.2")
    _, states = saved(strategy, hosting.servers, 3, stop=2)
    del states[0].tensors["unsent"]
    _, ends = saved(strategy, hosting.servers, 3, restored=states)
    assert len(ends[0].errors) == 5
    assert ends[0].tensors["unsent"].shape == (3, 6)
