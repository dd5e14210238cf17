"""The option --rig, and the errors on a machine that cannot create virtual hosts."""

import argparse
import importlib
import os
from pathlib import Path

import pytest

pytestmark = pytest.mark.benchmark


@pytest.fixture
def rig(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "benchmarks")
    return importlib.import_module("harness.rig")


@pytest.mark.parametrize("is_always_used", [False, True])
def test_rig_option_defaults_to_the_scripts_of_the_repository(rig, tmp_path, is_always_used):
    parser = argparse.ArgumentParser()
    rig.add_rig_option(parser, is_always_used=is_always_used)
    assert parser.parse_args([]).rig == (rig.SCRIPTS if is_always_used else None)
    assert parser.parse_args(["--rig"]).rig == rig.SCRIPTS
    assert parser.parse_args(["--rig", str(tmp_path)]).rig == tmp_path.resolve()
    assert all(os.access(rig.SCRIPTS / name, os.X_OK) for name in ("rig.sh", "rigrun.sh", "agent.sh"))


def test_folder_without_scripts_is_refused(rig, tmp_path):
    with pytest.raises(SystemExit, match="Pass --rig without a folder"):
        rig.check_rig(tmp_path)


@pytest.mark.parametrize(("user", "remedy"), [(1000, "requires root.*sudo"), (0, "Install iproute2")])
def test_missing_root_or_iproute2_is_reported_with_a_remedy(rig, monkeypatch, tmp_path, user, remedy):
    monkeypatch.setattr(os, "geteuid", lambda: user)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SystemExit, match=remedy):
        rig.check_rig(rig.SCRIPTS)
