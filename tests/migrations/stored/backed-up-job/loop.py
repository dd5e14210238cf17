"""A loop whose directory is lost continues from its backup, with the batches and rates of an uninterrupted one."""

import torch
from torch.utils.data import DataLoader

import anabranch


def train(on_step=lambda _: None, **options):
    torch.manual_seed(0)
    model = torch.nn.Linear(5, 1)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 20)
    loader = DataLoader(torch.arange(200.0).square().sin().view(40, 5), batch_size=4, shuffle=True)
    with anabranch.spread(model, optimizer, "diloco", every=4, steps=20, scheduler=scheduler, **options) as replica:
        for step, x in enumerate(replica.batches(loader), 1):
            optimizer.zero_grad()
            (model(x) - x.sum(1, keepdim=True)).square().mean().backward()
            optimizer.step()
            scheduler.step()
            on_step(step)
        assert replica.mean(2.0) == 2
    return step, model.weight


if __name__ == "__main__":
    steps, weight = train(out="loop", backup="loop-bucket")
    assert steps == 12, steps
    torch.testing.assert_close(weight, train()[1], rtol=0, atol=1e-4)
