"""What a Trainer decides when it is a site. Its partner is a plain loop, since a process can have only one Trainer."""

import importlib
import inspect
from contextlib import ExitStack
from functools import wraps
from types import SimpleNamespace

import pytest
import safetensors.torch
import torch
from own_scripts import Model, make_rows
from site_threads import Coordinator, RelayCoordinator, flatten, start
from time_limits import scale_timeout

import anabranch
from anabranch.errors import UsageError
from anabranch.integrations.frameworks.attachment import Attachment
from anabranch.integrations.frameworks.joined import JoinedTrainer, Length
from anabranch.job import review
from anabranch.loop.handle import get_progress
from anabranch.models import extra_state
from anabranch.utils import gpus

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")]


def make_trainer(folder, site, callbacks=(), **settings):
    import transformers

    from anabranch.integrations.transformers import SpreadCallback

    arguments = transformers.TrainingArguments(folder, use_cpu=True, disable_tqdm=True, learning_rate=0.05, **settings)
    callbacks = [*([SpreadCallback("averaging", every=2, site="a", **site)] if site else []), *callbacks]
    rows = make_rows("west")
    return transformers.Trainer(Model(), arguments, train_dataset=rows, eval_dataset=rows, callbacks=callbacks)


def run_partner(site, after_step, tokenizer=None):
    model = Model()
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    job = JoinedTrainer(Length(12, 4, False), {})
    with anabranch.spread(model, optimizer, "averaging", every=2, steps=job.make_plan(tokenizer), **site) as replica:
        job.enter(get_progress(replica))
        for row in replica.batches(make_rows("east")):
            optimizer.zero_grad()
            model(**row)["loss"].backward()
            optimizer.step()
            if after_step(job, replica.steps):
                break
    return replica.steps, flatten(model)


@pytest.fixture
def site():
    importlib.import_module("torch._dynamo")  # Two threads that import it at once can deadlock.
    coordinator = Coordinator()
    yield {"join": coordinator.address, "min_sites": 2}
    coordinator.stop()


def test_auto_chooses_for_the_length_on_which_the_sites_have_agreed(site, monkeypatch):
    lengths = set()
    choose = review.choose
    monkeypatch.setattr(review, "choose", lambda x, given: lengths.add(x.steps) or choose(x, given))

    def run(name, steps):
        model = Model()
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        job = JoinedTrainer(Length(steps, 4, False), {})
        with anabranch.spread(model, optimizer, "auto", every=1, steps=job.make_plan(), site=name, **site) as replica:
            job.enter(get_progress(replica))
            for row in replica.batches(make_rows(name)):
                optimizer.zero_grad()
                model(**row)["loss"].backward()
                optimizer.step()

    for each in [start(run, "east", 4), start(run, "west", 16)]:
        each.result(scale_timeout(60))
    assert lengths == {16}


def test_early_stopping_sees_the_mean_and_stops_all_sites(site, tmp_path):
    import transformers

    def get_worse(job, step):
        return step % 2 == 0 and job.average({"eval_loss": 100.0 * step}, 32) and job.share_stop(wants_stop=False)

    partner = start(run_partner, site, get_worse)
    settings = {"eval_strategy": "steps", "eval_steps": 1, "save_steps": 2, "load_best_model_at_end": True}
    trainer = make_trainer(tmp_path, site, [transformers.EarlyStoppingCallback(2)], **settings)
    assert trainer.train().global_step == partner.result(scale_timeout(60))[0] == 6
    assert trainer.state.best_global_step == 2


@pytest.mark.parametrize("loss", [-1.0, 1e9])
def test_site_that_has_missed_the_best_model_gets_it_at_the_end(loss, site, tmp_path):
    best = {"layer.weight": torch.full((1, 8), 7.0), "": torch.tensor(list(f"[{loss}, 2]".encode()), dtype=torch.uint8)}
    received = {}

    def compare_best(job, step):
        if step % 4 == 0:
            job.average({"eval_loss": 100.0 * step}, 32)
        if step == 12:
            received.update(job._progress.sites.closing.fetch_from_first([loss, 2], lambda: best))

    partner = start(run_partner, site, compare_best)
    trainer = make_trainer(tmp_path, site, eval_strategy="epoch", save_strategy="epoch", load_best_model_at_end=True)
    trainer.train()
    partner.result(scale_timeout(60))
    assert trainer.state.best_global_step == (2 if loss < 0 else 4)
    assert torch.equal(trainer.model.layer.weight, (received or best)["layer.weight"])


def test_trainer_with_another_tokenizer_is_refused(site, tmp_path):
    import tokenizers
    import transformers

    def make_tokenizer(words):
        model = tokenizers.models.WordLevel({word: number for number, word in enumerate(words)}, "a")
        return transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizers.Tokenizer(model))

    def refuse(*_):
        trainer = make_trainer(tmp_path, site)
        trainer.callback_handler.processing_class = make_tokenizer("acb")
        with pytest.raises(UsageError, match="the tokenizer is"):
            trainer.train()
        return True

    site["min_sites"] = 1
    assert run_partner(site, refuse, make_tokenizer("abc"))[0] == 1


def test_checkpoint_resumes_with_its_order_of_the_data_and_one_of_format_3_with_the_trainers(tmp_path):
    def read_order(folder, checkpoint=None, *, is_site=True):
        trainer = make_trainer(tmp_path / folder, is_site and {"store": torch.distributed.HashStore()}, save_steps=6)
        seen = []
        trainer.model.layer.register_forward_pre_hook(lambda _, inputs: seen.append(inputs[0].tolist()))
        trainer.train(checkpoint and str(checkpoint))
        return seen

    plain, own = read_order("plain", is_site=False), read_order("site")
    checkpoint = tmp_path / "site/checkpoint-6"
    assert read_order("new", checkpoint) == own[6:] != plain[6:]
    path = checkpoint / "anabranch_state_0.safetensors"
    tensors = safetensors.torch.load(path.read_bytes())
    header = extra_state.decode(tensors["header"], torch.device("cpu")) | {"format": 3}
    del header["job"]
    path.write_bytes(safetensors.torch.save(tensors | {"header": extra_state.encode("header", header)}))
    assert read_order("old", checkpoint) == plain[6:]


def test_replaced_methods_keep_their_parameter_names(tmp_path):
    import transformers

    replaced = []

    class Inspect(transformers.TrainerCallback):
        def on_step_end(self, *_, **__):
            for name, method in vars(trainer).items():
                if inspect.isfunction(original := getattr(type(trainer), name, None)):
                    assert inspect.signature(method) == inspect.signature(original.__get__(trainer)), name
                    replaced.append(name)
            trainer.log(logs={"own": 1.0})

    trainer = make_trainer(tmp_path, {"store": torch.distributed.HashStore()}, [Inspect()], max_steps=2)
    trainer.train()
    assert "log" in replaced
    assert sum("own" in entry for entry in trainer.state.log_history) == 2


def test_interceptor_may_name_its_parameters_differently():
    loop = SimpleNamespace(advance=lambda data_fetcher, *, last=False: (data_fetcher, last))
    attachment = Attachment.__new__(Attachment)
    with ExitStack() as attachment.undo:
        attachment.intercept(loop, "advance", lambda advance, number, **options: advance(number + 1, **options))
        assert loop.advance(data_fetcher=1, last=True) == (2, True)


def test_site_refuses_an_old_trainer_by_name_before_it_connects(monkeypatch):
    import transformers

    from anabranch.integrations.transformers import SpreadCallback

    monkeypatch.delattr(transformers.Trainer, "_run_epoch")
    with pytest.raises(UsageError, match=r"needs transformers 5\.3 or newer, but \d"):
        SpreadCallback(token_file="east.token")
    SpreadCallback("diloco", every=2)


@pytest.mark.parametrize("split_batches", [False, True])
def test_second_division_by_the_accumulation_is_the_jobs_with_split_batches_and_otherwise_none(split_batches, tmp_path):
    """Accelerate's accumulation is set as transformers up to 5.5.0 sets it."""
    from anabranch.integrations.transformers import SpreadCallback

    def run(divisor, checkpoint=None, *, is_site=True):
        torch.manual_seed(0)
        settings = {"gradient_accumulation_steps": 2, "optim": "sgd", "max_grad_norm": 0, "save_steps": 2}
        trainer = make_trainer(tmp_path / f"{divisor}-{is_site}", None, **settings)
        trainer.accelerator.gradient_accumulation_steps = divisor
        if is_site:
            site = {"token": relay.invite("a")["token"], "join": relay.address, "split_batches": split_batches}
            trainer.add_callback(SpreadCallback("allreduce", **site))
        trainer.train(checkpoint)
        assert trainer.accelerator.gradient_accumulation_steps == divisor
        return flatten(trainer.model)

    with ExitStack() as stack:
        results = []
        for divisor, checkpoint in [(2, None), (1, str(tmp_path / "2-True/checkpoint-2"))]:
            stack.callback((relay := RelayCoordinator(tmp_path)).stop)
            results.append(run(divisor, checkpoint))
    torch.testing.assert_close(results[0], results[1])
    if split_batches:
        torch.testing.assert_close(results[0], run(2, is_site=False))


@pytest.mark.parametrize(("epochs", "steps"), [(1, 1), (2, 2)])
def test_resume_with_a_smaller_batch_keeps_the_steps_of_the_recipes_epochs(epochs, steps, tmp_path):
    def train(batch, epochs, checkpoint=None):
        site = {"join": torch.distributed.HashStore(), "split_batches": True}
        trainer = make_trainer(tmp_path, site, per_device_train_batch_size=batch, num_train_epochs=epochs, save_steps=2)
        return trainer.train(checkpoint).global_step

    first = train(8, 1)
    assert train(4, epochs, str(tmp_path / "checkpoint-2")) == steps * first


def test_site_counts_by_the_batch_that_the_trainer_has_found_to_fit(tmp_path):
    site = {"join": torch.distributed.HashStore()}
    trainer = make_trainer(tmp_path, site, per_device_train_batch_size=8, auto_find_batch_size=True, max_steps=2)
    forward = trainer.model.forward
    sizes = []

    def run_out_of_memory(x, **inputs):
        sizes.append(len(x))
        if len(x) > 6:
            raise torch.OutOfMemoryError("CUDA out of memory.")
        return forward(x, **inputs)

    trainer.model.forward = wraps(forward)(run_out_of_memory)
    trainer.train()
    [callback] = [each for each in trainer.callback_handler.callbacks if hasattr(each, "replica")]
    work = [entry["work"]["a"] for entry in callback.replica.membership_log if entry.get("work")]
    assert work[0][1] == sizes[-1] < 8


@pytest.mark.slow
def test_site_whose_card_spills_halves_its_microbatch_and_keeps_the_result(tmp_path, monkeypatch):
    def train(folder, sizes):
        torch.manual_seed(0)
        site = {"join": torch.distributed.HashStore(), "split_batches": True}
        trainer = make_trainer(tmp_path / folder, site, per_device_train_batch_size=8, max_steps=4)
        trainer.model.register_forward_pre_hook(lambda _, __, inputs: sizes.append(len(inputs["x"])), with_kwargs=True)
        trainer.train()
        return flatten(trainer.model)

    whole = train("whole", [])
    sizes = []
    monkeypatch.setattr(gpus, "take_spill", lambda _: sizes[-1:] == [8] and not sizes.append(0))
    with pytest.warns(UserWarning, match="spilled into system memory.*at most 4"):
        assert torch.allclose(train("spilled", sizes), whole, atol=1e-5)
    assert sizes[-6:] == [4] * 6
