"""The ways to pass a strategy and its hyperparameters from Python, and what is reported about a user's strategy."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import anabranch
from anabranch import DiLoCo, Rule
from anabranch.errors import UsageError
from anabranch.testing import check_strategy
from anabranch.utils.fields import option
from anabranch.utils.notices import Notice

DATA = torch.randn(60, 4, generator=torch.Generator().manual_seed(0)), torch.arange(60) % 3
MODEL = "mlp:4-5-3"
RULE = Rule("sgd", learning_rate=0.03)


@dataclass(frozen=True)
class Local:
    rule: Rule = RULE
    pull: float = option(1.0, "factor of the final weights", above=0)
    limit: int | str = option(0, "0 means none", least=1)
    averages: bool = True

    def run(self, task: anabranch.Task, comm: anabranch.Communicator) -> Iterator[anabranch.Step]:
        weights = task.objective.weights
        optimizer = task.optimizer(self.rule, weights)
        for batches in task.epochs(comm):
            for batch in batches:
                yield task.step(task.objective.descend(batch, optimizer), batch)
        if self.averages:
            comm.allreduce(weights.mul_(self.pull), op="mean")


def fit(**options: Any) -> anabranch.Fit:
    return anabranch.fit(MODEL, DATA, **{"workers": 2, "epochs": 2, "batch_size": 6, "progress": False} | options)


def weights(**options: Any) -> str:
    return str(fit(**options).summary["weights_sha256"])


@pytest.mark.parametrize("entry", ["fit", "spread", "compare", "plan", "check_strategy"])
def test_declared_range_is_enforced_for_an_object(entry: str, tmp_path: Path) -> None:
    strategy, module = Local(pull=-1), nn.Linear(4, 3)
    calls: dict[str, Any] = {
        "fit": lambda: fit(strategy=strategy),
        "spread": lambda: anabranch.spread(module, torch.optim.SGD(module.parameters()), strategy),
        "compare": lambda: anabranch.compare(DATA, [strategy], model=MODEL, out=tmp_path),
        "plan": lambda: anabranch.plan("1B", "h100", steps=10, strategies=[strategy]),
        "check_strategy": lambda: check_strategy(strategy),
    }
    with pytest.raises(UsageError, match="'pull' of Local must be a number above 0, not -1"):
        calls[entry]()


def test_range_does_not_apply_to_the_default_or_to_text() -> None:
    assert weights(strategy=Local(limit="auto")) == weights(strategy=Local())


@pytest.mark.slow
def test_options_after_a_name_equal_those_of_an_object() -> None:
    settings = {"optimizer": "adamw", "learning_rate": 0.01, "defaults": "plain"}
    expected = weights(strategy=DiLoCo(Rule("adamw", 0.01), every=2, outer_learning_rate=0.5))
    assert weights(strategy="diloco --every 2 --outer-learning-rate 0.5", **settings) == expected
    assert weights(strategy=DiLoCo(every=2, outer_learning_rate=0.5), **settings) == expected
    assert weights(strategy="diloco --every 2", **settings) != expected


def test_options_after_an_import_path_set_its_fields() -> None:
    named = weights(strategy=f"{__name__}:Local --pull 0.5", learning_rate=0.03, momentum=0.0, defaults="plain")
    assert named == weights(strategy=Local(pull=0.5))


def test_optimizer_arguments_change_only_their_part_of_a_default_rule() -> None:
    rule = Rule("sgd", 0.03, schedule="linear", epochs=2, clip_norm=0.1)
    assert weights(strategy=Local(), schedule="linear", clip_norm=0.1) == weights(strategy=Local(rule))


@pytest.mark.parametrize(
    ("options", "error", "remedy"),
    [
        ({"strategy": DiLoCo(), "every": 2}, UsageError, "constructor, as in DiLoCo(every=2)"),
        ({"strategy": Local(), "every": 2}, UsageError, "use a strategy that supports it"),
        ({"strategy": Local(), "optimizer": "adam"}, UsageError, "Pass learning_rate too"),
        (
            {"strategy": DiLoCo(Rule(clip_norm=2)), "optimizer": "adamw", "learning_rate": 5e-5},
            UsageError,
            "DiLoCo(rule=Rule('adamw', clip_norm=2, learning_rate=5e-05))",
        ),
        ({"strategy": "diloco --every 2", "every": 3}, UsageError, "every is set both"),
        ({"strategy": "diloco --batch-size 2"}, UsageError, "pass batch_size as an argument"),
        ({"strategy": "diloco --evry 2"}, UsageError, "--every"),
        ({"lr": 0.1}, TypeError, "Did you mean 'learning_rate'?"),
        ({"epoch": 1}, TypeError, "Did you mean 'epochs'?"),
        ({"strategy": Local, "pull": 0.2}, TypeError, "strategy=Local(pull=0.2)"),
        ({"strategy": "diloco", "outer_learning_rate": 0.5}, TypeError, "'diloco --outer-learning-rate 0.5'"),
    ],
)
def test_misplaced_setting_gets_the_exact_remedy(options: dict[str, Any], error: type[Exception], remedy: str) -> None:
    with pytest.raises(error, match=re.escape(remedy)):
        fit(**options)


@pytest.mark.parametrize("workers", [3, 16])
def test_strategy_that_leaves_different_weights_causes_a_warning(workers: int) -> None:
    with pytest.warns(Notice, match="Local left the workers with different weights") as caught:
        fit(strategy=Local(averages=False), workers=workers, batch_size=2)
    assert len(caught) == 1
    fit(strategy=Local(averages=False), workers=1)


def test_check_of_the_weights_takes_no_virtual_time() -> None:
    class Checked(anabranch.Averaging):
        pass

    options = {"cluster": "ethernet-1g", "tasks_per_node": 1}
    checked, built_in = (fit(strategy=kind(), **options) for kind in (Checked, anabranch.Averaging))
    assert checked.virtual_seconds == built_in.virtual_seconds


@pytest.mark.slow
def test_compare_reports_the_optimizer_settings_that_it_used(tmp_path: Path) -> None:
    strategies = {"usual": Local(), "own": Local(Rule("adam", 0.01))}
    result = anabranch.compare(
        "digits", strategies, model="mlp:64-10", workers=2, epochs=1, seeds=1, budget=1, out=tmp_path, progress=False
    )
    rule = result.fit_arguments("usual")["strategy"].rule
    assert rule.momentum > 0
    for text in (repr(result), (tmp_path / "comparison.md").read_text()):
        assert re.search(rf"usual: sgd, momentum {rule.momentum:g}.*, clipping at norm {rule.clip_norm:g}\.", text)
        assert "Optimizer of own: adam, no clipping." in text


def test_finished_run_keeps_its_losses_when_resumed(tmp_path: Path) -> None:
    first, again = (fit(out=tmp_path, resume=True) for _ in range(2))
    assert len(first.losses) == 2
    assert (again.losses, again.errors, again.epochs, again.rank) == (first.losses, first.errors, (), 0)


@pytest.mark.parametrize("collate_fn", [None, torch.utils.data.default_collate])
def test_tokens_are_not_described_as_features(collate_fn: Any) -> None:
    class Bigram(nn.Embedding):
        def forward(self, input_ids: Any, attention_mask: Any, labels: Any) -> Any:  # type: ignore[override]
            logits = super().forward(input_ids * attention_mask)
            return {"loss": nn.functional.cross_entropy(logits.transpose(1, 2), labels), "logits": logits}

    rows = torch.arange(100).view(20, 5) % 7
    items = [{"input_ids": row, "attention_mask": torch.ones_like(row), "labels": row} for row in rows]
    result = anabranch.fit(Bigram(7, 7), items, collate_fn=collate_fn, epochs=1, batch_size=4, progress=False)
    assert result.data_description == "16 training and 4 test examples, token sequences; several targets per example"
