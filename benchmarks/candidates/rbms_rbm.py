"""The Bernoulli RBM of rbms 0.5 or 0.6, trained with the steps of its loop for `--training_type cd --no_center`.

This script omits the package's file output, its progress bar and the normalization of the gradient to unit length,
which is not optional in 0.5.0.
"""

from types import SimpleNamespace

import numpy as np
import torch
from rbms.bernoulli_bernoulli.classes import BBRBM

from harness.worker import Settings, Train, Trained, serve


def prepare(settings: Settings) -> Train:
    torch.set_num_threads(settings.threads)
    x = torch.from_numpy(np.load(settings.data))
    importance = torch.ones(len(x))
    steps = len(x) // settings.batch_size

    def train(epochs: int) -> Trained:
        torch.manual_seed(settings.seed)
        params = BBRBM.init_parameters(
            num_hiddens=settings.sizes[1], dataset=SimpleNamespace(data=x), device="cpu", dtype=torch.float32
        )
        params.init_grad()
        optimizer = torch.optim.SGD(
            params.parameters(),
            lr=settings.learning_rate,
            momentum=settings.momentum,
            weight_decay=settings.weight_cost,
            maximize=True,
        )
        with torch.no_grad():
            for _ in range(epochs * steps):
                indices = torch.randperm(len(x))[: settings.batch_size]
                update(params, x[indices], importance[indices], optimizer)
        parameters = {"weight": params.weight_matrix.t(), "visible_bias": params.vbias, "hidden_bias": params.hbias}
        return Trained(epochs * steps * settings.batch_size, {k: v.contiguous().numpy() for k, v in parameters.items()})

    return train


def update(params: BBRBM, v: torch.Tensor, importance: torch.Tensor, optimizer: torch.optim.Optimizer) -> None:
    """Take one CD-1 step from the difference between the statistics of the data and of a chain started at the data."""
    optimizer.zero_grad(set_to_none=False)
    data = params.init_chains(num_samples=len(v), weights=importance, start_v=v)
    chains = params.init_chains(num_samples=len(v), weights=importance, start_v=v)
    chains = params.sample_state(chains=chains, n_steps=1)
    params.compute_gradient(data=data, chains=chains, centered=False)
    optimizer.step()


if __name__ == "__main__":
    serve(prepare)
