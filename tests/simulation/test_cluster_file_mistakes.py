"""Messages for cluster files whose bandwidth or latency has the wrong unit."""

import math
from pathlib import Path

import pytest

from anabranch.cli.main import main
from anabranch.errors import UsageError
from anabranch.simulation.cluster import Link, load_cluster
from anabranch.simulation.cluster.toml import list_builtin_clusters
from anabranch.simulation.cluster.units import describe_implausible_values, describe_links, format_bandwidth


def write_cluster(folder: Path, options: str, link: str = "between") -> str:
    path = folder / "custom.toml"
    path.write_text(f'based_on = "ethernet-1g"\n[network.{link}]\n{options}\n', encoding="utf-8")
    return str(path)


def run_sweep(folder: Path, capsys: pytest.CaptureFixture[str], *options: str) -> str:
    """Run a small timing-only sweep, and return its output without line breaks."""
    arguments = ["--model", "mlp:64-10", "--data", "digits", "--epochs", "1", "--timing-only", "--trace", "0"]
    assert main(["simulate", *arguments, *options, "--out", str(folder / "sweep")]) == 0
    captured = capsys.readouterr()
    return " ".join((captured.out + captured.err).split())


@pytest.mark.parametrize(
    ("key", "text", "number"),
    [
        ("bandwidth", "10Gbit/s", "1.25e9"),
        ("bandwidth", "10 Gbps", "1.25e9"),
        ("bandwidth", "100 Mb/s", "1.25e7"),
        ("bandwidth", "117 MB/s", "1.17e8"),
        ("bandwidth", "2 KiB/s", "2048"),
        ("bandwidth", "500 bytes/s", "500"),
        ("bandwidth", "1e9", "1e9"),
        ("latency", "50us", "5e-5"),
        ("latency", "50 µs", "5e-5"),
        ("latency", "10 ms", "0.01"),
        ("latency", "700ns", "7e-7"),
    ],
)
def test_value_with_a_unit_equals_the_plain_number(key: str, text: str, number: str, tmp_path: Path) -> None:
    cluster = load_cluster(write_cluster(tmp_path, f'{key} = "{text}"'))
    assert getattr(cluster.network.between, key) == float(number)


@pytest.mark.parametrize(("key", "text"), [("bandwidth", "fast"), ("bandwidth", "10G"), ("latency", "3 hops")])
def test_error_for_a_value_with_an_unclear_unit_shows_a_valid_example(key: str, text: str, tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=rf"\[network.inside\].*{key} must be a number of .* as in .*'{text}'"):
        load_cluster(write_cluster(tmp_path, f'{key} = "{text}"', "inside"))


def test_sweep_warns_about_implausible_bandwidth_and_latency_and_states_their_units(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = write_cluster(tmp_path, "bandwidth = 10\nlatency = 50")
    output = run_sweep(tmp_path, capsys, "--cluster", cluster, "--workers", "1,2", "--tasks-per-node", "1")
    assert output.count("Link between nodes: 10 B/s, latency 50.0 s") == 1
    assert "10 B/s in [network.between] is unusually low. The unit is bytes per second" in output
    assert "50.0 s in [network.between] is unusually high. The unit is seconds" in output
    assert "within a node" not in output


@pytest.mark.parametrize(
    ("workers", "line"),
    [
        ("1", "No link is used"),
        ("2", "Link within a node: 5 GB/s, latency 700 ns"),
        ("4", "Link between nodes: 117 MB/s, latency 30.0 µs; within a node: 5 GB/s, 700 ns"),
    ],
)
def test_sweep_prints_the_network_links_that_it_uses(
    workers: str, line: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    output = run_sweep(tmp_path, capsys, "--cluster", "ethernet-1g", "--workers", workers, "--tasks-per-node", "2")
    assert line in output
    assert "unusually" not in output


@pytest.mark.parametrize("name", list_builtin_clusters())
def test_builtin_network_links_have_plausible_values_and_one_line_descriptions(name: str) -> None:
    network = load_cluster(name).network
    links = {key: link for key, link in (("between", network.between), ("inside", network.inside)) if link}
    assert describe_implausible_values(links) == []
    assert len(describe_links(links)) <= 80


def test_zero_latency_and_unlimited_bandwidth_are_not_flagged_as_implausible() -> None:
    assert format_bandwidth(math.inf) == "unlimited"
    assert describe_implausible_values({"inside": Link(0.0, math.inf)}) == []
