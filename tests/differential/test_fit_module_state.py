"""Module state in `fit`: callbacks, asynchronous strategies, batch norm statistics and stored files."""

import json
import signal

import module_zoo
import pytest
import torch
from module_zoo import ZOO
from safetensors.torch import load_file, save_file
from torch import nn
from zoo_training import snapshot

import anabranch
from anabranch.cli.main import main
from anabranch.errors import DivergedError, Interrupted, UsageError
from anabranch.models.state import state_tensors
from anabranch.training.summary import weights_sha256

DATA = ZOO["plain"].data()
ASYNCHRONOUS = ["downpour", "easgd", "hogwild", "project-adam", "decoupled-diloco"]


def fit(module, data=DATA, **options):
    defaults = {"test": data, "epochs": 4, "batch_size": 4, "workers": 3, "progress": False, "threads": 1}
    if isinstance(options.get("strategy", ""), str):
        defaults["learning_rate"] = 0.05
    return anabranch.fit(module, data, **defaults | options)


def assert_same(name, actual, expected):
    torch.testing.assert_close(snapshot(ZOO[name], actual), snapshot(ZOO[name], expected), rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "client_fraction"),
    [("allreduce", 1), ("diloco", 1), ("downpour", 1), ("easgd", 1), ("averaging", 0.75)],
)
def test_batch_norm_statistics_combine_data_of_all_workers(strategy, client_fraction):
    """Each worker sees one class. The first layer normalizes the inputs, whose statistics are known."""
    y = torch.arange(1600) % 4
    x = torch.randn(1600, 2, generator=torch.Generator().manual_seed(0)) + torch.stack([4 * y, 0 * y], 1)
    module = nn.Sequential(norm := nn.BatchNorm1d(2), nn.Linear(2, 4))
    chosen = anabranch.Averaging(every=2, client_fraction=client_fraction) if client_fraction < 1 else strategy
    fit(module, (x, y), strategy=chosen, workers=4, partition="sorted", batch_size=5, epochs=2)
    # The first worker alone would give a mean of 0 and a variance of 1, and the mean of the variances is 1, too.
    assert norm.running_mean.tolist() == pytest.approx([6, 0], abs=0.6)
    assert norm.running_var.tolist() == pytest.approx([21, 1], rel=0.2)


def test_fit_does_not_update_running_statistics_of_a_batch_norm_layer_in_eval_mode():
    module = nn.Sequential(norm := nn.BatchNorm1d(8), nn.Linear(8, 3))
    before = [buffer.uniform_(1, 2).clone() for buffer in (norm.running_mean, norm.running_var)]
    norm.eval()
    fit(module)
    assert all(map(torch.equal, before, (norm.running_mean, norm.running_var)))


@pytest.mark.slow
def test_buffers_come_from_a_participating_worker_when_client_fraction_is_small():
    for seed in range(4):
        module = ZOO["reassigned_buffer"].build()
        fit(module, strategy=anabranch.Averaging(client_fraction=0.1), workers=12, epochs=1, batch_size=2, seed=seed)
        module.verify()


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["allreduce", "averaging", "diloco", "easgd-sync", "gossip", "signsgd"])
@pytest.mark.parametrize("tested", [False, True])
def test_layer_frozen_by_a_callback_stays_frozen_after_resuming(strategy, tested, tmp_path):
    when_frozen = []

    def train(module, stop=None, **options):
        def on_epoch(epoch):
            if epoch.number == 1:
                when_frozen.append(module.hidden.requires_grad_(False).weight.clone())
            if epoch.number == stop:
                signal.raise_signal(signal.SIGTERM)

        fit(module, strategy=strategy, on_epoch=on_epoch, test_each_epoch=tested, **options)
        return module

    uninterrupted, stopped = train(ZOO["plain"].build()), ZOO["plain"].build()
    assert torch.equal(uninterrupted.hidden.weight, when_frozen[0])
    for name, resumed in {"same": stopped, "new": ZOO["plain"].build(1)}.items():
        with pytest.raises(Interrupted):
            train(stopped if name == "same" else ZOO["plain"].build(), stop=2, out=tmp_path / name)
        assert_same("plain", train(resumed, out=tmp_path / name, resume=True), uninterrupted)


@pytest.mark.parametrize(
    ("options", "text"),
    [({"strategy": "downpour"}, "asynchronous"), ({"model_parallel": 2, "workers": 1}, "model parallelism")],
)
def test_freezing_a_layer_mid_run_raises_in_async_or_model_parallel_training(options, text):
    module = nn.Sequential(nn.Linear(8, 8), nn.Softsign(), nn.Linear(8, 3))
    with pytest.raises(UsageError, match=text):
        fit(module, on_epoch=lambda _: module[0].requires_grad_(False) and None, **options)


def test_layer_frozen_by_a_callback_stays_fixed_in_plain_sequential_model():
    """Such a stack trains in fused kernels, which do not look at `requires_grad`."""
    module, when_frozen = nn.Sequential(nn.Linear(8, 8), nn.Sigmoid(), nn.Linear(8, 3)), []
    fit(module, on_epoch=lambda _: when_frozen.append(module[0].requires_grad_(False).weight.clone()))
    assert torch.equal(module[0].weight, when_frozen[0])


def test_unfreezing_an_initially_frozen_layer_in_callback_is_rejected():
    module = ZOO["frozen_from_start"].build()
    with pytest.raises(UsageError, match=r"hidden\.weight was unfrozen"):
        fit(module, on_epoch=lambda _: module.requires_grad_(True) and None)


def test_buffer_changed_by_a_callback_reaches_all_workers():
    seen = set()

    class Annealed(module_zoo.MLP):
        def __init__(self):
            super().__init__()
            self.register_buffer("temperature", torch.ones(()))

        def forward(self, x):
            seen.add((id(self), float(self.temperature)))
            return super().forward(x) / self.temperature

    module = Annealed()
    fit(module, epochs=2, on_epoch=lambda _: module.temperature.mul_(2) is None)
    assert len({worker for worker, temperature in seen if temperature == 2}) == 3


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ASYNCHRONOUS)
@pytest.mark.parametrize(
    "name", ["reassigned_buffer", "growing_buffer", "none_buffer", "dict_extra_state", "shared_transposed", "clamped"]
)
def test_asynchronous_strategies_return_trained_parameters_and_buffers(name, strategy, tmp_path):
    module, initial = ZOO[name].build(), snapshot(ZOO[name], ZOO[name].build())
    fit(module, strategy=strategy, test_each_epoch=True, out=tmp_path / "run")
    trained = snapshot(ZOO[name], module)
    for key, value in trained.items():
        before = initial.get(key)
        assert before is None or (not torch.equal(value, before) if torch.is_tensor(value) else value != before), key
    again = ZOO[name].build(1)
    fit(again, strategy=strategy, test_each_epoch=True, out=tmp_path / "run", resume=True)
    assert str(snapshot(ZOO[name], again)) == str(trained)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["reassigned_buffer", "growing_buffer", "tensor_extra_state", "frozen_midway"])
def test_keep_best_option_restores_buffers_and_extra_state_of_best_epoch(name):
    x, y = DATA
    noise, best, shorter = (x, y.roll(1)), ZOO[name].build(), ZOO[name].build()
    options = {"keep": "best", "validation_fraction": 0.25, "learning_rate": 1.0}
    kept = fit(best, noise, epochs=8, **options).summary["tasks"][0]["kept_epoch"]
    assert kept < 8
    fit(shorter, noise, epochs=kept, **options)
    assert_same(name, best, shorter)


@pytest.mark.slow
def test_resuming_a_finished_run_loads_its_model_file_without_changing_it(tmp_path):
    """Earlier releases wrote checkpoints from which the model of some modules cannot be rebuilt."""
    fit(ZOO["reassigned_buffer"].build(), out=tmp_path / "run")
    path, summary = tmp_path / "run/model.safetensors", tmp_path / "run/summary.json"
    stored = {name: tensor + 1 for name, tensor in load_file(path).items()}
    save_file(stored, path)
    summary.write_text(json.dumps(json.loads(summary.read_text()) | {"weights_sha256": weights_sha256(stored)}))
    fit(module := ZOO["reassigned_buffer"].build(), out=tmp_path / "run", resume=True)
    assert torch.equal(module.mean, stored["network.mean"])
    torch.testing.assert_close(load_file(path), stored, rtol=0, atol=0)


@pytest.mark.parametrize("name", ["growing_buffer", "tensor_extra_state", "shared_transposed", "hard_coded_casts"])
def test_divergence_restores_initial_module_state(name):
    module = ZOO[name].build()
    with pytest.raises(DivergedError):
        fit(module, loss=lambda outputs, _: (1e30 * outputs).square().mean(), learning_rate=1e30)
    assert_same(name, module, ZOO[name].build())
    assert "forward" not in vars(module)


def test_extra_state_that_needs_pickle_is_rejected_before_training():
    module = ZOO["dict_extra_state"].build()
    module.steps = complex(0)
    with pytest.raises(UsageError, match=r"'_extra_state' contains an object of type complex"):
        fit(module)


def test_module_with_sparse_buffer_can_be_trained_and_resumed(tmp_path):
    class Graph(module_zoo.MLP):
        def __init__(self):
            super().__init__()
            self.register_buffer("adjacency", torch.eye(8).roll(1, 0).to_sparse())

        def forward(self, x):
            return super().forward((self.adjacency @ x.t()).t())

    first = fit(Graph(), out=tmp_path / "run")
    again = fit(module := Graph(), out=tmp_path / "run", resume=True)
    assert module.adjacency.is_sparse
    assert again.summary["weights_sha256"] == first.summary["weights_sha256"]


@pytest.mark.parametrize("name", ["TiedWeights", "GrowingBuffer", "NoneBuffer", "DictExtraState"])
def test_code_printed_by_export_loads_the_exported_module(name, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    torch.save({"x": DATA[0], "y": DATA[1]}, "data.pt")
    assert main(["train", "--model", f"module_zoo:{name}", "--data", "data.pt", "--epochs", "2", "--out", "run"]) == 0
    assert main(["export", "run", "--format", "safetensors"]) == 0
    printed, scope = capsys.readouterr().out, {}
    exec(printed[printed.index("import torch") :], scope)
    stored = {key.removeprefix("network."): x for key, x in load_file("run/model.safetensors").items()}
    torch.testing.assert_close(state_tensors(scope["model"]), stored, rtol=0, atol=0)


@pytest.mark.slow
def test_buffers_of_loss_module_are_restored_on_resume(tmp_path):
    class Centered(nn.Module):
        def __init__(self):
            super().__init__()
            self.register_buffer("center", torch.zeros(3))

        def forward(self, outputs, targets):
            self.center.lerp_(outputs.detach().mean(0), 0.1)
            return nn.functional.cross_entropy(outputs - self.center, targets)

    def train(**options):
        fit(module := ZOO["plain"].build(), loss=Centered(), **options)
        return module

    with pytest.raises(Interrupted):
        train(out=tmp_path / "run", on_epoch=lambda _: signal.raise_signal(signal.SIGTERM))
    assert_same("plain", train(out=tmp_path / "run", resume=True), train())


def test_test_data_does_not_leak_into_buffers_updated_during_evaluation():
    class Observed(module_zoo.MLP):
        def __init__(self):
            super().__init__()
            self.register_buffer("largest", torch.zeros(()))

        def forward(self, x):
            self.largest = torch.maximum(self.largest, x.max())
            return super().forward(x)

    x, y = DATA
    fit(module := Observed(), test=(x + 100, y), workers=1)
    assert module.largest == x.max()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:`torch.jit.script")
def test_scripted_module_trains_on_several_workers():
    # torch 2.9 has this function as `torch.jit.script`. The latest torch has dropped only that name.
    module, scripted = ZOO["batch_norm"].build(), torch.jit._script.script(ZOO["batch_norm"].build())
    fit(module)
    fit(scripted)
    torch.testing.assert_close(dict(scripted.state_dict()), dict(module.state_dict()))
