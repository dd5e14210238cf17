"""docs/compare.md: the comparisons and simulations run, and the documented defaults match the command.

The page takes a minute, because it has four comparisons. With one seed, the last one would not find its ranking.
"""

import json
import math
import re
import shlex
from pathlib import Path

from documented_options import parse_command
from markdown_pages import read, texts
from running import Ran

from anabranch.experiments.comparison.options import CompareArguments
from anabranch.experiments.comparison.terms import parse_candidates
from anabranch.simulation.cluster import load_cluster
from anabranch.simulation.cluster.toml import list_builtin_clusters
from anabranch.training.config.arguments import SimulateArguments, parse

PAGE = "docs/compare.md"


def test_each_documented_compare_command_compares_at_least_three_strategies(ran: Ran) -> None:
    result = ran.command_results("anabranch", "compare")
    assert len(result) == 3
    for item in result:
        options = parse_command(item.command[1:])
        assert isinstance(options, CompareArguments), shlex.join(item.command)
        assert len(parse_candidates(options.strategies, 4)) >= 3
    assert len(list(ran.folder.rglob("comparison.json"))) == 3  # The last is from Python.


def test_transformer_comparison_ranks_by_loss_and_every_strategy_learns(ran: Ran) -> None:
    (path,) = ran.folder.glob("runs/*/comparison.json")
    content = json.loads(path.read_text())
    assert set(content["results"]) == {"one process", "DiLoCo", "local SGD", "allreduce"}
    assert content["ranking"][0]["name"] != "one process"
    for result in content["results"].values():
        assert all(run["final"] < 0.8 * math.log(128) for run in result["runs"])


def test_documented_budget_and_seed_defaults_match_the_command() -> None:
    options = parse([], "anabranch compare", "", CompareArguments)
    page = " ".join(read(PAGE).split())
    for option, default in (("--budget", options.budget), ("--seeds", options.seeds)):
        assert re.search(rf"`{option}`[^`]{{0,40}}?([Dd]efault:? {default}\b|\b{default} by default)", page), option


def test_simulate_commands_write_sweep_files(ran: Ran) -> None:
    result = ran.command_results("anabranch", "simulate")
    assert len(result) >= 5
    for item in result:
        options = parse_command(item.command[1:])
        assert isinstance(options, SimulateArguments)
        assert options.cluster in (*list_builtin_clusters(), "cluster.toml")
    assert len(list(ran.folder.glob("runs/*/sweep.json"))) == len(result)


def test_example_cluster_file_loads(tmp_path: Path) -> None:
    (text,) = texts(PAGE, "toml")
    (tmp_path / "cluster.toml").write_text(text)
    cluster = load_cluster(str(tmp_path / "cluster.toml"))
    assert (cluster.name, cluster.nodes.count, cluster.failures[0].rank) == ("ours", 16, 7)
    assert cluster.network.inside == load_cluster("ethernet-25g").network.inside
