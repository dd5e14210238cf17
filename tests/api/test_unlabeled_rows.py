"""A DBN is pretrained on a table's rows without a label too, and fine-tuned on the others."""

import json
import warnings

import numpy as np
import pandas as pd
import pytest
import torch

import anabranch
from anabranch.cli.main import main
from anabranch.errors import DataError

pytestmark = pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")


def make_table(seed=0, unlabeled=140):
    labeled = np.random.default_rng(0).integers(2, size=(60, 6))
    table = pd.DataFrame(np.concatenate([labeled, np.random.default_rng(seed).integers(2, size=(unlabeled, 6))]))
    passed = [*np.where(labeled[:, :3].sum(1) > 1, "yes", "no"), *[None] * unlabeled]
    return table.add_prefix("q").assign(passed=passed).sample(frac=1, random_state=0).reset_index(drop=True)


def fit(table, **options):
    options = {"target": "passed", "epochs": 1, "finetune_epochs": 1, "batch_size": 3, "progress": False} | options
    return anabranch.fit("dbn", table, **options)


def count_examples(summary):
    return summary["tasks"][0]["examples"], summary["tasks"][-1]["examples"]


@pytest.mark.parametrize(
    "options", [{}, {"workers": 3}, {"workers": 16}, {"cluster": "ethernet-1g", "workers": 2}], ids=str
)
def test_pretraining_has_all_rows_but_the_test_set(options):
    assert count_examples(fit(make_table(), **options).summary) == (48 + 140, 48)


def test_weights_depend_on_the_unlabeled_rows():
    first, second = (next(fit(make_table(seed)).model.parameters()) for seed in (1, 2))
    assert not torch.equal(first, second)


def test_partitions_by_class_use_only_labeled_rows():
    with pytest.warns(UserWarning, match="cannot use the 140 rows"):
        assert count_examples(fit(make_table(), partition="sorted", workers=2).summary) == (48, 48)


def test_unlabeled_rows_shape_the_encoding_and_may_have_other_values():
    table = make_table().assign(kind="a", size=np.random.default_rng(0).random(200), weight=1.0)
    table.loc[table.passed.isna(), ["kind", "size"]] = "b", 9.5
    table.loc[table.index[table.passed.isna()][:40], "weight"] = 0
    trained = fit(table, sample_weight="weight")
    assert count_examples(trained.summary) == (48 + 100, 48)
    with warnings.catch_warnings(action="error"):
        trained.predict(table.drop(columns=["weight", "passed"]))


@pytest.mark.slow
def test_run_is_evaluated_and_resumed_on_the_same_rows(tmp_path):
    make_table().to_csv(path := tmp_path / "answers.csv", index=False)
    run = tmp_path / "run"
    stopped = fit(str(path), out=run, epochs=2, max_seconds=0)
    assert json.loads((run / "data.json").read_text())["format"] == 13
    assert main(["evaluate", str(run), "--json", str(tmp_path / "scores.json")]) == 0
    assert json.loads((tmp_path / "scores.json").read_text())["error"] == pytest.approx(stopped.test_error)
    make_table(seed=1).to_csv(tmp_path / "other.csv", index=False)
    with pytest.raises(DataError, match="different unlabeled rows"):
        fit(str(tmp_path / "other.csv"), out=run, epochs=2, resume=True)
    continued, whole = fit(str(path), out=run, epochs=2, resume=True), fit(str(path), epochs=2)
    assert all(map(torch.equal, continued.model.parameters(), whole.model.parameters()))
