"""Training loops for four ranks that form sites, with and without sharding inside each site."""

import functools
import warnings
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict, set_optimizer_state_dict
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor, Shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import anabranch
from anabranch.comm.base import sum_over_shards
from anabranch.comm.torch.communicator import TorchCommunicator
from anabranch.errors import AnabranchError
from anabranch.models.flat import FlatParameters

STEPS, SAVE_AT, EVALUATE_AT = 11, 5, 7


class Model(nn.Module):
    """Its shards are uneven, one is empty, two weights are tied, and one is frozen."""

    def __init__(self):
        super().__init__()
        self.words, self.head = nn.Embedding(11, 5), nn.Linear(5, 11, bias=False)
        self.block = nn.Sequential(nn.LayerNorm(5), nn.Linear(5, 8), nn.GELU(), nn.Linear(8, 5), nn.Tanh())
        self.gate, self.head.weight = nn.Parameter(torch.ones(1)), self.words.weight
        self.block[0].bias.requires_grad = False

    def forward(self, tokens):
        stream = self.words(tokens)
        logits = self.head(stream + self.gate * self.block(stream))
        return nn.functional.cross_entropy(logits.flatten(0, 1), (tokens.flatten() + 1) % 11)


class OneRow(nn.Linear):
    """All of it is in the first shard."""

    def __init__(self):
        super().__init__(3, 1)

    def forward(self, tokens):
        return (super().forward(tokens.to(self.weight.dtype) / 11) - 1).square().mean()


@dataclass(frozen=True)
class Run:
    """A way to train. `layout` is "none", "fsdp", "tensor", or for one site of four "hsdp" or "fsdp+tensor"."""

    strategy: Any = "diloco --every 4"
    layout: str = "fsdp"
    options: dict[str, Any] = field(default_factory=dict)
    features: tuple[str, ...] = ()
    model: type = Model
    sites: int = 2


@functools.cache
def get_mesh(*shape):
    return init_device_mesh("cpu", shape, mesh_dim_names=("site", "shard", "inner")[: len(shape)])


def build(run):
    """Return the model, its optimizer, the group between the sites, and this rank's rows of its site's batch."""
    torch.manual_seed(0)
    model, is_2d = run.model().double(), run.layout in ("hsdp", "fsdp+tensor")
    mesh = get_mesh(run.sites, 2, 2) if is_2d else get_mesh(run.sites, dist.get_world_size() // run.sites)
    rows = slice(None)
    if "tensor" in run.layout:
        plan = {"1": ColwiseParallel(), "3": RowwiseParallel()}
        parallelize_module(model.block, mesh["inner" if is_2d else "shard"], plan)
    if "recompute" in run.features:
        model.block = checkpoint_wrapper(model.block)
    if "compile" in run.features:
        model.block = torch.compile(model.block, backend="aot_eager")
    if "sdp" in run.layout:
        inside = mesh["shard", "inner"] if run.layout == "hsdp" else mesh["shard"]
        policy = MixedPrecisionPolicy(torch.float32 if "mixed" in run.features else None)
        for part in [model.block, model] if run.model is Model else [model]:
            fully_shard(part, mesh=inside, mp_policy=policy)
        rows = slice(dist.get_rank() % inside.size() if run.layout == "hsdp" else inside.get_local_rank(), None)
        rows = slice(rows.start, None, inside.size())
    optimizer = torch.optim.AdamW(model.parameters(), 0.02, foreach=False)
    return model, optimizer, mesh.get_group("site"), rows


def gather(model):
    return torch.cat(
        [(p.full_tensor() if isinstance(p, DTensor) else p).detach().flatten() for p in model.parameters()]
    )


def clip_gradients(parameters, limit):
    if torch.__version__ >= "2.13":
        nn.utils.clip_grad_norm_(parameters, limit)
        return
    # Older torch adds its epsilon to the norm of each shard, so that its own sharded and whole results differ.
    norm = nn.utils.get_total_norm([p.grad for p in parameters if p.grad is not None])
    nn.utils.clip_grads_with_norm_(parameters, limit, norm.full_tensor() if isinstance(norm, DTensor) else norm)


def take_step(run, model, optimizer, replica, batch, scaler):
    optimizer.zero_grad()
    microbatches = batch.chunk(2, 1) if "accumulate" in run.features else [batch]
    for number, microbatch in enumerate(microbatches, 1):
        if hasattr(model, "set_requires_gradient_sync"):
            model.set_requires_gradient_sync(number == len(microbatches))
        scaler.scale(model(microbatch) / len(microbatches)).backward()
    if "clip" in run.features:
        replica.average_gradients()
        clip_gradients(list(model.parameters()), 0.1)


@torch.no_grad()
def interfere(run, model, step, site):
    """Do what a user might do between the backward pass and the optimizer's step."""
    if "overflow" in run.features and (step, site) == (2, 1):
        model.gate.grad.mul_(torch.inf)  # only the first shard has it
    if "freeze" in run.features and step in (2, 9):
        model.gate.requires_grad, model.gate.grad = step == 9, None
    if "load" in run.features and step == 2:
        model.load_state_dict(model.state_dict() | {"gate": torch.full_like(model.gate, 3)})
    if "edit" in run.features and step == 2:
        model.gate.add_(5)


def train(run, save=None, load=None):
    """Return the final weights followed by the loss inside `synchronized`."""
    model, optimizer, group, rows = build(run)
    site, scaler = group.rank(), torch.amp.GradScaler("cpu", enabled="overflow" in run.features)
    data = torch.randint(11, (STEPS, 4, 3 if run.model is OneRow else 6), generator=torch.Generator().manual_seed(site))
    with anabranch.spread(model, optimizer, run.strategy, process_group=group, **run.options) as replica:
        if load:
            load(model, optimizer, replica)
        for step in range(SAVE_AT if load else 0, STEPS):
            if save and step == SAVE_AT:
                save(model, optimizer, replica)
            if step == EVALUATE_AT:
                with torch.no_grad():
                    model(data[0])  # leaves the root's parameters gathered
                    is_edited = "edit synchronized" in run.features
                    with replica.synchronized():
                        if is_edited:
                            model.gate.add_(1)
                        loss = model(data[0])
            take_step(run, model, optimizer, replica, data[step, rows], scaler)
            interfere(run, model, step, site)
            scaler.step(optimizer)
            scaler.update()
    return torch.cat([gather(model), loss.view(1)])


def ignoring_notices(function):
    @functools.wraps(function)
    def quiet(*args):
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".*(strategy restarts|already exists|TypedStorage|torch.jit|not a leaf)")
            return function(*args)

    return quiet


def use_folder(folder):
    """Return functions that save and load with torch.distributed.checkpoint."""

    def collect(model, optimizer, replica):
        return {f"site{replica.rank}": replica, f"optimizer{replica.rank}": get_optimizer_state_dict(model, optimizer)}

    def load(model, optimizer, replica):
        dcp.load(state := collect(model, optimizer, replica), checkpoint_id=folder)
        set_optimizer_state_dict(model, optimizer, state[f"optimizer{replica.rank}"])

    return lambda *objects: dcp.save(collect(*objects), checkpoint_id=folder), load


@ignoring_notices
def compare(run, folder=None):
    """Return the results of the unsharded run, the sharded one, and with a `folder` the resumed one."""
    unsharded = train(replace(run, layout="none"))
    if folder is None:
        return unsharded, train(run)
    save, load = use_folder(folder)
    return unsharded, train(run, save=save), train(run, load=load)


@ignoring_notices
def resume_with_other_layout(run, layout, folder):
    save, load = use_folder(folder)
    return train(run, save=save), train(replace(run, layout=layout), load=load)


def attempt(function, *args):
    """Return the class and message of the error that `function` raises."""
    try:
        function(*args)
    except (AnabranchError, ZeroDivisionError) as error:
        return f"{type(error).__name__}: {error}"
    return "no error"


def misplace():
    mesh, model = get_mesh(2, 2), nn.Linear(4, 4, bias=False)
    fully_shard(model, mesh=mesh["shard"], shard_placement_fn=lambda _: Shard(mesh.get_local_rank("site")))
    anabranch.spread(model, torch.optim.SGD(model.parameters()), process_group=mesh.get_group("site"))


def shard_one_site():
    model, optimizer, group, _ = build(Run(layout="fsdp" if dist.get_rank() < 2 else "none"))
    anabranch.spread(model, optimizer, process_group=group)


def join_other_shards():
    model, optimizer, *_ = build(Run())
    crossed = DeviceMesh("cpu", [[0, 3], [1, 2]]).get_group(1)
    anabranch.spread(model, optimizer, process_group=crossed)


def overlap():
    model = fully_shard(nn.Linear(4, 4), mesh=get_mesh(2, 2))
    anabranch.spread(model, torch.optim.SGD(model.parameters()), process_group=get_mesh(2, 2).get_group("site"))


def omit_group():
    anabranch.spread(*build(Run())[:2])


def wrap_in_fsdp1():
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        group = get_mesh(2, 2).get_group("shard")
        model = FullyShardedDataParallel(nn.Linear(4, 4), group, device_id=torch.device("cpu"))
    anabranch.spread(model, torch.optim.SGD(model.parameters()), process_group=get_mesh(2, 2).get_group("site"))


def break_one_shard(how):
    model, optimizer, group, _ = build(Run())
    with anabranch.spread(model, optimizer, "diloco", process_group=group), torch.no_grad():
        if dist.get_rank() == 3:
            model.words.weight.to_local().mul_(torch.nan if how == "nan" else 1 / 0)


def load_state_of(source):
    """Load a state that was made in another way, or on another rank."""
    model, optimizer, group, _ = build(Run())
    with anabranch.spread(model, optimizer, "diloco", process_group=group) as replica:
        model(torch.full((2, 6), group.rank())).backward()
        optimizer.step()  # The sites now differ.
        states = [None] * 4
        own = {name: x.to_local() if isinstance(x, DTensor) else x for name, x in replica.state_dict().items()}
        dist.all_gather_object(states, own)
        if source == "unsharded":
            with anabranch.spread(*build(Run(layout="none"))[:2], "diloco", process_group=group) as other:
                states = [other.state_dict()] * 4
        rank = dist.get_rank()
        replica.load_state_dict(states[{"shard": 2 if rank == 3 else rank, "site": rank % 2}.get(source, rank)])


def count_work(strategy):
    """Return how often each step communicates, and how often it copies the shards."""
    model, optimizer, group, rows = build(Run())
    counts = []
    with anabranch.spread(model, optimizer, strategy, process_group=group) as replica, ExitStack() as stack:

        def spy(kind, name):
            return stack.enter_context(patch.object(kind, name, autospec=True, side_effect=getattr(kind, name)))

        messages = [spy(TorchCommunicator, name) for name in ("allreduce", "broadcast", "barrier", "isend", "gather")]
        copies = [spy(FlatParameters, name) for name in ("push", "_take_values")]
        for batch in torch.randint(11, (STEPS, 4, 6)):
            take_step(Run(), model, optimizer, replica, batch[rows], torch.amp.GradScaler("cpu", enabled=False))
            optimizer.step()
            counts.append([sum(each.call_count for each in group) for group in (messages, copies)])
    return torch.tensor(counts).diff(dim=0).T.tolist()


class Normalized:
    """A user's strategy that needs a sum over the whole model, and keeps a tensor of its own shape."""

    def run(self, task, comm):
        w = task.objective.weights
        task.keep("weights", w)
        task.keep("history", history := w.new_zeros(2, len(w)))
        optimizer = task.optimizer(anabranch.Rule(), w)
        for batches in task.epochs(comm, stepwise=True):
            for batch in batches:
                loss, g = task.objective.gradient(batch)
                comm.allreduce(g, "mean")
                history[1], history[0] = history[0], g
                optimizer.step(history.sum(0) / sum_over_shards(comm, g.square().sum()).sqrt())
                yield task.step(loss, batch)
