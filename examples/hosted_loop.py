"""Train a plain PyTorch loop on several machines with three added lines.

anabranch host --try-sites 2 -- python examples/hosted_loop.py    # both sites on this machine
anabranch host -- python examples/hosted_loop.py                  # prints a line for the other machine
python examples/hosted_loop.py                                    # alone, with the same result
"""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

import anabranch

x, y = map(torch.tensor, load_digits(return_X_y=True))
x = x.float() / 16
torch.manual_seed(0)
train, test = random_split(TensorDataset(x, y), [1500, 297])
loader = DataLoader(train, batch_size=50, shuffle=True)
model = nn.Sequential(nn.Linear(64, 100), nn.ReLU(), nn.Linear(100, 10))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)

replica = anabranch.spread(model, optimizer)  # added
loader = replica.prepare(loader, keep_order=True)  # added: this site's share of each batch
for _ in range(5):
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
replica.finish()  # added: all sites now have the same weights

error = (model(x[test.indices]).argmax(1) != y[test.indices]).float().mean()
print(f"test error {error:.1%}")
