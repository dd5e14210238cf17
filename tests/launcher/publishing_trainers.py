"""A trainer that is best early, reports and uploads: `publishing_trainers.py KIND TRAININGS [CHECKPOINT]`.

Files beside the working folder steer it. A site waits at the step in `hold-SITE` while that exists, and the host fails
once at the step in `fail`. While `slow` exists, a site that is alone takes its time.
"""

import json
import os
import sys
import time
import urllib.request
from pathlib import Path

import torch
from torch.utils.data import DataLoader

kind, trainings, *checkpoint = sys.argv[1:]
site = Path.cwd().name
steps = int(os.environ.get("STEPS", "40"))
result = {"evaluated": 0, "trainings": []}
x = torch.randn(64, 4, generator=torch.Generator().manual_seed(1))
train_data = [{"x": row, "labels": row.sum()} for row in x]
test_data = [{"x": row, "labels": 0.4 * row.sum()} for row in x[:16]]


def report(value):
    if address := os.environ.get("HF_ENDPOINT"):
        urllib.request.urlopen(f"{address}/track/{site}", json.dumps(value).encode()).close()


def pace(step, size):
    step += steps * len(result["trainings"])
    Path(f"step-{step}").touch()
    hold, fail = (Path("..", name) for name in (f"hold-{site}", "fail"))
    while hold.exists() and hold.read_text() == str(step):
        time.sleep(0.1)
    if site == "host" and fail.exists() and fail.read_text() == str(step):
        fail.unlink()
        os._exit(1)
    if size == 1 and Path("../slow").exists():
        time.sleep(0.4)


class Net(torch.nn.Linear):
    config = None

    def __init__(self):
        super().__init__(4, 1)

    def forward(self, x, labels):
        result["evaluated"] += 0 if torch.is_grad_enabled() else len(x)
        return {"loss": (super().forward(x)[:, 0] - labels).square().mean()}


def train_transformers(name):
    from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

    class Watch(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            replicas = [each.replica for each in trainer.callback_handler.callbacks if hasattr(each, "replica")]
            pace(state.global_step, replicas[0].size if replicas else 0)

        def on_evaluate(self, args, state, control, metrics, **_):
            if state.is_world_process_zero:
                report([state.global_step, metrics["eval_loss"]])

    publishes = "HF_ENDPOINT" in os.environ
    arguments = TrainingArguments(
        name,
        **{"max_steps": steps, "eval_steps": 4, "save_steps": 4, "eval_strategy": "steps", "learning_rate": 0.03},
        **{"optim": "sgd", "optim_args": "momentum=0.1", "lr_scheduler_type": "constant", "max_grad_norm": 0},
        **{"load_best_model_at_end": True, "save_total_limit": 2, "use_cpu": True, "disable_tqdm": True},
        **{"report_to": "tensorboard", "push_to_hub": publishes, "hub_strategy": "end"},
    )
    callbacks = [Watch(), EarlyStoppingCallback(7)]
    trainer = Trainer(Net(), arguments, train_dataset=train_data, eval_dataset=test_data, callbacks=callbacks)
    trainer.train(*checkpoint)
    if publishes:
        trainer.push_to_hub()
    state = trainer.state
    return trainer.model, [state.global_step, state.best_global_step, state.best_metric]


def train_lightning(name):
    import lightning
    from huggingface_hub import create_repo, upload_file
    from lightning.pytorch import callbacks, loggers
    from schedulefree import SGDScheduleFree

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net()

        def training_step(self, batch):
            return self.net(**batch)

        def on_train_batch_end(self, *_):
            replicas = [each.replica for each in self.trainer.callbacks if hasattr(each, "replica")]
            pace(self.global_step, replicas[0].size if replicas else 0)

        def validation_step(self, batch):
            self.log("val_loss", self.net(**batch)["loss"], batch_size=8)

        def on_validation_start(self):
            getattr(self.optimizers(), "eval", int)()

        def on_train_batch_start(self, *_):
            getattr(self.optimizers(), "train", int)()

        def configure_optimizers(self):
            kind = SGDScheduleFree if "SCHEDULE_FREE" in os.environ else torch.optim.SGD
            return kind(self.parameters(), lr=0.03, momentum=0.1)

    class Tracker(loggers.Logger):
        name = version = "tracker"

        def log_hyperparams(self, *_, **__):
            pass

        def log_metrics(self, metrics, step):
            report([step, metrics["val_loss"]])

    best = callbacks.ModelCheckpoint(name, "{step}-{val_loss:.2f}", "val_loss", save_last=True)
    trainer = lightning.Trainer(
        **{"max_steps": steps, "val_check_interval": 4, "num_sanity_val_steps": 0, "enable_progress_bar": False},
        logger=[loggers.TensorBoardLogger("logs"), Tracker()],
        callbacks=[best, callbacks.EarlyStopping("val_loss", patience=7)],
    )
    loaders = DataLoader(train_data, 8, shuffle=True), DataLoader(test_data, 8)
    trainer.fit(Module(), *loaders, ckpt_path=checkpoint[0] if checkpoint else None)
    if "HF_ENDPOINT" in os.environ:
        upload_file(path_or_fileobj=best.best_model_path, path_in_repo="best.ckpt", repo_id=create_repo(name).repo_id)
    facts = [trainer.global_step, Path(best.best_model_path).name, float(best.best_model_score)]
    return Module.load_from_checkpoint(best.best_model_path), facts


def train_loop(_name):
    import anabranch

    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with anabranch.spread(model, optimizer) as replica:
        loader = replica.prepare(DataLoader(train_data, 8), keep_order=True)
        for _ in range(steps // 8):
            for batch in loader:
                optimizer.zero_grad()
                model(**batch)["loss"].backward()
                optimizer.step()
                pace(replica.steps, replica.size if "ANABRANCH_HOSTED" in os.environ else 0)
    return model, [replica.steps]


for number in range(int(trainings)):
    torch.manual_seed(number)
    model, facts = globals()[f"train_{kind}"](f"out-{number}")
    result["trainings"].append([*facts, *torch.nn.utils.parameters_to_vector(model.parameters()).tolist()])
Path("result.json").write_text(json.dumps(result))
