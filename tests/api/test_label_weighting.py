"""With padded or masked labels, minibatches and workers count by their labels, as in one large batch."""

import copy
import logging
import signal
import subprocess
from functools import partial

import pytest
import torch
from time_limits import scale_timeout
from torch import nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence
from torch_ranks import make_torchrun_command

import anabranch
from anabranch.errors import DataError, Interrupted
from anabranch.training.callbacks.base import Callback

pytestmark = pytest.mark.slow

N, LENGTH, WORDS = 16, 9, 12
_RNG = torch.Generator().manual_seed(0)
IDS = torch.randint(1, WORDS, (N, LENGTH), generator=_RNG)
LENGTHS = torch.tensor([0, 1, 9, 2, 5, 3, 0, 8, 2, 7, 4, 9, 1, 6, 3, 2])
CLASS_WEIGHTS = torch.rand(WORDS, generator=_RNG, dtype=torch.float64) + 0.2
SGD = {"learning_rate": 0.5, "momentum": 0.5, "dtype": "float64", "progress": False}


def make_labels(padding=-100, lengths=LENGTHS):
    return IDS.flip(1).where(torch.arange(LENGTH) < lengths[:, None], padding)


def make_items(labels):
    return [{"input_ids": ids, "labels": row} for ids, row in zip(IDS, labels, strict=True)]


def tagging(logits, labels, **options):
    return F.cross_entropy(logits.flatten(0, 1), labels.flatten(), **options)


def causal(logits, labels, **options):
    return tagging(logits[:, :-1], labels[:, 1:], **options)


def masked_mean(logits, labels):
    """Return a mean whose gradient is NaN if there are no labels."""
    is_known = labels.flatten() >= 0
    return (tagging(logits, labels.clamp(min=0), reduction="none") * is_known).sum() / is_known.sum()


def mean_of_examples(logits, labels):
    return (tagging(logits, labels, reduction="none").view_as(labels).sum(1) / (labels >= 0).sum(1)).mean()


class Model(nn.Module):
    def __init__(self, loss=causal, width=6):
        super().__init__()
        torch.manual_seed(1)
        self.words, self.head, self.loss = nn.Embedding(WORDS, width), nn.Linear(width, WORDS), loss
        self.double()

    def forward(self, input_ids, labels=None):
        logits = self.head(self.words(input_ids))
        return logits if labels is None else {"loss": self.loss(logits, labels), "logits": logits}


def train_on_one_batch(model, labels, *, clip_norm=None, steps=3):
    """Return the trained copy of `model` and its losses, from a plain loop."""
    model, losses = copy.deepcopy(model), []
    optimizer = torch.optim.SGD(model.parameters(), lr=SGD["learning_rate"], momentum=SGD["momentum"])
    for _ in range(steps):
        optimizer.zero_grad()
        (loss := model(IDS, labels)["loss"]).backward()
        if clip_norm:
            nn.utils.clip_grad_norm_(model.parameters(), clip_norm)
        optimizer.step()
        losses.append(loss.item())
    return model, losses


def fit(model, items, workers=1, accumulate=1, **options):
    sizes = {"workers": workers, "accumulate": accumulate, "batch_size": -(-N // (workers * accumulate))}
    return anabranch.fit(model, items, test=items, **{"strategy": "allreduce", "epochs": 3} | SGD | sizes | options)


def assert_equals_one_batch(model, labels, items=None, **options):
    expected, losses = train_on_one_batch(model, labels, clip_norm=options.get("clip_norm"))
    result = fit(model, items or make_items(labels), **options)
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=1e-9, atol=1e-10)
    assert result.losses == pytest.approx(losses)
    assert result.test_loss == pytest.approx(expected(IDS, labels)["loss"].item())
    return result


LOSSES = {
    "causal": (causal, -100),
    "tagging": (tagging, -100),
    "label smoothing": (partial(causal, label_smoothing=0.1), -100),
    "masked mean": (masked_mean, -1),
    "padding id": (lambda x, y: causal(x, y, ignore_index=0), 0),
    "class weights": (partial(tagging, weight=CLASS_WEIGHTS), -100),
}


@pytest.mark.sampled(for_each="name")
@pytest.mark.parametrize("name", LOSSES)
@pytest.mark.parametrize("is_own", [True, False], ids=["own loss", "loss argument"])
@pytest.mark.parametrize(("workers", "accumulate"), [(1, 16), (4, 1), (2, 4)])
def test_update_and_losses_equal_those_of_one_large_batch(name, is_own, workers, accumulate):
    loss, padding = LOSSES[name]
    model = Model(loss)
    if is_own and name == "class weights":
        model.register_buffer("class_weights", CLASS_WEIGHTS)
    options = {} if is_own else {"loss": loss}
    assert_equals_one_batch(model, make_labels(padding), workers=workers, accumulate=accumulate, **options)


@pytest.mark.parametrize(
    "options",
    [
        {"workers": 16},
        {"workers": 16, "strategy": "allreduce --overlap"},
        {"workers": 2, "accumulate": 8, "strategy": "allreduce --overlap"},
        {"workers": 16, "strategy": "allreduce --push sufficient-factors"},
        {"workers": 4, "strategy": "allreduce --balance", "cluster": "ethernet-1g"},
        {"workers": 4, "accumulate": 2, "clip_norm": 0.1},
        {"workers": 4, "strategy": "post-local --local-after 3"},
    ],
    ids=str,
)
@pytest.mark.parametrize("width", [6, 700], ids=["small", "large enough to shard"])
def test_every_way_of_averaging_gradients_weights_by_labels(options, width):
    assert_equals_one_batch(Model(width=width), make_labels(), **options)


def test_compressed_gradients_are_weighted_by_labels():
    expected, _ = train_on_one_batch(model := Model(), labels := make_labels(), steps=1)
    fit(model, make_items(labels), workers=16, epochs=1, compress="bf16")
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=1e-3)


@pytest.mark.parametrize(("workers", "accumulate"), [(1, 16), (4, 2), (16, 1)])
def test_sequences_that_a_collate_function_pads_are_weighted_by_their_lengths(workers, accumulate):
    lengths = LENGTHS.clamp(min=1)
    labels = make_labels(lengths=lengths)
    items = [{key: x[:n] for key, x in item.items()} for item, n in zip(make_items(labels), lengths, strict=True)]

    def pad(items):
        values = {"input_ids": 0, "labels": -100}
        return {key: pad_sequence([item[key] for item in items], True, value) for key, value in values.items()}

    assert_equals_one_batch(Model(), labels, items, workers=workers, accumulate=accumulate, collate_fn=pad)


@pytest.mark.parametrize(
    "options", [{"workers": 4}, {"model_parallel": 2, "parallelism": "pipeline", "microbatches": 8}], ids=str
)
def test_classifier_skips_examples_with_the_ignored_label(options):
    torch.manual_seed(0)
    x, y = torch.randn(N, 4, dtype=torch.float64), (torch.arange(N) % 3).where(LENGTHS > 3, -100)
    model = nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 3)).double()
    reference = copy.deepcopy(model)
    (value := F.cross_entropy(reference(x), y)).backward()
    torch.optim.SGD(reference.parameters(), lr=SGD["learning_rate"]).step()
    result = fit(model, (x, y), epochs=1, loss=nn.CrossEntropyLoss(), **options)
    torch.testing.assert_close(model.state_dict(), reference.state_dict())
    assert result.losses == pytest.approx([value.item()])
    assert result.test_loss == pytest.approx(F.cross_entropy(reference(x), y).item())


def test_loss_that_averages_over_examples_keeps_equal_weights(caplog):
    model, labels = Model(mean_of_examples), make_labels(lengths=LENGTHS.clamp(min=1))
    expected, _ = train_on_one_batch(model, labels)
    with caplog.at_level(logging.INFO, "anabranch"):
        fit(model, make_items(labels), workers=2, accumulate=8)
    torch.testing.assert_close(model.state_dict(), expected.state_dict())
    assert "minibatches count equally" in caplog.text


def test_summed_loss_keeps_equal_weights():
    model, labels = Model(partial(tagging, reduction="sum")), make_labels()
    expected, _ = train_on_one_batch(Model(lambda x, y: tagging(x, y, reduction="sum") / 8), labels)
    fit(model, make_items(labels), workers=2, accumulate=4)
    torch.testing.assert_close(model.state_dict(), expected.state_dict())


def test_collated_batches_without_padding_give_the_same_bits_and_times_as_arrays():
    items, options = make_items(make_labels(lengths=torch.full((N,), LENGTH))), {"workers": 3, "cluster": "ethernet-1g"}
    stacked, collated = (
        fit(Model(), items, accumulate=2, batch_size=2, collate_fn=collate, **options)
        for collate in (None, lambda items: torch.utils.data.default_collate(items))
    )
    torch.testing.assert_close(collated.model.state_dict(), stacked.model.state_dict(), rtol=0, atol=0)
    assert collated.virtual_seconds == stacked.virtual_seconds


@pytest.mark.parametrize("strategy", ["allreduce", "demo", "signsgd", "averaging", "downpour"])
@pytest.mark.parametrize("width", [6, 700])
def test_steps_without_any_label_change_nothing(strategy, width):
    labels = make_labels(lengths=torch.tensor([LENGTH] + [1] * (N - 1)))
    options = {"strategy": strategy, "workers": 2, "batch_size": 1, "epochs": 1, "learning_rate": 0.01}
    options |= {} if strategy in ("allreduce", "averaging") else {"momentum": None}
    model = Model(width=width)
    initial_loss = model(IDS, labels)["loss"].item()
    result = fit(model, make_items(labels), **options)
    assert result.losses == pytest.approx([initial_loss], rel=0.3 if strategy == "downpour" else 1e-6)
    if strategy == "allreduce":  # one update, and no momentum after it
        reference = Model(width=width)
        reference(IDS, labels)["loss"].backward()
        torch.optim.SGD(reference.parameters(), lr=0.01).step()
        torch.testing.assert_close(model.state_dict(), reference.state_dict())


def test_interval_without_labels_reports_the_previous_loss():
    labels = make_labels(lengths=torch.tensor([LENGTH] + [0] * (N - 1)))
    result = fit(Model(), make_items(labels), batch_size=1, epochs=1, eval_every=1)
    assert result.losses == pytest.approx([Model()(IDS, labels)["loss"].item()] * N)


@pytest.mark.parametrize("length", [0, 1])
def test_data_without_a_label_to_predict_are_rejected(length):
    with pytest.raises(DataError, match="no label to learn from: all labels are -100"):
        fit(Model(), make_items(make_labels(lengths=torch.full((N,), length))))


def test_full_batch_strategy_weights_by_labels():
    options = {"strategy": "sandblaster --warm-start 0", "learning_rate": None, "momentum": None}
    whole, parts = (fit(Model(), make_items(make_labels()), batch_size=size, **options) for size in (N, 1))
    torch.testing.assert_close(parts.model.state_dict(), whole.model.state_dict())


def test_stream_is_weighted_by_labels():
    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(items)

    expected, _ = train_on_one_batch(model := Model(), labels := make_labels())
    items, sizes = make_items(labels), {"workers": 2, "accumulate": 4, "batch_size": 2, "steps_per_epoch": 4}
    anabranch.fit(model, Stream(), test=items, strategy="allreduce", epochs=3, **sizes, **SGD)
    torch.testing.assert_close(model.state_dict(), expected.state_dict())


def test_validation_loss_does_not_depend_on_the_number_of_workers():
    items, options = make_items(make_labels()) * 2, {"validation_fraction": 0.5, "patience": 5}
    one, many = (fit(Model(), items, workers, loss=tagging, **options) for workers in (1, 16))
    assert many.errors == pytest.approx(one.errors)


class StopAtStep(Callback):
    def on_step(self, task, step):
        if step.index == 2:
            signal.raise_signal(signal.SIGINT)


@pytest.mark.parametrize("began_with_counts", [True, False])
def test_resumed_run_keeps_the_weighting_with_which_it_began(tmp_path, monkeypatch, began_with_counts):
    train = partial(fit, items=make_items(make_labels()), workers=2, accumulate=2, batch_size=1)
    with monkeypatch.context() as patch:
        if not began_with_counts:  # as in version 0.2
            patch.setattr("anabranch.training.resolve.find_label_counter", lambda *_: None)
        expected = train(Model())
        with pytest.raises(Interrupted):
            train(Model(), out=tmp_path / "run", callbacks=[StopAtStep()])
    resumed = train(Model(), out=tmp_path / "run", resume=True)
    torch.testing.assert_close(resumed.model.state_dict(), expected.model.state_dict(), rtol=0, atol=0)
    assert resumed.losses[-2:] == pytest.approx(expected.losses[-2:])


@pytest.mark.parametrize("architecture", ["llama", "bert", "t5"])
def test_update_equals_that_of_the_transformers_trainer(tmp_path, architecture):
    import transformers
    from test_transformers_architectures import build

    model, items = build(architecture, noise=False)
    reference = copy.deepcopy(model)
    # The Trainer counts the tokens of accumulated batches only for some models, and otherwise gets one large batch.
    accumulate = 4 if architecture == "llama" else 1
    arguments = transformers.TrainingArguments(
        tmp_path,
        per_device_train_batch_size=len(items) // accumulate,
        gradient_accumulation_steps=accumulate,
        max_steps=2,
        optim="sgd",
        learning_rate=0.1,
        lr_scheduler_type="constant",
        max_grad_norm=0.0,
        use_cpu=True,
        save_strategy="no",
        disable_tqdm=True,
    )
    transformers.Trainer(reference, arguments, train_dataset=items).train()
    options = {"dtype": "float32", "learning_rate": 0.1, "momentum": 0.0, "epochs": 2}
    fit(model, items, workers=2, accumulate=4, batch_size=1, **options)
    torch.testing.assert_close(model.state_dict(), reference.state_dict(), rtol=1e-4, atol=1e-6)


@pytest.mark.processes
def test_real_processes_weight_by_labels():
    completed = subprocess.run(
        [*make_torchrun_command(2), __file__], capture_output=True, text=True, timeout=scale_timeout(300)
    )
    assert completed.returncode == 0, completed.stderr


def check_on_two_processes():
    torch.distributed.init_process_group("gloo")
    for options in ({}, {"strategy": "allreduce --overlap"}):
        assert_equals_one_batch(Model(width=700), make_labels(), workers=2, accumulate=4, **options)
    # The second partition has no label at all.
    labels = make_labels(lengths=LENGTHS * (torch.arange(N) < N // 2))
    expected, _ = train_on_one_batch(model := Model(), labels)
    rank, items = torch.distributed.get_rank(), make_items(labels)
    own = items[rank * N // 2 : (rank + 1) * N // 2]
    anabranch.fit(model, own, test=items, partitioned=True, strategy="allreduce", batch_size=N // 2, epochs=3, **SGD)
    torch.testing.assert_close(model.state_dict(), expected.state_dict())
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    check_on_two_processes()
