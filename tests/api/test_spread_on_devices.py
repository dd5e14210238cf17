"""What `spread` does for the sake of GPUs, and that shows on a CPU too. `tests/cuda` has the rest."""

import pytest
import torch
from safetensors.torch import save_model
from torch import nn

import anabranch
from anabranch.errors import UsageError
from anabranch.integrations.spread.wrappers import BufferBroadcast
from anabranch.models.flat import check_device


def test_mps_is_an_error():
    with pytest.raises(UsageError, match=r"MPS device, which is not supported\. Train on the CPU"):
        check_device(torch.device("mps"))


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
