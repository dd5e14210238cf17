"""Every candidate gets the same examples, budget and link, and the results say what was done."""

import dataclasses
import json
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.data import IterableDataset

import anabranch
from anabranch.cli.main import main
from anabranch.experiments.comparison import setup
from anabranch.simulation.cluster import load_cluster
from anabranch.simulation.cluster.toml import to_toml

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")]

X = torch.randn(203, 4, generator=torch.Generator().manual_seed(0))
CLASSES, VALUES = (X[:, 0] > 0).long(), X[:, :1] - X[:, 1:2]
QUICK: dict[str, Any] = {"seeds": 1, "budget": 1, "progress": False, "out": "out"}
REGRESSION: dict[str, Any] = {"model": lambda: nn.Linear(4, 1), "loss": mse_loss, "test": (X, VALUES), **QUICK}


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def read_results(folder: str = "out") -> dict[str, Any]:
    return json.loads(Path(folder, "comparison.json").read_text())


def get_first_runs(key: str) -> dict[str, Any]:
    return {name: result["runs"][0][key] for name, result in read_results()["results"].items()}


@pytest.mark.parametrize(
    "options", [{"workers": 3}, {"workers": 16}, {"workers": 3, "accumulate": 2}, {"workers": 4, "partition": "sorted"}]
)
def test_baseline_has_the_learning_curve_of_allreduce(options: dict) -> None:
    data = X[:192], CLASSES[:192]  # Equal minibatches make the two equal up to rounding.
    training = {"max_steps": 20, "eval_every": 3, "batch_size": 4, "dtype": "float64", "target_loss": 0.3}
    anabranch.compare(data, "allreduce", model=lambda: nn.Linear(4, 2), test=data, **training, **options, **QUICK)
    losses = get_first_runs("losss")
    assert losses["one process"] == pytest.approx(losses["allreduce"], rel=1e-9)


def test_baseline_reads_as_much_of_a_stream_as_all_workers() -> None:
    class Stream(IterableDataset):
        def __iter__(self):
            return iter(zip(X, VALUES, strict=True))

    options = {"validation": (X, VALUES), "steps_per_epoch": 3, "batch_size": 5, "epochs": 2}
    anabranch.compare(Stream(), "allreduce", **options, **REGRESSION)
    assert get_first_runs("trained_examples") == {"one process": 120, "allreduce": 120}


@pytest.mark.parametrize("length", [{"epochs": 2}, {"max_steps": 10}])
def test_client_sampling_trains_on_as_many_examples_as_one_process(length: dict) -> None:
    strategies = {"text": "fedavg --client-fraction 0.25", "object": anabranch.Averaging(every=2, client_fraction=0.4)}
    result = anabranch.compare((X[:200], VALUES[:200]), strategies, batch_size=10, **length, **REGRESSION)
    assert get_first_runs("trained_examples") == {"one process": 400, "text": 400, "object": 400}
    assert "text runs 4 times as many" in str(result)


def test_budget_that_whole_epochs_cannot_make_equal_is_reported() -> None:
    anabranch.compare((X[:200], VALUES[:200]), {"most": "fedavg --client-fraction 0.75"}, epochs=1, **REGRESSION)
    text = Path("out/comparison.md").read_text()
    assert "relative to one process: most 75%" in text
    assert "same number of examples" not in text


def write_large_sites() -> str:
    cluster = load_cluster("h100-sites")
    Path("sites.toml").write_text(
        to_toml(dataclasses.replace(cluster, nodes=dataclasses.replace(cluster.nodes, per_site=4)))
    )
    return "sites.toml"


@pytest.mark.sampled
@pytest.mark.parametrize("cluster", ["ethernet-1g", "laptop", "h100-sites", write_large_sites])
@pytest.mark.parametrize("workers", [3, 16])
def test_every_step_of_allreduce_pays_the_given_latency(cluster: Any, workers: int) -> None:
    link = {"cluster": cluster() if callable(cluster) else cluster, "bandwidth": "1Gbit/s", "latency": "500ms"}
    length = {"max_steps": 4, "batch_size": 2, "workers": workers}
    result = anabranch.compare(
        (X, VALUES), "allreduce", timing_only=True, **link, **length, **REGRESSION | {"out": None}
    )
    assert next(row.seconds for row in result.ranking if row.strategy == "allreduce") > 4 * 0.5
    assert "linked at 1 Gbit/s, latency 500 ms" in str(result)


def test_results_say_that_an_explicit_placement_leaves_the_link_unused() -> None:
    result = anabranch.compare((X, VALUES), "allreduce", latency="1s", tasks_per_node=4, epochs=1, **REGRESSION)
    for text in (str(result), Path("out/comparison.md").read_text()):
        assert "All 4 workers are on one node, so the network" in text


@pytest.mark.processes
def test_command_uses_the_link_and_the_examples_of_allreduce(capsys: pytest.CaptureFixture[str]) -> None:
    options = "--model mlp:64-10 --strategies allreduce --workers 2 --max-steps 4 --batch-size 10 --latency 500ms"
    rest = f"--cluster {write_large_sites()} --target-loss 2 --seeds 1 --budget 1 --out out"
    assert main(["compare", *options.split(), *rest.split()]) == 0
    assert get_first_runs("whole")["allreduce"] > 4 * 0.5
    assert get_first_runs("final")["one process"] == pytest.approx(get_first_runs("final")["allreduce"], rel=1e-5)
    assert "The 2 workers are on 2 sites" in capsys.readouterr().out


def test_table_gives_the_steps_to_the_target_and_the_period_that_took_effect() -> None:
    strategies = ["allreduce", "averaging", "diloco", "averaging --every 99", "post-local", "downpour --server ranks:1"]
    options = {"epochs": 1, "batch_size": 10, "target_loss": 100.0}
    result = anabranch.compare((X[:200], VALUES[:200]), strategies, **options, **REGRESSION)
    rows = {row.strategy: (row.steps_to_target, row.period) for row in result.ranking}
    assert [rows[name] for name in ("one process", *strategies)] == [(20, None), *((5, n) for n in (1, 5, 5, 5, 1, 1))]
    assert "averaging --every 99 does not complete a round" in str(result)
    assert "untrained model already meets the target" in result.answer
    assert max(map(len, result.table.splitlines())) <= 80


def test_untrained_loss_is_that_of_each_seed_and_the_default_target_is_below_it() -> None:
    anabranch.compare((X, VALUES), "allreduce", max_steps=2, batch_size=10, **REGRESSION | {"seeds": 2})
    expected = []
    for seed in range(2):
        torch.manual_seed(seed)
        expected.append(mse_loss(nn.Linear(4, 1)(X), VALUES).item())
    assert read_results()["untrained"] == pytest.approx(expected, rel=1e-5)
    assert read_results()["target_loss"] < sum(expected) / 2


def test_conclusion_says_when_training_only_makes_the_model_worse() -> None:
    result = anabranch.compare((X, -VALUES), "allreduce", epochs=2, **REGRESSION)
    assert result.answer.startswith("No candidate improved on the untrained model")
    assert all(row.seconds_to_target is None for row in result.ranking)


def test_basic_comparison_keeps_its_target_sampling_length_and_placement(monkeypatch) -> None:
    options = {"max_steps": 4, "batch_size": 5, "latency": "1s", "learning_rate": 0.1, **REGRESSION}
    strategies = ["allreduce", "fedavg --client-fraction 0.5"]
    import_module("anabranch.experiments.comparison.runner")  # Loaded later, it would keep the replacement below.
    with monkeypatch.context() as earlier:
        earlier.setattr(setup, "read_terms", lambda _: {"options": [], "defaults": "suited", "is_basic": True})
        anabranch.compare((X, VALUES), strategies, **options)
    anabranch.compare((X, VALUES), strategies, **options | {"seeds": 2})
    content = read_results()
    runs = {name: result["runs"] for name, result in content["results"].items()}
    assert content["terms"]["contenders"][0]["options"] == ["--accumulate", "4"]
    assert content["target_loss"] == max(run["final"] for run in runs["one process"])
    assert runs["one process"][1]["final"] != pytest.approx(runs["allreduce"][1]["final"], rel=1e-4)
    assert runs[strategies[1]][1]["updates"] == [4]
    assert runs["allreduce"][1]["whole"] < 1
