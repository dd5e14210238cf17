"""A trainer that is a site saves a checkpoint when it fails, and resumes from that to the same weights."""

import pytest
import torch
from site_threads import Crash, RelayCoordinator, flatten, make_model
from torch import nn
from torch.utils.data import DataLoader

from anabranch.errors import UsageError
from anabranch.sites import system

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
ROWS = torch.randn(48, 8, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


class Model(nn.Module):
    def __init__(self, on_forward):
        super().__init__()
        self.layers, self.on_forward = make_model(), on_forward

    def forward(self, x):
        self.on_forward()
        return {"loss": nn.functional.mse_loss(self.layers(x[:, :6]), x[:, 6:])}


def run_transformers(folder, site, on_forward, *, resumes=False):
    import transformers

    from anabranch.integrations.transformers import SpreadCallback

    settings = {"use_cpu": True, "disable_tqdm": True, "learning_rate": 0.05, "gradient_accumulation_steps": 2}
    arguments = transformers.TrainingArguments(folder, per_device_train_batch_size=4, num_train_epochs=2, **settings)
    model, callback = Model(on_forward), SpreadCallback("allreduce", **site)
    try:
        transformers.Trainer(model, arguments, train_dataset=[{"x": x} for x in ROWS], callbacks=[callback]).train(
            resume_from_checkpoint=str(next(folder.glob("checkpoint-*"))) if resumes else None
        )
    finally:
        callback._attachment.abort(Crash())  # as the end of its process would
    return flatten(model)


def run_lightning(folder, site, on_forward, *, resumes=False, **settings):
    import lightning

    from anabranch.integrations.lightning import SpreadCallback

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.model(batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.05)

    module = Module()
    module.model = Model(on_forward)
    settings |= {"accelerator": "cpu", "logger": False, "enable_progress_bar": False, "precision": "64-true"}
    callbacks = [SpreadCallback("allreduce", **site)]
    trainer = lightning.Trainer(
        max_epochs=2, accumulate_grad_batches=2, default_root_dir=folder, callbacks=callbacks, **settings
    )
    trainer.fit(module, DataLoader(ROWS, 4), ckpt_path=folder / "checkpoints/interrupted.ckpt" if resumes else None)
    return flatten(module)


@pytest.fixture
def make_site(tmp_path):
    relays = []

    def make_site():
        relays.append(relay := RelayCoordinator(tmp_path))
        return {"join": relay.address, "split_batches": True, **relay.invite("east")}

    yield make_site
    for relay in relays:
        relay.stop()


@pytest.mark.parametrize("run", [run_transformers, run_lightning])
@pytest.mark.parametrize("place", ["first microbatch", "second microbatch", "wait"])
@pytest.mark.parametrize("steps", [4, 5])  # The sixth step ends an epoch.
def test_trainer_resumes_from_the_step_before_its_error(run, place, steps, make_site, tmp_path, monkeypatch):
    def fail(*_):
        monkeypatch.undo()
        raise Crash

    def count():
        passes.append(None)
        if len(passes) == 2 * steps + (1 if place == "first microbatch" else 2):
            monkeypatch.setattr(system.System, "wait", fail) if place == "wait" else fail()

    passes = []
    with pytest.raises(Crash):
        run(tmp_path / "failed", make_site(), count)
    passes = [None] * 100
    resumed = run(tmp_path / "failed", make_site(), count, resumes=True)
    assert len(passes) == 100 + 2 * (12 - steps)
    torch.testing.assert_close(resumed, run(tmp_path / "whole", make_site(), int))


def test_lightning_cannot_split_batches_and_validate_by_time(make_site, tmp_path):
    with pytest.raises(UsageError, match="own clock"):
        run_lightning(tmp_path, make_site(), int, val_check_interval="00:00:01:00")
