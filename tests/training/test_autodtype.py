"""`--dtype auto` decides by rates; only the rates themselves depend on the machine."""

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
def test_bfloat16_must_be_worth_it(rates: MatmulRates, choice: Precision) -> None:
    assert rates.choice == choice


def test_the_decision_is_said_with_its_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device, "measure_matmul_rates", lambda: MatmulRates(95.4, 202.8))
    said: list[str] = []
    with printing_status(said.append):
        assert resolve_cpu_precision("auto") == "bf16-mixed"
    assert said == ["dtype auto: bf16-mixed (matrix products: bfloat16 203, float32 95 GFLOP/s)"]
    assert len(said[0]) <= 80


@pytest.mark.parametrize("asked", ["float32", "bf16-mixed", "float64"])
def test_what_was_asked_for_is_not_measured(asked: Precision, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device, "measure_matmul_rates", lambda: 1 / 0)
    said: list[str] = []
    with printing_status(said.append):
        assert resolve_cpu_precision(asked) == asked
    assert said == []


def test_rates_are_the_flop_over_the_seconds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device, "median_seconds", lambda runs, budget: [0.002, 0.001])
    rates = measure_matmul_rates()
    assert (rates.float32, rates.bfloat16) == pytest.approx((49.0, 98.0))  # 2 · 125 · 784 · 500 FLOP


def test_this_machine_has_rates() -> None:
    rates = measure_matmul_rates()
    assert min(rates.float32, rates.bfloat16) > 0
    assert rates.choice in ("float32", "bf16-mixed")


def test_options_have_a_precision_once_it_is_decided() -> None:
    assert TrainingOptions(dtype="float64").precision == "float64"
    with pytest.raises(ValueError, match="dtype is still auto"):
        _ = TrainingOptions(dtype="auto").precision
