"""Resolving a config into a run: its phases, ranks and strategies."""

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
    examples = Examples(torch.rand(90, 6, generator=generator(1)), torch.arange(90) % 3 if classes else None)
    tables = {"parallel": {"threads": 1, "backend": "simulated"} | tables.pop("parallel", {}), **tables}
    return resolve(apply_tables(Config(), tables, "a test"), Dataset("random", examples, examples, classes), 1)


def test_dbn_with_labels_has_pretraining_and_fine_tuning_phases() -> None:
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


def test_fine_tuning_can_use_a_different_strategy() -> None:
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


def test_option_that_no_selected_strategy_supports_raises_usage_error() -> None:
    with pytest.raises(UsageError, match="--local-after 3 cannot be combined with --strategy averaging"):
        resolved(parallel={"local_after": 3}, finetuning={"finetune_strategy": "sandblaster"})


def test_choosing_a_fine_tuning_strategy_raises_when_fine_tuning_is_disabled() -> None:
    for changed in ({"classes": 0}, {"finetuning": {"finetune_epochs": 0, "finetune_strategy": "allreduce"}}):
        with pytest.raises(
            UsageError, match="--finetune-strategy allreduce has no effect, because fine-tuning requires a dbn"
        ):
            resolved(**{"finetuning": {"finetune_strategy": "allreduce"}} | changed)


def test_run_without_fine_tuning_has_a_single_phase() -> None:
    for run in (resolved(classes=0), resolved(finetuning={"finetune_epochs": 0})):
        assert isinstance(run.training.plan, Pretraining)
        assert run.finetuning is None
    run = resolved(model={"model": "mlp"})
    assert isinstance(run.training.plan, Supervision)
    assert run.finetuning is None


def test_resolving_a_resolved_config_changes_nothing() -> None:
    """Resumed runs rely on this."""
    run = resolved()
    again = resolve(run.config, run.dataset, 8)
    assert again.config == run.config
    assert run.model.sizes == (6, 100)


@dataclasses.dataclass
class Counting:
    """Stateful strategy, as a user might write."""

    runs: int = 0

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        self.runs += 1
        assert self.runs == 1, "another rank has used this instance"
        return Averaging().run(task, comm)


def test_each_rank_gets_its_own_strategy_instance() -> None:
    run = resolved(
        model={"model": "mlp:6-3"}, training={"epochs": 1}, parallel={"workers": 3, "strategy": f"{__name__}:Counting"}
    )
    assert Trainer(run).train()["examples"] == 90
    assert Trainer(run).train()["examples"] == 90
