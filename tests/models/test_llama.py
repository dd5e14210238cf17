"""The transformer that `plan` prices, checked against the plan and against transformers."""

import pytest
import torch

from anabranch.errors import UsageError
from anabranch.models.llama_export import save_transformer
from anabranch.planning import profile_model
from anabranch.training import language
from anabranch.training.config.model import ModelDescription
from anabranch.training.language import build_language_model, check_model_fits

SMALL = "transformer:layers=2,hidden=24,vocabulary=50,sequence_length=12,"
SIZES = [
    "",
    "heads=4,kv_heads=2,tied_embeddings=false",
    "heads=2,head_size=8,ffn=19,fused_attention=false",
    "heads=3,gated",
    "heads=6,kv_heads=1,head_size=10,gated,tied_embeddings=false,fused_attention=false",
]
NORMALIZED = ["heads=4,kv_heads=2,qk_norm=true", "heads=3,gated,qk_norm,tied_embeddings=false"]
FAMILIES = {(False, False): "arcee", (True, False): "llama", (False, True): "apertus", (True, True): "qwen3"}
TOKENS = torch.randint(50, (3, 12), generator=torch.Generator().manual_seed(0))


def build(name, **options):
    torch.manual_seed(0)
    return build_language_model(ModelDescription.parse(name), **options)


@pytest.mark.parametrize(
    "name", ["1M", "125m", "1.3e9", "7B", *(SMALL + x for x in (*SIZES, *NORMALIZED, "heads=5,head_size=3"))]
)
def test_model_has_the_parameters_that_the_plan_prices(name):
    model, description = build(name, on_meta=True), ModelDescription.parse(name)
    planned = [shape for layer in profile_model(name).layers for shape in layer.shapes]
    assert sorted(tuple(parameter.shape) for parameter in model.parameters()) == sorted(planned)
    assert all(parameter.is_meta for parameter in model.parameters())
    assert not list(model.buffers())
    assert ModelDescription.parse(str(description)) == description


@pytest.mark.slow
@pytest.mark.parametrize("sizes", SIZES + NORMALIZED)
def test_transformers_loads_the_export_and_computes_the_same(tmp_path, sizes):
    transformers, ours = pytest.importorskip("transformers"), build(SMALL + sizes)
    for parameter in ours.parameters():  # Attention is almost uniform at the start, which would hide wrong positions.
        torch.nn.init.normal_(parameter, std=0.5)
    save_transformer(ours, tmp_path)
    theirs, report = transformers.AutoModelForCausalLM.from_pretrained(tmp_path, output_loading_info=True)
    assert not any(report.values())
    assert theirs.config.model_type == FAMILIES[ours.shape.gated, ours.shape.qk_norm]
    outputs = [model(TOKENS, labels=TOKENS) for model in (ours, theirs)]
    for key in ("logits", "loss"):
        torch.testing.assert_close(outputs[0][key], outputs[1][key], rtol=1e-4, atol=1e-5)
    for output in outputs:
        output["loss"].backward()
    renamed = {"attention_layernorm": "input_layernorm", "feedforward_layernorm": "post_attention_layernorm"}
    gradients = (
        {".".join(renamed.get(part, part) for part in name.split(".")): x.grad for name, x in model.named_parameters()}
        for model in (ours, theirs)
    )
    torch.testing.assert_close(*gradients, rtol=1e-4, atol=1e-5)


def test_a_model_on_the_meta_device_draws_the_weights_of_a_real_one():
    real, state = build(SMALL + SIZES[-1]), torch.get_rng_state()
    drawn = list(build(SMALL + SIZES[-1], on_meta=True).iter_initial_weights())
    assert torch.equal(torch.get_rng_state(), state)
    for (name, values), (real_name, parameter) in zip(drawn, real.named_parameters(), strict=True):
        assert name == real_name
        assert torch.equal(values, parameter)


@pytest.mark.slow
@pytest.mark.parametrize("sizes", [SIZES[1], SIZES[-1], NORMALIZED[0], "heads=5,head_size=3", "heads=24"])
def test_precisions_agree_and_later_tokens_have_no_effect(sizes):
    model = build(SMALL + sizes)
    with torch.autocast("cpu", torch.bfloat16):
        mixed = model(TOKENS, labels=TOKENS)
    mixed["loss"].backward()
    exact = model.double()(TOKENS, labels=TOKENS)
    assert (mixed["logits"].dtype, exact["loss"].dtype) == (torch.bfloat16, torch.float64)
    assert mixed["loss"].item() == pytest.approx(exact["loss"].item(), rel=1e-2)
    torch.testing.assert_close(model(TOKENS[:, :5])["logits"], exact["logits"][:, :5], rtol=0, atol=1e-13)
    assert build(SMALL + sizes, on_meta=True)(TOKENS.to("meta"))["logits"].shape == (3, 12, 50)


def test_memory_check_divides_the_training_state_among_the_shards(monkeypatch):
    monkeypatch.setattr(language, "get_machine_memory", lambda: 16e9)
    model = ModelDescription.parse("7B")
    check_model_fits(model, 8, copies=4)
    with pytest.raises(UsageError, match="28 GB of memory when split into 4 shards"):
        check_model_fits(model, 4, copies=4)
    with pytest.raises(UsageError, match="--model-parallel N --parallelism fsdp"):
        build_language_model(model)


@pytest.mark.parametrize(
    ("name", "rate", "batch"),
    [(SMALL, 0.001, 16), ("7B", 0.00012, 4), ("transformer:layers=1,hidden=8,seq=9999", 0.001, 1)],
)
def test_wide_models_get_lower_rates_and_long_windows_smaller_batches(name, rate, batch):
    model = ModelDescription.parse(name)
    assert (model.training_defaults["learning_rate"], model.max_default_batch) == (rate, batch)
