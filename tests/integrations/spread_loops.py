"""The training loops of `test_spread_guarantees.py`. They run on both ranks."""

import copy
import warnings
from contextlib import nullcontext

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel

import anabranch
from anabranch.errors import AnabranchError
from anabranch.strategies.registry import catalogue

STEPS = 22
OVERFLOWS = [0, 4, STEPS - 1]  # the first step, the end of a round, and the last step
_OPTIONS = {"every": 5, "local_after": 1, "fragments": 2}
OPTIONS = {
    name: {key: value for key, value in _OPTIONS.items() if key in catalogue.CATALOGUE[name].takes}
    for name in catalogue.SELF_CONTAINED
}


def network(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))


def batches(rank=None):
    x = torch.randn(STEPS, 16, 6, generator=torch.Generator().manual_seed(dist.get_rank() if rank is None else rank))
    return [(inputs, inputs[:, :3].argmax(1)) for inputs in x]


def weights(module):
    return nn.utils.parameters_to_vector(module.parameters()).detach().clone()


def step(module, optimizer, x, y):
    optimizer.zero_grad()
    F.cross_entropy(module(x), y).backward()
    optimizer.step()


def train(module, optimizer, steps=slice(None), rank=None):
    for x, y in batches(rank)[steps]:
        step(module, optimizer, x, y)


def spread(module, optimizer, strategy, **options):
    if strategy == "DDP":
        return nullcontext()
    if strategy == "fedprox":
        strategy, options = "averaging", {"proximal": 0.1}
    return anabranch.spread(module, optimizer, strategy, steps_per_epoch=10, **OPTIONS[strategy] | options)


def sgd(module, rate=0.1):
    return torch.optim.SGD(module.parameters(), rate)


def train_with_scaler(strategy, fused, unscale_first):
    module, (test_x, test_y) = network(), batches(2)[0]
    initial_loss = F.cross_entropy(module(test_x), test_y).item()
    called = DistributedDataParallel(module) if strategy == "DDP" else module
    optimizer, scaler = torch.optim.AdamW(module.parameters(), 0.03, fused=fused), torch.amp.GradScaler("cpu")
    skipped = []
    with spread(module, optimizer, strategy):
        for number, (x, y) in enumerate(batches()):
            optimizer.zero_grad()
            loss, scale = F.cross_entropy(called(x), y), scaler.get_scale()
            scaler.scale(loss * (1e38 if dist.get_rank() == 1 and number in OVERFLOWS else 1)).backward()
            if unscale_first:
                scaler.unscale_(optimizer)
            scaler.step(optimizer)
            scaler.update()
            skipped += [number] * (scaler.get_scale() < scale)
            dist.all_reduce(loss.detach())  # hangs if a rank is still waiting inside `spread`
    losses = {"initial loss": initial_loss, "loss": F.cross_entropy(module(test_x), test_y).item()}
    return {"weights": weights(module), "skipped": skipped, "scale": scaler.get_scale()} | losses


def train_with_two_optimizers(strategy, alternating, resume_at=None):
    """Step both optimizers after one backward pass, or by turns and at different frequencies, as a GAN does."""

    def run(steps, state=None):
        module = network()
        called = DistributedDataParallel(module) if strategy == "DDP" else module
        optimizers = [
            torch.optim.SGD([p for p in module.parameters() if p.dim() == 2], 0.1, momentum=0.9),
            torch.optim.AdamW([p for p in module.parameters() if p.dim() < 2], 0.01),
        ]
        with spread(module, optimizers, strategy) as replica:
            for part, saved in zip([replica, *optimizers], state or (), strict=False):
                part.load_state_dict(saved)
            for number, (x, y) in list(enumerate(batches()))[steps]:
                module.zero_grad()
                F.cross_entropy(called(x), y).backward()
                for optimizer in [optimizers[number % 3 == 0]] if alternating else reversed(optimizers):
                    optimizer.step()
            state = replica and copy.deepcopy([part.state_dict() for part in (replica, *optimizers)])
        return weights(module), state

    return run(slice(resume_at, None), run(slice(resume_at))[1] if resume_at else None)[0]


def train_heads_by_turns(strategy):
    heads = nn.ModuleList([network(0), network(1)])
    with spread(heads, optimizer := torch.optim.AdamW(heads.parameters(), 0.01), strategy):
        for number, (x, y) in enumerate(batches()):
            step(heads[(number + dist.get_rank() * (number % 3)) % 2], optimizer, x, y)
    return weights(heads)


def load_weights_inside(strategy, when, how):
    """Train, load other weights, and continue at a learning rate of 0."""
    module, other = network(), network(seed=1)
    with spread(module, optimizer := sgd(module, 0.01), strategy), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "The weights were replaced")
        train(module, optimizer, slice(when))
        if how == "load_state_dict":
            module.load_state_dict(other.state_dict())
        elif how == "submodules":
            for layer, source in zip(module, other, strict=True):
                layer.load_state_dict(source.state_dict())
        elif how == "copy":
            for parameter, source in zip(module.parameters(), other.parameters(), strict=True):
                parameter.data.copy_(source)
        else:
            nn.utils.vector_to_parameters(weights(other), module.parameters())
        optimizer.param_groups[0]["lr"] = 0.0
        train(module, optimizer, slice(when, None))
    return weights(module)


def evaluate_other_weights(evaluates):
    module = network()
    with spread(module, optimizer := sgd(module), "streaming-diloco") as replica:
        for x, y in batches():
            step(module, optimizer, x, y)
            if evaluates and dist.get_rank() == 0:
                saved = copy.deepcopy(module.state_dict())
                module.load_state_dict(network(seed=1).state_dict())
                replica.state_dict()
                module.load_state_dict(saved)
    return weights(module)


def error_of(loop, strategy):
    try:
        loop(network(), strategy)
    except AnabranchError as error:
        return type(error).__name__, str(error)
    return None, ""


def load_on_one_rank(module, strategy):
    with spread(module, optimizer := sgd(module), strategy):
        train(module, optimizer, slice(6))
        if dist.get_rank() == 0:
            module.load_state_dict(network(seed=1).state_dict())
        train(module, optimizer, slice(6, None))


def omit_an_optimizer(module, strategy):
    passed, omitted = sgd(module[0]), sgd(module[2])
    with spread(module, passed, strategy):
        for x, y in batches():
            step(module, omitted, x, y)
            passed.step()


def bypass_step(module, strategy):
    with spread(module, sgd(module), strategy):
        train(module, sgd(module))


def use_different_rates(module, strategy):
    with spread(module, optimizer := sgd(module), strategy):
        train(module, optimizer, slice(17))
        optimizer.param_groups[0]["lr"] /= 1 + dist.get_rank()
        train(module, optimizer, slice(17, None))


def edit_on_one_rank(module, strategy):
    with spread(module, optimizer := sgd(module), strategy):
        train(module, optimizer, slice(3))
        module[0].weight.data[1, 1] += dist.get_rank()
        train(module, optimizer, slice(3, None))


def unfreeze_later(module, strategy):
    module[0].requires_grad_(False)
    with spread(module, optimizer := sgd(module), strategy):
        module.requires_grad_(True)
        train(module, optimizer)


def load_by_assignment(module, strategy):
    with spread(module, optimizer := sgd(module), strategy):
        module.load_state_dict(network(seed=1).state_dict(), assign=True)
        train(module, optimizer)


def shard_module(module, strategy):
    from torch.distributed.fsdp import fully_shard

    fully_shard(module)
    spread(module, sgd(module), strategy)


def shard_optimizer(module, strategy):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch's own deprecation warnings on import
        from torch.distributed.optim import ZeroRedundancyOptimizer

    spread(module, ZeroRedundancyOptimizer(module.parameters(), torch.optim.SGD, lr=0.1), strategy)


def poison_gradient(module, strategy):
    with spread(module, optimizer := sgd(module), strategy):
        for number, (x, y) in enumerate(batches()):
            optimizer.zero_grad()
            F.cross_entropy(module(x), y).backward()
            if (number, dist.get_rank()) == (STEPS - 4, 1):
                module[0].weight.grad[1, 1] = torch.nan
            optimizer.step()


def round_differently():
    module = network()
    with warnings.catch_warnings(record=True) as notices:
        warnings.simplefilter("always")
        with spread(module, optimizer := sgd(module), "allreduce"):
            train(module, optimizer)
            module[0].weight.data.mul_(1 + dist.get_rank() * 2**-23)
    return weights(module), str(notices[0].message)


def save_on_one_rank(strategy, saves):
    module = network()
    with spread(module, optimizer := sgd(module), strategy) as replica:
        for x, y in batches():
            step(module, optimizer, x, y)
            if saves and dist.get_rank() == 0:
                replica.state_dict()
            dist.barrier()
    return weights(module)


def train_compressed(strategy, resume_at):
    def run(steps, state=None):
        module = network()
        optimizer = torch.optim.SGD(module.parameters(), 0.1, momentum=0.5)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.7)
        with spread(module, optimizer, strategy, compress="1bit") as replica:
            for part, saved in zip([replica, optimizer, scheduler], state or (), strict=False):
                part.load_state_dict(saved)
            for x, y in batches()[steps]:
                step(module, optimizer, x, y)
                scheduler.step()
            state = copy.deepcopy([part.state_dict() for part in (replica, optimizer, scheduler)])
        return weights(module), state

    return run(slice(resume_at, None), run(slice(resume_at))[1] if resume_at else None)[0]


def wrap_static_graph(module, strategy):
    wrapped = DistributedDataParallel(module, static_graph=True)
    with spread(module, optimizer := sgd(module), strategy):
        train(wrapped, optimizer)


def count_in_buffer(how):
    module = network()
    module.register_buffer("count", torch.tensor(0))
    called = module
    if how == "wrapper":
        called = DistributedDataParallel(module)
        called.broadcast_buffers = False
    with spread(module, optimizer := sgd(module), "allreduce", broadcast_buffers=how != "argument"):
        for x, y in batches():
            optimizer.zero_grad()
            F.cross_entropy(called(x), y).backward()
            module.count.data += 1 + dist.get_rank()
            optimizer.step()
        return int(module.count)


def freeze_within_round():
    module = network()
    with spread(module, optimizer := sgd(module), "diloco"):
        train(module, optimizer, slice(7))
        when_frozen = weights(module[0].requires_grad_(False))
        train(module, optimizer, slice(7, None))
    return when_frozen, weights(module[0])


def freeze_at_the_end(freezes):
    module = network()
    with spread(module, optimizer := sgd(module), "diloco"):
        train(module, optimizer)
        module[0].requires_grad_(not freezes)
    return weights(module)


class CustomAveraging:
    def run(self, task, comm):
        optimizer = task.optimizer(anabranch.Rule(), task.objective.weights)
        for epoch in task.epochs(comm):
            for batch in epoch:
                yield task.step(task.objective.descend(batch, optimizer), batch)
                if task.steps % 5 == 0:
                    comm.allreduce(task.objective.weights, "mean")
        comm.allreduce(task.objective.weights, "mean")


def load_first_ranks_weights(custom):
    module = network()
    optimizer = sgd(module)
    with anabranch.spread(module, optimizer, CustomAveraging() if custom else anabranch.DiLoCo(every=5)):
        train(module, optimizer, slice(7))
        states = [copy.deepcopy(module.state_dict())]
        dist.broadcast_object_list(states)
        module.load_state_dict(states[0])
        loaded, optimizer.param_groups[0]["lr"] = weights(module), 0.0
        train(module, optimizer, slice(7, None))
    return loaded, weights(module)


def train_with_teacher():
    """Cross-entropy keeps the sum of the student's last layer, and so that of its moving average."""
    student = network()
    teacher = copy.deepcopy(student[2]).requires_grad_(False)
    eight_bit = nn.ParameterList([nn.Parameter(torch.ones(3).to(torch.float8_e4m3fn), requires_grad=False)])
    with spread(nn.ModuleList([student, teacher, eight_bit]), optimizer := sgd(student), "averaging"):
        for x, y in batches():
            step(student, optimizer, x, y)
            for average, parameter in zip(teacher.parameters(), student[2].parameters(), strict=True):
                average.data.lerp_(parameter.data, 0.1)
    return weights(teacher)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = network()

    def forward(self, x):
        return self.layers(x)


def train_compiled(wrapped):
    called = module = Model()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch's own deprecation warnings on import
        if wrapped:
            called = DistributedDataParallel(torch.compile(module, backend="eager"))
        F.cross_entropy(called(batches()[0][0]), batches()[0][1]).backward()
        with spread(module, optimizer := sgd(module), "diloco"):
            train(called, optimizer)
    return weights(module)


def evaluate_synchronized(strategy, options, dtype, evaluates):
    """Return the final weights, and the weights inside `synchronized` after each step."""
    module, seen = network().to(dtype), []
    with spread(module, optimizer := sgd(module), strategy, **options) as replica:
        for x, y in batches()[:17]:
            step(module, optimizer, x.to(dtype), y)
            if evaluates:
                with replica.synchronized():
                    state = replica.state_dict()
                    seen.append(weights(module))
                torch.testing.assert_close(replica.state_dict(), state, rtol=0, atol=0)
    return weights(module), seen


def clip_gradients(strategy):
    module = network()
    called = DistributedDataParallel(module) if strategy == "DDP" else module
    with spread(module, optimizer := sgd(module), strategy) as replica:
        for x, y in batches():
            optimizer.zero_grad()
            F.cross_entropy(called(x), y).backward()
            if replica:
                replica.average_gradients()
            nn.utils.clip_grad_norm_(module.parameters(), 0.1)
            optimizer.step()
    return weights(module)


def train_weighted_fedadam(resume_at):
    def run(steps, state=None):
        module, adam = network(), lambda parameters: torch.optim.Adam(parameters, 0.01)
        strategy = anabranch.Averaging(every=5, weight_by_examples=True, outer_optimizer=adam)
        optimizer, examples = sgd(module), [10, 30][dist.get_rank()]
        with anabranch.spread(module, optimizer, strategy, examples=examples) as replica:
            if state:
                replica.load_state_dict(state)
            train(module, optimizer, steps)
            state = replica.state_dict()
        return weights(module), state

    return run(slice(resume_at, None), run(slice(resume_at))[1] if resume_at else None)[0]
