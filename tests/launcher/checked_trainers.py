"""Unedited trainers of transformers and Lightning, by name. Each has six steps, and saves in `out` after every one."""

import sys
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader

framework, recipe, accumulation = sys.argv[1:]
accumulation = int(accumulation)
torch.manual_seed(0)
rows = torch.randint(1, 32, (48 * accumulation, 8))
if recipe == "rare-negatives":  # The second half of the epoch has another task, which the last token marks.
    rows[len(rows) // 2 :, -1] = 0


def is_contrasted(x):
    return recipe == "negatives" or x[0, -1] == 0


def contrast(vectors):
    return F.cross_entropy(vectors[:, 0] @ vectors[:, 1].T, torch.arange(len(vectors)))


def train_with_transformers():
    import transformers

    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, *args, **keywords):
            if recipe == "negatives":
                return contrast(model(inputs["input_ids"]).logits)
            return super().compute_loss(model, inputs, *args, **keywords)

    class RewrittenTrainer(Trainer):
        def training_step(self, model, inputs, num_items_in_batch=None):
            loss = model(**inputs).loss / self.args.gradient_accumulation_steps
            loss.backward()
            return loss.detach()

    class FunctionalTrainer(Trainer):
        def training_step(self, model, inputs, num_items_in_batch=None):
            weights = {name: x.detach().requires_grad_() for name, x in model.named_parameters()}
            loss = torch.func.functional_call(model, weights, (), inputs).loss / self.args.gradient_accumulation_steps
            for x, gradient in zip(model.parameters(), torch.autograd.grad(loss, [*weights.values()]), strict=True):
                x.grad = gradient if x.grad is None else x.grad + gradient
            return loss.detach()

    Path("out").mkdir(exist_ok=True)
    Path("out/arguments.txt").write_text(recipe)
    config = transformers.GPT2Config(vocab_size=32, n_positions=8, n_embd=16, n_layer=1, n_head=2)
    model = transformers.GPT2LMHeadModel(config)
    data = [{"input_ids": x, "labels": x.masked_fill(torch.arange(8) > 1 + x[0] % 7, -100)} for x in rows]
    arguments = transformers.TrainingArguments(
        "out",
        per_device_train_batch_size=8,
        gradient_accumulation_steps=accumulation,
        num_train_epochs=1,
        save_steps=1,
        logging_steps=1,
        eval_strategy="epoch",
        use_cpu=True,
    )
    kind = {"rewritten": RewrittenTrainer, "functional": FunctionalTrainer}.get(recipe, Trainer)
    kind(model, arguments, train_dataset=data, eval_dataset=data[:8]).train()
    return model


def train_with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = nn.Sequential(nn.Embedding(32, 16), nn.Dropout(0.2), nn.Linear(16, 32))

        def training_step(self, x, batch_idx):
            assert batch_idx < len(self.trainer.train_dataloader)
            scores = self.layers(x)
            loss = contrast(scores) if is_contrasted(x) else F.cross_entropy(scores[:, 0], x[:, 1])
            self.log("loss", loss)
            return loss

        def validation_step(self, x):
            self.log("score", self.layers(x).mean())

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters())
            scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, self.trainer.estimated_stepping_batches)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    callbacks = [
        lightning.pytorch.callbacks.ModelCheckpoint("out", every_n_train_steps=1),
        lightning.pytorch.callbacks.EarlyStopping("score"),
    ]
    trainer = lightning.Trainer(
        accelerator="cpu",
        max_epochs=1,
        accumulate_grad_batches=accumulation,
        gradient_clip_val=0.1,
        callbacks=callbacks,
    )
    trainer.fit(model := Module(), DataLoader(rows, 8), DataLoader(rows[:8], 8))
    return model


trained = train_with_lightning() if framework == "lightning" else train_with_transformers()
Path("weights.txt").write_text(str(nn.utils.parameters_to_vector(trained.parameters()).tolist()))
