"""The training runs that the differential tests compare. They run on the ranks, and return snapshots of modules."""

import copy
import io
import pickle
import random
import signal
import warnings
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from module_zoo import (
    EPOCHS,
    EXAMPLES,
    STEPS,
    STEPS_PER_EPOCH,
    ZOO,
    DictExtraState,
    GrowingBuffer,
    NoneBuffer,
    Specimen,
    seed_generators,
)
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel

import anabranch
from anabranch.data.sharding import epoch_batches, shard
from anabranch.errors import Interrupted
from anabranch.models import load_state_tensors
from anabranch.optim import Rule
from anabranch.strategies.registry import catalogue

ROUND_STEPS = 5  # divides neither an epoch nor the run, so checkpoints and the end fall within a round
STOP_EPOCH, SAVE_STEP = 2, 7
RESTART_SEED = 7  # a restarted script that sets no seed builds other initial weights

RULES = {
    "sgd": Rule("sgd", 0.1),
    "momentum": Rule("sgd", 0.1, momentum=0.5),
    # The default epsilon underflows in float16, and turns the rounding error of a zero gradient into a full step.
    "adamw": Rule("adamw", 0.02, epsilon=1e-3, weight_decay=0.1),
    "sign": Rule("sgd", 0.02),
}

GENERATORS = {
    "torch": (torch.get_rng_state, torch.set_rng_state),
    "numpy": (np.random.get_state, np.random.set_state),
    "python": (random.getstate, random.setstate),
}

Snapshot = dict[str, Any]
"""Copies of a module's state, under the keys "parameter NAME", "buffer NAME" and "extra NAME"."""


@dataclass(frozen=True)
class Method:
    """A strategy of the catalogue with its options."""

    strategy: str
    options: dict[str, Any] = field(default_factory=dict)

    @property
    def lockstep(self) -> bool:
        """Whether all workers have the same weights after every step."""
        return self.strategy == "allreduce" or self.signed

    @property
    def signed(self) -> bool:
        return catalogue.CATALOGUE[self.strategy].signed


def synchronous_methods() -> dict[str, Method]:
    methods = {}
    for name in catalogue.SELF_CONTAINED:
        options = {"every": ROUND_STEPS, "local_after": 1, "fragments": 2}
        methods[name] = Method(name, {k: v for k, v in options.items() if k in catalogue.CATALOGUE[name].takes})
    for codec in ("bf16", "int8", "fp4", "1bit", "topk:0.5", "powersgd:1"):
        methods[f"allreduce+{codec.partition(':')[0]}"] = Method("allreduce", {"compress": codec})
    return methods


def snapshot(specimen: Specimen, module: nn.Module) -> Snapshot:
    if specimen.changes_in_eval:  # otherwise the weights would depend on whether the run ended with an evaluation
        module.eval()(specimen.data()[0])
    state = {f"parameter {name}": p.detach().clone() for name, p in module.named_parameters(remove_duplicate=False)}
    state |= {f"buffer {name}": b.detach().clone() for name, b in module.named_buffers(remove_duplicate=False)}
    extra = {name: value for name, value in module.state_dict().items() if name.endswith("_extra_state")}
    return state | {f"extra {name}": copy.deepcopy(value) for name, value in extra.items()}


def verified_snapshot(specimen: Specimen, module: nn.Module, *, lockstep: bool) -> Snapshot:
    module.verify()
    if lockstep and hasattr(module, "verify_lockstep"):
        module.verify_lockstep()
    return snapshot(specimen, module)


def make_batches(specimen: Specimen, rank: int, size: int) -> list[tuple[Tensor, Tensor]]:
    """Return the batches that `fit` gives to one of `size` workers."""
    (x, y), members = specimen.data(), shard(EXAMPLES, rank, size, 0)
    epochs = [epoch_batches(EXAMPLES, epoch, rank, size, 0, batch_size(size)) for epoch in range(EPOCHS)]
    return [(x[members[rows]], y[members[rows]]) for epoch in epochs for rows in epoch]


def batch_size(workers: int) -> int:
    return EXAMPLES // (workers * STEPS_PER_EPOCH)


def make_optimizer(parameters: Any, rule: Rule) -> torch.optim.Optimizer:
    if rule.name == "adamw":
        return torch.optim.AdamW(parameters, rule.learning_rate, eps=rule.epsilon, weight_decay=rule.weight_decay)
    return torch.optim.SGD(parameters, rule.learning_rate, momentum=rule.momentum)


# --- fit


def fit(
    specimen: Specimen, module: nn.Module, method: Method, rule: str, backend: str, **options: Any
) -> anabranch.Fit:
    """Train on one worker ("single"), two simulated ones ("simulated") or both ranks ("torch")."""
    workers, data = 1 if backend == "single" else 2, specimen.data()
    strategy = catalogue.strategy(method.strategy, RULES[rule], method.options)
    options |= {"epochs": EPOCHS, "batch_size": batch_size(workers), "matmul": "plain", "threads": 1}
    return anabranch.fit(
        module, data, test=data, strategy=strategy, backend=backend, workers=workers, progress=False, **options
    )


def run_fit(name: str, method: Method, rule: str, backend: str) -> Snapshot:
    specimen = ZOO[name]
    module = specimen.build(dist.get_rank())
    fit(specimen, module, method, rule, backend)
    return verified_snapshot(specimen, module, lockstep=method.lockstep)


def run_fit_and_plain_loop(name: str, method: Method, rule: str) -> tuple[Snapshot, Snapshot]:
    """Train with one worker, and in a plain loop that replays the random numbers of each step."""
    specimen = ZOO[name]
    module, generator_states = specimen.build(), []

    def record_generator(module: nn.Module, _: Any) -> None:
        if module.training and torch.is_grad_enabled():
            generator_states.append(GENERATORS[specimen.generator][0]())

    if specimen.generator:
        module.register_forward_pre_hook(record_generator)
    fit(specimen, module, method, rule, "single")
    generator_states = generator_states[-STEPS:]  # `fit` may try the module before it trains
    if specimen.generator:
        distinct = {pickle.dumps(state.numpy() if torch.is_tensor(state) else state) for state in generator_states}
        assert len(distinct) == STEPS, f"only {len(distinct)} of {STEPS} steps drew new random numbers"
    return verified_snapshot(specimen, module, lockstep=True), run_plain_loop(name, rule, generator_states)


def run_plain_loop(name: str, rule: str, generator_states: list[Any]) -> Snapshot:
    """Train float32 weights in a plain torch loop, and round them to the module's dtypes."""
    specimen = ZOO[name]
    module = specimen.build()
    initial = snapshot(specimen, specimen.build())
    parameters = list((module if specimen.own_dtypes else module.float()).parameters())
    masters = [p if p.dtype == torch.float32 else p.detach().float() for p in parameters]
    optimizer = make_optimizer(masters, RULES[rule])
    for step, (x, y) in enumerate(make_batches(specimen, 0, 1)):
        if generator_states:
            GENERATORS[specimen.generator][1](generator_states[step])
        module.zero_grad()
        F.cross_entropy(module(x), y).backward()
        if specimen.aliased and rule == "adamw":
            module.hidden.weight.grad += module.first.weight.grad.t() if module.transposed else module.first.weight.grad
            module.first.weight.grad = None
        for master, p in zip(masters, parameters, strict=True):
            master.grad = None if p.grad is None else p.grad.to_dense().float()  # AdamW rejects sparse gradients
        optimizer.step()
        for master, p in zip(masters, parameters, strict=True):
            if master is not p:
                p.data.copy_(master)
    state = verified_snapshot(specimen, module, lockstep=True)
    return state | {key: state[key].to(value.dtype) for key, value in initial.items() if torch.is_tensor(value)}


def run_fit_with_restarts(name: str, method: Method, rule: str, backend: str, folder: Path) -> dict[str, Any]:
    """Train without a stop; then with a stop and a restart; then restart the finished run."""
    specimen, rank = ZOO[name], dist.get_rank()
    model_file = folder / "model.safetensors"

    def train(seed: int, **options: Any) -> tuple[Snapshot, int]:
        module = specimen.build(seed + rank)
        epochs = fit(specimen, module, method, rule, backend, **options).epochs
        return verified_snapshot(specimen, module, lockstep=method.lockstep), len(epochs)

    def stop(epoch: anabranch.Epoch) -> None:
        if epoch.number == STOP_EPOCH:
            signal.raise_signal(signal.SIGTERM)

    results: dict[str, Any] = {"uninterrupted": train(0)[0]}
    try:
        train(0, out=folder, on_epoch=stop)
    except Interrupted:
        pass
    else:
        raise AssertionError("SIGTERM did not stop the run")
    results["resumed"], epochs = train(RESTART_SEED, out=folder, resume=True)
    assert 0 < epochs <= EPOCHS - STOP_EPOCH, f"the resumed run trained {epochs} epochs"
    if rank == 0:
        results["file"], results["loaded"] = model_file.read_bytes(), load_model_file(specimen, model_file)
    results["resumed when finished"], epochs = train(RESTART_SEED, out=folder, resume=True)
    assert epochs == 0, f"the finished run trained {epochs} more epochs"
    if rank == 0:
        results["file afterwards"] = model_file.read_bytes()
    return results


def load_model_file(specimen: Specimen, path: Path) -> Snapshot:
    """Load a model file strictly into a new module, and return the state that the file provided."""
    module = specimen.build(RESTART_SEED)
    stored = {key.removeprefix("network."): tensor for key, tensor in load_file(path).items()}
    if isinstance(module, (GrowingBuffer, NoneBuffer, DictExtraState)):  # which torch cannot load from safetensors
        load_state_tensors(module, stored)
    else:
        module.load_state_dict(stored, strict=True)
    provided = module.state_dict().keys()
    return {key: value for key, value in snapshot(specimen, module).items() if key.split()[1] in provided}


# --- spread and DistributedDataParallel


def train_steps(specimen: Specimen, module: nn.Module, optimizer: torch.optim.Optimizer, steps: range) -> None:
    rank = dist.get_rank()
    batches = make_batches(specimen, rank, 2)
    for step in steps:
        seed_generators(2 * step + rank)  # in a user's loop, the user restores the generators
        x, y = batches[step]
        optimizer.zero_grad()
        F.cross_entropy(module(x.to(specimen.input_dtype)).float(), y).backward()
        optimizer.step()


def spread(module: nn.Module, optimizer: torch.optim.Optimizer, method: Method) -> Any:
    return anabranch.spread(module, optimizer, method.strategy, steps_per_epoch=STEPS_PER_EPOCH, **method.options)


def make_user_optimizer(specimen: Specimen, module: nn.Module, rule: str) -> torch.optim.Optimizer:
    if specimen.sparse and rule == "adamw":  # which rejects sparse gradients
        rule = "sgd"
    return make_optimizer(module.parameters(), RULES[rule])


def run_spread(name: str, method: Method, rule: str) -> Snapshot:
    specimen = ZOO[name]
    module = specimen.build(dist.get_rank())
    optimizer = make_user_optimizer(specimen, module, rule)
    with spread(module, optimizer, method):
        train_steps(specimen, module, optimizer, range(STEPS))
    return verified_snapshot(specimen, module, lockstep=method.lockstep)


def run_spread_with_restart(name: str, method: Method, rule: str) -> tuple[Snapshot, Snapshot]:
    """Train without a stop, saving on the way; then finish from that checkpoint in a new module."""
    specimen, checkpoint = ZOO[name], io.BytesIO()
    module = specimen.build(dist.get_rank())
    # Parameters that are frozen at the start need not be in the checkpoint: the restarted script builds the same ones.
    seed = RESTART_SEED if all(p.requires_grad for p in module.parameters()) else 0
    optimizer = make_user_optimizer(specimen, module, rule)
    with spread(module, optimizer, method) as replica:
        train_steps(specimen, module, optimizer, range(SAVE_STEP))
        torch.save([replica.state_dict(), optimizer.state_dict()], checkpoint)
        train_steps(specimen, module, optimizer, range(SAVE_STEP, STEPS))
    uninterrupted = verified_snapshot(specimen, module, lockstep=method.lockstep)

    module = specimen.build(seed + dist.get_rank())
    optimizer = make_user_optimizer(specimen, module, rule)
    with torch.sparse.check_sparse_tensor_invariants(), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Validating sparse tensor invariants")  # It only says that this is slow.
        replica_state, optimizer_state = torch.load(io.BytesIO(checkpoint.getvalue()))
    with spread(module, optimizer, method) as replica:
        replica.load_state_dict(replica_state)
        optimizer.load_state_dict(optimizer_state)
        train_steps(specimen, module, optimizer, range(SAVE_STEP, STEPS))
    return uninterrupted, verified_snapshot(specimen, module, lockstep=method.lockstep)


def average_in_float32(_: Any, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
    """Average a bucket of DDP, whose default halves float16 gradients first and so rounds the small ones twice."""
    work = dist.all_reduce(bucket.buffer().float(), async_op=True)
    return work.get_future().then(lambda done: bucket.buffer().copy_(done.value()[0] / 2))


def run_ddp(name: str, rule: str) -> Snapshot:
    specimen = ZOO[name]
    module = specimen.build()
    ddp = DistributedDataParallel(module, find_unused_parameters=specimen.partial_gradients)
    if specimen.input_dtype == torch.float16:
        ddp.register_comm_hook(None, average_in_float32)
    train_steps(specimen, ddp, make_user_optimizer(specimen, module, rule), range(STEPS))
    return verified_snapshot(specimen, module, lockstep=True)
