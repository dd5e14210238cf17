"""Errors for missing packages. `.ci/light` checks the features in a real light installation."""

import importlib.util
import re
import tomllib
from importlib.metadata import distribution
from pathlib import Path

import pytest

from anabranch.errors import MissingPackage, using_python_option_names
from anabranch.utils import packages

OURS = {"__name__": "anabranch.feature"}


@pytest.fixture
def _absent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(packages._PIP_NAMES, "absent", "absent-package")


def test_table_lists_the_default_installation_by_its_import_names() -> None:
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    assert set(packages.DEPENDENCIES.values()) == {re.split("[<>=;]", line)[0] for line in project["dependencies"]}
    for module, name in packages.DEPENDENCIES.items():
        assert re.search(rf"^{module}(/__init__)?\.py,", distribution(name).read_text("RECORD"), re.MULTILINE)


@pytest.mark.usefixtures("_absent")
@pytest.mark.parametrize("statement", ["import absent", "from absent.part import name"])
def test_our_import_names_the_package_and_is_an_import_error(statement: str) -> None:
    with (
        pytest.raises(ModuleNotFoundError, match=r"pip install absent-package$") as caught,
        using_python_option_names(),
    ):
        exec(statement, dict(OURS))
    assert isinstance(caught.value, MissingPackage)
    assert caught.value.name == "absent"


@pytest.mark.usefixtures("_absent")
def test_other_code_and_lookups_are_not_affected() -> None:
    with pytest.raises(ModuleNotFoundError, match="No module named 'absent'"):
        exec("import absent", {"__name__": "program"})
    assert eval("find_spec('absent')", OURS | {"find_spec": importlib.util.find_spec}) is None
