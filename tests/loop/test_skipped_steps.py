"""What each of our four loops does with the steps that the job has taken without its site.

A lone site is told that the others wait at steps 3, 6, 9 and 12, so it trains in every third step.
"""

import itertools
from dataclasses import dataclass, field

import pytest
import torch
from site_threads import Coordinator
from torch import nn
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader

import anabranch
from anabranch.job.job_steps import JobSteps
from anabranch.sites import Membership

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

STEPS = 12
ROWS = torch.arange(16.0)[:, None] / 16
STRATEGY = "diloco --every 2"


@dataclass
class Trace:
    """The example and the learning rate of each step that a loop has trained, and the steps of its evaluations."""

    examples: list = field(default_factory=list)
    rates: list = field(default_factory=list)
    losses: list = field(default_factory=list)
    evaluations: list = field(default_factory=list)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = nn.Linear(1, 1)
        self.trace = Trace()
        self.optimizers = []

    def make_optimizer(self, module):
        self.optimizers.append(torch.optim.SGD(module.parameters(), 0.1))
        return self.optimizers[-1]

    def make_both(self):
        optimizer = self.make_optimizer(self)
        return optimizer, make_scheduler(optimizer)

    def forward(self, x):
        if self.training and self.optimizers and torch.is_grad_enabled():
            self.trace.examples.append(float(x[0]))
            self.trace.rates.append(self.optimizers[-1].param_groups[0]["lr"])
        return self.layer(x)

    def compute_loss(self, x):
        loss = (self(x) - x).square().mean()
        if self.training:
            self.trace.losses.append(loss.item())
        return loss


def make_scheduler(optimizer):
    return LambdaLR(optimizer, lambda step: 1 - step / STEPS)


def run_fit(site, folder, strategy=STRATEGY, **options):
    model = Model()
    anabranch.fit(
        model,
        (ROWS, ROWS),
        test=(ROWS, ROWS),
        loss=nn.MSELoss(),
        optimizer=model.make_optimizer,
        schedule="linear",
        strategy=strategy,
        on_epoch=lambda epoch: model.trace.evaluations.append(epoch.steps),
        progress=False,
        **{"batch_size": 1, "max_steps": STEPS, "eval_every": 2} | site | options,
    )
    return model


def run_batches(site, folder, strategy=STRATEGY, after_step=lambda _: None, method="batches", **options):
    model = Model()
    optimizer, scheduler = model.make_both()
    with anabranch.spread(model, optimizer, strategy, steps=STEPS, scheduler=scheduler, **site, **options) as replica:
        for x in getattr(replica, method)(DataLoader(ROWS, shuffle=True)):
            optimizer.zero_grad()
            model.compute_loss(x).backward()
            optimizer.step()
            scheduler.step()
            after_step(replica)
    return model


def run_prepared(site, folder):
    return run_batches(site, folder, method="prepare")


def run_trainer(site, folder, strategy=STRATEGY, checkpoint=None, callbacks=(), **options):
    import transformers

    from anabranch.integrations.transformers import SpreadCallback

    class Wrapper(nn.Module):
        def __init__(self):
            super().__init__()
            self.model = model

        def forward(self, x, labels):
            return {"loss": self.model.compute_loss(x)}

    model = Model()
    settings = {"eval_strategy": "steps", "eval_steps": 2, "save_strategy": "no"} | options
    arguments = transformers.TrainingArguments(
        folder, use_cpu=True, disable_tqdm=True, max_steps=STEPS, per_device_train_batch_size=1, **settings
    )
    rows = [{"x": x, "labels": x} for x in ROWS]
    trainer = transformers.Trainer(
        Wrapper(),
        arguments,
        train_dataset=rows,
        eval_dataset=rows,
        optimizers=model.make_both(),
        callbacks=[SpreadCallback(strategy, **site), *callbacks],
    )
    model.output = trainer.train(checkpoint)
    model.history = trainer.state.log_history
    model.trace.evaluations = [entry["step"] for entry in trainer.state.log_history if "eval_loss" in entry]
    return model


def run_trainer_for_best_model(site, folder):
    return run_trainer(site, folder, metric_for_best_model="loss")


def run_lightning(site, folder, strategy=STRATEGY, checkpoint=None, callbacks=(), **options):
    import lightning

    from anabranch.integrations.lightning import SpreadCallback

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def configure_optimizers(self):
            optimizer, scheduler = model.make_both()
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

        def training_step(self, x):
            return model.compute_loss(x)

        def validation_step(self, x):
            self.log("loss", model.compute_loss(x))
            model.trace.evaluations.append(self.global_step)

    model = Model()
    settings = {"max_steps": STEPS, "val_check_interval": 2, "enable_checkpointing": False} | options
    trainer = lightning.Trainer(
        default_root_dir=folder,
        accelerator="cpu",
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        num_sanity_val_steps=0,
        callbacks=[SpreadCallback(strategy, **site), *callbacks],
        **settings,
    )
    trainer.fit(Module(), DataLoader(ROWS, shuffle=True), DataLoader(ROWS, 16), ckpt_path=checkpoint)
    return model


@pytest.fixture
def make_site():
    coordinators = []

    def make():
        coordinators.append(Coordinator())
        return {"join": coordinators[-1].address, "site": "east"}

    yield make
    for coordinator in coordinators:
        coordinator.stop()


def let_others_wait(monkeypatch):
    due_steps = itertools.count(3, 3)
    monkeypatch.setattr(Membership, "find_due_step", lambda _: next(due_steps))


def override_is_skipped(monkeypatch):
    monkeypatch.setattr(JobSteps, "is_skipped", lambda _, steps: steps % 3 != 0)


@pytest.mark.parametrize("skip", [let_others_wait, override_is_skipped])
@pytest.mark.parametrize(
    ("run", "batches", "evaluations"),
    [
        (run_fit, [0, 3, 6, 9], [2, 4, 6, 8, 10, 12]),
        (run_batches, [0, 1, 2, 3], []),
        (run_trainer, [0, 3, 6, 9], [3, 6, 9, 12]),
        (run_trainer_for_best_model, [0, 3, 6, 9], [3, 6, 9, 12]),
        (run_lightning, [0, 1, 2, 3], [3, 6, 9, 12]),
        (run_prepared, [0, 3, 6, 9], []),
    ],
)
def test_loop_trains_in_every_third_step(run, batches, evaluations, skip, make_site, tmp_path, monkeypatch):
    whole = run(make_site(), tmp_path).trace
    shares = []
    start_round = Membership.start_round

    def record_share(membership, proposal):
        shares.append(proposal.arrival.share)
        return start_round(membership, proposal)

    monkeypatch.setattr(Membership, "start_round", record_share)
    skip(monkeypatch)
    trace = run(make_site(), tmp_path).trace
    assert len(set(whole.examples)) == len(set(whole.rates)) == STEPS
    assert [whole.examples.index(example) for example in trace.examples] == batches
    assert trace.rates == pytest.approx(whole.rates[::3])
    assert shares[:6] == [0.5, 0.5, 0, 0.5, 0.5, 0]
    assert trace.evaluations == evaluations


@pytest.mark.parametrize("split_batches", [False, True])
def test_trainer_takes_the_short_last_step_of_an_epoch_in_which_it_has_skipped(
    split_batches, make_site, tmp_path, monkeypatch
):
    import transformers

    class Gradients(transformers.TrainerCallback):
        def on_pre_optimizer_step(self, _args, state, _control, model, **_):
            gradients[state.global_step] = model.model.layer.bias.grad.item()

    def run():
        site = make_site() | {"split_batches": split_batches}
        run_trainer(site, tmp_path, callbacks=[Gradients()], gradient_accumulation_steps=5, max_grad_norm=0)

    # The gradients then depend only on the examples.
    monkeypatch.setattr(Model, "make_optimizer", lambda _, module: torch.optim.SGD(module.parameters(), 0.0))
    gradients = whole = {}
    run()
    gradients = {}
    let_others_wait(monkeypatch)
    run()
    assert gradients == {step: whole[step] for step in (0, 3, 6, 9)}  # An epoch has three steps of 5, and one of 1.


@pytest.mark.parametrize("logging_steps", [5, 100])
def test_trainers_final_loss_is_the_mean_of_the_steps_that_it_took(logging_steps, make_site, tmp_path, monkeypatch):
    let_others_wait(monkeypatch)
    model = run_trainer(make_site(), tmp_path, logging_steps=logging_steps)
    assert model.output.training_loss == pytest.approx(sum(model.trace.losses) / 4)


def test_trainer_logs_with_its_next_step_if_that_was_due_in_a_skipped_one(make_site, tmp_path, monkeypatch):
    let_others_wait(monkeypatch)
    model = run_trainer(make_site(), tmp_path, logging_steps=3)
    logged = {entry["step"]: entry["loss"] for entry in model.history if "loss" in entry}
    assert list(logged) == [4, 7, 10]
    assert logged[7] == pytest.approx(model.trace.losses[2])


def test_late_evaluation_of_a_trainer_does_not_count_for_early_stopping(make_site, tmp_path, monkeypatch):
    import transformers

    let_others_wait(monkeypatch)
    stopping = transformers.EarlyStoppingCallback(1)
    options = {"metric_for_best_model": "loss", "greater_is_better": True}  # Each evaluation is worse.
    model = run_trainer(make_site(), tmp_path, callbacks=[stopping], **options)
    assert model.trace.evaluations == [3, 6, 9, 12]
    assert stopping.early_stopping_patience_counter == 1


def test_late_validation_in_lightning_neither_stops_nor_chooses_a_model(make_site, tmp_path, monkeypatch):
    from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint

    let_others_wait(monkeypatch)
    saving = ModelCheckpoint(tmp_path, "{step}", monitor="loss", save_top_k=-1)
    callbacks = [EarlyStopping("loss", min_delta=1e9, patience=1), saving]  # No validation is better than the first.
    model = run_lightning(make_site(), tmp_path, callbacks=callbacks, enable_checkpointing=True)
    assert model.trace.evaluations == [3, 6, 9, 12]
    assert {path.name for path in tmp_path.glob("*.ckpt")} == {"step=6.ckpt", "step=12.ckpt"}
