"""State beside the weights on three ranks: as the ranks of one launcher, and as a sharded site with a plain one."""

import copy
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard

import anabranch
from anabranch.utils.torch_compat import is_dtensor, to_whole


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 5), nn.BatchNorm1d(5), nn.Linear(5, 3))


def take_step(model, optimizer):
    optimizer.zero_grad()
    model(torch.randn(6, 3, generator=torch.Generator().manual_seed(rank))).square().mean().backward()
    optimizer.step()


def read(module):
    return torch.cat([(to_whole(p) if is_dtensor(p) else p.detach()).flatten() for p in module.parameters()])


def check_validation():
    def validate(model, optimizer):
        for _ in range(3):
            take_step(model, optimizer)
        with torch.no_grad():
            return model.eval()(torch.ones(1, 3))

    model = nn.parallel.DistributedDataParallel(make_model())
    expected = validate(model, torch.optim.SGD(model.parameters(), 0.1))
    model = make_model()
    with anabranch.spread(model, optimizer := torch.optim.SGD(model.parameters(), 0.1), "allreduce"):
        torch.testing.assert_close(validate(model, optimizer), expected)


def check_averages(shift, mesh=None, **site):
    model = make_model()
    average = copy.deepcopy(model).requires_grad_(False)
    for module in (model, average) if mesh else ():
        fully_shard(module, mesh=mesh)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with anabranch.spread(model, optimizer, "averaging", every=2, steps=4, averages=[average], **site) as replica:
        for _ in replica.prepare([None] * 4):
            take_step(model, optimizer)
            model[2].requires_grad_(False)
            for parameter in average.parameters():
                parameter += shift
    torch.testing.assert_close(read(average), read(make_model()) + 4)
    dist.all_gather_object(results := [None] * 3, torch.cat([read(model), read(average)]).tolist())
    assert results[0] == results[1] == results[2]


dist.init_process_group("gloo")
rank = dist.get_rank()
check_validation()
check_averages(rank)
mesh = DeviceMesh("cpu", [0, 1])
check_averages(rank // 2 + 0.5, mesh if rank < 2 else None, join=sys.argv[1], site=str(rank // 2), start_sites=2)
dist.destroy_process_group()
