"""Mistakes of a first use of `spread` and the callbacks get their cause and their remedy."""

from pathlib import Path

import pytest
import torch
from site_threads import Coordinator, make_model, start, wait_until
from time_limits import scale_timeout
from torch.utils.data import DataLoader

import anabranch
from anabranch.errors import UsageError

TOKEN = "anabranch2.bG9jYWw.ZWFzdA." + "f" * 43 + "." + "s" * 43


def spread(*arguments, **options):
    model = make_model()
    return anabranch.spread(model, torch.optim.AdamW(model.parameters()), *arguments, **options)


@pytest.mark.parametrize(
    ("argument", "remedy"),
    [
        ("east.token", "token_file="),
        (Path("tokens/east"), "token_file="),
        (TOKEN, "token_file="),
        ({"token_file": "east.token"}, r"\*\*site"),
        (3, "type int, which is not a strategy"),
    ],
    ids=["name of a file", "path", "token", "dict", "number"],
)
def test_other_argument_in_the_place_of_the_strategy_is_recognized(argument, remedy):
    with pytest.raises(UsageError, match=remedy) as caught:
        spread(argument)
    assert "s" * 43 not in str(caught.value)


@pytest.mark.parametrize(
    ("typed", "meant"), [("split_batch", "split_batches"), ("tokenfile", "token_file"), ("start_site", "start_sites")]
)
def test_misspelled_argument_gets_the_right_name(typed, meant):
    with pytest.raises(UsageError, match=rf"no argument {typed}\. Did you mean {meant}\?"):
        spread(**{typed: True})


def test_prepare_as_in_accelerate_says_what_it_takes():
    with spread() as replica, pytest.raises(UsageError, match=r"got 3 arguments.*replica\.prepare\(loader\)"):
        replica.prepare(make_model(), None, [])


def test_callback_from_the_top_level_names_both_modules():
    with pytest.raises(ImportError, match=r"integrations\.transformers or from anabranch\.integrations\.lightning"):
        from anabranch import SpreadCallback  # noqa: F401


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_callback_of_the_other_framework_names_the_right_import(tmp_path):
    import lightning
    import transformers

    from anabranch.integrations.lightning import SpreadCallback as ForLightning
    from anabranch.integrations.transformers import SpreadCallback as ForTransformers

    arguments = transformers.TrainingArguments(tmp_path, use_cpu=True)
    with pytest.raises(UsageError, match=r"integrations\.transformers import"):
        transformers.Trainer(make_model(), arguments, callbacks=[ForLightning()])
    trainer = transformers.Trainer(make_model(), arguments, train_dataset=[{"input": torch.ones(6)}])
    trainer.add_callback(ForLightning())
    with pytest.raises(UsageError, match=r"integrations\.transformers import"):
        trainer.train()

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            raise AssertionError

        def configure_optimizers(self):
            return None

    with pytest.raises(UsageError, match=r"integrations\.lightning import"):
        lightning.Trainer(callbacks=[ForTransformers()], logger=False, default_root_dir=tmp_path).fit(Module(), [1])


def train(epochs=2, hook=lambda: None, **options):
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters())
    with anabranch.spread(model, optimizer, **options) as replica:
        loader = replica.prepare(DataLoader(torch.arange(96.0).double().view(16, 6), 4))
        for _ in range(epochs):
            for x in loader:
                hook()
                model(x).square().mean().backward()
                optimizer.step()


@pytest.mark.slow
@pytest.mark.parametrize("first_splits", [True, False])
def test_split_batches_at_one_site_is_the_only_difference_named(first_splits):
    coordinator = Coordinator()
    events = []

    def hold():
        events.append("step")
        wait_until(lambda: "refused" in events)

    first = start(train, hook=hold, join=coordinator.address, site="east", split_batches=first_splits)
    wait_until(lambda: events or first.done())
    try:
        with pytest.raises(UsageError, match="split_batches is") as caught:
            train(join=coordinator.address, site="west", split_batches=not first_splits)
    finally:
        events.append("refused")
        first.result(scale_timeout(60))
    assert "optimizer" not in str(caught.value)


@pytest.mark.slow
def test_site_with_fewer_epochs_gets_no_advice_to_prepare_its_prepared_loader(recwarn):
    coordinator = Coordinator()
    options = {"join": coordinator.address, "start_sites": 2, "split_batches": True}
    for site in [start(train, epochs, site=f"site{epochs}", **options) for epochs in (1, 3)]:
        site.result(scale_timeout(60))
    [text] = [str(each.message) for each in recwarn if "finished site" in str(each.message)]
    assert "the same number of epochs" in text
    assert "prepare" not in text
