"""Throughput metrics relative to the processor's peak, from fixed timings."""

from dataclasses import replace

import pytest
import torch
from torch import nn

from anabranch.api.report.sections import build_task_table
from anabranch.data import Dataset, Examples
from anabranch.kernels.products.counter import record_multiply_adds
from anabranch.models import DBN, mlp
from anabranch.objectives import Precision
from anabranch.objectives.numerics import Numerics
from anabranch.training import roofline
from anabranch.training.config.schema import Config, FineTuningOptions, ModelOptions, ParallelOptions, TrainingOptions
from anabranch.training.resolve import resolve
from anabranch.training.roofline import (
    StepWork,
    contrastive_divergence_matmuls,
    denoising_matmuls,
    get_work_by_task,
    mlp_matmuls,
    trace_matmuls,
    with_speeds,
)
from anabranch.training.run import NO_OBJECTS, ResolvedRun, UserObjects
from anabranch.training.work_meter import MeasuredWork, WorkMeter

WORK = StepWork(contrastive_divergence_matmuls(784, 500, 1), batch=125, processes=1)


@pytest.fixture(autouse=True)
def measured(monkeypatch: pytest.MonkeyPatch) -> list[tuple[Precision, int]]:
    """Make the peak 98 GFLOP/s, and record the measurements requested."""
    calls = []

    def measure_peak(precision: Precision, threads: int) -> float:
        calls.append((precision, threads))
        return 98.0

    monkeypatch.setattr(roofline, "measure_peak_gflops", measure_peak)
    return calls


def speeds(span: MeasuredWork, work: StepWork | None = WORK, backend: str = "plain") -> dict:
    task = {"task": "training", "examples": span.examples, "seconds": span.seconds}
    numerics = Numerics("bf16-mixed", matmul=backend)
    (result,) = with_speeds([task], {"training": work} if work else {}, {"training": span}, numerics)
    return {key: value for key, value in result.items() if key not in task}


def test_fraction_of_the_peak_counts_only_executed_operations(measured: list[tuple[Precision, int]]) -> None:
    assert speeds(MeasuredWork(200_000, 5.0, 0.5), backend="tiled") == {
        "samples_per_second": 40_000.0,
        "gflop_per_second": 156.8,  # 40,000 times five products of 2 · 784 · 500
        "executed_gflop_per_second": 78.4,
        "peak_gflop_per_second": 98.0,
        "limit_samples_per_second": 50_000.0,
        "fraction_of_limit": 0.8,
    }
    assert measured == [("bf16-mixed", torch.get_num_threads())]


@pytest.mark.parametrize(
    ("backend", "tiled_fraction", "products"),
    [("torch", None, 5), ("tiled,torch,torch", 0.25, 3.5), ("torch,tiled,torch", 0.25, 4.25), ("tiled", None, None)],
)
def test_only_tiled_matmuls_skip_operations(backend: str, tiled_fraction: float | None, products: float | None) -> None:
    assert WORK.count_executed_flop(backend, tiled_fraction) == (products and products * 2 * 784 * 500)


def test_negative_phase_is_counted_for_the_persistent_chains_and_not_the_batch() -> None:
    work = StepWork(contrastive_divergence_matmuls(10, 5, 2, persistent=True), batch=100, processes=1, chains=10)
    assert work.count_executed_flop() == 100 * (3 + 5 / 10)
    assert replace(work, reconstructs=False).count_executed_flop() == 100 * (2 + 5 / 10)


def test_zero_padding_of_a_convolution_is_not_counted_as_executed() -> None:
    matmuls = trace_matmuls(nn.Sequential(nn.Unflatten(1, (1, 2, 2)), nn.Conv2d(1, 1, 3, padding=1)), 4)
    assert StepWork(matmuls, 1, 1).count_executed_flop() == pytest.approx(matmuls.flop * 4 / 9)


def test_peak_throughput_scales_with_the_number_of_processes() -> None:
    result = speeds(MeasuredWork(100_000, 2.5), replace(WORK, processes=4))
    assert (result["limit_samples_per_second"], result["fraction_of_limit"]) == (100_000.0, 0.4)


def test_peak_throughput_is_not_measured_for_short_runs(measured: list[tuple[Precision, int]]) -> None:
    result = speeds(MeasuredWork(5000, 0.5))
    assert (result["samples_per_second"], result["gflop_per_second"]) == (10_000.0, 39.2)
    assert result["limit_samples_per_second"] is result["fraction_of_limit"] is None
    assert measured == []


def test_training_with_unknown_flops_reports_only_samples_per_second(measured: list[tuple[Precision, int]]) -> None:
    result = speeds(MeasuredWork(300, 3.0), work=None)
    assert {key: value for key, value in result.items() if value is not None} == {"samples_per_second": 100.0}
    assert measured == []


def test_training_with_zero_duration_has_no_speed_metrics() -> None:
    assert set(speeds(MeasuredWork(0, 0.0)).values()) == {None}


def test_work_before_a_resume_is_not_compared_with_the_peak() -> None:
    meter = WorkMeter()
    meter.begin(resumed=True)
    record_multiply_adds(100, 100)
    meter.record("training", 5000, 2.0)
    assert meter.by_task == {}
    record_multiply_adds(25, 100)
    meter.record("training", 6000, 5.0)
    assert meter.by_task == {"training": MeasuredWork(1000, 3.0, 0.25)}


def test_report_does_not_call_the_ratio_in_an_old_summary_a_share_of_the_peak() -> None:
    task = {"task": "training", "epochs": 1, "quantity": "loss", "error": 1.0, "seconds": 5.0}
    old = task | {"samples_per_second": 40_000.0, "gflop_per_second": 156.8, "fraction_of_limit": 1.65}
    new = task | speeds(MeasuredWork(200_000, 5.0, 0.5), backend="tiled")
    old_table, new_table = build_task_table([old]), build_task_table([new])
    assert (old_table.heads[-1], old_table.rows[0][-1]) == ("speed relative to dense matmuls", "165%")
    assert new_table.heads[-2:] == ("executed GFLOP/s", "share of processor's peak")
    assert new_table.rows[0][-2] == "78.4"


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
        parallel=ParallelOptions(workers=4, backend=backend, threads=1),  # type: ignore[arg-type]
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
