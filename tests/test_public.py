"""`import anabranch` is cheap, and its public names load lazily."""

import ast
import importlib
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


LAZY_PACKAGES = [
    ".".join(path.parent.relative_to(Path(anabranch.__file__).parents[1]).parts)
    for path in sorted(Path(anabranch.__file__).parent.rglob("__init__.py"))
    if "if TYPE_CHECKING:" in (text := path.read_text(encoding="utf-8")) and "export_lazily(" in text
]


@pytest.mark.parametrize("name", LAZY_PACKAGES)
def test_type_checking_imports_match_the_lazy_public_names(name: str) -> None:
    package = importlib.import_module(name)
    text = Path(package.__file__).read_text(encoding="utf-8")
    (block,) = [node for node in ast.parse(text).body if isinstance(node, ast.If)]
    named = {alias.name: node.module for node in block.body if isinstance(node, ast.ImportFrom) for alias in node.names}
    assert named == package._PUBLIC
    assert set(getattr(package, "__all__", named)) == set(package._PUBLIC)
    assert all(hasattr(package, key) for key in package._PUBLIC if key != "MpiCommunicator")  # That starts MPI.


@pytest.mark.processes
@pytest.mark.parametrize("order", [1, -1], ids=["submodule first", "function first"])
def test_submodule_does_not_hide_the_function_of_the_same_name(order: int) -> None:
    imports = ["from anabranch.models.mlp import Activation", "from anabranch.models import mlp"]
    code = "\n".join([*imports[::order], "import anabranch; assert mlp is anabranch.models.mlp and callable(mlp)"])
    subprocess.run([sys.executable, "-c", code], check=True)


def test_missing_function_simulate_names_its_alternatives() -> None:
    with pytest.raises(AttributeError, match=r"anabranch\.plan"):
        _ = anabranch.simulate


def test_unknown_attribute_raises_attribute_error() -> None:
    with pytest.raises(AttributeError, match="module 'anabranch' has no attribute 'fitt'"):
        _ = anabranch.fitt
