"""A site on the restricted device or on the CPU. The arguments are the framework, a name, the device and a strategy."""

import sys
from pathlib import Path

import safetensors.torch
import torch
from torch import nn

import anabranch
from anabranch.cli.main import main

FRAMEWORK, NAME, DEVICE, STRATEGY, ADDRESS = sys.argv[1:]
SITE = {"join": ADDRESS, "token_file": f"{NAME}.token", "start_sites": 2, "split_batches": True}
if DEVICE != "cpu":
    import restricted_device
torch.manual_seed(0)
ROWS = [{"x": x, "labels": x[:2]} for x in torch.randn(48, 6)]


class Model(nn.Sequential):
    def __init__(self):
        frozen = nn.Linear(6, 8).requires_grad_(False)
        super().__init__(frozen, nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Dropout(0.1), nn.Linear(8, 2))

    def forward(self, x, labels):
        assert x.device.type == DEVICE
        return {"loss": nn.functional.mse_loss(super().forward(x), labels)}


def run_loop(model):
    optimizer = torch.optim.AdamW(model.to(DEVICE).parameters(), 0.02)
    average = torch.optim.swa_utils.AveragedModel(model)
    with anabranch.spread(model, optimizer, STRATEGY, steps=24, out=NAME, averages=[average], **SITE) as replica:
        for batch in replica.batches(torch.utils.data.DataLoader(ROWS, 32)):
            optimizer.zero_grad()
            model(**{key: x.to(DEVICE) for key, x in batch.items()})["loss"].backward()
            optimizer.step()
            average.update_parameters(model)
            if replica.steps == 9:
                with replica.synchronized():
                    replica.state_dict()


def run_trainer(model):
    global Arguments  # The Trainer pickles them.
    import transformers

    from anabranch.integrations.transformers import SpreadCallback

    class Arguments(transformers.TrainingArguments):
        @property
        def device(self):
            return super().device and torch.device(DEVICE)

    settings = {"learning_rate": 0.04, "optim": "adamw_torch", "dataloader_pin_memory": False, "disable_tqdm": True}
    arguments = Arguments(NAME, max_steps=24, per_device_train_batch_size=16, save_steps=9, **settings)
    trainer = transformers.Trainer(model, arguments, train_dataset=ROWS, callbacks=[SpreadCallback(STRATEGY, **SITE)])
    trainer.accelerator.device_placement = False
    trainer.train()


def run_lightning(model):
    import lightning
    from lightning.pytorch.accelerators import CPUAccelerator
    from lightning.pytorch.strategies import SingleDeviceStrategy

    from anabranch.integrations.lightning import SpreadCallback

    class Accelerator(CPUAccelerator):
        def setup_device(self, device):
            pass

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            self.log("loss", loss := model(**batch)["loss"])
            return loss

        def configure_optimizers(self):
            return torch.optim.AdamW(model.parameters(), 0.02)

    module = Module()
    module.model = model
    settings = {"callbacks": [SpreadCallback(STRATEGY, **SITE)], "default_root_dir": NAME, "logger": False}
    trainer = lightning.Trainer(strategy=SingleDeviceStrategy(DEVICE, Accelerator()), max_steps=24, **settings)
    trainer.fit(module, torch.utils.data.DataLoader(ROWS, 16))


def run_command(options):
    site = f"--join {ADDRESS} --token-file {NAME}.token --start-sites 2 --split-batches --strategy {STRATEGY}"
    assert main(f"train {options} --max-steps 12 --eval-every 5 --device auto --out {NAME} {site}".split()) == 0


if FRAMEWORK.startswith("--"):
    run_command(FRAMEWORK)
else:
    model = Model()
    before = model[-1].weight.clone()
    globals()[f"run_{FRAMEWORK}"](model)
    assert (model.cpu()[-1].weight - before).norm() > 0.1
    Path(NAME).mkdir(exist_ok=True)
    safetensors.torch.save_file(model.state_dict(), f"{NAME}/model.safetensors")
if DEVICE != "cpu":
    assert "mm.out" in restricted_device.used
    assert not restricted_device.list_missing_on_mps(), restricted_device.list_missing_on_mps()
