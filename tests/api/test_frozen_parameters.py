"""Frozen parameters: workers share their memory, ranks do not send them, and checkpoints omit them."""

import json
import subprocess
import sys

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import anabranch
from anabranch.api.module import make_replicas
from anabranch.cli.main import main
from anabranch.comm.simulated import SimulatedWorld
from anabranch.errors import CheckpointError, DivergedError
from anabranch.models.flat import find_aliases
from anabranch.objectives.sharing import broadcast_module
from anabranch.utils.copy_on_write import get_address, is_copy_on_write, lazy_clone

X = torch.randn(96, 6, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
OPTIONS = {"epochs": 3, "batch_size": 8, "workers": 3, "learning_rate": 0.1, "threads": 1, "progress": False}


class Adapted(nn.Module):
    """A frozen base with tied weights and a trained head. `update` names a way in which it changes `teacher`."""

    def __init__(self, update=None, seed=0):
        super().__init__()
        torch.manual_seed(seed)
        self.base, self.tied, self.teacher = (nn.Linear(6, 6).requires_grad_(False) for _ in range(3))
        self.tied.weight = self.base.weight
        self.codes = nn.Embedding(2, 6, max_norm=0.5 if update == "max_norm" else None).requires_grad_(False)
        self.head, self.update = nn.Linear(6, 2), update

    def forward(self, x):
        weight = self.teacher.weight
        if self.training and self.update == "data":
            weight.data.lerp_(x.mean(0).expand(6, 6), 0.1)
        elif self.training and self.update == "numpy":
            weight.numpy()[0] += 0.1 * x[0].numpy()
        elif self.training and self.update == "assign":
            weight.data = 0.9 * weight + 0.1 * x.mean(0)
        elif self.training and self.update == "permute":
            weight.copy_(weight.roll(1))
        return self.head(self.tied(self.base(x)) + self.teacher(x) + self.codes((x[:, 1] > 0).long()))


def fit(module, **options):
    return anabranch.fit(module, (X, Y), **OPTIONS | options)


def assert_same(module, expected):
    torch.testing.assert_close(module.state_dict(), expected.state_dict(), rtol=0, atol=0)


@pytest.fixture
def interrupt(monkeypatch):
    """A function that trains a module into a run directory, and stops with a checkpoint of the first epoch."""
    monkeypatch.setattr("anabranch.training.journal.RunJournal.checkpoint_due", lambda _: True)

    def stop(epoch):
        if epoch.number == 2:
            raise KeyboardInterrupt

    def train(module, out, **options):
        with pytest.raises(KeyboardInterrupt):
            fit(module, out=out, on_epoch=stop, **options)
        return max((out / "checkpoints").iterdir())

    return train


@pytest.mark.parametrize("strategy", ["allreduce", "averaging", "diloco", "downpour"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.slow
def test_workers_use_one_copy_from_the_first_trial_to_the_end(strategy, dtype, tmp_path):
    module, addresses = Adapted().to(dtype), set()
    original, before = module.base.weight.data_ptr(), module.base.weight.clone()
    module.base.register_forward_hook(lambda layer, *_: addresses.add(get_address(layer.weight)) and None)
    fit(module, strategy=strategy, keep="last" if strategy == "downpour" else "best", out=tmp_path)
    assert len(addresses) == 1
    assert (addresses == {original}) == (dtype == torch.float32)
    assert get_address(module.base.weight) == original
    assert module.tied.weight is module.base.weight
    assert torch.equal(module.base.weight, before)


@pytest.mark.slow
def test_resumed_workers_use_one_copy(interrupt, tmp_path):
    interrupt(Adapted(), tmp_path)
    module, addresses = Adapted(), set()
    module.base.register_forward_hook(lambda layer, *_: addresses.add(get_address(layer.weight)) and None)
    fit(module, out=tmp_path, resume=True)
    assert len(addresses) == 1


@pytest.mark.parametrize("update", ["data", "numpy", "assign", "permute", "max_norm"])
@pytest.mark.slow
def test_module_that_updates_frozen_parameters_trains_as_with_private_copies(update, monkeypatch):
    shared = fit(Adapted(update)).model
    monkeypatch.setattr(torch, "_lazy_clone", torch.clone)
    assert_same(shared, fit(Adapted(update)).model)
    name = "codes.weight" if update == "max_norm" else "teacher.weight"
    assert not torch.equal(shared.get_parameter(name), Adapted().get_parameter(name))


def test_divergence_restores_a_frozen_parameter_that_the_module_updated():
    module = Adapted("data")
    with pytest.raises(DivergedError):
        fit(module, learning_rate=1e38)
    assert_same(module, Adapted())


def test_replicas_keep_aliases_and_do_not_tie_copies():
    module = Adapted()
    module.teacher.weight.data = module.base.weight.data.t()
    module.teacher.bias.data = lazy_clone(module.base.bias)
    assert len(find_aliases(list(module.parameters()))) == 1
    replica = make_replicas(module, None, 2)[1][0]
    replica.base.weight.zero_()
    replica.base.bias.zero_()
    assert not replica.teacher.weight.any()
    assert replica.teacher.bias.all()
    assert module.teacher.weight.all()


def test_broadcast_writes_only_the_frozen_parameters_that_differ():
    modules = [module for module, _ in make_replicas(Adapted(), None, 3)]
    modules[2].teacher.weight.copy_(modules[2].teacher.weight.flip(0))
    SimulatedWorld(3).run(lambda comm: broadcast_module(comm, modules[comm.rank]))
    for module in modules:
        assert_same(module, Adapted())
        assert is_copy_on_write(module.base.weight)


def test_numpy_view_of_a_frozen_parameter_stays_attached():
    module = Adapted("data")
    view = module.teacher.weight.numpy()
    fit(module)
    assert view.ctypes.data == module.teacher.weight.data_ptr()
    assert (view == module.teacher.weight.numpy()).all()


@pytest.mark.parametrize("update", [None, "data", "max_norm"])
@pytest.mark.slow
def test_checkpoint_stores_only_what_changes_and_resumes_exactly(update, interrupt, tmp_path):
    checkpoint = interrupt(Adapted(update), tmp_path)
    changed = {None: set(), "data": {"teacher.weight"}, "max_norm": {"codes.weight"}}[update]
    assert load_file(checkpoint / "model.safetensors").keys() == {"head.weight", "head.bias"} | changed
    assert json.loads((checkpoint / "state.json").read_text())["omitted"].keys() >= {"base.weight"}
    resumed = fit(Adapted(update), out=tmp_path, resume=True).model
    assert_same(resumed, fit(Adapted(update)).model)
    final = {name.removeprefix("network."): x for name, x in load_file(tmp_path / "model.safetensors").items()}
    torch.testing.assert_close(final, dict(resumed.state_dict()), rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("change", [lambda w: w[0, 0].add_(1e-6), lambda w: w.copy_(w.flip(0))])
def test_resuming_with_another_base_model_is_an_error_if_the_stored_one_is_lost(change, interrupt, tmp_path):
    interrupt(Adapted(), tmp_path)
    (tmp_path / "frozen.safetensors").unlink()
    module = Adapted()
    change(module.teacher.weight)
    with pytest.raises(CheckpointError, match=r"different frozen parameters \(teacher.weight differs\)"):
        fit(module, out=tmp_path, resume=True)
    assert_same(fit(Adapted(), out=tmp_path, resume=True).model, fit(Adapted()).model)


@pytest.mark.slow
def test_resuming_restores_frozen_layers_that_were_initialized_differently(interrupt, tmp_path, caplog):
    interrupt(Adapted(), tmp_path)
    expected = fit(Adapted()).model
    with caplog.at_level("INFO", "anabranch"):
        assert_same(fit(Adapted(seed=1), out=tmp_path, resume=True).model, expected)
    assert caplog.text.count("Restoring the run's frozen parameters") == 1
    assert not (tmp_path / "frozen.safetensors").exists()
    assert_same(fit(Adapted(seed=2), out=tmp_path, resume=True).model, expected)


@pytest.mark.slow
@pytest.mark.parametrize("number", [1, 2])
def test_older_formats_restore_the_frozen_parameters_that_they_store(number, interrupt, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("anabranch.models.state.find_frozen", lambda _: {})  # Older releases store everything.
        patch.setattr("anabranch.training.checkpoint.manager.compute_digest", id)  # Nor do they find equal tensors.
        if number == 2:
            patch.setattr("anabranch.training.journal.MIN_INTERRUPT_SECONDS", 0)
            patch.setattr("anabranch.training.journal.POLL_SECONDS", 1e-9)
        checkpoint = interrupt(Adapted(), tmp_path, strategy="allreduce")
    content = json.loads((checkpoint / "state.json").read_text())
    assert ("position" in content["progress"]["running"]) == (number == 2)
    assert not content.pop("replicated")
    assert sorted(content) == ["files", "format", "progress", "ranks"]
    (checkpoint / "state.json").write_text(json.dumps(content | {"format": number}))
    resumed = fit(Adapted(seed=1), out=tmp_path, resume=True, strategy="allreduce").model
    assert_same(resumed, fit(Adapted(), strategy="allreduce").model)
    assert "base.weight" in load_file(max((tmp_path / "checkpoints").iterdir()) / "model.safetensors")


FACTORY = """
from torch import nn
from anabranch.utils.copy_on_write import get_address

addresses = set()

def build():
    base = nn.Linear(64, 16).requires_grad_(False)
    base.register_forward_hook(lambda layer, x, _: addresses.add(get_address(layer.weight)) if len(x[0]) > 2 else None)
    return nn.Sequential(base, nn.Linear(16, 10))
"""


def test_ranks_that_build_their_own_model_share_it_and_the_run_loads(tmp_path, monkeypatch):
    (tmp_path / "frozen_factory.py").write_text(FACTORY)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    arguments = "train --data digits --model frozen_factory:build --workers 4 --epochs 1 --batch-size 50 --out run"
    assert main(arguments.split()) == 0
    assert len(sys.modules.pop("frozen_factory").addresses) == 1
    assert load_file(max(tmp_path.glob("run/checkpoints/*/model.safetensors"))).keys() == {"1.weight", "1.bias"}
    assert main(["evaluate", "run"]) == 0


LORA = """
import sys
import peft, torch, anabranch.api.fit
from transformers import LlamaConfig, LlamaForCausalLM

def read_memory(field):
    with open("/proc/self/status") as status:
        return next(1024 * int(line.split()[1]) for line in status if line.startswith(field))

imports = read_memory("VmRSS")
config = LlamaConfig(
    vocab_size=8000, hidden_size=768, intermediate_size=2048, num_hidden_layers=6, num_attention_heads=12
)
model = peft.get_peft_model(LlamaForCausalLM(config), peft.LoraConfig(task_type="CAUSAL_LM"))
items = [{"input_ids": ids, "labels": ids} for ids in torch.randint(8000, (18, 4))]
anabranch.fit(model, items[:16], test=items[16:], workers=8, strategy="diloco", epochs=1, batch_size=2, out=sys.argv[1])
print((read_memory("VmHWM") - imports) / sum(p.nbytes for p in model.parameters()))
"""


# This is long, because it needs a new Python, and a model that outweighs the noise in its memory.
@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_lora_on_eight_simulated_workers_needs_little_more_memory_than_the_model(tmp_path):
    pytest.importorskip("peft")
    done = subprocess.run([sys.executable, "-c", LORA, tmp_path], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert 1 < float(done.stdout.split()[-1]) < 2.5
    size = (tmp_path / "model.safetensors").stat().st_size
    assert all(file.stat().st_size < size / 20 for file in tmp_path.glob("checkpoints/*/*"))
