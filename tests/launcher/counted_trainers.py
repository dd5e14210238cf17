"""Unedited trainers that count all their passes and steps outside any module. The arguments are a recipe and options.

Each process adds a line with its counts and its losses to results.jsonl. With STOP_AT, it fails after that step.
"""

import json
import os
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional as F
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader

from anabranch.utils.launch_info import is_checked

recipe, *options = sys.argv[1:]
STEPS = 40 if "waiting" in options else 8
counts = Counter()
losses = []
running = []  # It has an entry during each of the Trainer's steps.
torch.manual_seed(0)
rows = (torch.randint(32, (8 * STEPS, 1)) + torch.arange(6)) % 32


class CountedAdamW(torch.optim.AdamW):
    def step(self, closure=None):
        counts["own steps"] += 1
        return super().step(closure)


def count_pass(_module, inputs):
    counts.update({"passes": 1, "examples": len(inputs[0]), "trials": not running})


def end_step(step):
    counts["steps"] += 1
    if step == int(os.environ.get("STOP_AT", 0)) and not is_checked():
        raise RuntimeError("stopped as planned")


@torch.compile(backend="eager", dynamic=True)
def add_fused_losses(logits, labels):
    """A loss that fits in memory only if it is compiled."""
    if not torch.compiler.is_compiling():
        raise torch.OutOfMemoryError("CUDA out of memory.")
    return F.cross_entropy(logits[:, :-1].mT, labels[:, 1:], reduction="sum")


def compute_fused_loss(outputs, labels, num_items_in_batch):
    return add_fused_losses(outputs.logits, labels) / num_items_in_batch


def compute_small_loss(outputs, labels, num_items_in_batch):
    """A loss whose gradient underflows in float16 unless it is scaled."""
    total = F.cross_entropy(outputs.logits[:, :-1].mT.float(), labels[:, 1:], reduction="sum")
    return 1e-5 * total / num_items_in_batch


def make_language_model():
    import transformers

    sizes = {"vocab_size": 32, "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(num_attention_heads=2, **sizes))
    if not recipe.endswith("bit"):
        return model
    from peft import LoraConfig, get_peft_model

    for _ in range(30):  # A ruined base shows only if the base has learned something.
        model.zero_grad()
        model(rows, labels=rows).loss.backward()
        for weight in model.parameters():
            weight.data -= 0.003 * weight.grad.sign()
    with tempfile.TemporaryDirectory() as folder:
        model.save_pretrained(folder)
        config = transformers.BitsAndBytesConfig(**{f"load_in_{recipe}": True})
        model = type(model).from_pretrained(folder, quantization_config=config, device_map={"": "cpu"})
    return get_peft_model(model, LoraConfig(r=4))


def train_with_transformers():
    import transformers

    class Callback(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            running.append(state.global_step)

        def on_step_end(self, args, state, control, **_):
            running.clear()
            if "waiting" in options and not is_checked() and counts["passes"] == 8 * (counts["steps"] + 1):
                print("waiting for a friend", flush=True)
                time.sleep(1)
            end_step(state.global_step)

    model = make_language_model()
    model.get_input_embeddings().register_forward_pre_hook(count_pass)
    accumulation = 8 if "accumulated" in options else 1
    arguments = transformers.TrainingArguments(
        "out",
        per_device_train_batch_size=8 // accumulation,
        gradient_accumulation_steps=accumulation,
        max_steps=STEPS,
        save_steps=2,
        logging_steps=1,
        use_cpu=True,
        fp16="float16" in options,
        disable_tqdm=True,
    )
    optimizer = CountedAdamW([p for p in model.parameters() if p.requires_grad], 0.001)
    data = [{"input_ids": x, "labels": x} for x in rows]
    trainer = transformers.Trainer(
        model, arguments, train_dataset=data, optimizers=(optimizer, None), callbacks=[Callback]
    )
    if "fused" in options:
        trainer.compute_loss_func = compute_fused_loss
    if "float16" in options:  # Accelerate makes no scaler on a CPU.
        trainer.compute_loss_func = compute_small_loss
        trainer.accelerator.native_amp = True
        trainer.accelerator.scaler = torch.amp.GradScaler("cpu")
    trainer.train()
    losses.extend(each["loss"] for each in trainer.state.log_history if "loss" in each)
    return model


def train_with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.table = nn.Embedding(32, 32)
            self.table.register_forward_pre_hook(count_pass)
            self.factors = iter([1.0] * STEPS)

        def training_step(self, x):
            self.schedule.step()
            return next(self.factors) * F.cross_entropy(self.table(x[:, 0]), x[:, 1], reduction="sum")

        def on_train_batch_end(self, *_):
            end_step(self.global_step)

        def configure_optimizers(self):
            optimizer = CountedAdamW(self.parameters(), 0.1, eps=1.0)  # With that, the scale of a gradient matters.
            self.schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
            return optimizer

    trainer = lightning.Trainer(accelerator="cpu", max_epochs=1, enable_progress_bar=False, logger=False)
    trainer.fit(model := Module(), DataLoader(rows, 8))
    return model


register_optimizer_step_post_hook(lambda *_: counts.update(["hooked steps"]))
result = {}
try:
    for _ in range(2 if "twice" in options else 1):
        counts.clear()
        trained = train_with_lightning() if recipe == "lightning" else train_with_transformers()
    result["weights"] = torch.cat([p.flatten() for p in trained.parameters() if p.requires_grad]).tolist()
finally:
    with Path("results.jsonl").open("a") as file:
        file.write(json.dumps(result | counts | {"losses": losses}) + "\n")
