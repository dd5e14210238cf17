"""Rank 0's automatic choices must not slow down a rank with an older processor."""

import pytest

from anabranch.comm.simulated import SimulatedWorld
from anabranch.kernels import machine
from anabranch.training import setup
from anabranch.training.config.schema import Config
from anabranch.training.device import MatmulRates


@pytest.mark.parametrize(
    ("fma", "chosen", "expected"),
    [
        ([True, True], "tiled", "tiled"),
        ([True, False], "tiled,torch,tiled", "torch"),
        ([True, False], "tiled,onednn,tiled", "torch,onednn,torch"),
    ],
)
def test_tiled_matmul_is_used_only_if_the_cpu_of_every_rank_supports_fma(fma, chosen, expected, monkeypatch):
    monkeypatch.setattr(machine, "has_fma", iter(fma).__next__)
    backends = SimulatedWorld(2).run(lambda comm: setup.broadcast_matmul_choice(comm, "" if comm.rank else chosen))
    assert backends == [expected] * 2


@pytest.mark.parametrize(("slowest", "expected"), [(1.0, "float32"), (1000.0, "auto")])
def test_auto_dtype_falls_back_to_float32_if_any_processor_has_slow_bfloat16(slowest, expected, monkeypatch):
    monkeypatch.setattr(setup, "get_processor_name", iter(["new", "old"]).__next__)
    monkeypatch.setattr(
        setup, "measure_matmul_rates", iter([MatmulRates(100, 1000), MatmulRates(100, slowest)]).__next__
    )
    config = Config().with_options(dtype="auto", device="cpu")
    configs = SimulatedWorld(2).run(lambda comm: setup._with_common_dtype(config, comm))
    assert [config.training.dtype for config in configs] == [expected] * 2
