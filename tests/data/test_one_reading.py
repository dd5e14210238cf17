"""A file has the same test rows however it is read, and a stored run keeps its own."""

import numpy as np
import pandas as pd
import pytest
import torch

import anabranch
from anabranch.utils.notices import Notice

X = np.random.default_rng(0).uniform(size=(50, 2)).round(3)
TABLE = pd.DataFrame({"a": X[:, 0], "b": X[:, 1], "label": (X[:, 0] > 0.5) * 1})
QUICK = {"epochs": 1, "progress": False}


@pytest.mark.parametrize("name", ["rows.csv", "rows.npz"])
def test_load_has_the_test_rows_of_fit_with_an_own_module(name, tmp_path):
    TABLE.to_csv(tmp_path / "rows.csv", index=False)
    np.savez(tmp_path / "rows.npz", x=X, y=TABLE.label)
    seen = []
    metrics = {"seen": lambda outputs, _: seen.append(outputs) or 0}
    module = torch.nn.Linear(2, 2)
    anabranch.fit(module, str(tmp_path / name), metrics=metrics, **QUICK)
    torch.testing.assert_close(seen[-1], module(anabranch.load(str(tmp_path / "rows.csv")).test.features).detach())


def test_run_that_starts_from_one_on_loaded_data_keeps_its_test_rows(tmp_path):
    TABLE.to_csv(path := str(tmp_path / "rows.csv"), index=False)
    anabranch.fit("mlp:2-4-2", anabranch.load(path, holdout="random"), out=tmp_path / "old", **QUICK)
    with pytest.warns(Notice, match="holdout='random'"):
        anabranch.fit("mlp:2-4-2", anabranch.load(path), init_from=tmp_path / "old", out=tmp_path / "new", **QUICK)
    assert (tmp_path / "new/data.json").read_text() == (tmp_path / "old/data.json").read_text()


@pytest.mark.slow
def test_run_on_a_text_with_a_byte_order_mark_resumes(tmp_path):
    (path := tmp_path / "book.txt").write_text("The river parts and meets again. " * 9, "utf-8-sig")
    for steps in (1, 2):
        options = {"out": tmp_path / "run", "resume": True, "max_steps": steps, "progress": False}
        result = anabranch.fit("gpt:layers=1,width=8,heads=1,context=8", str(path), **options)
    assert result.summary["tasks"][0]["steps"] == 2
