"""Both trainer callbacks on one type of device: `trainers.py FOLDER DEVICE` saves the weights in FOLDER."""

import hostcuda  # noqa: F401  # isort: skip

import os
import sys
from pathlib import Path

import lightning
import torch
import transformers
from safetensors.torch import save_file
from torch import nn

from anabranch.integrations import lightning as for_lightning
from anabranch.integrations import transformers as for_transformers

FOLDER, DEVICE = Path(sys.argv[1]), sys.argv[2]
ROWS = torch.randn(48, 5, generator=torch.Generator().manual_seed(0))


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 5))

    def forward(self, rows):
        return {"loss": (self.layers(rows) - rows).square().mean()}

    def training_step(self, rows):
        return self(rows)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def run_transformers(strategy):
    options = {"max_steps": 6, "save_steps": 4, "optim": "sgd", "learning_rate": 0.1, "per_device_train_batch_size": 4}
    options |= {"use_cpu": DEVICE == "cpu", "ddp_backend": "gloo" if DEVICE == "cpu" else "nccl", "disable_tqdm": True}
    arguments = transformers.TrainingArguments(str(FOLDER / DEVICE), **options)
    model, callback = Model(), for_transformers.SpreadCallback(strategy)
    transformers.Trainer(model, arguments, train_dataset=[{"rows": x} for x in ROWS], callbacks=[callback]).train()
    return model


def run_lightning(strategy):
    options = {"accelerator": DEVICE, "devices": 2, "strategy": "ddp", "logger": False, "enable_progress_bar": False}
    model, callback = Model(), for_lightning.SpreadCallback(strategy)
    trainer = lightning.Trainer(max_epochs=1, default_root_dir=FOLDER / DEVICE, callbacks=[callback], **options)
    trainer.fit(model, torch.utils.data.DataLoader(ROWS, 4))
    return model


weights = {"initial": nn.utils.parameters_to_vector(Model().parameters()).detach()}
for run in (run_transformers, run_lightning):
    for strategy in ("allreduce", "diloco --every 3"):
        weights[f"{run.__name__} {strategy}"] = torch.cat(
            [p.detach().cpu().flatten() for p in run(strategy).parameters()]
        )
if os.environ["RANK"] == "0":
    save_file(weights, FOLDER / f"{DEVICE}.safetensors")
