"""What `spread` does for the sake of GPUs, and that shows on a CPU too. `tests/cuda` has the rest."""

from itertools import combinations

import pytest
import torch
from safetensors.torch import save_model
from torch import nn

import anabranch
from anabranch.errors import UsageError
from anabranch.job.checksums import sample_weights
from anabranch.job.model_meaning import describe_meaning
from anabranch.job.shared_settings import describe_module
from anabranch.loop.wrappers import BufferBroadcast
from anabranch.models.flat import FlatParameters
from anabranch.sites import compare_properties
from anabranch.training.config.schema import Config
from anabranch.training.device import resolve_device
from anabranch.utils.nvidia import explain_missing_kernels


def test_layer_that_device_map_has_offloaded_is_refused_with_a_remedy():
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2, device="meta").requires_grad_(False))
    model.hf_device_map = {"0": "cpu", "1": "disk"}
    with pytest.raises(UsageError, match="in 4 bits if it is too large"):
        anabranch.spread(model, torch.optim.SGD(model[0].parameters()))


@pytest.mark.parametrize(
    ("capability", "built", "advice"),
    [
        ((6, 1), "sm_75 sm_120 compute_120", "cu126"),
        ((8, 9), "sm_75 sm_86", ""),
        ((12, 0), "sm_50 sm_90a", "cu132"),
        ((12, 0), "sm_90 compute_90", ""),
    ],
)
def test_card_without_kernels_is_named_with_the_build_that_has_them(capability, built, advice):
    problem, remedy = explain_missing_kernels("GeForce", capability, built.split())
    assert ("GeForce" in problem, remedy[-5:]) == (bool(advice), advice)


def test_gpu_that_a_cpu_build_hides_is_named_when_training_starts(monkeypatch):
    monkeypatch.setattr("anabranch.utils.gpus.list_cards", lambda: ("GeForce RTX 3060",))
    monkeypatch.setattr(torch.version, "cuda", None)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    with pytest.warns(UserWarning, match="RTX 3060.*--index-url"):
        assert resolve_device(Config().with_options(device="auto")).training.device == "cpu"


@pytest.mark.parametrize("dtypes", list(combinations([torch.float32, torch.bfloat16, torch.float16], 2)))
def test_frozen_base_matches_itself_in_another_dtype_but_not_a_changed_one(dtypes):
    def describe(dtype, noise=0.0):
        generator = torch.Generator().manual_seed(0)
        values = torch.randn(2, 100, 16, 16, generator=generator)
        base = nn.ParameterList(list(values[0] + noise * values[1])).requires_grad_(False).to(dtype)
        return describe_module(base) | describe_meaning(base, None)

    assert not compare_properties(*map(describe, dtypes))
    assert len(compare_properties(describe(dtypes[0]), describe(dtypes[1], 0.05))) > 90


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_outdated_copy_of_the_weights_moves_only_the_span_that_is_used(dtype):
    parameters = [nn.Parameter(torch.zeros(2, 2, dtype=dtype)) for _ in range(3)]
    flat = FlatParameters(parameters, master=True, on_host=True)
    flat.is_outdated = True
    for parameter in parameters:
        parameter.data += 1
    with flat.using(slice(3, 6), writes=True):
        flat.weights[3:6] += 1
    flat.push()
    assert flat.weights.tolist() == [0] * 3 + [2] * 3 + [0] * 6
    assert torch.cat(parameters).flatten().tolist() == [1] * 3 + [2] * 3 + [1] * 6


def test_offload_without_a_gpu_gets_a_notice():
    model = nn.Linear(2, 2)
    with pytest.warns(UserWarning, match="offload has no effect on diloco"):
        anabranch.spread(model, torch.optim.SGD(model.parameters()), "diloco", offload=True).finish()


def watch_buffer():
    module = nn.Linear(2, 2)
    module.register_buffer("count", torch.zeros(3))
    return module.count, BufferBroadcast(module, enabled=True)


def test_buffer_that_is_changed_in_place_is_seen_without_reading_it():
    buffer, watcher = watch_buffer()
    assert not watcher.has_changes(3, compares_values=False)
    buffer.add_(1)
    assert watcher.has_changes(3, compares_values=False)


def test_buffer_that_is_written_through_data_is_sent_in_every_step_from_the_first():
    buffer, watcher = watch_buffer()
    buffer.data.add_(1)
    assert watcher.has_changes(1, compares_values=True)
    assert watcher.has_changes(3, compares_values=False)


def test_late_write_through_data_gets_a_notice():
    buffer, watcher = watch_buffer()
    assert not watcher.has_changes(4, compares_values=True)
    buffer.data.add_(1)
    with pytest.warns(UserWarning, match="through .data after step 4, and is broadcast only from step 8 on"):
        assert watcher.has_changes(8, compares_values=True)


@pytest.mark.parametrize("strategy", ["allreduce", "diloco --every 2"])
@pytest.mark.parametrize("first", [1, 16])
def test_parameters_stay_aligned_and_can_be_saved(strategy, first, tmp_path):
    model = nn.Sequential(nn.PReLU(first), nn.Linear(16, 10), nn.Linear(10, 7), nn.LayerNorm(7))
    optimizer, before = torch.optim.SGD(model.parameters(), 0.1), model[2].weight.clone()
    with anabranch.spread(model, optimizer, strategy):
        for _ in range(2):
            model(torch.ones(2, 16))[:, 0].sum().backward()
            optimizer.step()
        assert not any(p.data_ptr() % 16 for p in model.parameters())
        save_model(model, tmp_path / "model.safetensors")
    assert not torch.equal(model[2].weight, before)


@pytest.mark.parametrize("turn", [0, 1, 300])
def test_sample_of_a_large_model_reads_the_current_weights(turn):
    parameters = [nn.Parameter(torch.zeros(size, dtype=torch.bfloat16)) for size in (70_001, 3, 230_000)]
    flat = FlatParameters(parameters, master=True)
    flat.is_outdated = True
    current = torch.cat([p.data.normal_() for p in parameters]).float()
    assert sample_weights([flat.weights], turn, refresh=flat.refresh) == sample_weights([current], turn)
    assert not torch.equal(flat.weights, current)
