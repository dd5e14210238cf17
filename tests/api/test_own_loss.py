"""`fit` with modules that compute their own loss or return output objects, and with data as users have it."""

import copy
import json
import math
import signal
import weakref
from collections import UserDict, namedtuple

import pytest
import torch
from sklearn.metrics import f1_score
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, default_collate

import anabranch
from anabranch.errors import DataError, Interrupted, UsageError
from anabranch.objectives.evaluation import measures
from anabranch.objectives.model_loss import ModelLoss
from anabranch.objectives.outputs import LOSSES
from anabranch.utils.notices import Notice

# Texts and collated items are held out at random, so the arrays that they are compared with must be too.
OPTIONS = {"epochs": 2, "batch_size": 4, "learning_rate": 0.1, "holdout": "random", "progress": False}
Output = namedtuple("Output", "loss logits")
IDS = torch.randint(1, 20, (24, 6), generator=torch.Generator().manual_seed(0))
CLASSES = (IDS[:, 0] > 9).long()
TOKEN_LABELS = IDS.where(torch.arange(6) < 2 + torch.arange(24)[:, None] % 5, -100)
ITEMS = [{"input_ids": x, "labels": y} for x, y in zip(IDS, CLASSES, strict=True)]
TEXTS = [{"input_ids": x, "labels": y} for x, y in zip(IDS, TOKEN_LABELS, strict=True)]


class Classifier(nn.Module):
    def __init__(self, pack=Output, outputs=2):
        super().__init__()
        torch.manual_seed(0)
        self.words, self.head, self.pack = nn.Embedding(20, 8), nn.Linear(8, outputs), pack

    def forward(self, input_ids, labels=None):
        logits = self.head(self.words(input_ids).mean(1))
        return self.pack(None if labels is None else F.cross_entropy(logits, labels, label_smoothing=0.2), logits)


def next_token_loss(logits, labels):
    return F.cross_entropy(logits[:, :-1].flatten(0, 1), labels[:, 1:].flatten())


class LanguageModel(Classifier):
    def __init__(self):
        super().__init__(outputs=20)

    def forward(self, input_ids, labels=None):
        logits = self.head(self.words(input_ids))
        return {"logits": logits, "loss": None if labels is None else next_token_loss(logits, labels)}


class Keywords(nn.Module):
    def __init__(self):
        super().__init__()
        self.inner = Classifier()

    def forward(self, **inputs):
        return self.inner(**inputs)


def train(model, data, **options):
    return anabranch.fit(model, data, **OPTIONS | options)


def assert_same_weights(a, b):
    torch.testing.assert_close(list(a.model.parameters()), list(b.model.parameters()), rtol=0, atol=0)


@pytest.fixture(scope="module")
def smoothed():
    return train(Classifier(lambda _, logits: logits), (IDS, CLASSES), loss=nn.CrossEntropyLoss(label_smoothing=0.2))


@pytest.mark.parametrize(
    ("build", "data", "options"),
    [
        (Classifier, ITEMS, {}),
        (Classifier, ITEMS, {"loss": lambda out, _: out.loss}),
        (Classifier, (IDS, CLASSES), {}),
        (Classifier, (UserDict(input_ids=IDS), CLASSES), {}),
        (Classifier, UserDict(input_ids=IDS, label=CLASSES), {}),
        (Classifier, list(zip(IDS, CLASSES, strict=True)), {}),
        (Classifier, ITEMS, {"collate_fn": lambda items: UserDict(default_collate(items))}),
        (Classifier, DataLoader(ITEMS, 4, shuffle=True), {}),
        (Keywords, ITEMS, {}),
        (lambda: Classifier(lambda loss, logits: logits if loss is None else (loss, logits)), ITEMS, {}),
    ],
)
def test_own_loss_trains_like_the_same_loss_passed_to_fit(smoothed, build, data, options):
    result = train(build(), data, **options)
    assert_same_weights(result, smoothed)
    assert result.test_error == smoothed.test_error
    assert result.test_loss == pytest.approx(smoothed.test_loss)


def test_labels_are_withheld_if_the_passed_loss_works_without_them():
    def pack(loss, logits):
        return Output(loss, logits if loss is None else 2 * logits)

    result = train(Classifier(pack), ITEMS, loss=lambda out, y: F.cross_entropy(out.logits, y))
    assert_same_weights(result, train(Classifier(lambda _, logits: logits), ITEMS))


def test_module_that_takes_labels_but_returns_no_loss_gets_class_labels():
    plain = train(Classifier(lambda _, logits: logits), (IDS, CLASSES))
    assert_same_weights(train(Classifier(lambda _, logits: logits), (IDS, CLASSES.float())), plain)
    wrapped = train(Classifier(lambda _, logits: {"logits": logits}), (IDS, CLASSES))
    assert_same_weights(wrapped, plain)
    assert wrapped.test_error == plain.test_error


def test_metrics_receive_the_output_object_of_the_whole_test_set():
    result = train(Classifier(), ITEMS, test=ITEMS, metrics={"sum": lambda out, y: out.logits.sum() + len(y)})
    assert result.metrics["sum"] == pytest.approx(result.model(IDS).logits.sum().item() + 24, rel=1e-5)


@pytest.mark.sampled
@pytest.mark.parametrize("loss", [None, lambda out, y: next_token_loss(out["logits"], y)])
@pytest.mark.parametrize("workers", [1, 3, 16])
@pytest.mark.slow
def test_loss_and_perplexity_are_averaged_over_tokens(loss, workers, tmp_path):
    result = train(LanguageModel(), TEXTS * 3, test=TEXTS, loss=loss, workers=workers, epochs=1, out=tmp_path / "run")
    expected = result.model(IDS, TOKEN_LABELS)["loss"].item()
    assert result.test_loss == pytest.approx(expected, rel=1e-6)
    assert result.test_perplexity == pytest.approx(math.exp(expected), rel=1e-5)
    assert f"perplexity {result.test_perplexity:.2f}" in repr(result)
    assert json.loads((tmp_path / "run/summary.json").read_text())["test_perplexity"] == result.test_perplexity


def test_validation_loss_of_several_workers_is_averaged_over_tokens():
    result = train(LanguageModel(), TEXTS * 2, workers=3, strategy="allreduce", patience=5, validation_fraction=0.4)
    assert result.errors[-1] == pytest.approx(result.validation_loss, rel=1e-6)
    assert result.validation_perplexity == pytest.approx(math.exp(result.validation_loss), rel=1e-5)


class CountTokens:
    def reset(self):
        self.count = 0

    def update(self, logits, labels):
        self.count += len(logits[labels >= 0])

    def compute(self):
        return self.count


def test_evaluation_holds_large_logits_one_batch_at_a_time_and_says_so(monkeypatch):
    monkeypatch.setattr(measures, "MAX_OUTPUT_BYTES", 1000)
    model, alive, peaks = LanguageModel(), weakref.WeakSet(), []

    def track(module, _, logits):
        if not module.training:
            alive.add(logits.untyped_storage())
            peaks.append(sum(storage.nbytes() for storage in alive))

    def accuracy(out, y):
        return (out["logits"][:, :-1].argmax(2) == y[:, 1:])[y[:, 1:] >= 0].double().mean()

    model.head.register_forward_hook(track)
    with pytest.warns(Notice, match="metric accuracy is computed per batch and averaged over tokens"):
        result = train(model, TEXTS, test=TEXTS * 4, metrics={"accuracy": accuracy, "tokens": CountTokens()})
    batch_bytes = 4 * 6 * 20 * 4
    assert batch_bytes <= max(peaks) < 2 * batch_bytes
    assert result.metrics["accuracy"] == pytest.approx(accuracy(model(IDS), TOKEN_LABELS).item())
    assert result.metrics["tokens"] == 4 * (TOKEN_LABELS >= 0).sum()


def test_metric_that_is_no_mean_over_tokens_is_not_averaged_over_batches(monkeypatch):
    monkeypatch.setattr(measures, "MAX_OUTPUT_BYTES", 1000)
    result = train(LanguageModel(), TEXTS, test=TEXTS * 4, metrics={"spread": lambda out, _: out["logits"].norm()})
    assert result.metrics["spread"] is None


def test_batch_without_labeled_tokens_does_not_count_as_divergence():
    items = TEXTS[:2] + [item | {"labels": torch.full((6,), -100)} for item in TEXTS[2:]]
    result = train(LanguageModel(), items, test=items)
    assert result.test_loss == pytest.approx(result.model(IDS[:2], TOKEN_LABELS[:2])["loss"].item())


def test_unused_columns_are_dropped_with_a_notice(smoothed):
    with pytest.warns(Notice, match="does not take: text, row.") as caught:
        assert_same_weights(train(Classifier(), [item | {"text": "raw", "row": 3} for item in ITEMS]), smoothed)
    assert len(caught) == 1


def test_collate_function_receives_raw_text_and_may_pop_the_labels(smoothed):
    def tokenize(items):
        labels = torch.stack([item.pop("class") for item in items])
        return {"input_ids": torch.tensor([json.loads(item["text"]) for item in items]), "labels": labels}

    items = [{"text": str(x.tolist()), "class": y} for x, y in zip(IDS, CLASSES, strict=True)]
    assert_same_weights(train(Classifier(), items, collate_fn=tokenize), smoothed)


@pytest.mark.parametrize(
    ("data", "options", "message"),
    [
        ([{"input_ids": x} for x in IDS], {}, "Add a column 'labels'"),
        ([{"input_ids": [1] * n, "labels": 0} for n in range(1, 9)], {}, "pass a collate_fn"),
        ({"input_ids": IDS, "labels": CLASSES[:3]}, {}, "one row per example"),
        ((IDS, CLASSES), {"collate_fn": default_collate}, "remove collate_fn"),
        ([{"text": "raw"}] * 8, {}, "'text' of the training data holds text"),
        (ITEMS, {"collate_fn": "pad"}, "must be callable"),
        (DataLoader(ITEMS, 4, collate_fn=list), {"collate_fn": default_collate}, "its own collate_fn"),
    ],
)
def test_unsuitable_data_is_rejected(data, options, message):
    with pytest.raises((UsageError, DataError), match=message):
        train(Classifier(), data, **options)


@pytest.fixture(scope="module")
def tokenizer():
    import tokenizers
    import transformers

    words = {word: index for index, word in enumerate(["[PAD]", "[MASK]", *"abcdefgh"])}
    backend = tokenizers.Tokenizer(tokenizers.models.WordLevel(words, "a"))
    backend.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=backend, pad_token="[PAD]", mask_token="[MASK]")


@pytest.fixture(scope="module")
def corpus(tokenizer):
    import datasets

    texts = [" ".join("abcdefgh"[n % 3 : 5 + n % 4]) for n in range(16)]
    return datasets.Dataset.from_dict({"text": texts, **tokenizer(texts)})


def build_pretrained(class_name, **settings):
    import transformers

    model_class = getattr(transformers, class_name)
    torch.manual_seed(0)
    sizes = {"vocab_size": 10, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    sizes |= {"bos_token_id": 1, "eos_token_id": 1}
    return model_class(model_class.config_class(**sizes, intermediate_size=8, **settings))


@pytest.mark.slow
@pytest.mark.parametrize("form", ["plain", "torch", "loader", "stream"])
def test_collator_pads_a_hugging_face_dataset_and_creates_the_labels(tokenizer, corpus, form):
    import transformers

    collate = transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False)
    data, options = corpus.with_format("torch") if form == "torch" else corpus, {"collate_fn": collate, "test": corpus}
    if form == "loader":
        data, options = (
            DataLoader(corpus, 4, True, collate_fn=collate),
            {"test": DataLoader(corpus, 5, collate_fn=collate)},
        )
    if form == "stream":
        data, options = corpus.to_iterable_dataset(), options | {"steps_per_epoch": 2}
    with pytest.warns(Notice, match="does not take: text."):
        result = train(build_pretrained("GPT2LMHeadModel"), data, workers=2, **options)
    batch = collate(list(corpus.select_columns(["input_ids", "attention_mask"])))
    assert result.test_loss == pytest.approx(result.model.eval()(**batch).loss.item(), rel=1e-5)
    assert result.losses[-1] < result.losses[0]


@pytest.mark.slow
def test_random_masking_resumes_exactly(tokenizer, corpus, tmp_path):
    import transformers

    options = {"collate_fn": transformers.DataCollatorForLanguageModeling(tokenizer), "workers": 2, "batch_size": 2}
    corpus, options["epochs"] = corpus.remove_columns("text"), 3
    whole = train(build_pretrained("BertForMaskedLM"), corpus, **options)
    options["out"] = tmp_path / "run"
    with pytest.raises(Interrupted):
        train(
            build_pretrained("BertForMaskedLM"),
            corpus,
            **options,
            on_epoch=lambda _: signal.raise_signal(signal.SIGTERM),
        )
    resumed = train(build_pretrained("BertForMaskedLM"), corpus, **options, resume=True)
    assert len(resumed.epochs) == 1
    assert_same_weights(resumed, whole)


@pytest.mark.slow
@pytest.mark.parametrize("task", ["regression", "tags", "spans"])
def test_heads_with_other_targets_report_their_loss_but_no_perplexity(tokenizer, corpus, task):
    import transformers

    items, collate = list(corpus.select_columns(["input_ids", "attention_mask"])), transformers.DataCollatorWithPadding
    if task == "regression":
        model = build_pretrained("BertForSequenceClassification", num_labels=1)
        items = [item | {"label": float(n % 3)} for n, item in enumerate(items)]
    elif task == "tags":
        model, collate = build_pretrained("BertForTokenClassification"), transformers.DataCollatorForTokenClassification
        items = [item | {"labels": [n % 2 for n in item["input_ids"]]} for item in items]
    else:
        model = build_pretrained("BertForQuestionAnswering")
        items = [item | {"start_positions": 0, "end_positions": 1} for item in items]
    collate = collate(tokenizer, padding="max_length", max_length=8)
    result = train(model, items, test=items, collate_fn=collate, workers=2)
    assert result.test_loss == pytest.approx(model.eval()(**collate(items)).loss.item(), rel=1e-5)
    assert result.test_perplexity is None


@pytest.mark.slow
def test_dataset_with_several_splits_is_rejected(corpus):
    with pytest.raises(UsageError, match="several splits in the training data: train, test"):
        train(Classifier(), corpus.train_test_split(4))


@pytest.mark.slow
def test_pretrained_model_trains_in_training_mode_or_with_a_warning():
    import peft

    items = [{"input_ids": x % 10, "labels": x % 10} for x in IDS]
    model = build_pretrained("GPT2LMHeadModel")
    assert_same_weights(train(copy.deepcopy(model).eval(), items), train(copy.deepcopy(model), items))
    adapted = peft.get_peft_model(model.eval(), peft.LoraConfig(r=2, fan_in_fan_out=True))
    with pytest.warns(Notice, match="GPT2LMHeadModel is trained in evaluation mode"):
        train(adapted, items)
    assert train(adapted.train(), items).test_perplexity is not None


FEATURES = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))
RARE = (FEATURES[:, 0] > 0.8).long().index_fill(0, torch.arange(2), 0)  # Class weights cancel in the first two.
FULL_BATCH = {"test": (FEATURES, RARE), "epochs": 5, "momentum": 0.0, "batch_size": 48, "learning_rate": 0.5}


def weighted(_, logits, labels):
    return F.cross_entropy(logits, labels, torch.tensor([1.0, 10.0]))


def penalized(module, logits, labels):
    return F.cross_entropy(logits, labels) + module.bias.square().sum()  # The penalty starts at 0.


class LossOrLogits(nn.Linear):
    def __init__(self, compute):
        torch.manual_seed(0)
        super().__init__(4, 2)
        nn.init.zeros_(self.bias)
        self.compute = compute

    def forward(self, x, labels=None):
        logits = super().forward(x)
        return logits if labels is None else self.compute(self, logits, labels)


def train_plainly(compute):
    model = LossOrLogits(compute)
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    for _ in range(5):
        optimizer.zero_grad()
        model(FEATURES, RARE).backward()
        optimizer.step()
    return model


@pytest.mark.parametrize(
    ("compute", "pack"),
    [
        (weighted, lambda loss, _: loss),
        (weighted, lambda loss, logits: (loss, logits)),
        (penalized, lambda loss, _: {"loss": loss}),
        (lambda m, logits, y: F.cross_entropy(logits, y, label_smoothing=0.3 * m.training), lambda loss, _: loss),
    ],
)
def test_own_loss_that_looks_like_cross_entropy_is_trained_on_and_the_module_still_classifies(compute, pack):
    plain, model = train_plainly(compute).eval(), LossOrLogits(lambda m, z, y: pack(compute(m, z, y), z)).eval()
    metrics = {"error": lambda logits, y: (logits.argmax(1) != y).double().mean()}
    result = train(model, (FEATURES, RARE), metrics=metrics, **FULL_BATCH)
    torch.testing.assert_close(model.weight, plain.weight)
    predicted = plain(FEATURES).argmax(1)
    assert result.test_error == result.metrics["error"] == (predicted != RARE).double().mean()
    assert result.test_loss == pytest.approx(plain(FEATURES, RARE).item(), rel=1e-5)
    assert result.predict(FEATURES).tolist() == predicted.tolist()


def test_loss_that_exists_only_in_training_mode_is_trained_on():
    model = LossOrLogits(lambda m, logits, y: weighted(m, logits, y) if m.training else logits).eval()
    with pytest.warns(Notice, match="only in training mode"):
        result = train(model, (FEATURES, RARE), **FULL_BATCH)
    torch.testing.assert_close(model.weight, train_plainly(weighted).weight)
    assert result.test_loss == pytest.approx(F.cross_entropy(model(FEATURES), RARE).item(), rel=1e-5)
    assert result.test_error == (model(FEATURES).argmax(1) != RARE).double().mean()


def test_class_weights_replace_the_own_loss_with_a_notice():
    options = {"class_weight": "balanced", **FULL_BATCH}
    with pytest.warns(Notice, match="not on its own loss"):
        result = train(LossOrLogits(penalized), (FEATURES, RARE), **options)
    assert_same_weights(result, train(LossOrLogits(lambda _, logits, __: logits), (FEATURES, RARE), **options))


def test_regression_is_trained_on_the_own_loss():
    data, options = (FEATURES, FEATURES[:, :2] * 3), {"problem": "regression"}
    own = train(LossOrLogits(lambda _, output, y: 2 * LOSSES["linear"](output, y)), data, learning_rate=0.05, **options)
    passed = train(LossOrLogits(lambda _, output, __: output), data, learning_rate=0.1, **options)
    assert_same_weights(own, passed)
    assert own.predict(FEATURES).tolist() == passed.predict(FEATURES).tolist()


@pytest.mark.parametrize(
    ("build", "expected"),
    [
        (lambda: LossOrLogits(lambda _, z, y: F.cross_entropy(z, y, reduction="none")), "returns no scalar loss"),
        (lambda: LossOrLogits(lambda _, z, y: F.cross_entropy(z, y, torch.ones(3))), "fails when it is called with"),
    ],
)
def test_own_loss_that_cannot_be_used_is_refused_unless_another_is_passed(build, expected):
    with pytest.raises(UsageError, match=expected):
        train(build(), (FEATURES, RARE))
    assert train(build(), (FEATURES, RARE), loss=F.cross_entropy).test_loss > 0


def test_possible_loss_that_is_not_trained_on_gets_a_notice():
    with pytest.warns(Notice, match="returns a scalar beside its logits"):
        train(nn.Sequential(nn.Linear(4, 2), WithPenalty()), (FEATURES, RARE))


class WithPenalty(nn.Module):
    def forward(self, logits):
        return logits, logits.square().mean()


class Tagger(Classifier):
    def forward(self, input_ids, labels=None):
        logits = self.head(self.words(input_ids))
        return {"logits": logits, "loss": None if labels is None else F.cross_entropy(logits.mT, labels)}


def macro_f1(output, labels):
    known = labels != -100
    return f1_score(labels[known], output["logits"].argmax(-1)[known], average="macro")


@pytest.mark.parametrize("batch_size", [2, 7])
@pytest.mark.parametrize("tags", [5, 20])  # With 20, the tagger looks like a language model.
def test_metrics_of_a_tagger_cover_the_whole_test_set(batch_size, tags):
    labels = (IDS % tags).where(TOKEN_LABELS >= 0, -100)
    items = [{"input_ids": x, "labels": y} for x, y in zip(IDS, labels, strict=True)]
    metrics = {"f1": macro_f1, "loss": lambda output, _: output["loss"]}
    result = train(Tagger(outputs=tags), items, test=items, batch_size=batch_size, metrics=metrics)
    output = result.model(IDS, labels)
    assert result.metrics == pytest.approx({"f1": macro_f1(output, labels), "loss": output["loss"].item()}, rel=1e-5)


def test_batches_of_different_lengths_are_padded_for_a_metric():
    model, remarks = Tagger(outputs=5), []
    batches = [anabranch.Batch(x, x % 5) for x in (IDS[:9, :3], IDS[9:])]
    tokens = torch.cat([batch.x.flatten() for batch in batches])
    value = measures.compute_metric(model, macro_f1, batches, ModelLoss(), remarks.append)
    assert value == pytest.approx(macro_f1(model(tokens[None]), tokens[None] % 5))
    assert "must skip the label -100" in remarks[0]
