"""docs/asynchronous.md: its names are those of the catalogue, and its program prints what it says."""

import json
import re

import pytest
from markdown_pages import read, texts
from running import Ran

from anabranch.strategies import CATALOGUE
from anabranch.strategies.catalogue import SELF_CONTAINED

PAGE = "docs/asynchronous.md"
(PROGRAM,) = texts(PAGE, "python")


def test_its_commands_leave_results(ran: Ran) -> None:
    assert len(ran.of_commands("anabranch")) >= 5
    found = list(ran.folder.glob("runs/*/summary.json"))
    assert len(found) >= 5
    assert all(json.loads(path.read_text()) for path in found)


def test_it_names_every_strategy_of_the_kind() -> None:
    for name in set(CATALOGUE) - {*SELF_CONTAINED, "sampled-averaging", "admm"}:
        assert f"`{name}`" in read(PAGE)


def test_its_program_prints_what_it_says(ran: Ran) -> None:
    """To within what another processor's roundings may make of it."""
    (program,) = [done for done in ran.of_python() if done.block.text == PROGRAM]
    (printed,) = [text for text in texts(PAGE, "text") if text.startswith("FetchPut")]
    number = re.compile(r"\d+\.\d+")
    said = program.said
    assert number.sub("", said) == number.sub("", printed)
    found, told = ([float(each) for each in number.findall(text)] for text in (said, printed))
    assert found == pytest.approx(told, abs=0.3)
