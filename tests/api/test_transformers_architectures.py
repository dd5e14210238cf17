"""Architectures of transformers train through `fit` as they do in a plain loop, without a wrapper."""

import copy
import signal

import pytest
import torch

import anabranch
from anabranch.errors import Interrupted

pytestmark = pytest.mark.slow

VOCABULARY, EXAMPLES = 40, 8
TOKENS = {"vocab_size": VOCABULARY, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
LAYERS = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 24}
DECODER = TOKENS | LAYERS | {"num_key_value_heads": 1, "attention_dropout": 0.1, "max_position_embeddings": 16}
SEQ2SEQ = TOKENS | {"d_model": 16, "decoder_start_token_id": 1, "dropout": 0.1}
for side in ("encoder", "decoder"):
    SEQ2SEQ |= {f"{side}_layers": 1, f"{side}_attention_heads": 2, f"{side}_ffn_dim": 24}


def make_text(index):
    ids = torch.randint(3, VOCABULARY, (8,))
    return {"input_ids": ids, "attention_mask": (torch.arange(8) < 4 + index % 5).long()}


def make_causal(index):
    item = make_text(index)
    return item | {"labels": item["input_ids"].where(item["attention_mask"] > 0, -100)}


def make_masked(index):
    item = make_text(index)
    return item | {"labels": item["input_ids"].where(torch.arange(8) <= index % 3, -100)}


def make_target(index):
    return {"labels": torch.randint(3, VOCABULARY, (5,)).where(torch.arange(5) < 2 + index % 4, -100)}


def make_translation(index):
    return make_text(index) | make_target(index)


def make_image(index):
    return {"pixel_values": torch.randn(3, 8, 8), "labels": torch.tensor(index % 2)}


# name: (class, settings, function that makes an item)
ARCHITECTURES = {
    "gpt2": ("GPT2LMHeadModel", TOKENS | {"n_embd": 16, "n_layer": 1, "n_head": 2, "n_positions": 16}, make_causal),
    "llama": ("LlamaForCausalLM", DECODER, make_causal),
    "lora": ("LlamaForCausalLM", DECODER, make_causal),
    "mixtral": ("MixtralForCausalLM", DECODER | {"num_local_experts": 4, "output_router_logits": True}, make_causal),
    "bert": ("BertForMaskedLM", TOKENS | LAYERS, make_masked),
    "roberta": (
        "RobertaForSequenceClassification",
        TOKENS | LAYERS,
        lambda index: make_text(index) | {"labels": torch.tensor(index % 2)},
    ),
    "t5": (
        "T5ForConditionalGeneration",
        TOKENS | {"d_model": 16, "d_kv": 8, "d_ff": 24, "num_layers": 1, "num_heads": 2, "decoder_start_token_id": 0},
        make_translation,
    ),
    "bart": ("BartForConditionalGeneration", SEQ2SEQ | {"max_position_embeddings": 16}, make_translation),
    "vit": (
        "ViTForImageClassification",
        LAYERS | {"image_size": 8, "patch_size": 4, "hidden_dropout_prob": 0.1},
        make_image,
    ),
    "convnext": (
        "ConvNextForImageClassification",
        {"num_stages": 2, "hidden_sizes": [8, 8], "depths": [1, 1], "patch_size": 2, "drop_path_rate": 0.3},
        make_image,
    ),
    "wav2vec2": (
        "Wav2Vec2ForSequenceClassification",
        LAYERS
        | {"conv_dim": [8], "conv_stride": [4], "conv_kernel": [4], "classifier_proj_size": 8, "mask_time_length": 2}
        | {"num_conv_pos_embeddings": 4, "num_conv_pos_embedding_groups": 2},
        lambda index: {"input_values": torch.randn(64), "labels": torch.tensor(index % 2)},
    ),
    "whisper": (
        "WhisperForConditionalGeneration",
        SEQ2SEQ | {"num_mel_bins": 4, "max_source_positions": 6, "max_target_positions": 8},
        lambda index: {"input_features": torch.randn(4, 12)} | make_target(index),
    ),
}


def build(name, *, noise, lora=True):
    import transformers

    class_name, settings, make_item = ARCHITECTURES[name]
    model_class = getattr(transformers, class_name)
    config = model_class.config_class(**settings)
    for key, value in config.to_dict().items():
        if not noise and isinstance(value, float) and ("drop" in key or key == "mask_time_prob"):
            setattr(config, key, 0.0)
    torch.manual_seed(0)
    model = model_class(config)
    if name == "lora" and lora:
        import peft

        adapter = peft.LoraConfig(task_type="CAUSAL_LM", r=2, lora_dropout=0.1 * noise, init_lora_weights=False)
        model = peft.get_peft_model(model, adapter)
    return model, [make_item(index) for index in range(EXAMPLES)]


@pytest.mark.parametrize("name", ARCHITECTURES)
def test_one_worker_matches_a_plain_loop(name):
    model, items = build(name, noise=False)
    reference, batch = copy.deepcopy(model), torch.utils.data.default_collate(items)
    optimizer, losses = torch.optim.SGD(reference.parameters(), lr=0.1), []
    for _ in range(3):
        optimizer.zero_grad()
        (loss := reference(**batch).loss).backward()
        optimizer.step()
        losses.append(loss.item())

    options = {"epochs": 3, "batch_size": EXAMPLES, "learning_rate": 0.1, "momentum": 0.0, "progress": False}
    result = anabranch.fit(model, items, test=torch.utils.data.DataLoader(items, 3), **options)

    assert result.losses == pytest.approx(losses, rel=1e-5)
    torch.testing.assert_close(model.state_dict(), reference.state_dict(), rtol=1e-4, atol=1e-6)
    output, labels = reference.eval()(**batch), batch["labels"]
    # The router's auxiliary loss depends on the batches, and is no part of the perplexity.
    if name != "mixtral":
        assert result.test_loss == pytest.approx(output.loss.item(), rel=1e-5)
    if labels.ndim == 1:
        assert result.test_error == (output.logits.argmax(1) != labels).double().mean()
        assert result.test_perplexity is None
    else:
        causal = ARCHITECTURES[name][2] is make_causal
        logits, labels = (output.logits[:, :-1], labels[:, 1:]) if causal else (output.logits, labels)
        expected = torch.nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten()).exp().item()
        assert result.test_perplexity == pytest.approx(expected, rel=1e-5)
        assert result.test_error is None


@pytest.mark.parametrize("name", ARCHITECTURES)
def test_two_workers_resume_exactly_and_the_model_can_be_saved(name, tmp_path):
    def train(**options):
        model, items = build(name, noise=True)
        options |= {"workers": 2, "strategy": "allreduce", "optimizer": "adamw", "learning_rate": 0.01}
        result = anabranch.fit(model, items, test=items, epochs=3, batch_size=2, progress=False, **options)
        return result, torch.utils.data.default_collate(items)

    whole, batch = train()
    with pytest.raises(Interrupted):
        train(out=tmp_path / "run", on_epoch=lambda _: signal.raise_signal(signal.SIGTERM))
    resumed, _ = train(out=tmp_path / "run", resume=True)

    assert len(resumed.epochs) == 1
    torch.testing.assert_close(resumed.model.state_dict(), whole.model.state_dict(), rtol=0, atol=0)
    resumed.model.save_pretrained(tmp_path / "saved")
    base = [build(name, noise=True, lora=False)[0]] if name == "lora" else []
    loaded = type(resumed.model).from_pretrained(*base, tmp_path / "saved")
    logits = whole.model.eval()(**batch).logits
    torch.testing.assert_close(loaded(**batch).logits, logits)
    assert not torch.allclose(build(name, noise=True)[0].eval()(**batch).logits, logits)
    assert not torch.equal(whole.model.train()(**batch).logits, logits), "dropout must be on in this test"


@pytest.mark.slow
def test_trial_passes_do_not_multiply_the_hidden_states():
    model, items = build("llama", noise=False)
    model.config.output_hidden_states = True
    anabranch.fit(model, items, test=items, epochs=1, batch_size=2, progress=False)
    assert len(model(items[0]["input_ids"][None]).hidden_states) == model.config.num_hidden_layers + 1
