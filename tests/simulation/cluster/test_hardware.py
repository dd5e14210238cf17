"""GPUs, sites, threads and units in clusters, and the options that change a cluster."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch

import anabranch
from anabranch.cli.main import main
from anabranch.errors import UsageError
from anabranch.simulation.cluster import Link, Placement, customize_cluster, get_accelerator, load_cluster, to_toml
from anabranch.simulation.cluster.customize import get_outermost_link
from anabranch.simulation.cluster.speeds import get_worker_speeds
from anabranch.training.config.arguments import SimulateArguments, parse


def load_text(folder: Path, text: str) -> Any:
    (folder / "custom.toml").write_text(text)
    return load_cluster(str(folder / "custom.toml"))


def time_fit(cluster: str, **options: Any) -> float:
    options = {"strategy": "allreduce", "max_steps": 2, "batch_size": 16, "progress": False} | options
    seconds = anabranch.fit("mlp:64-512-10", "digits", cluster=cluster, **options).virtual_seconds
    assert seconds is not None
    return seconds


@pytest.mark.parametrize(
    ("name", "found"),
    [
        ("V100 SXM2 16 GB", "V100 SXM 16 GB"),
        ("Tesla V100-PCIE-32GB", "V100 PCIe 32 GB"),
        ("NVIDIA A100-SXM4-40GB", "A100 SXM 40 GB"),
        ("NVIDIA H100 80GB HBM3", "H100 SXM 80 GB"),
        ("a10", "A10 24 GB"),
        ("GeForce RTX4090", "RTX 4090 24 GB"),
    ],
)
def test_accelerator_is_found_by_common_spellings(name: str, found: str) -> None:
    assert get_accelerator(name).name == found


def test_missing_dtype_falls_back_except_for_float64() -> None:
    gpu = get_accelerator("T4")
    assert (gpu.get_peak_rate(torch.bfloat16), gpu.get_peak_rate("tf32")) == pytest.approx((65e12, 8.1e12))
    with pytest.raises(UsageError, match="no rate for float64"):
        gpu.get_peak_rate("float64")


def test_file_changes_an_inherited_gpu_with_units_and_round_trips(tmp_path: Path) -> None:
    cluster = load_text(tmp_path, 'based_on = "h100-sites"\n[nodes.accelerator]\nmemory = "94GB"\nfp8 = "1.5 PFLOP/s"')
    gpu = cluster.nodes.accelerator
    assert (gpu.memory, gpu.fp8, gpu.bfloat16) == (94e9, 1.5e15, 989e12)
    assert load_text(tmp_path, to_toml(cluster)) == cluster


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('[nodes]\naccelerator = "Z9"', "Z9"),
        ("[nodes]\naccelerators = 8", "no type"),
        ('[nodes]\naccelerator = "T4"', "GPUs per node"),
        ("[nodes]\nper_site = 2", "between_sites"),
        ("[nodes]\nthreads = 17", "17 threads on 16 cores"),
        ('[nodes]\nmemory_bandwidth = "80GB"', "bytes per second"),
    ],
)
def test_incomplete_hardware_is_rejected(text: str, message: str, tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=message):
        load_text(tmp_path, f'based_on = "ethernet-1g"\n{text}')


@pytest.mark.parametrize("name", ["ethernet-1g", "h100", "h100-sites", "laptop"])
def test_bandwidth_is_that_of_a_whole_node_or_site(name: str) -> None:
    cluster = customize_cluster(name, bandwidth="10Gbit/s", latency="50ms")
    assert get_outermost_link(cluster) == Link(0.05, 1.25e9)
    if name == "h100-sites":
        assert cluster.network.between == load_cluster(name).network.between


@pytest.mark.parametrize(
    ("name", "changes", "used"),
    [("h100", {}, 2), ("h100", {"nodes": 4}, 4), ("ethernet-1g", {}, 1), ("ethernet-1g", {"threads_per_worker": 4}, 4)],
)
def test_placement_follows_gpus_threads_and_nodes(name: str, changes: dict[str, Any], used: int) -> None:
    assert Placement(customize_cluster(name, **changes).nodes, 16).nodes_used == used


def test_gpu_speed_depends_on_the_precision_and_stays_below_the_peak() -> None:
    (half,), (full,) = (get_worker_speeds(load_cluster("a100"), each) for each in ("bf16-mixed", "float32"))
    assert 156e12 < half.flop_per_second < 312e12
    assert half.flop_per_second == pytest.approx(16 * full.flop_per_second)


def test_only_simulated_threads_speed_up_a_worker() -> None:
    one = time_fit("ethernet-1g", threads=1)
    assert time_fit("ethernet-1g", threads=2) == one
    assert one / 4 < time_fit("ethernet-1g", threads_per_worker=4) < 0.8 * one


@pytest.mark.slow
@pytest.mark.parametrize("workers", [3, 16])
def test_fit_on_gpus_is_slowed_by_the_link_between_sites(workers: int) -> None:
    near, far = (time_fit("h100-sites", workers=workers, nodes=3, latency=each) for each in ("1ms", 0.1))
    assert far > near + 0.2


def test_cluster_options_need_a_cluster() -> None:
    with pytest.raises(UsageError, match="bandwidth describes a simulated cluster"):
        anabranch.fit("mlp", "digits", bandwidth="1Gbit/s")


@pytest.mark.slow
def test_simulate_and_compare_apply_the_options(tmp_path: Path) -> None:
    options = "--model mlp:64-10 --epochs 1 --timing-only --trace 0 --cluster a100 --nodes 2 --latency 1s --workers 1,2"
    assert main(["simulate", *options.split(), "--strategy", "allreduce", "--out", str(tmp_path)]) == 0
    one, two = json.loads((tmp_path / "sweep.json").read_text())
    assert (two["nodes"], one["virtual_seconds"] < 0.1, two["virtual_seconds"] > 1) == (2, True, True)
    shared = {"model": "mlp:64-10", "epochs": 1, "timing_only": True, "cluster": "a100", "nodes": 2}
    fast, slow = (anabranch.compare("digits", "allreduce", bandwidth=each, **shared) for each in ("1Gbit/s", 1e4))
    assert fast.table != slow.table


def test_strategy_keeps_its_own_latency_flag(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "delayed_strategy.py").write_text(
        "from dataclasses import dataclass\nfrom anabranch.strategies import Averaging\n"
        "@dataclass(frozen=True)\nclass Delayed(Averaging):\n    latency: int = 1\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    options = parse(["--strategy", "delayed_strategy:Delayed", "--latency", "3"], "simulate", "", SimulateArguments)
    assert (options.latency, dict(options.parallel.custom_options or ())) == (None, {"latency": 3})
