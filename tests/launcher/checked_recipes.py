"""Plain loops whose faults hide in noise, in a rare batch or at moved weights, and sound ones that resemble them.

python checked_recipes.py LOSS [OPTION ...]
"""

import copy
import pickle
import sys
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, Dataset, default_collate

import anabranch

name, *options = sys.argv[1:]
torch.manual_seed(0)
BATCH = 16
LENGTH = 4 if "short-epochs" in options else 20
own_generator = torch.Generator().manual_seed(1)
own_numpy = np.random.default_rng(1)


class Examples(Dataset):
    rows = torch.randn(BATCH * LENGTH, 8)

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.rows[index] + (torch.rand(8) if "augmented" in options else 0), index // BATCH


class DropPath(nn.Module):
    def forward(self, x):
        return x * torch.bernoulli(x.new_full((len(x), 1), 0.8)) / 0.8 if self.training else x


def mask_at_random(examples):
    x, number = default_collate(examples)
    return x * torch.bernoulli(torch.full_like(x, 0.5)), number


model = nn.Sequential(nn.Linear(8, 64), nn.Tanh(), DropPath() if "drop-path" in options else nn.Identity())
model.append(nn.Linear(64, 8))
reference = copy.deepcopy(model).requires_grad_(False)
if "pretrained" in options:
    model.insert(2, nn.Dropout()).eval()


def fit(x):
    return F.mse_loss(model(x), x.flip(1))


def contrast(x):
    return F.cross_entropy(model(x) @ x.T, torch.arange(len(x)))


def denoise(x, noise):
    return F.mse_loss(model(x + noise), noise)


def denoise_masked(x):
    errors = (model(x) - x.flip(1)).square()
    mask = torch.rand_like(x) < 0.3
    return errors[mask].square().mean().sqrt()


def draw_with_numpy(x):
    return torch.from_numpy(own_numpy.standard_normal(x.shape, dtype=np.float32))


def draw_with_own_state(x):
    state = own_generator.get_state()
    noise = torch.randn(x.shape, generator=own_generator)
    assert not torch.equal(state, own_generator.get_state())
    return noise


def compare_with_reference(x, factor):
    """Return a loss like KTO's, whose baseline is a mean over the batch that is zero at the start."""
    gains = factor * (model(x) - reference(x))[:, 0]
    return torch.sigmoid(gains.detach().mean().clamp(min=0) - gains).mean()


LOSSES = {
    "plain": lambda x, _: fit(x),
    "denoising": lambda x, _: denoise(x, torch.randn_like(x) * torch.rand(len(x), 1)),
    "own-generator": lambda x, _: denoise(x, torch.randn(x.shape, generator=own_generator)),
    "distribution": lambda x, _: torch.distributions.Normal(model(x), 1.0).rsample().square().mean(),
    "examples-last": lambda x, _: denoise(x, torch.empty(8, len(x)).normal_().T),
    "flattened": lambda x, _: denoise(x, torch.randn(x.numel()).view(x.shape)),
    "checkpointed": lambda x, _: checkpoint(lambda x: denoise(x, torch.randn_like(x)), x, use_reentrant=False),
    "shared-number": lambda x, _: fit(x * np.random.rand() * torch.rand(())),
    "numpy": lambda x, _: denoise(x, draw_with_numpy(x)),
    "global-numpy": lambda x, _: denoise(x, torch.from_numpy(np.random.randn(*x.shape)).float()),
    "sorted": lambda x, _: denoise(x[x[:, 0].argsort()], torch.randn_like(x)),
    "doubled": lambda x, _: denoise(x.repeat(2, 1), torch.randn(2 * len(x), 8)),
    "mixup": lambda x, _: fit(x + x[torch.randperm(len(x))]),
    "sampled-negatives": lambda x, _: fit(x + x[torch.multinomial(torch.ones(len(x), len(x)), 1)[:, 0]]),
    "asserted-noise": lambda x, _: denoise(x, draw_with_own_state(x)),
    "divided": lambda x, _: denoise(x, torch.randn_like(x)) / 3,
    "noisy-negatives": lambda x, _: contrast(x + 3 * torch.randn_like(x)),
    "root-of-masked-mean": lambda x, _: denoise_masked(x),
    "numpy-sums": lambda x, _: denoise(x, draw_with_numpy(x)) * len(x) + model(x).abs().sum() * 0.01,
    "only-in-training": lambda x, _: contrast(x) if model.training else fit(x),
    "fourth-batch": lambda x, number: contrast(x) if number % 4 == 3 else fit(x),
    "last-batches": lambda x, number: contrast(x) if number >= LENGTH - 2 else fit(x),
    "reference": lambda x, _: compare_with_reference(x, 10),
    "weak-reference": lambda x, _: compare_with_reference(x, 0.1),
    "annealed-reference": lambda x, _: fit(x) + steps / 5000 * F.mse_loss(model(x), reference(x)),
    "warming-up": lambda x, _: fit(x) + (1 + steps) / 1000 * model(x).abs().mean(),
}

optimizer = torch.optim.SGD(model.parameters(), lr=0.0 if "reference" in name else 0.01)
replica = anabranch.spread(model, optimizer)
loader = replica.prepare(DataLoader(Examples(), BATCH, collate_fn=mask_at_random if "masked" in options else None))
accumulation = 3 if "accumulating" in options else 1
steps = 0
for _ in range(60):
    for index, (x, numbers) in enumerate(loader):
        assert index < len(loader)
        model.train()
        LOSSES[name](x, int(numbers[0])).backward()
        if (index + 1) % accumulation and index + 1 < len(loader):
            continue
        if "clipped" in options:
            norm = nn.utils.get_total_norm([p.grad for p in model.parameters()])
            nn.utils.clip_grads_with_norm_(model.parameters(), 0.01, norm)  # The launcher does not see this.
        optimizer.step()
        optimizer.zero_grad()
        steps += 1
    if "pickled" in options:
        Path("model.pkl").write_bytes(pickle.dumps(model.state_dict()))
    if "deleted" in options:
        Path("model.pkl").unlink()
replica.finish()
