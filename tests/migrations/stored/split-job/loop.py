"""A loop with epochs and a moving average continues from its backup, and ends like an uninterrupted one."""

import torch
from torch.utils.data import DataLoader

import anabranch


def train(on_step=lambda _: None, **options):
    torch.manual_seed(0)
    model = torch.nn.Linear(5, 1)
    average = torch.optim.swa_utils.AveragedModel(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    loader = DataLoader(torch.arange(200.0).square().sin().view(40, 5), batch_size=4, shuffle=True)
    steps = 0
    with anabranch.spread(model, optimizer, steps=30, averages=[average], split_batches=True, **options) as replica:
        loader = replica.prepare(loader)
        for _ in range(3):
            for x in loader:
                optimizer.zero_grad()
                (model(x) - x.sum(1, keepdim=True)).square().mean().backward()
                replica.average_gradients(tokens=len(x))
                optimizer.step()
                average.update_parameters(model)
                on_step(steps := steps + 1)
    return steps, average.module.weight


if __name__ == "__main__":
    steps, weight = train(out="loop", backup="loop-bucket")
    assert 10 < steps < 20, steps
    torch.testing.assert_close(weight, train()[1], rtol=0, atol=1e-4)
