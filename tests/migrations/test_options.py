"""Stored options get today's names, and the defaults that their release did not store."""

import json
import pickle

import pytest

import anabranch
from anabranch.cli.main import main
from anabranch.migrations.config import upgrade_config
from anabranch.migrations.estimators import upgrade_estimator
from anabranch.migrations.options import upgrade_loop_options
from anabranch.sites.definition import JobDefinition

EMPTY = {name: {} for name in ("data", "model", "training", "finetuning", "parallel", "run")}


@pytest.mark.parametrize(
    ("rules", "holdout", "written"),
    [(6, "stratified", [500, 0.7, 0.9]), (7, "stratified", [500, None, None]), (9, "content", [None] * 3)],
)
def test_diloco_keeps_the_defaults_of_its_release(rules, holdout, written):
    tables = upgrade_config(EMPTY | {"run": {"rules": rules}, "parallel": {"strategy": "diloco", "cut": "layers"}})
    assert [tables["parallel"].get(name) for name in ("every", "outer_learning_rate", "outer_momentum")] == written
    assert (tables["data"]["holdout"], tables["parallel"]["parallelism"], tables["run"]) == (holdout, "pipeline", {})


def test_newer_config_is_refused(tmp_path, capsys):
    (tmp_path / "config.toml").write_text("format = 2")
    assert main(["train", "--resume", str(tmp_path)]) == 2
    assert "format 2, which needs a newer release" in capsys.readouterr().err


@pytest.mark.parametrize("flag", ["--rules=9", "--world=single", "--take-part=1"])
def test_older_flags_are_unknown(flag, capsys):
    assert main(["train", flag]) == 2
    assert f"Unknown option {flag.partition('=')[0]}" in capsys.readouterr().err


def test_scripts_of_a_plan_still_set_the_least_number_of_sites(capsys):
    assert main(["train", "--min-replicas", "0"]) == 2
    assert "--min-sites must be 1 or more" in capsys.readouterr().err


def test_definition_of_format_1():
    old = {"options": {"min_replicas": 2, "rules": 8}, "settings": {"push": "vectors"}}
    new = JobDefinition.parse(json.dumps({"format": 1, "properties": {}, "preparation": None} | old))
    assert new == JobDefinition({"min_sites": 2, "holdout": "stratified"}, {"push": "sufficient-factors"})


def test_estimator_and_its_pickled_strategy():
    old = {"world": "mpi", "backend": None, "steps": "auto", "defaults": "plain", "strategy": "fedavg --take-part 0.5"}
    new = upgrade_estimator(old, {"backend": None, "defaults": "auto"})
    assert new == {"backend": "mpi", "defaults": "plain", "strategy": "fedavg --client-fraction 0.5"}
    strategy = anabranch.Averaging(client_fraction=0.5)
    assert pickle.loads(pickle.dumps(strategy, 0).replace(b"client_fraction", b"take_part")) == strategy


def test_field_of_a_users_strategy_gets_its_own_name_back():
    assert upgrade_loop_options({"defaults": 3}, ["steps"], is_site=False) == {"steps": 3}
