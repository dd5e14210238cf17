"""A run on the result of `anabranch.load` with earlier rules names those rules when it is resumed without them."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import anabranch
from anabranch.errors import DataError
from anabranch.training.run_directory import RunDirectory

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")]


def write_table(path: Path, rows: int = 60) -> str:
    lines = [f"2024-{n % 12 + 1:02}-{n % 27 + 1:02},{'abc'[n % 3]},{n * 37 % 101 / 7},{n % 2}" for n in range(rows)]
    path.write_text("\n".join(["day,town,area,let", *lines]))
    return str(path)


def train(table: str, out: Path, model: str | None, **options: Any) -> anabranch.Fit:
    data = anabranch.load(table, labels="let", **options)
    torch.manual_seed(0)
    network = model or nn.Linear(data.train.width, 2)
    return anabranch.fit(network, data, epochs=2, out=out, resume=True, threads=1, progress=False)


@pytest.mark.sampled
@pytest.mark.parametrize("model", [None, "mlp"])
@pytest.mark.parametrize(("rules", "stored_rules"), [(4, 4), (3, 3), (4, 2)])
def test_error_names_the_rules_with_which_the_run_resumes(
    model: str | None, rules: int, stored_rules: int, tmp_path: Path
) -> None:
    table, folder = write_table(tmp_path / "table.csv"), RunDirectory(tmp_path / "run")
    first = train(table, folder.path, model, rules=rules)
    folder.write_config(folder.read_config().with_options(rules=stored_rules))
    with pytest.raises(DataError, match=rf"pass rules={rules} to anabranch\.load") as caught:
        train(table, folder.path, model)
    assert "changed" not in str(caught.value)
    assert train(table, folder.path, model, rules=rules).summary["weights_sha256"] == first.summary["weights_sha256"]


@pytest.mark.parametrize("rules", [2, 4])
def test_table_that_has_changed_is_not_blamed_on_the_rules(rules: int, tmp_path: Path) -> None:
    train(write_table(tmp_path / "table.csv"), tmp_path / "run", None, rules=rules)
    with pytest.raises(DataError, match="has changed since"):
        train(write_table(tmp_path / "table.csv", 61), tmp_path / "run", None, rules=rules)
