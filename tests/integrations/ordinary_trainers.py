"""Trainers with more state than their model. The arguments are the kind, the site's name and its token file."""

import sys

import torch
from own_scripts import Model, make_rows
from torch import nn
from torch.utils.data import DataLoader

KIND, NAME, TOKEN_FILE = sys.argv[1:]
SITE = {"token_file": TOKEN_FILE, "start_sites": 2, "every": 4, "fragments": 1}


def run_lightning():
    import lightning
    from lightning.pytorch.callbacks import EMAWeightAveraging, StochasticWeightAveraging

    from anabranch.integrations.lightning import SpreadCallback

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.norm, self.model = nn.BatchNorm1d(8), Model()

        def training_step(self, batch):
            return self.model(self.norm(batch["x"]), batch["labels"])["loss"]

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.05)

    average = EMAWeightAveraging(decay=0.9) if KIND == "ema" else StochasticWeightAveraging(0.05, swa_epoch_start=2)
    quiet = dict.fromkeys(["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"], False)
    trainer = lightning.Trainer(accelerator="cpu", max_epochs=3, callbacks=[average, SpreadCallback(**SITE)], **quiet)
    trainer.fit(module := Module(), DataLoader(make_rows(NAME), 8, shuffle=True))
    assert torch.equal(module.model.layer.weight, list(average._average_model.parameters())[2])
    return module.state_dict()


def run_trainer():
    """Train a loss with parameters, and score with an evaluator that has its own data, like sentence-transformers."""
    import transformers

    from anabranch.integrations.transformers import SpreadCallback

    class Scoring(transformers.Trainer):
        def evaluation_loop(self, *args, **kwargs):
            output = super().evaluation_loop(*args, **kwargs)
            output.metrics["eval_score"] = float(NAME == "east")
            return output

    model, head = both = nn.Sequential(nn.Linear(8, 4), nn.Linear(4, 1))
    settings = {"max_steps": 10, "eval_strategy": "steps", "eval_steps": 10, "remove_unused_columns": False}
    trainer = Scoring(
        model,
        transformers.TrainingArguments(NAME, use_cpu=True, **settings),
        train_dataset=[{"input": row["x"], "labels": row["labels"]} for row in make_rows(NAME)],
        eval_dataset=[],
        optimizers=(torch.optim.AdamW(both.parameters(), 0.05), None),
        compute_loss_func=lambda outputs, labels, **_: nn.functional.mse_loss(head(outputs), labels),
        callbacks=[SpreadCallback(**SITE)],
    )
    trainer.train()
    assert [entry["eval_score"] for entry in trainer.state.log_history if "eval_score" in entry] == [0.5]
    return both.state_dict()


torch.save(run_trainer() if KIND == "loss" else run_lightning(), f"{NAME}.pt")
