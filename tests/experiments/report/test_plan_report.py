"""The table, the file and the HTML report of a plan."""

import json
import math
from pathlib import Path

import pytest
from report_helpers import make_plan

from anabranch.api.report.html import render_html
from anabranch.errors import CheckpointError
from anabranch.experiments.report.render import build_page
from anabranch.planning.figures import PlanRow
from anabranch.planning.result import Plan


def test_table_fits_in_80_columns_and_shows_each_figure_with_its_unit() -> None:
    lines = str(make_plan()).splitlines()
    assert max(map(len, lines)) <= 80
    rows = [" ".join(line.split()) for line in lines]
    assert "allreduce 40.0 s 463 days 5.0% 19 PB 39 GB yes never" in rows
    assert "diloco --every 100 2.50 s 28.9 days 80.0% 250 TB 46 GB yes 22.5 Gbit/s" in rows
    at = rows.index("streaming-diloco 2.02 s 23.4 days 99.0% 10.1 TB 89 GB NO 909 Mbit/s")
    assert rows[at + 1 : at + 3] == ["--every 100", "--fragments 8"]
    assert "- hogwild was not planned: It needs shared memory." in rows


def test_fastest_strategy_is_chosen_among_those_that_fit() -> None:
    assert "diloco --every 100 finishes the steps first, in 28.9 days" in str(make_plan())
    assert "No strategy fits" in str(make_plan(rows=make_plan().rows[2:]))


@pytest.mark.parametrize("bandwidth", [1.25e9, math.inf])
def test_saved_plan_loads_unchanged(bandwidth: float, tmp_path: Path) -> None:
    make_plan(bandwidth=bandwidth).save(tmp_path)
    assert Plan.load(tmp_path) == make_plan(bandwidth=bandwidth)


@pytest.mark.parametrize(
    ("change", "message"),
    [({"format": 7}, "too new"), ({"rows": [3]}, "Cannot read"), ({"tokens": "x"}, "Cannot read")],
)
def test_newer_or_damaged_file_is_rejected(change: dict[str, object], message: str, tmp_path: Path) -> None:
    path = make_plan().save(tmp_path)
    path.write_text(json.dumps(json.loads(path.read_text()) | change))
    with pytest.raises(CheckpointError, match=message):
        build_page(tmp_path)


def test_report_plots_utilization_in_gigabits_and_memory_by_part(tmp_path: Path) -> None:
    make_plan().save(tmp_path)
    parts = {section.name: section.parts for section in build_page(tmp_path).sections}
    diloco = parts["bandwidth"][0].figure["data"][1]
    assert (diloco["x"][2], diloco["y"][2]) == (10, 80)
    bars = {trace["name"]: trace["x"] for trace in parts["memory"][0].figure["data"]}
    assert (bars["weights"], bars["strategy buffers"]) == ([14, 14, 14], [0, 7, 50])


def test_names_and_notes_stay_text(tmp_path: Path) -> None:
    name = "</script><i>\x1b[31m"
    row = PlanRow(name, total_seconds=1.0, curve=((1.0, 0.5),), memory_parts={name: 1.0})
    plan = make_plan(model=name, cluster=name, link=name, notes=(name,), rows=(row,))
    plan.save(tmp_path)
    html = render_html(build_page(tmp_path))
    assert "</script><i>" not in html
    assert "\x1b" not in html + str(plan)


def test_report_marks_the_link_and_the_memory_of_a_gpu(tmp_path: Path) -> None:
    (plan := make_plan()).save(tmp_path)
    parts = {section.name: section.parts for section in build_page(tmp_path).sections}
    assert parts["bandwidth"][0].figure["data"][-1]["x"] == [10, 10]
    assert parts["memory"][0].figure["layout"]["shapes"][0]["x0"] == plan.device_memory / 1e9
