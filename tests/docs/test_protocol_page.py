"""The page on the protocol names only classes, functions and files that exist."""

import ast
import re
from pathlib import Path

import anabranch
from anabranch.sites.log import events

ROOT = Path(anabranch.__file__).parent
TEXT = (Path(__file__).parents[2] / "docs/reference/protocol.md").read_text(encoding="utf-8")
SOURCES = (
    "sites/**/*.py",
    "integrations/**/*.py",
    "loop/**/*.py",
    "feed/*.py",
    "check/*.py",
    "job/*.py",
    "strategies/sync/*.py",
    "strategies/base.py",
    "training/site_run.py",
    "training/joining/*.py",
)
OTHER_WORDS = {"train", "fit", "out", "digest", "DEBUG", "anabranch.sites"}


def list_definitions():
    names = set()
    for path in (path for pattern in SOURCES for path in ROOT.glob(pattern)):
        for node in ast.parse(path.read_text(encoding="utf-8")).body:
            if isinstance(node, ast.FunctionDef | ast.ClassDef):
                names.add(node.name)
            for member in node.body if isinstance(node, ast.ClassDef) else ():
                if isinstance(member, ast.FunctionDef):
                    names.add(f"{node.name}.{member.name}")
                elif isinstance(member, ast.AnnAssign):
                    names.add(f"{node.name}.{member.target.id}")
    return names


def test_every_name_on_the_page_is_defined():
    in_map = re.findall(r"^ *([A-Z][\w.]+) +(\w+/[\w/]+\.py)", TEXT, re.MULTILINE)
    named = {*re.findall(r"`([A-Za-z_][\w.]*)`", TEXT), *(name for name, _ in in_map)} - OTHER_WORDS
    named = {name.replace("replica.", "Spread.") for name in named}
    assert len(named) > 50
    assert named - list_definitions() == set()
    assert len(in_map) > 10
    assert [path for _, path in in_map if not (ROOT / path).is_file()] == []


def test_page_has_the_number_of_events():
    assert f"The {len(events._KINDS)} events" in TEXT
