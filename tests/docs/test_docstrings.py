"""Every public name has a docstring, and the examples in docstrings run."""

import doctest
import importlib
import inspect
import pkgutil
from pathlib import Path

import pytest

import anabranch

SOURCE = Path(anabranch.__file__).parent
PUBLIC_PACKAGES = (
    "planning",
    "comm",
    "data",
    "errors",
    "models",
    "objectives",
    "optim",
    "seeding",
    "strategies",
    "testing",
)
PUBLIC_SUBPACKAGES = ("simulation.cluster", "simulation.parallelism", "simulation.profiles")
PUBLIC_MODULES = ("anabranch", *(f"anabranch.{name}" for name in (*PUBLIC_PACKAGES, *PUBLIC_SUBPACKAGES)))
MODULES_WITH_EXAMPLES = sorted(
    ".".join(path.relative_to(SOURCE.parent).with_suffix("").parts).removesuffix(".__init__")
    for path in SOURCE.rglob("*.py")
    if ">>> " in path.read_text()
)


def list_public_objects(module):
    """Yield the module's public functions and classes, and the methods and properties that these classes define."""
    for name in getattr(module, "__all__", None) or dir(module):
        if name.startswith("_") or name == "MpiCommunicator":  # looking it up starts MPI
            continue
        value = getattr(module, name)
        if not (inspect.isclass(value) or inspect.isfunction(value)) or not value.__module__.startswith("anabranch"):
            continue
        yield name, value
        for member, definition in vars(value).items() if inspect.isclass(value) else ():
            if not member.startswith("_") and (inspect.isroutine(definition) or isinstance(definition, property)):
                yield f"{name}.{member}", getattr(value, member)


def has_docstring(value):
    text = inspect.getdoc(value) or ""
    return bool(text) and not (inspect.isclass(value) and text.startswith(f"{value.__name__}("))  # from dataclasses


@pytest.mark.parametrize("name", PUBLIC_MODULES)
def test_public_functions_classes_and_methods_have_docstrings(name):
    objects = dict(list_public_objects(importlib.import_module(name)))
    assert objects
    assert [name for name, value in objects.items() if not has_docstring(value)] == []


@pytest.mark.parametrize(
    "name", ["fit", "spread", "compare", "load", "Callback", "objectives.Objective", "MLPClassifier", "BernoulliRBM"]
)
def test_main_entry_points_have_examples(name):
    assert ">>> " in pkgutil.resolve_name(f"anabranch.{name}").__doc__


@pytest.mark.parametrize("name", MODULES_WITH_EXAMPLES)
def test_examples_in_docstrings_give_the_output_shown(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    failed, attempted = doctest.testmod(importlib.import_module(name), optionflags=doctest.ELLIPSIS)
    assert attempted
    assert not failed
