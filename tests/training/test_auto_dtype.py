"""`--dtype auto` chooses the precision from measured matmul rates."""

import pytest

from anabranch.objectives import Precision
from anabranch.training import device
from anabranch.training.config.schema import TrainingOptions
from anabranch.training.device import MatmulRates, measure_matmul_rates, resolve_cpu_precision
from anabranch.utils.status import printing_status


@pytest.mark.parametrize(
    ("rates", "choice"),
    [
        (MatmulRates(float32=95.0, bfloat16=203.0), "bf16-mixed"),
        (MatmulRates(float32=100.0, bfloat16=130.0), "bf16-mixed"),
        (MatmulRates(float32=100.0, bfloat16=129.0), "float32"),
        (MatmulRates(float32=73.0, bfloat16=2.7), "float32"),
    ],
)
def test_auto_dtype_picks_bfloat16_only_if_30_percent_faster(rates: MatmulRates, choice: Precision) -> None:
    assert rates.choice == choice


def test_auto_dtype_logs_its_choice_and_the_measured_rates(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device, "measure_matmul_rates", lambda: MatmulRates(95.4, 202.8))
    lines: list[str] = []
    with printing_status(lines.append):
        assert resolve_cpu_precision("auto") == "bf16-mixed"
    assert lines == ["dtype auto: bf16-mixed (matmul: bfloat16 203, float32 95 GFLOP/s)"]
    assert len(lines[0]) <= 80


@pytest.mark.parametrize("requested", ["float32", "bf16-mixed", "float64"])
def test_explicit_dtype_skips_the_matmul_speed_benchmark(requested: Precision, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device, "measure_matmul_rates", lambda: 1 / 0)
    lines: list[str] = []
    with printing_status(lines.append):
        assert resolve_cpu_precision(requested) == requested
    assert lines == []


def test_measured_matmul_throughput_is_flop_count_divided_by_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device, "median_seconds", lambda runs, budget: [0.002, 0.001])
    rates = measure_matmul_rates()
    assert (rates.float32, rates.bfloat16) == pytest.approx((49.0, 98.0))  # 2 · 125 · 784 · 500 FLOP


def test_measured_matmul_rates_are_positive() -> None:
    rates = measure_matmul_rates()
    assert min(rates.float32, rates.bfloat16) > 0
    assert rates.choice in ("float32", "bf16-mixed")


def test_precision_property_raises_while_dtype_is_auto() -> None:
    assert TrainingOptions(dtype="float64").precision == "float64"
    with pytest.raises(ValueError, match="dtype is still 'auto'"):
        _ = TrainingOptions(dtype="auto").precision
