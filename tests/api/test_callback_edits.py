"""Changes that callbacks of `fit` make to the weights or the optimizer reach every simulated worker, or raise."""

import pytest
import torch
from torch import nn
from torch.nn.utils import prune

import anabranch
from anabranch.errors import UsageError
from anabranch.strategies.registry import catalogue

pytestmark = pytest.mark.slow

X = torch.randn(96, 6, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] + X[:, 5] > 0).long()


def network(seed=0, width=8):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(6, width), nn.Tanh(), nn.Linear(width, 2)).double()


def weights(module):
    return nn.utils.parameters_to_vector(module.parameters()).detach().clone()


def fit(module, workers, **options):
    options = {"epochs": 6, "batch_size": len(X) // workers, "dtype": "float64", "progress": False} | options
    return anabranch.fit(module, (X, Y), test=(X, Y), workers=workers, **options)


def with_period(name):
    return f"{name} --every 4" if "every" in catalogue.find(name).takes else name


class Recording:
    """An optimizer function that keeps each worker's optimizer."""

    def __init__(self):
        self.optimizers = {}

    def __call__(self, module):
        self.optimizers[module] = self.last = torch.optim.SGD(module.parameters(), 0.2, momentum=0.5)
        return self.last


@pytest.mark.sampled
@pytest.mark.parametrize(("workers", "width"), [(3, 8), (16, 8), (3, 2000)])  # the wide one has a sharded update
@pytest.mark.parametrize("length", [{}, {"epochs": None, "max_steps": 6, "eval_every": 2}])
def test_pruning_and_a_new_learning_rate_under_allreduce_equal_one_worker(workers, width, length):
    def train(workers):
        module, recording = network(width=width), Recording()

        def edit(_):
            module[0].weight.data[:, :3] = 0
            recording.last.param_groups[0]["lr"] /= 2

        fit(module, workers, strategy="allreduce", optimizer=recording, on_epoch=edit, **length)
        return weights(module)

    torch.testing.assert_close(train(workers), train(1))


@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize("strategy", catalogue.SELF_CONTAINED)
def test_weights_loaded_within_a_round_are_not_taken_for_an_update(strategy, workers):
    """At a learning rate of 0, and before any outer momentum exists, nothing may move the loaded weights."""
    module, recording = network(), Recording()

    def load(epoch):
        if epoch.number == 1:
            module.load_state_dict(network(seed=1).state_dict())
            recording.optimizers[module].param_groups[0]["lr"] = 0.0

    strategy = with_period(strategy) + " --fragments 1 --compress none" * (strategy == "streaming-diloco")
    fit(module, workers, strategy=strategy, optimizer=recording, on_epoch=load)
    torch.testing.assert_close(weights(module), weights(network(seed=1)))


@pytest.mark.parametrize("strategy", catalogue.SELF_CONTAINED)
def test_weights_pruned_after_the_last_step_stay_pruned(strategy):
    module = network()
    fit(module, 3, strategy=with_period(strategy), on_epoch=lambda _: module[0].weight.data[:, :3].zero_().sum().item())
    assert module[0].weight[:, 3:].all()
    assert not module[0].weight[:, :3].any()


def test_callback_sees_the_weights_that_stopping_would_give_without_affecting_training():
    observed, plain, stopped, seen = network(), network(), network(), []
    fit(observed, 3, strategy="diloco --every 4", on_epoch=lambda _: seen.append(weights(observed)))
    fit(plain, 3, strategy="diloco --every 4")
    fit(stopped, 3, strategy="diloco --every 4", epochs=2)
    assert torch.equal(weights(observed), weights(plain))
    torch.testing.assert_close(seen[1], weights(stopped))


@pytest.mark.parametrize(
    ("hook", "options", "text"),
    [
        ("on_step", {}, "in on_step, which runs on the first worker only"),
        ("on_step", {"strategy": "diloco"}, "in on_step, which runs on the first worker only"),
        ("on_epoch", {"strategy": "downpour"}, "asynchronous strategies do not support"),
        ("on_epoch", {"strategy": "hogwild"}, "asynchronous strategies do not support"),
        ("on_epoch", {"strategy": "sandblaster"}, "asynchronous strategies do not support"),
        ("on_epoch", {"strategy": "decoupled-diloco"}, "asynchronous strategies do not support"),
        ("on_step", {"model_parallel": 2}, "not supported with model parallelism"),
        ("on_epoch", {"model_parallel": 2}, "not supported with model parallelism"),
        ("on_task_end", {"model_parallel": 2}, "not supported with model parallelism"),
    ],
)
def test_changes_that_cannot_reach_the_other_workers_are_an_error(hook, options, text):
    def train(edit):
        module, callback = network(), anabranch.Callback()
        setattr(callback, hook, lambda *_: edit(module[0].weight.data))
        fit(module, 3, callbacks=[callback], **options)

    train(lambda weight: None)
    with pytest.raises(UsageError, match=text):
        train(lambda weight: weight[1, 1].zero_().item())


@pytest.mark.parametrize("before", [False, True])
def test_pruning_with_torch_within_an_epoch_equals_one_worker(before):
    """The callback either changes the mask of a module that was pruned before, or makes its pruning permanent."""

    def train(workers):
        module = network()
        if before:
            prune.identity(module[0], "weight")

        def prune_more(_):
            prune.l1_unstructured(module[0], "weight", 0.2)
            if not before:
                prune.remove(module[0], "weight")

        options = {"epochs": None, "max_steps": 6, "eval_every": 1, "batch_size": 8, "on_epoch": prune_more}
        same_rows = (X[:1].expand(96, 6), Y[:1].expand(96))  # so that the number of workers does not matter
        options |= {"dtype": "float64", "learning_rate": 0.1, "loss": nn.CrossEntropyLoss(), "progress": False}
        anabranch.fit(module, same_rows, test=(X, Y), strategy="allreduce", workers=workers, **options)
        return dict(module.state_dict())

    torch.testing.assert_close(train(3), train(1))


@pytest.mark.parametrize("strategy", ["allreduce", "downpour"])
@pytest.mark.parametrize("hook", ["on_task_begin", "on_epoch"])
def test_reparametrizing_one_worker_is_an_error(hook, strategy):
    module, callback = network(), anabranch.Callback()
    setattr(callback, hook, lambda _: prune.l1_unstructured(module[0], "weight", 0.5))
    with pytest.raises(UsageError, match=r"added the parameter 0\.weight_orig to the first worker"):
        fit(module, 3, strategy=strategy, callbacks=[callback])


def test_one_worker_may_change_the_weights_after_each_step():
    module, callback = network(), anabranch.Callback()
    callback.on_step = lambda *_: module[0].weight.data.clamp_(-0.1, 0.1)
    fit(module, 1, callbacks=[callback])
    assert module[0].weight.abs().max() == 0.1


def test_resetting_the_momentum_of_one_worker_is_an_error():
    recording = Recording()
    with pytest.raises(UsageError, match="optimizer's state, such as its momentum, on only some workers"):
        fit(network(), 3, optimizer=recording, on_epoch=lambda _: recording.last.state.clear())


def test_setting_a_scheduled_learning_rate_gets_a_notice():
    recording = Recording()
    with pytest.warns(UserWarning, match="the schedule may overwrite"):
        fit(
            network(),
            1,
            optimizer=recording,
            scheduler=lambda optimizer: torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: 1),
            on_epoch=lambda _: recording.last.param_groups[0].update(lr=0.01),
        )
