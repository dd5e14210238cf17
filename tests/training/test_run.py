"""A run that is resolved: what it knows, and what each rank has of its own."""

import dataclasses
from collections.abc import Iterator

import pytest
import torch

from anabranch.comm.base import Communicator
from anabranch.data import Dataset, Examples
from anabranch.errors import UsageError
from anabranch.models import DBN
from anabranch.seeding import generator
from anabranch.strategies import Averaging, Hosting, Sandblaster, Task
from anabranch.training.config.schema import Config
from anabranch.training.config.tables import apply_tables
from anabranch.training.pretrain import Pretraining
from anabranch.training.resolve import resolve
from anabranch.training.run import ResolvedRun
from anabranch.training.supervise import Supervision
from anabranch.training.trainer import Trainer
from anabranch.types import Step


def resolved(classes: int = 3, **tables: dict[str, object]) -> ResolvedRun:
    part = Examples(torch.rand(90, 6, generator=generator(1)), torch.arange(90) % 3 if classes else None)
    tables = {"parallel": {"threads": 1, "world": "simulated"} | tables.pop("parallel", {}), **tables}
    return resolve(apply_tables(Config(), tables, "a test"), Dataset("random", part, part, classes), 1)


def test_a_dbn_with_labels_has_two_phases() -> None:
    run = resolved(
        model={"model": "dbn:6-4"},
        parallel={"workers": 3, "strategy": "downpour", "server": "ranks:2"},
        finetuning={"finetune_workers": "one", "finetune_batch_size": 5},
    )
    assert (run.workers, run.servers, run.ranks, run.hosting) == (3, 2, 5, Hosting("ranks", 2))
    assert isinstance(run.training.plan, Pretraining)
    assert (run.training.workers, run.training.batch) == (3, 3)
    assert run.finetuning is not None
    assert (run.finetuning.workers, run.finetuning.batch) == (1, 5)
    assert run.build_classifier(DBN([6, 4]))[-1].out_features == 3


def test_fine_tuning_may_have_a_strategy_of_its_own() -> None:
    run = resolved(
        model={"model": "dbn:6-4"},
        parallel={"workers": 3, "strategy": "averaging", "every": 2, "history": 4},
        finetuning={"finetune_strategy": "sandblaster"},
    )
    assert (run.workers, run.servers, run.ranks) == (3, 1, 4)
    assert run.finetuning is not None
    assert (run.training.servers, run.finetuning.servers) == (0, 1)
    assert run.training.plan.strategy == Averaging(run.training.plan.strategy.rule, every=2)
    assert isinstance(run.finetuning.plan.strategy, Sandblaster)
    assert run.finetuning.plan.strategy.history == 4


def test_options_that_neither_strategy_has_are_refused() -> None:
    with pytest.raises(UsageError, match="--local-after 3 does not go with --strategy averaging"):
        resolved(parallel={"local_after": 3}, finetuning={"finetune_strategy": "sandblaster"})


def test_a_strategy_for_no_fine_tuning_is_refused() -> None:
    for changed in ({"classes": 0}, {"finetuning": {"finetune_epochs": 0, "finetune_strategy": "allreduce"}}):
        with pytest.raises(UsageError, match="is for fine-tuning, which needs a dbn, labels"):
            resolved(**{"finetuning": {"finetune_strategy": "allreduce"}} | changed)


def test_what_is_not_fine_tuned_has_one() -> None:
    for run in (resolved(classes=0), resolved(finetuning={"finetune_epochs": 0})):
        assert isinstance(run.training.plan, Pretraining)
        assert run.finetuning is None
    run = resolved(model={"model": "mlp"})
    assert isinstance(run.training.plan, Supervision)
    assert run.finetuning is None


def test_its_options_are_those_of_a_run_that_leaves_nothing_open() -> None:
    """Which is what makes a run that goes on the same."""
    run = resolved()
    again = resolve(run.config, run.dataset, 8)
    assert again.config == run.config
    assert run.model.sizes == (6, 100)


@dataclasses.dataclass
class Counting:
    """Keeps something in itself, as a user's class may."""

    runs: int = 0

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        self.runs += 1
        assert self.runs == 1, "another rank has been here"
        return Averaging().run(task, comm)


def test_each_rank_has_a_strategy_object_of_its_own() -> None:
    run = resolved(
        model={"model": "mlp:6-3"}, training={"epochs": 1}, parallel={"workers": 3, "strategy": f"{__name__}:Counting"}
    )
    assert Trainer(run).train()["examples"] == 90
    assert Trainer(run).train()["examples"] == 90
