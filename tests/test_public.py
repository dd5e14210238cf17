"""`import anabranch` is cheap, and its public names load lazily."""

import ast
import subprocess
import sys
from pathlib import Path

import pytest

import anabranch


@pytest.mark.processes
def test_importing_anabranch_does_not_import_torch_numpy_or_mpi4py() -> None:
    code = "import sys, anabranch; sys.exit(any(name in sys.modules for name in ('torch', 'numpy', 'mpi4py')))"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


@pytest.mark.parametrize("name", sorted(anabranch._PUBLIC))
def test_every_public_name_resolves_and_is_listed_by_dir(name: str) -> None:
    assert getattr(anabranch, name).__name__ == name
    assert name in dir(anabranch)


def test_type_checking_imports_match_the_lazy_public_names() -> None:
    tree = ast.parse(Path(anabranch.__file__).read_text(encoding="utf-8"))
    (block,) = [node for node in tree.body if isinstance(node, ast.If)]
    named = {
        alias.asname: node.module for node in block.body if isinstance(node, ast.ImportFrom) for alias in node.names
    }
    assert named == anabranch._PUBLIC


def test_unknown_attribute_raises_attribute_error() -> None:
    with pytest.raises(AttributeError, match="module 'anabranch' has no attribute 'fitt'"):
        _ = anabranch.fitt
