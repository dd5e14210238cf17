"""Recognizing and reading a run directory, and comparing the settings of a resumed run."""

from pathlib import Path

import pytest

from anabranch.errors import CheckpointError, UsageError
from anabranch.experiments.report.render import build_page
from anabranch.training.config.schema import Config
from anabranch.training.listing import find_entries
from anabranch.training.resume import find_changed_settings, inherit_settings
from anabranch.training.run_directory import RunDirectory


def test_unrelated_config_toml_is_not_listed_or_reported_as_a_run(tmp_path: Path) -> None:
    (tmp_path / "config.toml").write_text("[server]\nport = 80\n")
    assert not list(find_entries(tmp_path))
    with pytest.raises(UsageError, match=r"No run, .* was found in"):
        build_page(tmp_path)


def test_run_without_its_config_is_reported_as_damaged(tmp_path: Path) -> None:
    run = RunDirectory(tmp_path)
    run.environment.write_text("{}")
    run.steps.touch()
    assert [entry.state for entry in find_entries(tmp_path)] == ["damaged"]
    with pytest.raises(CheckpointError, match=r"Cannot read .*config\.toml"):
        build_page(tmp_path)


@pytest.mark.parametrize(("requested", "expected"), [("auto", "float64"), ("float32", "float32")])
def test_resuming_with_automatic_dtype_uses_the_dtype_in_the_saved_config(requested: str, expected: str) -> None:
    stored = Config().with_options(dtype="float64")
    assert inherit_settings(Config().with_options(dtype=requested), stored, ["dtype"]).training.dtype == expected


def test_config_comparison_treats_a_missing_setting_as_none() -> None:
    assert find_changed_settings({"a": 1}, {"a": 2, "b": None, "c": 3}) == ["a", "c"]
