"""The two speed-ups of a plan over one site, and the names of sites that split their batches."""

import dataclasses
import json
import shlex
from pathlib import Path

import pytest

import anabranch
from anabranch.planning.result import PLAN_FORMAT

pytestmark = pytest.mark.slow

KEY = "site_speedup_at_equal_loss"
HOMES = {"sites": "1xrtx4090,1xrtx3060", "upload": "40Mbit/s", "tokens": "2.5B", "curves": False}
STORED = ["plan", "planned-comparison", "unequal-plan", "home-plan", "split-plan"]  # in the order of their formats


def make_plan(*strategies):
    return anabranch.plan("transformer:gpt2-small", "pcie-workstation", strategies=list(strategies), **HOMES)


def list_site_names(row):
    return [words[words.index("--site") + 1] for words in map(shlex.split, row.commands[1:])]


@pytest.fixture(scope="module")
def split_plan():
    return make_plan("auto")


def test_split_batches_have_one_speedup_at_equal_steps_and_a_lower_one_at_equal_loss(split_plan):
    row = split_plan["auto"]
    assert split_plan.site_speedup == split_plan.alone_seconds / row.total_seconds
    assert split_plan.site_speedup_at_equal_loss == split_plan.alone_seconds / row.equal_loss_seconds
    assert split_plan.site_speedup_at_equal_loss < 0.999 * split_plan.site_speedup


def test_speedup_at_an_unknown_loss_is_none(split_plan):
    row = dataclasses.replace(split_plan["auto"], equal_loss_seconds=None)
    assert dataclasses.replace(split_plan, rows=(row,)).site_speedup_at_equal_loss is None


def test_added_batches_have_one_speedup_and_no_notice():
    plan = make_plan("diloco --every 30")
    assert plan.site_speedup_at_equal_loss == plan.site_speedup > 0


def test_stored_plan_has_the_key(split_plan, tmp_path):
    assert json.loads(split_plan.save(tmp_path).read_text())[KEY] == split_plan.site_speedup_at_equal_loss
    assert anabranch.Plan.load(tmp_path) == split_plan


@pytest.mark.parametrize("number", range(1, PLAN_FORMAT))
def test_plan_of_an_older_format_opens_and_gets_the_key(number):
    folder = Path(__file__).parents[2] / "tests" / "migrations" / "stored" / STORED[number - 1] / "plan"
    stored, plan = json.loads((folder / "plan.json").read_text()), anabranch.Plan.load(folder)
    assert stored["format"] == number
    expected = plan.alone_seconds / plan["auto"].equal_loss_seconds if number == 5 else stored.get("site_speedup")
    assert plan.to_dict()[KEY] == expected


def test_sites_have_the_names_in_their_commands_if_all_rows_split(split_plan):
    assert (
        [site.name for site in split_plan.unequal_sites] == list_site_names(split_plan["auto"]) == ["site-0", "site-1"]
    )


def test_sites_have_the_names_of_a_row_that_adds_batches_if_there_is_one():
    plan = make_plan("auto", "diloco --every 30")
    assert [site.name for site in plan.unequal_sites] == list_site_names(plan["diloco"])
