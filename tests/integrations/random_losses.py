"""The backward passes of `random_loops.py`, by name. Each gets a model, a batch and the number of the step."""

import torch
from torch.nn import functional as F

CLASS_WEIGHTS = torch.tensor([1.0, 3.0], dtype=torch.float64)
WARM_UP = 12  # A check ends sooner.


def find_errors(model, x):
    return model(x[:, :6]) - x[:, 6:].abs()


def classify(model, x, weights=None, reduction="sum"):
    return F.cross_entropy(model(x[:, :6]), (x[:, 6] > 0).long(), weights, reduction=reduction)


def begin_with_idle_loss(model, x, step):
    (0.1 * max(0, step - WARM_UP) * find_errors(model, x).square().mean()).backward()
    classify(model, x, reduction="mean").backward()


def divide_in_parameter_hooks(model, x, _):
    handles = [p.register_hook(lambda gradient: gradient / len(x)) for p in model.parameters()]
    classify(model, x).backward()
    for handle in handles:
        handle.remove()


def divide_in_output_hook(model, x, _):
    errors = find_errors(model, x)
    errors.register_hook(lambda gradient: gradient / len(x))
    errors.square().sum().backward()


def take_masked_mean(model, x):
    is_labeled = x[:, :1] > 0.3
    return (find_errors(model, x).square() * is_labeled).sum() / is_labeled.sum().clamp(min=1)


def backward(compute_loss):
    return lambda model, x, _: compute_loss(model, x).backward()


DIVIDED_BY_LOOP = "sum that the loop divides"
LOSSES = {
    "mean": backward(lambda model, x: F.mse_loss(model(x[:, :6]), x[:, 6:].abs())),
    "idle first loss": begin_with_idle_loss,
    "sum of means": backward(lambda model, x: find_errors(model, x).square().mean(0).abs().sum()),
    "sum of divided terms": backward(lambda model, x: (find_errors(model, x) / len(x)).abs().sum()),
    "sum of the means of rows": backward(lambda model, x: find_errors(model, x).square().mean(-1).sum()),
    "sum with class weights": backward(lambda model, x: classify(model, x, CLASS_WEIGHTS)),
    "sum with divided class weights": backward(lambda model, x: classify(model, x, CLASS_WEIGHTS / len(x))),
    "sum that parameter hooks divide": divide_in_parameter_hooks,
    "sum that an output hook divides": divide_in_output_hook,
    DIVIDED_BY_LOOP: backward(classify),
    "masked mean": backward(take_masked_mean),
}
