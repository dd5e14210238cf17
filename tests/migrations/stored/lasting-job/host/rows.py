"""The examples of loop.py. `host` sends this module because the loop imports it."""

import torch

x = (torch.arange(400).square() % 17 - 8).view(80, 5) / 8
y = (x.sum(1) > 0).long()
