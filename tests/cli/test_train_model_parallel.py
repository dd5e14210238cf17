"""End-to-end tests of training with model parallelism."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from cli_helpers import summary, train, write_data

import anabranch
from anabranch.cli.main import main
from anabranch.errors import UsageError

Captured = pytest.CaptureFixture[str]
ASYNCHRONOUS = {
    "downpour": ["--strategy", "downpour", "--workers", "1"],
    "easgd": ["--strategy", "easgd", "--every", "2", "--workers", "1"],
    "sandblaster": ["--strategy", "sandblaster", "--portion", "8", "--workers", "2"],
    "balanced": ["--strategy", "allreduce", "--balance", "--workers", "2"],
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ASYNCHRONOUS)
def test_model_parallelism_does_not_change_results_of_asynchronous_strategies(name: str, tmp_path: Path) -> None:
    """Each case is independent of scheduling: it has one worker, or the order of its workers does not matter."""
    data = write_data(tmp_path)
    options = ["--model", "mlp:16-8-6-3", *ASYNCHRONOUS[name]]
    served = [] if name == "balanced" else ["--server", "ranks:1"]
    assert train(data, tmp_path / "whole", *options, *served) == 0
    assert train(data, tmp_path / "split", *options, "--model-parallel", "2") == 0
    whole, split = summary(tmp_path / "whole"), summary(tmp_path / "split")
    assert split["tasks"][0]["error"] == pytest.approx(whole["tasks"][0]["error"], rel=1e-3)
    assert split["test_error"] == whole["test_error"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--model-parallel", "0"], "--model-parallel must be 1 or more, not 0."),
        (["--parallelism", "pipeline"], "--parallelism pipeline requires model parallelism. Add --model-parallel 2."),
        (["--model-parallel", "2", "--microbatches", "4"], "--microbatches 4 requires pipeline parallelism"),
        (["--recompute", "--model", "dbn:16-8"], "--recompute does not apply to a DBN"),
        (["--parallelism", "fsdp", "--model", "dbn:16-8"], "A DBN supports only tensor parallelism"),
        (["--parallelism", "fsdp", "--strategy", "downpour"], "requires workers that take their steps together"),
        (["--parallelism", "fsdp", "--microbatches", "2"], "--microbatches 2 requires pipeline parallelism"),
        (
            ["--model-parallel", "2", "--parallelism", "pipeline", "--recompute"],
            "and --microbatches 8, or remove --recompute.",
        ),
        (["--model-parallel", "2", "--strategy", "downpour", "--server", "window"], "Use --server ranks:1."),
        (["--model-parallel", "2", "--strategy", "hogwild"], "--strategy hogwild needs workers in shared memory"),
        (
            ["--model-parallel", "4", "--parallelism", "pipeline"],
            "the network has only 2. Add layers, or use --model-parallel 2",
        ),
        (
            ["--model-parallel", "2", "--model", "dbn:16-8", "--parallelism", "pipeline"],
            "A DBN supports only tensor parallelism",
        ),
        (
            ["--model-parallel", "3", "--model", "dbn:16-8"],
            "dbn:16-8 is too narrow for 3 ranks: each rank needs at least 4",
        ),
    ],
)
def test_invalid_model_parallel_options_give_usage_errors(
    options: list[str], message: str, tmp_path: Path, capsys: Captured
) -> None:
    data = write_data(tmp_path)
    assert main(["train", "--data", data, "--model", "mlp:16-8-3", *options, "--out", str(tmp_path / "run")]) == 2
    assert message in capsys.readouterr().err


def test_fit_with_model_parallelism_matches_unsharded_module() -> None:
    import torch
    from torch import nn

    rng = np.random.default_rng(0)
    x, y = rng.random((60, 6), dtype=np.float32), np.arange(60) % 3

    def trained(split: int) -> torch.Tensor:
        torch.manual_seed(0)
        module = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))
        result = anabranch.fit(module, (x, y), epochs=2, model_parallel=split, strategy="allreduce", progress=False)
        assert result.model is module
        return torch.cat([parameter.detach().reshape(-1) for parameter in module.parameters()])

    torch.testing.assert_close(trained(2), trained(1), atol=1e-6, rtol=1e-4)


@pytest.mark.parametrize("options", [{"model_parallel": 2, "strategy": "allreduce"}, {"strategy": "admm"}])
def test_model_parallelism_rejects_a_loss_that_reads_parameters_directly(options: dict[str, Any]) -> None:
    """The gradient of a penalty on the original weights would not reach the shards."""
    from functools import partial

    import torch
    from torch import nn

    def penalized_loss(module: nn.Module, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return nn.functional.cross_entropy(outputs, targets) + sum(p.square().sum() for p in module.parameters())

    module = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))
    data = np.zeros((60, 6), dtype=np.float32), np.arange(60) % 3
    with pytest.raises(
        UsageError, match="uses the parameters of Sequential directly, but each rank holds only a shard"
    ):
        anabranch.fit(module, data, loss=partial(penalized_loss, module), epochs=1, **options)


@pytest.mark.slow
@pytest.mark.parametrize("served", [False, True])
def test_pipeline_batch_norm_statistics_match_unsharded_training(served: bool) -> None:
    """Both pipeline stages have running statistics, and a parameter server sees no examples."""
    import torch
    from torch import nn

    from anabranch.strategies import Hosting

    rng = np.random.default_rng(0)
    x, y = rng.random((60, 6), dtype=np.float32), np.arange(60) % 3
    strategy = anabranch.Downpour(anabranch.Rule("sgd", 0.05), hosting=Hosting("ranks", 1)) if served else "allreduce"

    def trained(**parallel_options: Any) -> dict[str, torch.Tensor]:
        torch.manual_seed(0)
        below = nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Tanh()
        module = nn.Sequential(*below, nn.Linear(8, 7), nn.BatchNorm1d(7), nn.Linear(7, 3))
        keep = {} if served else {"keep": "best", "batch_size": 6}
        workers = 1 if served else 2
        anabranch.fit(
            module, (x, y), strategy=strategy, workers=workers, epochs=2, progress=False, **keep, **parallel_options
        )
        return module.state_dict()

    torch.testing.assert_close(trained(model_parallel=2, parallelism="pipeline"), trained(), atol=1e-5, rtol=1e-4)


def test_single_example_microbatches_are_rejected_with_batch_norm() -> None:
    from torch import nn

    module = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Linear(8, 3))
    data = np.zeros((60, 6), dtype=np.float32), np.arange(60) % 3
    with pytest.raises(UsageError, match=r"Some batches would have only one example.*use batch_size 8\."):
        anabranch.fit(
            module, data, strategy="allreduce", model_parallel=2, parallelism="pipeline", microbatches=4, batch_size=6
        )


@pytest.mark.slow
def test_model_parallel_mlp_and_dbn_match_unsharded_in_float64(tmp_path: Path) -> None:
    data = write_data(tmp_path)
    for name, model in {"network": ["--model", "mlp:16-8-6-3"], "dbn": []}.items():
        results = []
        for ranks in ("1", "2"):
            out = tmp_path / f"{name} {ranks}"
            assert (
                train(data, out, *model, "--strategy", "allreduce", "--dtype", "float64", "--model-parallel", ranks)
                == 0
            )
            results.append(summary(out)["tasks"][-1]["error"])
        assert results[1] == pytest.approx(results[0], rel=1e-6)


@pytest.mark.slow
def test_timing_only_mode_matches_full_simulation_time_with_model_parallelism(tmp_path: Path) -> None:
    """The times differ slightly, because only a full run synchronizes its ranks before a task."""
    data = write_data(tmp_path)
    seconds = []
    for name, more in {"full": [], "timed": ["--timing-only"]}.items():
        command = ["simulate", "--data", data, "--model", "mlp:16-8-6-3", "--strategy", "allreduce", "--workers", "2"]
        command += ["--model-parallel", "2", "--epochs", "2", "--threads", "1", "--cluster", "ethernet-1g"]
        assert main([*command, *more, "--out", str(tmp_path / name)]) == 0
        seconds.append(json.loads((tmp_path / name / "sweep.json").read_text())[0]["tasks"][0]["virtual_seconds"])
    assert seconds[0] == pytest.approx(seconds[1], rel=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("part", [0, 1])
def test_only_asynchronous_training_survives_a_failed_model_parallel_rank(
    part: int, tmp_path: Path, capsys: Captured
) -> None:
    """There are one server and three workers with two ranks each, and a rank of the last worker fails."""
    data, cluster = write_data(tmp_path), tmp_path / "cluster.toml"
    failure = f'[[failures]]\nkind = "die"\nrank = {6 + part}\nat = 0.002\n'
    cluster.write_text(f'based_on = "ethernet-1g"\n{failure}')
    command = ["simulate", "--data", data, "--model", "mlp:16-8-6-3", "--workers", "3", "--model-parallel", "2"]
    command += ["--epochs", "9", "--batch-size", "4", "--threads", "1", "--cluster", str(cluster), "--trace", "0"]
    assert main([*command, "--strategy", "downpour", "--server", "ranks:1", "--out", str(tmp_path / "served")]) == 0
    task = summary(tmp_path / "served" / "workers-3")["tasks"][0]
    assert task["traffic"]["dead_workers"] == [2]
    assert task["epochs"] == 9
    capsys.readouterr()
    # A synchronous run has no server, so the last worker has ranks 4 and 5.
    cluster.write_text(cluster.read_text().replace("rank = 6", "rank = 4").replace("rank = 7", "rank = 5"))
    assert main([*command, "--strategy", "allreduce", "--out", str(tmp_path / "synchronous")]) == 0
    outcome = json.loads((tmp_path / "synchronous" / "sweep.json").read_text())[0]["outcome"]
    assert f"rank {4 + part} (part of worker 2) was lost" in outcome
    # The failure of a server rank ends the run.
    cluster.write_text(f'based_on = "ethernet-1g"\n[[failures]]\nkind = "die"\nrank = {part}\nat = 0.002\n')
    assert main([*command, "--strategy", "downpour", "--server", "ranks:1", "--out", str(tmp_path / "alone")]) == 0
    outcome = json.loads((tmp_path / "alone" / "sweep.json").read_text())[0]["outcome"]
    assert f"rank {part} (part of server 0) was lost" in outcome
