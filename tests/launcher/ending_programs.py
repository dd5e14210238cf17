"""Programs whose sites would end apart, or draw the same noise: `ending_programs.py KIND`. Each writes result.json."""

import json
import os
import random
import sys
import time
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader

import anabranch

kind = sys.argv[1]
torch.manual_seed(0)
rows = torch.randn(160, 4)
is_host = Path.cwd().name == "host"
stops = is_host if os.environ.get("STOPPER") == "host" else not is_host or os.environ.get("STOPPER") == "all"
result = {}


def count_own_steps():
    """Stop after 30 steps of this process. The host waits at its tenth for a friend, who thus counts fewer."""
    model = nn.Linear(4, 1)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    replica = anabranch.spread(model, optimizer)
    loader = replica.prepare(DataLoader(rows, 2))
    for taken, x in enumerate(x for _ in range(100) for x in loader):
        if taken == 30 + result.get("waited", 0):
            break
        optimizer.zero_grad()
        (model(x) - 1).square().mean().backward()
        optimizer.step()
        if is_host and taken >= 10 and replica.size == 1:
            Path("waits").touch()
            result["waited"] = result.get("waited", 0) + 1
            time.sleep(0.1)
        elif not is_host:
            result["waited"] = result.get("waited", 0) + 1  # It would never stop.
    replica.finish()
    return model, replica.steps


def reseed_each_epoch():
    model = nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    replica = anabranch.spread(model, optimizer)
    loader = replica.prepare(DataLoader(rows, 40))
    for _ in range(3):
        for x in loader:
            result.setdefault("draws", []).extend([random.random(), np.random.random(), torch.rand(1).item()])
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
        random.seed(7)
        np.random.seed(7)
        torch.manual_seed(7)
    replica.finish()
    return model, replica.steps


def stop_transformers():
    import transformers

    class Model(nn.Linear):
        def forward(self, x):
            return {"loss": (super().forward(x) - 1).square().mean()}

    class Stop(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop |= stops and state.global_step == 7

    arguments = transformers.TrainingArguments("out", use_cpu=True, save_strategy="no", learning_rate=0.01)
    trainer = transformers.Trainer(Model(4, 1), arguments, train_dataset=[{"x": x} for x in rows], callbacks=[Stop()])
    trainer.train()
    return trainer.model, trainer.state.global_step


def stop_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(4, 1)
            self.losses = []

        def training_step(self, x):
            self.losses.append(loss := (self.layer(x) - 1).square().mean())
            self.trainer.should_stop |= stops and self.global_step == 6
            return loss

        def on_train_epoch_end(self):
            self.log("epoch loss", torch.stack(self.losses).mean().detach())
            self.losses.clear()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    checkpoint = lightning.pytorch.callbacks.ModelCheckpoint("out", monitor="epoch loss")
    trainer = lightning.Trainer(accelerator="cpu", max_epochs=20, logger=False, callbacks=[checkpoint])
    trainer.fit(module := Module(), DataLoader(rows, 32))
    result["metrics"] = [float(trainer.callback_metrics["epoch loss"]), float(checkpoint.best_model_score)]
    return module, trainer.global_step


programs = {"late": count_own_steps, "reseeded": reseed_each_epoch}
trained, steps = (programs | {"transformers": stop_transformers, "lightning": stop_lightning})[kind]()
result |= {"steps": steps, "weights": nn.utils.parameters_to_vector(trained.parameters()).tolist()}
Path("result.json").write_text(json.dumps(result))
