"""Three loops with epochs, as users write them. The arguments are the loop, the site's name and its token file.

The sites have different classes, and west has fewer rows. West kills itself once in mid-run.
"""

import os
import signal
import sys
from pathlib import Path

import torch
from torch import nn
from torch.optim import swa_utils
from torch.utils.data import DataLoader, TensorDataset

import anabranch
from anabranch.loop.saving import autosave

EPOCHS, BATCHES = 5, 8
LOOP, NAME, TOKEN_FILE = sys.argv[1:]
SITE = {"token_file": TOKEN_FILE, "min_sites": 2, "out": "runs", "every": 4, "fragments": 1}


def make_loader():
    labels = torch.arange(64 if NAME == "east" else 40) % 2 + 2 * (NAME == "west")
    return DataLoader(TensorDataset(2 * torch.eye(4)[labels] + torch.randn(len(labels), 4) / 3, labels), 8, True)


def make_network(outputs=4):
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, outputs))


def descend(optimizer, loss):
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def check_step(replica, epoch):
    assert replica.steps // BATCHES == epoch
    if NAME == "west" and replica.steps == 19 and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def run_gan():
    generator, critic = both = nn.ModuleList([make_network(), make_network(1)])
    optimizers = [torch.optim.Adam(part.parameters(), 0.01) for part in both]
    replica = anabranch.spread(both, optimizers, "auto", steps=EPOCHS * BATCHES, **SITE)
    loader = replica.prepare(make_loader())
    for epoch in range(EPOCHS):
        for x, _ in loader:
            check_step(replica, epoch)
            fake = generator(torch.randn_like(x))
            if epoch:  # The critic begins late.
                descend(optimizers[1], critic(fake.detach()).sigmoid().mean() - critic(x).sigmoid().mean())
            critic.requires_grad_(False)
            descend(optimizers[0], (fake - x).square().mean() - critic(fake).sigmoid().mean())
            critic.requires_grad_(True)
        generator(torch.randn(8, 4))  # As in DCGAN, a sample changes the statistics.
    replica.finish()
    return replica, both.state_dict()


def run_classifier():
    model = make_network()
    average = swa_utils.AveragedModel(model, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.9))
    optimizer = torch.optim.AdamW(model.parameters(), 0.08)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    replica = anabranch.spread(model, optimizer, "auto", averages=[average], **SITE)
    loader = replica.prepare(make_loader())
    for epoch in range(EPOCHS):
        for x, y in loader:
            check_step(replica, epoch)
            assert optimizer.param_groups[0]["lr"] == 0.08 / 2**epoch
            descend(optimizer, nn.functional.cross_entropy(model(x), y))
            average.update_parameters(model)
        scheduler.step()
    replica.finish()
    assert average.n_averaged == EPOCHS * BATCHES
    return replica, [model.state_dict(), average.state_dict(), scheduler.get_last_lr()]


def run_freezing():
    model = make_network()
    optimizer = torch.optim.AdamW(model.parameters(), 0.03)
    with anabranch.spread(model, optimizer, "auto", steps=EPOCHS * BATCHES, **SITE) as replica:
        loader = replica.prepare(make_loader())
        for epoch in range(EPOCHS):
            for x, y in loader:
                check_step(replica, epoch)
                if replica.steps in (14, 31):
                    model[replica.steps // 31].requires_grad_(False)
                descend(optimizer, nn.functional.cross_entropy(model(x), y))
    assert not model[0].weight.requires_grad
    return replica, model.state_dict()


autosave.SAVE_SECONDS = autosave._TRAINING_PER_PAUSE = 0  # West then has a checkpoint when it dies.
torch.manual_seed(0)
replica, saved = globals()[f"run_{LOOP}"]()
assert replica.steps == EPOCHS * BATCHES
torch.save(saved, f"{NAME}.pt")
