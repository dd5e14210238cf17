"""Check that the default installation brings no mpi4py, and that a plain Lightning program trains beside it."""

import importlib.util
import sys

import lightning
import torch

assert not importlib.util.find_spec("mpi4py")


class Regression(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(()))

    def training_step(self, batch: torch.Tensor) -> torch.Tensor:
        return (self.weight - batch).square().mean()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.25)


model = Regression()
trainer = lightning.Trainer(accelerator="cpu", max_epochs=1, barebones=True)
trainer.fit(model, torch.utils.data.DataLoader(torch.ones(10)))
assert model.weight > 0.99
assert "anabranch" not in sys.modules
