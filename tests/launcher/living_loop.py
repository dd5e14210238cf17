"""A loop with the manual's three lines, or a trainer. Files in the folder LIFE steer it. Its arguments are habits."""

import json
import os
import sys
import time
from contextlib import suppress
from pathlib import Path

import torch

import anabranch

life = Path(os.environ["LIFE"])
machine = os.environ["MACHINE"]
habits = sys.argv[1:]
epochs = int(os.environ.get("EPOCHS", "6"))


def pause(order, text):
    if (life / f"{machine}.{order}").exists():
        print(text, flush=True)
    while (life / f"{machine}.{order}").exists():
        time.sleep(0.02)


pause("prepares", "preparing")
torch.manual_seed(0)
x = torch.randn(40, 3, dtype=torch.float64)
data = torch.utils.data.TensorDataset(x, x.sum(1, keepdim=True).sin() + ("shifted" in habits))
loader = torch.utils.data.DataLoader(data, 8, shuffle="shuffles" in habits)
model = torch.nn.Linear(3, 1).double()
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.995**step)
if "accelerate" in habits:
    from accelerate import Accelerator

    accelerator = Accelerator(gradient_accumulation_steps=2)
    loader = torch.utils.data.DataLoader(data, 4, shuffle=True)
    model, optimizer, scheduler, loader = accelerator.prepare(model, optimizer, scheduler, loader)
parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler}


def restore():
    if not Path("last.pt").exists():
        return 0
    state = torch.load("last.pt")
    for name, part in parts.items():
        part.load_state_dict(state[name])
    return state["epoch"] + 1


def compute_loss(inputs, targets):
    return (model(inputs) - targets).square().mean()


def train(first, replica):
    for epoch in range(first, epochs):
        for inputs, targets in loader:
            optimizer.zero_grad()
            compute_loss(inputs, targets).backward()
            pause("lingers", "lingering")
            optimizer.step()
            scheduler.step()
            follow_orders(replica.steps if replica else scheduler.last_epoch)
        if "validates" in habits:  # Each pass of a loader draws from torch's generator.
            list(torch.utils.data.DataLoader(data, 40))
        if epoch == int(os.environ.get("FAIL_AFTER", "-1")):
            raise ArithmeticError
        if any(each.startswith(("restores", "saves")) for each in habits):
            torch.save({"epoch": epoch} | {name: part.state_dict() for name, part in parts.items()}, "last.pt")


def train_with_accelerate(_first, replica):
    for _ in range(epochs):
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(compute_loss(*batch))
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                follow_orders(replica.steps if replica else scheduler.scheduler.last_epoch)


def train_with_trainer(*_):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Regression(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.linear = model

        def forward(self, inputs, labels):
            return {"loss": compute_loss(inputs, labels)}

    class Orders(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            follow_orders(state.global_step)

    saving = {"save_steps": 20, "save_total_limit": 1} if "saves" in habits else {"save_strategy": "no"}
    arguments = TrainingArguments("out", num_train_epochs=epochs, learning_rate=0.01, report_to="none", **saving)
    rows = [{"inputs": inputs, "labels": labels} for inputs, labels in data]
    Trainer(Regression(), arguments, train_dataset=rows, callbacks=[Orders()]).train()


def train_with_lightning(*_):
    import lightning

    class Regression(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.linear = model

        def training_step(self, batch):
            return compute_loss(*batch)

        def on_train_batch_end(self, *_):
            follow_orders(self.global_step)

        def configure_optimizers(self):
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    options = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": "saves" in habits}
    lightning.Trainer(max_epochs=epochs, precision=64, **options).fit(Regression(), loader)


def follow_orders(step):
    with (life / "steps").open("a") as file:
        file.write(f"{machine} {step} {model.bias.item():.9f}\n")
    if "plain" in habits:
        return
    if (life / f"{machine}.fails").exists() or step == int(os.environ.get("FAIL_AT", "0")):
        raise ArithmeticError
    if (life / "slow").exists():
        time.sleep(0.25 if step < 80 else 1 if step < 160 else 2)


first = restore() if "restores_early" in habits else 0
replica = None
if not {"plain", "trainer", "lightning"} & set(habits):
    options = {"scheduler": scheduler} if "scheduler" in habits else {}
    replica = anabranch.spread(model, optimizer, **options, **({"out": "run"} if "out" in habits else {}))
    loader = replica.prepare(loader)
first = restore() if "restores_late" in habits else first
with suppress(ArithmeticError):
    kinds = {"accelerate": train_with_accelerate, "trainer": train_with_trainer, "lightning": train_with_lightning}
    next((kinds[each] for each in habits if each in kinds), train)(first, replica)
    if replica:
        replica.finish()
    (life / f"{machine}.result").write_text(json.dumps([*model.weight[0].tolist(), model.bias.item()]))
