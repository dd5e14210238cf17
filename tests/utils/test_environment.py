"""The software and hardware details that are recorded with each result."""

import json
import subprocess
from pathlib import Path

import pytest
import torch

from anabranch import __version__
from anabranch.utils.environment import collect_environment, get_git_commit

pytestmark = pytest.mark.processes


def test_environment_record_lists_versions_and_hardware_and_is_json_serializable() -> None:
    environment = collect_environment()
    assert environment["anabranch"] == __version__
    assert environment["torch"] == torch.__version__
    assert environment["cores"] >= 1
    assert {"numpy", "mpi4py", "mpi", "python", "machine", "processor", "commit", "began"} <= set(environment)
    assert json.loads(json.dumps(environment)) == environment


def test_recorded_git_commit_is_marked_dirty_when_there_are_uncommitted_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GIT_CEILING_DIRECTORIES", str(tmp_path.parent))
    assert get_git_commit(tmp_path) is None
    git = ["git", "-C", str(tmp_path), "-c", "user.name=A", "-c", "user.email=a@example.org"]
    (tmp_path / "file").write_text("1")
    for arguments in (["init", "-q"], ["add", "file"], ["commit", "-q", "-m", "first"]):
        subprocess.run([*git, *arguments], check=True)
    head = subprocess.run([*git, "rev-parse", "HEAD"], check=True, capture_output=True, text=True).stdout.strip()
    assert get_git_commit(tmp_path) == head
    (tmp_path / "file").write_text("2")
    assert get_git_commit(tmp_path) == f"{head}-dirty"
    monkeypatch.setenv("PATH", str(tmp_path))
    assert get_git_commit(tmp_path) is None
