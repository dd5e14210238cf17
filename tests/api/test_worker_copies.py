"""The copies of a module that workers in one process train are independent of the original."""

import copy
import weakref
from functools import partial, wraps
from types import MethodType, SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import anabranch
from anabranch.api.module import make_replicas
from anabranch.errors import UsageError

X = torch.randn(96, 4, generator=torch.Generator().manual_seed(0))
DATA = X, (X[:, 0] > 0).long()
OPTIONS = {"test": DATA, "epochs": 2, "batch_size": 3, "learning_rate": 0.2, "momentum": 0.0, "progress": False}


def build(kind=nn.Sequential):
    torch.manual_seed(0)
    return kind(nn.Linear(4, 3), nn.Tanh(), nn.Linear(3, 2))


def compile_forward(model):
    model.forward = torch.compile(model.forward, backend="eager")


def compile_in_place(model):
    model.compile(backend="eager")


def autocast_forward(model):
    model.forward = torch.autocast("cpu", enabled=False)(model.forward)


def partial_of_wrapper(model):
    model.forward = partial(torch.enable_grad()(model.forward))


def method_of_closure(model):
    inner = model.forward
    model.forward = MethodType(lambda _, x: inner(x), model)


def recursive_wrapper_of_layer(model):
    inner = model[0].forward

    @wraps(inner)
    def forward(x, depth=1):
        return forward(x, depth - 1) if depth else inner(x)

    model[0].forward = forward


def default_argument(model):
    model[2].forward = lambda x, weight=model[2].weight, *, bias=model[2].bias: F.linear(x, weight, bias)


def list_of_layers(model):
    layers = list(model)
    model.forward = lambda x: layers[2](layers[1](layers[0](x)))


def hook_with_parameters(model):
    tensors = dict(model[2].named_parameters())
    model[2].register_forward_hook(lambda _, inputs, __: F.linear(*inputs, **tensors))


def weak_reference(model):
    model[2].this = weakref.ref(model[2])
    model[2].register_forward_hook(lambda layer, inputs, _: layer.this().forward(*inputs))


def global_variable(model):
    exec("inner = model.forward\nmodel.forward = lambda x: inner(F.dropout(x, 0))", {"model": model, "F": F})


WRAPPERS = [
    *(compile_forward, compile_in_place, autocast_forward, partial_of_wrapper, method_of_closure, default_argument),
    *(recursive_wrapper_of_layer, list_of_layers, hook_with_parameters, weak_reference, global_variable),
]


def train(model, workers=3, **options):
    anabranch.fit(model, DATA, workers=workers, **OPTIONS | {"strategy": "averaging"} | options)
    return list(model.parameters())


@pytest.mark.slow
@pytest.mark.parametrize(("wrap", "workers"), [*((wrap, 3) for wrap in WRAPPERS), (compile_forward, 16)])
def test_wrapped_module_trains_like_the_plain_one(wrap, workers):
    wrap(model := build())
    torch.testing.assert_close(train(model, workers), train(build(), workers))


@pytest.mark.slow
@pytest.mark.parametrize("wrap", WRAPPERS)
def test_copy_of_a_copy_gets_its_own_gradients(wrap):
    wrap(model := build())
    first = make_replicas(model, None, 2)[1][0]
    second = make_replicas(first, None, 2)[1][0]
    second(X).sum().backward()
    assert all(p.grad is not None for p in second.parameters())
    assert all(p.grad is None for p in (*model.parameters(), *first.parameters()))


def test_gradient_hook_uses_the_parameter_of_its_own_worker():
    model = build()
    for parameter in model.parameters():
        parameter.register_hook(lambda gradient, p=parameter: gradient + 0.5 * p.detach())

    def loss(module, output, y):
        return F.cross_entropy(output, y) + 0.25 * sum(p.square().sum() for p in module.parameters())

    torch.testing.assert_close(train(model), train(plain := build(), loss=partial(loss, plain)))


def test_rebound_hook_shares_its_log_and_sees_later_settings():
    scope = {"model": (model := build()), "log": [], "scale": 1}
    exec("model.register_forward_hook(lambda module, *_: log.append((module is model, scale)))", scope)
    copied = make_replicas(model, None, 2)[1][0]
    scope["scale"] = 2
    copied(X)
    assert scope["log"] == [(True, 2)]


class Rebuilt(nn.Sequential):
    def __deepcopy__(self, _):
        return Rebuilt(nn.Linear(4, 3), nn.Tanh(), nn.Linear(3, 2))


class Shallow(nn.Sequential):
    def __deepcopy__(self, _):
        return copy.copy(self)


def test_copy_that_starts_from_other_weights_gets_those_of_the_original():
    torch.testing.assert_close(train(build(Rebuilt)), train(build()))


def test_copy_that_shares_parameters_is_rejected():
    with pytest.raises(UsageError, match=r"Cannot copy Shallow .* shares the parameter 0\.weight"):
        train(build(Shallow))


def hide_original():
    holder = SimpleNamespace(inner=(model := build()).forward)
    model.forward = lambda x: holder.inner(x)
    return model


def test_copy_that_still_computes_with_the_original_is_rejected():
    with pytest.raises(UsageError, match=r"Cannot copy Sequential .* still uses 0\.weight of the original"):
        train(hide_original())
    torch.testing.assert_close(train(hide_original(), 1), train(build(), 1))


def test_copy_that_writes_to_a_buffer_of_the_original_is_rejected():
    holder = SimpleNamespace(model=build())
    holder.model.register_buffer("calls", torch.zeros(()))
    holder.model.register_forward_pre_hook(lambda *_: holder.model.calls.add_(1) is None or None)
    with pytest.raises(UsageError, match="still uses calls of the original"):
        train(holder.model)


def double_output(layer):
    inner = layer.forward
    layer.forward = lambda x: 2 * inner(x)


@pytest.mark.slow
def test_partitioned_network_calls_a_replaced_forward_or_is_rejected():
    model, whole = build(), build()
    for each in (model, whole):
        double_output(each[0])
    with pytest.raises(UsageError, match="a replaced forward"):
        train(model, 1, model_parallel=2)
    torch.testing.assert_close(train(model, 1, model_parallel=2, parallelism="pipeline"), train(whole, 1))


@pytest.mark.slow
def test_compiled_forward_can_be_partitioned():
    compile_forward(model := build())
    torch.testing.assert_close(train(model, 1, model_parallel=2), train(build(), 1, model_parallel=2))
