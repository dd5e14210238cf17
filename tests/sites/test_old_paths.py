"""The modules of `comm.membership` in release 0.4 still import, with all the names that they defined."""

import importlib
import json
from pathlib import Path

import pytest

NAMES = json.loads(Path(__file__).with_name("names_in_0_4.json").read_text())


@pytest.mark.parametrize("module", NAMES)
def test_module_imports_with_its_names(module):
    imported = importlib.import_module(module)
    assert [name for name in NAMES[module].split() if not hasattr(imported, name)] == []
