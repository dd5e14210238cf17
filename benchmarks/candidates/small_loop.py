"""A user's loop whose arithmetic takes almost no time, for `speed/features.py`: small_loop.py STEPS [--spread]."""

import sys

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

WIDTH, BATCH = 16, 20


class Stack(nn.ModuleList):
    """Linear layers with skip connections, so that hundreds of them still train."""

    def forward(self, x: Tensor) -> Tensor:
        for layer in self:
            x = torch.add(x, torch.tanh(layer(x)), alpha=0.01)
        return x


def make_job(tensors: int, steps: int) -> tuple[nn.Module, DataLoader]:
    """Return a model with `tensors` parameters, and a loader with `steps` batches."""
    torch.manual_seed(0)
    x = torch.randn(steps * BATCH, WIDTH)
    loader = DataLoader(TensorDataset(x, x.argmax(dim=1)), batch_size=BATCH, shuffle=True)
    return Stack(nn.Linear(WIDTH, WIDTH) for _ in range(tensors // 2)), loader


def train(tensors: int, steps: int, *, spread: bool) -> None:
    """Train for one epoch, with or without `anabranch.spread`."""
    model, loader = make_job(tensors, steps)
    optimizer = torch.optim.AdamW(model.parameters())
    if spread:
        import anabranch  # The plain loop must not pay for it.

        replica = anabranch.spread(model, optimizer)
        loader = replica.prepare(loader)
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
    if spread:
        replica.finish()


if __name__ == "__main__":
    train(2, int(sys.argv[1]), spread="--spread" in sys.argv)
