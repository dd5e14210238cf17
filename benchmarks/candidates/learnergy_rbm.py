"""learnergy's RBM, trained with `fit` on in-memory tensors to avoid the per-image conversion in its examples."""

import numpy as np
import torch
from learnergy.models.bernoulli import RBM
from torch.utils.data import TensorDataset

from harness.worker import Settings, Train, Trained, serve


def prepare(settings: Settings) -> Train:
    torch.set_num_threads(settings.threads)
    x = torch.from_numpy(np.load(settings.data))
    dataset = TensorDataset(x, torch.zeros(len(x)))  # fit requires labels but ignores them.

    def train(epochs: int) -> Trained:
        torch.manual_seed(settings.seed)
        rbm = RBM(
            n_visible=settings.sizes[0],
            n_hidden=settings.sizes[1],
            steps=1,
            learning_rate=settings.learning_rate,
            momentum=settings.momentum,
            decay=settings.weight_cost,
        )
        rbm.fit(dataset, batch_size=settings.batch_size, epochs=epochs)
        parameters = {"weight": rbm.W.t(), "visible_bias": rbm.a, "hidden_bias": rbm.b}
        return Trained(epochs * len(x), {k: v.detach().contiguous().numpy() for k, v in parameters.items()})

    return train


if __name__ == "__main__":
    serve(prepare)
