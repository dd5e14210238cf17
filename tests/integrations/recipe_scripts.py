"""Recipes whose losses are no plain means, as sites with exact steps. The arguments are a recipe, a name and a URL.

A site's `NAME.json` has its `batch` and `accumulate`, and the seconds that it takes for each example. East then trains
again without the callback. Each stores the change of its weights, its logs and the examples that its model has counted.
"""

import json
import os
import sys
import time
from functools import partial
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

EXAMPLES, LENGTH, VOCABULARY, EPOCHS = 90, 6, 20, 3  # The last step of an epoch is short.
SIZES = {"vocab_size": VOCABULARY, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
SIZES |= {"intermediate_size": 8, "max_position_embeddings": LENGTH}
NO_DROPOUT = {"hidden_dropout_prob": 0, "attention_probs_dropout_prob": 0}
TOKENS = torch.randint(VOCABULARY, (EXAMPLES, LENGTH), generator=torch.Generator().manual_seed(0))
CLASSES = (TOKENS[:, 0] < 5).long()
TAGS = torch.where(TOKENS % 3 == 0, -100, TOKENS % 2).index_fill(1, torch.tensor([1]), 1)
CLASS_WEIGHTS = torch.tensor([1.0, 9.0], dtype=torch.float64)


def run_out_of_memory(*_):
    raise torch.OutOfMemoryError("CUDA out of memory.")


def limit_memory(site, _module, inputs, output):
    """Fail if a pass has more examples than the `site`'s "forward" or "backward" allows."""
    if len(inputs[0]) > site.get("forward", EXAMPLES):
        run_out_of_memory()
    if len(inputs[0]) > site.get("backward", EXAMPLES) and output.requires_grad:
        output.register_hook(run_out_of_memory)


def count_examples(module, inputs):
    module.examples += len(inputs[0])
    module.sizes.append(len(inputs[0]))
    time.sleep(module.seconds * len(inputs[0]))


def watch(embedding, site):
    embedding.examples, embedding.sizes, embedding.seconds = 0, [], site.get("seconds", 0)
    embedding.register_forward_pre_hook(count_examples)
    embedding.register_forward_hook(partial(limit_memory, site))
    return embedding


def weigh_classes(model, inputs, **_):
    return F.cross_entropy(model(inputs["input_ids"]).logits, inputs["labels"], CLASS_WEIGHTS)


def contrast(model, inputs, **_):
    queries, documents = (model.bert(x).last_hidden_state[:, 0] for x in inputs["input_ids"].chunk(2, 1))
    return F.cross_entropy(queries @ documents.T, torch.arange(len(queries)))


def add_penalty(model, inputs, num_items_in_batch=None):
    logits = model(inputs["input_ids"]).logits
    total = F.cross_entropy(logits.mT, inputs["labels"], reduction="sum")
    return total / num_items_in_batch + logits.square().mean()


def run_trainer(name, site, job, kind="Sequence", compute_loss=None, **settings):
    import transformers

    from anabranch.integrations.transformers import SpreadCallback

    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            if compute_loss:
                return compute_loss(model, inputs, num_items_in_batch=num_items_in_batch)
            return super().compute_loss(model, inputs, return_outputs, num_items_in_batch)

    model = getattr(transformers, f"BertFor{kind}Classification")(transformers.BertConfig(**SIZES, **NO_DROPOUT))
    embedding = watch(model.double().bert.embeddings.word_embeddings, site)
    rows = [{"input_ids": x, "labels": y} for x, y in zip(TOKENS, CLASSES if kind == "Sequence" else TAGS, strict=True)]
    settings |= {"per_device_train_batch_size": site["batch"], "gradient_accumulation_steps": site["accumulate"]}
    settings |= {"optim": "sgd", "learning_rate": 0.02, "max_grad_norm": 0, "num_train_epochs": EPOCHS}
    settings |= {"use_cpu": True, "disable_tqdm": True, "logging_steps": 2, "save_strategy": "no"}
    callbacks = [SpreadCallback(**job)] if job else []
    trainer = Trainer(model, transformers.TrainingArguments(name, **settings), train_dataset=rows, callbacks=callbacks)
    before = flatten(model)
    trainer.train()
    return flatten(model) - before, [x["loss"] for x in trainer.state.log_history if "loss" in x], embedding


def add_squares(outputs, tags):
    return F.mse_loss(outputs, tags.clamp(min=0).double(), reduction="sum")


def scale_mean_by_batch(outputs, tags):
    return (outputs - tags.clamp(min=0)).square().mean() * len(tags)


def take_masked_mean(outputs, tags):
    return ((outputs - tags).square() * (tags >= 0)).sum() / (tags >= 0).sum()


def run_lightning(name, site, job, compute_loss):
    import lightning

    from anabranch.integrations.lightning import SpreadCallback

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.embedding = watch(nn.Embedding(VOCABULARY, 4), site)
            self.head = nn.Linear(4, 1)

        def training_step(self, batch):
            self.log("loss", loss := compute_loss(self.head(self.embedding(batch[0]))[..., 0], batch[1]))
            return loss

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.002)

    module = Module().double()
    settings = {"accelerator": "cpu", "devices": int(os.environ.get("WORLD_SIZE", 1)), "precision": "64-true"}
    settings |= {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    callbacks = [SpreadCallback(**job)] if job else []
    trainer = lightning.Trainer(
        max_epochs=EPOCHS, accumulate_grad_batches=site["accumulate"], callbacks=callbacks, **settings
    )
    before = flatten(module)
    rows = TensorDataset(TOKENS, TAGS)
    # Under DDP, Lightning would shuffle any other loader.
    sampler = DistributedSampler(rows, settings["devices"], int(os.environ.get("RANK", 0)), shuffle=False)
    trainer.fit(module, DataLoader(rows, site["batch"], sampler=sampler))
    return flatten(module) - before, [], module.embedding


def flatten(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach().clone()


RECIPES = {
    "sequences": run_trainer,
    "tokens": partial(run_trainer, kind="Token"),
    "class weights": partial(run_trainer, compute_loss=weigh_classes),
    "negatives": partial(run_trainer, compute_loss=contrast),
    "count and penalty": partial(run_trainer, kind="Token", compute_loss=add_penalty),
    "sum": partial(run_lightning, compute_loss=add_squares),
    "scaled mean": partial(run_lightning, compute_loss=scale_mean_by_batch),
    "masked mean": partial(run_lightning, compute_loss=take_masked_mean),
}


def main(recipe, name, site, job):
    torch.manual_seed(0)
    change, logs, embedding = RECIPES[recipe](name, site, job)
    if os.environ.get("RANK", "0") == "0":
        torch.save(
            {"change": change, "logs": logs, "examples": embedding.examples, "sizes": embedding.sizes}, f"{name}.pt"
        )


if __name__ == "__main__":
    RECIPE, NAME, ADDRESS = sys.argv[1:]
    SITE = json.loads(Path(f"{NAME}.json").read_text())
    JOB = {"strategy": "allreduce", "split_batches": True, "start_sites": len(list(Path().glob("*.token")))}
    main(RECIPE, NAME, SITE, JOB | {"join": ADDRESS, "token_file": f"{NAME}.token"})
    if NAME == "east":
        main(RECIPE, "alone", SITE, None)
