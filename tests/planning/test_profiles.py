"""Profiles of models, against torch's FLOP counter, published formulas and the models of transformers."""

import pytest
import torch
from torch import nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils.checkpoint import checkpoint
from torch.utils.flop_counter import FlopCounterMode

from anabranch.errors import UsageError
from anabranch.models.transformer import GPT, Layer
from anabranch.planning.model_sources import profile_model
from anabranch.planning.transformer_profile import TransformerSizes
from anabranch.simulation.profiles import MeasuredStep
from anabranch.utils.notices import Notice


def count_written_out(module, x):
    """Return torch's count of the FLOPs per example, with all fused kernels turned off."""
    with sdpa_kernel(SDPBackend.MATH), FlopCounterMode(display=False) as counter:
        output = module.double()(x.double() if x.is_floating_point() else x)  # oneDNN has no LSTM in float64.
        (
            output["logits"] if isinstance(output, dict) else output[0] if isinstance(output, tuple) else output
        ).sum().backward()
    return counter.get_total_flops() / len(x)


class Branching(nn.Module):
    def __init__(self, inner):
        super().__init__()
        self.first, self.inner = nn.Linear(8, 8), inner

    def forward(self, x):
        x = self.first(x)
        return self.inner(x if x.sum() > 0 else -x)


class Recomputed(Layer):
    def forward(self, stream):
        return checkpoint(super().forward, stream, use_reentrant=False)


def test_sizes_give_equation_3_of_narayanan_et_al():
    layers, h, s, vocabulary = 96, 12288, 2048, 51200
    profile = profile_model(f"transformer:layers={layers},hidden={h},heads=96")
    recomputed = sum(block.forward_flops for block in profile.layers[1:-1])
    expected = 96 * s * layers * h**2 * (1 + s / (6 * h) + vocabulary / (16 * layers * h))
    assert profile.flops + recomputed == pytest.approx(expected, rel=1e-12)
    assert profile.parameters == pytest.approx(174.6e9, rel=1e-3)


@pytest.mark.parametrize(
    ("model", "count"), [("1M", 1e6), ("125m", 125e6), (1.3e9, 1.3e9), ("7B", 7e9), ("1e12", 1e12)]
)
def test_parameter_count_costs_6nd_and_states_its_shape(model, count):
    profile = profile_model(model, sequence_length=16)
    assert profile.parameters == pytest.approx(count, rel=0.005)
    assert profile.flops == pytest.approx(6 * count * 16, rel=0.02)
    assert str(profile.transformer) in profile.notes[0]
    assert TransformerSizes.parse(str(profile.transformer)) == profile.transformer


def test_sizes_with_grouped_queries_and_a_gate_give_the_parameters_of_llama_3_8b():
    text = "transformer:layers=32,hidden=4096,kv_heads=8,ffn=14336,vocab=128256,gated,tied_embeddings=false"
    profile = profile_model(text, step_seconds=0.5, step_batch_size=2)
    assert (profile.parameters, profile.measured_step) == (8_030_261_248, MeasuredStep(0.5, 2))


@pytest.mark.parametrize(
    ("model", "options", "message"),
    [
        ("transformer:layers=2", {}, "at least layers and hidden"),
        ("transformer:layers=2,hiden=8", {}, "Unknown size 'hiden'"),
        ("transformer:layers=2,hidden=8,heads=3", {}, "does not divide"),
        (7, {}, "at least 1M"),
        ("7B", {"step_seconds": 1.0}, "batch size"),
        ("mlp", {}, "all its sizes"),
        (nn.Identity, {}, "requires a gradient"),
        (lambda: nn.Linear(2, 2), {}, "needs an input to be traced"),
        ("7GB", {}, "parameter count such as 7B"),
    ],
)
def test_invalid_model_is_rejected(model, options, message):
    with pytest.raises(UsageError, match=message):
        profile_model(model, **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    "build",
    [
        lambda: Layer(8, 2),
        lambda: nn.TransformerEncoderLayer(8, 2, 16, dropout=0, batch_first=True),
        lambda: nn.LSTM(8, 6, 2, batch_first=True, bidirectional=True, proj_size=4),
        lambda: nn.LSTM(8, 6, batch_first=True),
        lambda: nn.GRU(8, 6, 2, batch_first=True, bias=False),
        lambda: nn.Sequential(nn.Conv1d(5, 4, 3), nn.BatchNorm1d(4), nn.Conv1d(4, 4, 3, groups=2)),
    ],
)
def test_traced_flops_equal_those_of_the_written_out_module(build):
    x = torch.ones(3, 5, 8)
    profile = profile_model(build, x.shape)
    assert profile.flops == count_written_out(build(), x)
    assert profile.parameters == sum(p.numel() for p in build().parameters())


@pytest.mark.slow
@pytest.mark.parametrize("inner", [lambda: Layer(8, 2), lambda: nn.LSTM(8, 6, batch_first=True)])
def test_data_dependent_module_runs_with_its_weights_or_is_rejected(inner):
    module, x = Branching(inner()), torch.ones(3, 50, 8)
    profile = profile_model(module, x)
    assert all(parameter.grad is None for parameter in module.parameters())
    assert "cannot run on the meta device" in profile.notes[0]
    assert profile.flops == pytest.approx(count_written_out(module, x), rel=0.005)  # The kernel differentiates h0.
    with pytest.raises(UsageError, match="needs the values of tensors"):
        profile_model(lambda: Branching(inner()), x)


@pytest.mark.slow
def test_layers_are_in_the_order_of_use_and_frozen_ones_have_no_gradient():
    module = nn.Sequential(nn.Linear(8, 4).requires_grad_(False), nn.Linear(4, 6), nn.ReLU(), nn.Linear(6, 2))
    profile = profile_model(module, torch.ones(5, 8))
    costs = [(x.name, x.trainable_parameters, x.forward_flops, x.backward_flops) for x in profile.backward_layers]
    assert costs == [("3", 14, 24, 48), ("1", 30, 48, 48), ("0", 0, 64, 0)]
    assert [layer.output_bytes for layer in profile.layers] == [2 * 4, 2 * 6, 2 * 2]
    assert profile.traffic_bytes == 2 * ((8 + 4) + (4 + 6) + (6 + 6) + (6 + 2))
    assert profile.stored_bytes == 2 * (4 + 6)
    assert (profile.parameters, profile.notes) == (80, ())


@pytest.mark.slow
def test_traced_transformer_agrees_with_its_sizes():
    traced = profile_model(lambda: GPT(2**16, 2, 512, 4096), sequence_length=4096)  # 400 GB of weights
    sized = profile_model(TransformerSizes(2, 2**16, vocabulary=256, sequence_length=4096, tied_embeddings=False))
    assert traced.flops == sized.flops
    assert traced.stored_bytes == pytest.approx(sized.stored_bytes, rel=0.01)
    assert traced.traffic_bytes == pytest.approx(sized.traffic_bytes, rel=0.05)


@pytest.mark.slow
def test_recomputation_in_a_module_trades_memory_for_flops():
    plain, recomputed = (profile_model(kind(8, 2), (2, 5, 8)) for kind in (Layer, Recomputed))
    assert (recomputed.notes, recomputed.forward_flops) == ((), plain.forward_flops)
    assert recomputed.backward_flops > plain.backward_flops
    assert recomputed.stored_bytes < plain.stored_bytes / 4


@pytest.mark.slow
@pytest.mark.parametrize("build", [lambda: Recomputed(8, 2), lambda: nn.TransformerEncoderLayer(8, 2, 16, dropout=0)])
def test_attention_inside_torchs_functions_costs_the_same_on_older_torch(build, monkeypatch):
    expected = profile_model(build(), (20, 20, 8))
    monkeypatch.delattr(torch.overrides, "redispatch_function", raising=False)
    assert profile_model(build(), (20, 20, 8)) == expected


@pytest.mark.slow
def test_uncounted_operation_is_reported():
    with pytest.warns(Notice, match="trilinear in Bilinear are not counted"):
        assert profile_model(nn.Bilinear(4, 4, 2), (torch.ones(2, 4), torch.ones(2, 4))).notes


@pytest.mark.slow
def test_built_in_models_are_profiled_by_name():
    assert profile_model("mlp:784-500-10").forward_flops == 2 * (784 * 500 + 500 * 10)
    assert profile_model("cnn:1x6x6-conv2@3-3").forward_flops == 2 * (16 * 9 * 2 + 32 * 3)
    assert profile_model("gpt:layers=1", sequence_length=8).sequence_length == 8


@pytest.mark.slow
def test_mixture_of_experts_pays_only_for_the_chosen_experts(tmp_path):
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 32, "intermediate_size": 48, "num_attention_heads": 4, "num_key_value_heads": 2}
    flops = []
    for chosen in (1, 3):
        config = transformers.MixtralConfig(vocab_size=50, num_hidden_layers=1, num_experts_per_tok=chosen, **sizes)
        config.save_pretrained(tmp_path)
        flops.append(profile_model(f"hf:{tmp_path}", sequence_length=8).flops)
    assert flops[1] - flops[0] == 6 * 8 * 2 * (3 * 32 * 48)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["llama", "gpt2"])
def test_config_alone_gives_the_cost_of_a_transformers_model(kind, tmp_path):
    transformers = pytest.importorskip("transformers")
    sizes = {"num_hidden_layers": 2, "hidden_size": 32, "num_attention_heads": 4, "max_position_embeddings": 16}
    sizes |= {"num_key_value_heads": 2, "intermediate_size": 48} if kind == "llama" else {}
    config = transformers.AutoConfig.for_model(kind, vocab_size=50, bos_token_id=0, eos_token_id=0, **sizes)
    config.save_pretrained(tmp_path)
    module, ids = transformers.AutoModelForCausalLM.from_config(config), torch.zeros(2, 16, dtype=torch.int64)
    profile, traced = profile_model(str(tmp_path)), profile_model(module, {"input_ids": ids})
    assert (profile.transformer.gated, traced.notes) == (kind == "llama", ())
    assert profile.parameters == traced.parameters == module.num_parameters()
    assert traced.flops == count_written_out(module, ids)
    assert profile.flops == pytest.approx(traced.flops, rel=1e-3)  # Rotary embeddings take a small matmul.


def test_backward_flops_of_a_convolution_belong_to_its_own_layer():
    module = nn.Sequential(nn.Conv2d(1, 4, 3), nn.ReLU(), nn.Conv2d(4, 8, 3), nn.BatchNorm2d(8), nn.Conv2d(8, 2, 3))
    first, second, _, third = profile_model(module, (2, 1, 10, 10)).layers
    assert first.backward_flops == first.forward_flops  # The input needs no gradient.
    assert (second.backward_flops, third.backward_flops) == (2 * second.forward_flops, 2 * third.forward_flops)


SIZES = {"num_hidden_layers": 3, "hidden_size": 256, "num_attention_heads": 4, "num_key_value_heads": 2}
SIZES |= {"intermediate_size": 512, "vocab_size": 1000}
SIZED = "transformer:layers=3,hidden=256,heads=4,kv_heads=2,ffn=512,vocab=1000,gated,tied_embeddings=false,seq=512"


def assert_similar(traced, sized, tolerance):
    assert (traced.parameters, traced.trainable_parameters) == (sized.parameters, sized.trainable_parameters)
    assert [layer.name for layer in traced.layers if layer.is_block][-1].endswith("layers.2")
    for name in ("attention_flops", "expert_parameters", "routed_bytes", "logits"):
        assert sum(getattr(x, name) for x in traced.layers) == sum(getattr(x, name) for x in sized.layers), name
    assert traced.flops == pytest.approx(sized.flops, rel=tolerance)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "options", "sizes"),
    [
        ("mixtral", {"num_local_experts": 8, "num_experts_per_tok": 3}, "experts=8,active_experts=3"),
        ("mistral", {"sliding_window": 64}, "window=64"),
    ],
)
def test_experts_and_windows_of_transformers_agree_with_their_sizes(kind, options, sizes, tmp_path):
    transformers = pytest.importorskip("transformers")
    transformers.AutoConfig.for_model(kind, **SIZES, **options).save_pretrained(tmp_path)
    traced, sized = profile_model(str(tmp_path), sequence_length=512), profile_model(f"{SIZED},{sizes}")
    assert_similar(traced, sized, 0.005)
    assert traced.stored_bytes == pytest.approx(sized.stored_bytes, rel=0.25)


@pytest.mark.slow
def test_lora_of_peft_agrees_with_its_sizes():
    transformers, peft = pytest.importorskip("transformers"), pytest.importorskip("peft")

    def build():
        model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES))
        return peft.get_peft_model(model, peft.LoraConfig(r=4, target_modules="all-linear"))

    # The first block's input needs no gradient.
    assert_similar(profile_model(build, sequence_length=512), profile_model(f"{SIZED},lora_rank=4"), 0.05)
