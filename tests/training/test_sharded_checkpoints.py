"""Checkpoints of workers that FSDP shards, written and resumed with different numbers of parts."""

import json
from dataclasses import replace

import pytest
import torch
from torch import nn

import anabranch
from anabranch.comm.simulated import SimulatedWorld
from anabranch.errors import CheckpointError
from anabranch.models.frozen import compute_digest
from anabranch.models.shard_layout import ShardLayout
from anabranch.models.state import state_tensors
from anabranch.optim.user import TorchOptimizers
from anabranch.strategies import TaskState
from anabranch.training.checkpoint.manager import CheckpointManager, Progress, Sharding, load_newest
from anabranch.training.run_directory import RunDirectory

SHAPES = {name: torch.Size(shape) for name, shape in {"a": (7, 3), "b": (2,), "c": (1, 2, 2), "d": (5, 1)}.items()}
SIZES = [shape.numel() for shape in SHAPES.values()]
PROGRESS = Progress({"task": "training"}, [], 0, [], 0, "")


def values(seed):
    return torch.randn(sum(SIZES), generator=torch.Generator().manual_seed(seed))


def split(flat):
    return [x.view(shape) for x, shape in zip(flat.split(SIZES), SHAPES.values(), strict=True)]


def rows(flat, part, parts):
    """Return the rows of each parameter that `part` holds. FSDP divides them with `torch.chunk`."""
    chunks = [x.chunk(parts) for x in split(flat)]
    return [each[part] if part < len(each) else each[0][:0] for each in chunks]


def join(tensors):
    return torch.cat([x.flatten() for x in tensors])


def make_state(worker, part, parts):
    def shard(seed, start=0, stop=None):
        return join(rows(values(seed), part, parts)[start:stop])

    tensors = {
        "weights": shard(worker),
        "best.weights": shard(10),
        "unsent": shard(20 + worker),
        "common.0": shard(30, 0, 1),
        "common.1": shard(30, 1),
        "unsent.0": torch.zeros(0),
        "delta.1": shard(40 + worker, 1),
        "optimizer.0.exp_avg": shard(50 + worker),
        "optimizer.0.step": torch.tensor(5.0),
        "optimizer.0.skipped": torch.tensor([0, 1, 0, 2]),
        "optimizer.2.momentum_buffer": shard(60, 1),
        "objective.table": values(70),  # a buffer that is as long as the weights
    }
    replicated = ("best.weights", "common.0", "common.1", "optimizer.2.momentum_buffer")
    return TaskState(tensors=tensors, scopes=dict.fromkeys(replicated, "replicated"))


def on_parts(folder, workers, parts, action, shapes=SHAPES, model=None, frozen=None):
    """Call `action(manager, team, part)` on each part of each worker. With `parts=None`, they are not sharded."""

    def program(comm):
        size = parts or 1
        worker, team = comm.split(comm.rank // size), comm.split(comm.rank % size)
        tensors = model
        if tensors is None:
            tensors = {"scale": torch.ones(2)} | ({} if parts else dict(zip(SHAPES, split(values(0)), strict=True)))
        sharding = Sharding(ShardLayout(shapes, parts), worker, frozen or {}) if parts else None
        manager = CheckpointManager(RunDirectory(folder), team.rank, lambda: tensors, 0, sharding=sharding)
        return action(manager, team, worker.rank)

    return SimulatedWorld(workers * (parts or 1)).run(program)


def save(folder, workers, parts, make=make_state):
    def action(manager, team, part):
        manager.save(PROGRESS, make(team.rank, part, parts or 1), team, wait=False)
        manager.finish()

    on_parts(folder, workers, parts, action)


def load(folder, workers, parts, **options):
    return on_parts(folder, workers, parts, lambda manager, *_: manager.restored, **options)


def assert_equal(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


@pytest.mark.parametrize("before", [None, 1, 2, 3, 8])
@pytest.mark.parametrize("after", [None, 1, 2, 3, 8])
def test_state_is_resharded(before, after, tmp_path):
    save(tmp_path, 2, before)
    parameters = {} if after else dict(zip(SHAPES, split(values(0)), strict=True))
    for rank, restored in enumerate(load(tmp_path, 2, after)):
        assert_equal(restored.state.tensors, make_state(*divmod(rank, after or 1), after or 1).tensors)
        assert_equal(restored.model, {"scale": torch.ones(2)} | parameters)


def test_each_part_writes_its_rows_and_replicated_ones_once(tmp_path):
    save(tmp_path, 3, 2)
    content = json.loads((tmp_path / "checkpoints/000001/state.json").read_text())
    assert content["sharding"]["parameters"]["a"] == {"shape": [7, 3], "offsets": [0, 4, 7]}
    assert content["sharding"]["parameters"]["c"]["offsets"] == [0, 1, 1]
    assert len(content["files"]) == 7
    assert content["replicated"] == {f"rank-{n}.safetensors": list(make_state(0, 0, 1).scopes) for n in range(2, 6)}


def step_own_optimizer(part, parts, factory):
    local = rows(values(0), part, parts)
    optimizer = TorchOptimizers.over_views(factory, weights := join(local), [x.shape for x in local])
    optimizer.step(join(rows(values(1), part, parts)))
    return TaskState(tensors={"weights": weights} | {f"optimizer.0.{k}": x for k, x in optimizer.state().items()})


@pytest.mark.parametrize(("before", "after"), [(None, 3), (3, None), (2, 3), (8, 2)])
def test_state_of_a_users_optimizers_is_resharded(before, after, tmp_path):
    def factory(p):
        return [torch.optim.Adam([{"params": [p[3]]}, {"params": [p[0]], "lr": 0.1}]), torch.optim.Adagrad(p[1:3])]

    save(tmp_path, 1, before, lambda _, part, parts: step_own_optimizer(part, parts, factory))
    for part, restored in enumerate(load(tmp_path, 1, after)):
        torch.testing.assert_close(restored.state.tensors, step_own_optimizer(part, after or 1, factory).tensors)


def test_factored_optimizer_state_resumes_only_with_the_same_parts(tmp_path):
    save(tmp_path, 1, 1, lambda _, part, parts: step_own_optimizer(part, parts, torch.optim.Adafactor))
    assert load(tmp_path, 1, None)[0].state.tensors
    with pytest.raises(CheckpointError, match=r"from 1 to 2 .* 'row_var', .* Resume with --model-parallel 1"):
        load(tmp_path, 1, 2)


def with_extra(name, make_tensor):
    def make(worker, part, parts):
        state = make_state(worker, part, parts)
        return replace(state, tensors=state.tensors | {name: make_tensor(part, parts)})

    return make


def test_unknown_tensor_with_a_value_per_weight_is_resharded_with_a_notice(tmp_path):
    save(tmp_path, 1, 2, with_extra("anchor", lambda part, parts: join(rows(values(9), part, parts))))
    with pytest.warns(UserWarning, match="'anchor' has one value per weight"):
        assert_equal(load(tmp_path, 1, None)[0].state.tensors["anchor"], values(9))


def test_unsharded_tensors_come_from_the_same_part_or_the_first(tmp_path):
    save(tmp_path, 1, 2, with_extra("position", lambda part, _: torch.ones(part + 1, dtype=torch.uint8)))
    assert [len(restored.state.tensors["position"]) for restored in load(tmp_path, 1, 3)] == [1, 2, 1]


@pytest.mark.parametrize("name", ["sketch", "optimizer.0.moments", "objective.a:frozen"])
def test_tensor_with_an_unknown_layout_is_an_error(name, tmp_path):
    save(tmp_path, 1, 2, with_extra(name, lambda part, _: torch.ones(part + 1)))
    with pytest.raises(CheckpointError, match=f"cannot be resharded from 2 to 3 .* '{name}'"):
        load(tmp_path, 1, 3)


@pytest.mark.parametrize("before", [None, 2])
@pytest.mark.parametrize("shapes", [SHAPES | {"a": torch.Size([3, 7])}, {name: SHAPES[name] for name in "abc"}])
def test_other_parameters_are_an_error(before, shapes, tmp_path):
    save(tmp_path, 1, before)
    with pytest.raises(CheckpointError, match="belong to a different model"):
        load(tmp_path, 1, 2, shapes=shapes)


def test_damage_in_any_part_is_an_error(tmp_path):
    save(tmp_path, 2, 3)
    (tmp_path / "checkpoints/000001/rank-5.safetensors").write_bytes(b"")
    with pytest.raises(CheckpointError, match=r"rank-5\.safetensors does not match its checksum"):
        load(tmp_path, 2, 2)


def build():
    torch.manual_seed(0)
    layers = [nn.Linear(4, 5).requires_grad_(False), nn.Linear(5, 5), nn.BatchNorm1d(5), nn.Linear(5, 5)]
    layers[3].weight = layers[1].weight
    return nn.Sequential(*layers, nn.Linear(5, 2))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "optimizer"),
    [
        ("allreduce", "adamw"),
        ("diloco --every 3 --compress int8", "adamw"),
        ("streaming-diloco --every 4 --compress int8", "adamw"),
        ("streaming-diloco --carry --every 4 --compress int8 --outer-momentum 0.3", "adamw"),
        ("slowmo --every 3", "sgd"),
        ("easgd-sync --every 3", "sgd"),
        ("averaging --every 3", lambda module: torch.optim.AdamW(p for p in module.parameters() if p.requires_grad)),
    ],
)
def test_real_run_resumes_exactly_after_its_checkpoint_was_sharded_twice(strategy, optimizer, tmp_path, monkeypatch):
    monkeypatch.setattr(CheckpointManager, "is_due", lambda _: True)
    data = (torch.randn(56, 4, generator=torch.Generator().manual_seed(0)), torch.arange(56) % 2)
    options = {"strategy": strategy, "optimizer": optimizer, "workers": 2, "epochs": 3, "batch_size": 4}
    expected = anabranch.fit(build(), data, **options).model

    def stop(epoch):
        if epoch.number == 2:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        anabranch.fit(build(), data, out=tmp_path, on_epoch=stop, **options)

    def save_again(manager, team, _):
        state = manager.restored.state
        manager._get_model = lambda: manager.restored.model
        manager.save(manager.restored.progress, state, team)

    module = build()
    shapes = {name: p.shape for name, p in module.named_parameters() if p.requires_grad}
    buffers = {name: x for name, x in state_tensors(module).items() if name in dict(module.named_buffers())}
    frozen = {name: compute_digest(p) for name, p in module.named_parameters() if not p.requires_grad}
    for parts in (3, 2):
        with pytest.raises(CheckpointError, match=r"different frozen parameters \(0\.bias differs"):
            on_parts(tmp_path, 2, parts, save_again, shapes, buffers, frozen | {"0.bias": "another"})
        on_parts(tmp_path, 2, parts, save_again, shapes, buffers, frozen)
    assert load_newest(tmp_path / "checkpoints", 0).was_sharded
    nn.init.zeros_(module[0].bias)  # An unsharded run restores it from the file that the first one wrote.
    resumed = anabranch.fit(module, data, out=tmp_path, resume=True, **options).model
    assert_equal(resumed.state_dict(), expected.state_dict())
