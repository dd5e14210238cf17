"""Throughput metrics relative to the matmul-only speed limit, from fixed timings."""

from dataclasses import replace

import pytest
import torch
from torch import nn

from anabranch.data import Dataset, Examples
from anabranch.models import DBN, mlp
from anabranch.objectives import Precision
from anabranch.training import roofline
from anabranch.training.config.schema import Config, FineTuningOptions, ModelOptions, ParallelOptions, TrainingOptions
from anabranch.training.resolve import resolve
from anabranch.training.roofline import (
    Matmuls,
    StepWork,
    contrastive_divergence_matmuls,
    denoising_matmuls,
    get_work_by_task,
    mlp_matmuls,
    with_speeds,
)
from anabranch.training.run import NO_OBJECTS, ResolvedRun, UserObjects

WORK = StepWork(contrastive_divergence_matmuls(784, 500, 1), batch=125, processes=1)


@pytest.fixture(autouse=True)
def measured(monkeypatch: pytest.MonkeyPatch) -> list[tuple[Matmuls, int, Precision]]:
    """Make every matmul step take 5 ms, and record the measurements requested."""
    calls = []

    def step_seconds(matmuls: Matmuls, batch: int, precision: Precision) -> float:
        calls.append((matmuls, batch, precision))
        return 0.005

    monkeypatch.setattr(roofline, "time_matmuls", step_seconds)
    return calls


def test_efficiency_is_training_throughput_divided_by_pure_matmul_throughput(
    measured: list[tuple[Matmuls, int, Precision]],
) -> None:
    assert roofline.compute_speed_metrics(100_000, 5.0, WORK, "bf16-mixed") == {
        "samples_per_second": 20_000.0,
        "gflop_per_second": 78.4,  # 20,000 times five products of 2 · 784 · 500
        "limit_samples_per_second": 25_000.0,  # 125 in 5 ms
        "fraction_of_limit": 0.8,
    }
    assert measured == [(WORK.matmuls, 125, "bf16-mixed")]


def test_peak_throughput_scales_with_the_number_of_processes() -> None:
    result = roofline.compute_speed_metrics(100_000, 2.5, replace(WORK, processes=4), "float32")
    assert (result["limit_samples_per_second"], result["fraction_of_limit"]) == (100_000.0, 0.4)


def test_peak_throughput_is_not_measured_for_short_runs(measured: list[tuple[Matmuls, int, Precision]]) -> None:
    result = roofline.compute_speed_metrics(5000, 0.5, WORK, "float32")
    assert (result["samples_per_second"], result["gflop_per_second"]) == (10_000.0, 39.2)
    assert result["limit_samples_per_second"] is result["fraction_of_limit"] is None
    assert measured == []


def test_training_with_unknown_flops_reports_only_samples_per_second(
    measured: list[tuple[Matmuls, int, Precision]],
) -> None:
    tasks = with_speeds([{"task": "training", "examples": 300, "seconds": 3.0}], {}, "float32")
    assert tasks == [
        {
            "task": "training",
            "examples": 300,
            "seconds": 3.0,
            "samples_per_second": 100.0,
            "gflop_per_second": None,
            "limit_samples_per_second": None,
            "fraction_of_limit": None,
        }
    ]
    assert measured == []


def test_training_with_zero_duration_has_no_speed_metrics() -> None:
    assert set(roofline.compute_speed_metrics(0, 0.0, WORK, "float32").values()) == {None}


def run(
    model: str,
    examples: int = 2000,
    *,
    backend: str = "simulated",
    finetune_workers: str = "all",
    gibbs_steps: int = 1,
    pretraining: str = "contrastive",
    user_objects: UserObjects = NO_OBJECTS,
) -> ResolvedRun:
    rows = Examples(torch.zeros(examples, 8), torch.arange(examples) % 3)
    config = Config(
        model=ModelOptions(model=model),
        parallel=ParallelOptions(workers=4, world=backend, threads=1),  # type: ignore[arg-type]
        training=TrainingOptions(batch_size=125, gibbs_steps=gibbs_steps, pretraining=pretraining),  # type: ignore[arg-type]
        finetuning=FineTuningOptions(finetune_batch_size=50, finetune_workers=finetune_workers),  # type: ignore[arg-type]
    )
    return resolve(config, Dataset("zeros", rows, rows, classes=3), 1, user_objects)


def test_dbn_matmul_counts_are_listed_for_each_layer_and_for_fine_tuning() -> None:
    dbn = DBN([8, 6, 5])
    assert get_work_by_task(run("dbn:8-6-5", gibbs_steps=2), dbn, dbn.classifier(3, dropout=0.5)) == {
        "layer 1 (8-6)": StepWork(contrastive_divergence_matmuls(8, 6, 2), 125, 1),
        "layer 2 (6-5)": StepWork(contrastive_divergence_matmuls(6, 5, 2), 125, 1),
        "fine-tuning": StepWork(mlp_matmuls([8, 6, 5, 3]), 50, 1),
    }
    assert list(get_work_by_task(run("dbn:8-6-5"), dbn, None)) == ["layer 1 (8-6)", "layer 2 (6-5)"]
    autoencoders = get_work_by_task(run("dbn:8-6-5", pretraining="denoising"), dbn, None)
    assert [work.matmuls for work in autoencoders.values()] == [denoising_matmuls(8, 6), denoising_matmuls(6, 5)]


def test_flop_estimate_uses_the_process_count_of_each_training_phase() -> None:
    dbn = DBN([8, 6])
    network = dbn.classifier(3)
    result = get_work_by_task(run("dbn:8-6", backend="mpi"), dbn, network)
    assert {name: work.processes for name, work in result.items()} == {"layer 1 (8-6)": 4, "fine-tuning": 4}
    result = get_work_by_task(run("dbn:8-6", backend="mpi", finetune_workers="one"), dbn, network)
    assert {name: work.processes for name, work in result.items()} == {"layer 1 (8-6)": 4, "fine-tuning": 1}


def test_mlp_flop_estimate_uses_the_actual_mean_batch_size() -> None:
    result = get_work_by_task(run("mlp:8-6-3", examples=1200), mlp([8, 6, 3]), None)
    assert result == {"training": StepWork(mlp_matmuls([8, 6, 3]), 100, 1)}  # 300 on each worker, in 3 steps


def test_custom_module_has_no_flop_estimate() -> None:
    network = nn.Sequential(nn.Linear(8, 3))
    assert get_work_by_task(run("mine:net", user_objects=UserObjects(lambda *_: network)), network, network) == {}
