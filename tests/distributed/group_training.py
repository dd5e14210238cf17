"""Checks that DDP, FSDP, tensor and pipeline parallelism on the "anabranch" backend match single-process training."""

import copy
from collections.abc import Callable, Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

LOCAL_BATCH = 6  # examples per rank


def network() -> nn.Sequential:
    """Build a network that is identical on all ranks."""
    torch.manual_seed(3)
    return nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 24), nn.Tanh(), nn.Linear(24, 2))


def batch(rank: int | None = None, number: int = 0) -> Tensor:
    """Return batch `number` of `rank`, or the global batch if `rank` is None."""
    size = dist.get_world_size()
    x = torch.randn(size * LOCAL_BATCH, 8, generator=torch.Generator().manual_seed(number))
    return x if rank is None else x[rank * LOCAL_BATCH : (rank + 1) * LOCAL_BATCH]


def gradients(model: nn.Module) -> list[Tensor]:
    return [torch.zeros_like(p) if p.grad is None else p.grad.clone() for p in model.parameters()]


def assert_all_close(actual: Iterable[Tensor], expected: Iterable[Tensor], tolerance: float = 1e-6) -> None:
    for x, y in zip(actual, expected, strict=True):
        torch.testing.assert_close(x, y, atol=tolerance, rtol=1e-4)


def train_reference(steps: int) -> nn.Module:
    """Train in one process on the global batches."""
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for number in range(steps):
        optimizer.zero_grad()
        model(batch(number=number)).square().mean().backward()
        optimizer.step()
    return model


def train_with_ddp(steps: int, hook: Callable[[Any, Any], Any] | None = None, **options: Any) -> nn.Module:
    model = DistributedDataParallel(network(), **options)
    if hook is not None:
        model.register_comm_hook(None, hook)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for number in range(steps):
        optimizer.zero_grad()
        model(batch(dist.get_rank(), number)).square().mean().backward()
        optimizer.step()
    return model.module


def check_ddp_matches_single_process_training() -> None:
    reference = train_reference(3)
    variants: list[dict[str, Any]] = [
        {},
        {"gradient_as_bucket_view": True},
        {"static_graph": True},
        {"bucket_cap_mb": 0.002},  # one bucket per layer
        {"find_unused_parameters": True},
    ]
    for options in variants:
        assert_all_close(train_with_ddp(3, **options).parameters(), reference.parameters())


def check_ddp_broadcasts_weights_and_buffers_from_rank_0() -> None:
    rank = dist.get_rank()
    torch.manual_seed(rank)
    model = DistributedDataParallel(nn.Sequential(nn.Linear(8, 4), nn.BatchNorm1d(4)))
    model(batch(rank))
    model(batch(rank))  # broadcasts rank 0's buffers from the first forward pass
    weights = torch.cat([*map(torch.flatten, model.parameters())])
    first = weights.detach().clone()
    dist.broadcast(first, 0)
    assert weights.equal(first)
    seen = model.module[1].num_batches_tracked
    model.module[1].running_mean.fill_(rank)
    model.eval()
    model(batch(rank))
    assert model.module[1].running_mean.eq(0).all()
    assert seen == 2


class Branches(nn.Module):
    """Three layers, of which each rank uses one. No rank uses the third."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(4)
        self.layers = nn.ModuleList([nn.Linear(8, 2) for _ in range(3)])

    def forward(self, x: Tensor, which: int) -> Tensor:
        return self.layers[which](x)


def check_ddp_handles_unused_parameters() -> None:
    rank, size = dist.get_rank(), dist.get_world_size()
    model = DistributedDataParallel(Branches(), find_unused_parameters=True)
    model(batch(rank), rank % 2).square().mean().backward()
    reference = Branches()
    sum(reference(batch(other), other % 2).square().mean() / size for other in range(size)).backward()
    assert_all_close(gradients(model.module), gradients(reference))
    assert model.module.layers[2].weight.grad is None


def check_ddp_no_sync_accumulates_gradients() -> None:
    rank = dist.get_rank()
    model, reference = DistributedDataParallel(network()), network()
    with model.no_sync():
        model(batch(rank, 0)).square().mean().backward()
    model(batch(rank, 1)).square().mean().backward()
    for number in range(2):
        reference(batch(number=number)).square().mean().backward()
    assert_all_close(gradients(model.module), gradients(reference))


def check_ddp_join_handles_uneven_batch_counts() -> None:
    rank, size = dist.get_rank(), dist.get_world_size()
    for divide_by_all in (True, False):
        model, reference = DistributedDataParallel(nn.Linear(8, 1, bias=False)), nn.Linear(8, 1, bias=False)
        reference.load_state_dict(model.module.state_dict())
        optimizer, reference_optimizer = (torch.optim.SGD(m.parameters(), lr=0.1) for m in (model, reference))
        with model.join(divide_by_initial_world_size=divide_by_all):
            for number in range(1 + rank):
                optimizer.zero_grad()
                model(batch(rank, number)).mean().backward()
                optimizer.step()
        for number in range(size):  # only ranks >= `number` have this batch
            reference_optimizer.zero_grad()
            losses = [reference(batch(other, number)).mean() for other in range(number, size)]
            (sum(losses) / (size if divide_by_all else len(losses))).backward()
            reference_optimizer.step()
        assert_all_close(model.module.parameters(), reference.parameters())


def check_compiled_ddp_matches_single_process_training() -> None:
    model, reference = torch.compile(DistributedDataParallel(network()), backend="eager"), train_reference(3)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for number in range(3):
        optimizer.zero_grad()
        model(batch(dist.get_rank(), number)).square().mean().backward()
        optimizer.step()
    assert_all_close(model.parameters(), reference.parameters())


def check_ddp_supports_allreduce_fp16_and_powersgd_hooks() -> None:
    reference = train_reference(3)
    assert_all_close(train_with_ddp(3, default_hooks.allreduce_hook).parameters(), reference.parameters())
    assert_all_close(train_with_ddp(3, default_hooks.fp16_compress_hook).parameters(), reference.parameters(), 1e-2)
    state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=2, start_powerSGD_iter=2)
    model = DistributedDataParallel(network(), bucket_cap_mb=0.002)
    model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)  # its callbacks call collectives
    for number in range(4):
        model(batch(dist.get_rank(), number)).square().mean().backward()
    first = [p.grad.clone() for p in model.parameters() if p.grad is not None]
    for gradient in first:
        dist.broadcast(gradient, 0)
    assert_all_close(gradients(model.module), first, 0)


def check_tensor_parallelism_matches_single_process_gradients() -> None:
    reference, model = network(), network()
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
    _compare(parallelize_module(model, mesh, plan), reference, batch())


def check_tensor_and_data_parallelism_combined_match_single_process_gradients() -> None:
    size = dist.get_world_size()
    mesh = init_device_mesh("cpu", (size // 2, 2), mesh_dim_names=("data", "tensor"))
    reference, model = network(), network()
    plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
    split = parallelize_module(model, mesh["tensor"], plan)
    group, data_rank = mesh.get_group("data"), mesh.get_local_rank("data")
    split(batch().chunk(size // 2)[data_rank]).square().mean().backward()
    for p in split.parameters():
        assert p.grad is not None
        dist.all_reduce(_local(p.grad), dist.ReduceOp.AVG, group=group)
    reference(batch()).square().mean().backward()
    assert_all_close(map(_full, gradients(split)), gradients(reference))


def check_fsdp_matches_single_process_training() -> None:
    model = network()
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    for layer in (model[0], model[2], model):
        fully_shard(layer, mesh=mesh)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for number in range(3):
        optimizer.zero_grad()
        model(batch(dist.get_rank(), number)).square().mean().backward()
        optimizer.step()
    assert_all_close(map(_full, model.parameters()), train_reference(3).parameters())


def check_gpipe_matches_single_process_gradients() -> None:
    rank, size = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(5)
    layers = [nn.Linear(8, 8) for _ in range(size)]
    reference = nn.Sequential(*copy.deepcopy(layers))
    schedule = ScheduleGPipe(PipelineStage(layers[rank], rank, size, torch.device("cpu")), 2, loss_fn=nn.MSELoss())
    x, target = batch(0), torch.ones(LOCAL_BATCH, 8)
    schedule.step(*[x] * (rank == 0), target=target if rank == size - 1 else None)
    nn.MSELoss()(reference(x), target).backward()
    assert_all_close(gradients(layers[rank]), gradients(reference[rank]))


def _compare(split: nn.Module, reference: nn.Module, x: Tensor) -> None:
    y, expected = split(x), reference(x)
    assert_all_close([y], [expected])
    y.square().mean().backward()
    expected.square().mean().backward()
    assert_all_close(map(_full, gradients(split)), gradients(reference))
    assert _local(next(split.parameters())).numel() * dist.get_world_size() == next(reference.parameters()).numel()


def _full(x: Tensor) -> Tensor:
    return x.full_tensor() if isinstance(x, DTensor) else x


def _local(x: Tensor) -> Tensor:
    return x.to_local() if isinstance(x, DTensor) else x


CHECKS = {name.removeprefix("check_"): check for name, check in list(globals().items()) if name.startswith("check_")}
