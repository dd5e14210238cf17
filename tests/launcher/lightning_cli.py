"""A program for LightningCLI that knows nothing of Anabranch. The variable PACKAGE selects one of Lightning's names."""

import importlib
import os
import time
from pathlib import Path

import torch

package = os.environ.get("PACKAGE", "lightning.pytorch")


class Regression(importlib.import_module(package).LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1))

    def training_step(self, x):
        time.sleep(0.1 if Path("../slow").exists() else 0)
        return (self.layers(x) - x.sum(1, keepdim=True)).square().mean()

    def train_dataloader(self):
        return torch.utils.data.DataLoader(torch.randn(64, 8, generator=torch.Generator().manual_seed(0)), batch_size=8)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.003)


if __name__ == "__main__":
    importlib.import_module(f"{package}.cli").LightningCLI(Regression)
