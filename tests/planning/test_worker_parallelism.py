"""The analytical model of a worker of many GPUs, against identities and published formulas."""

from dataclasses import replace
from typing import Any

import pytest

from anabranch.errors import UsageError
from anabranch.planning import TransformerSizes, profile_model
from anabranch.planning.layout_search import choose_layout
from anabranch.simulation import (
    ModelProfile,
    StepEstimate,
    WorkerLayout,
    estimate_step,
    load_cluster,
    predict_collective,
)
from anabranch.simulation.profiles import LayerProfile, MeasuredStep

A100 = load_cluster("a100")
GPT3 = TransformerSizes(96, 12288, 96, fused_attention=False).to_profile()
LAYER = LayerProfile("layer", 10**7, 10**7, 1e11, 2e11, 1e7, 1e7, 1e6)
UNIFORM = ModelProfile("uniform", (LAYER,) * 64)


def estimate(profile: ModelProfile = UNIFORM, batch: int = 64, **layout: Any) -> StepEstimate:
    return estimate_step(profile, A100, WorkerLayout(**layout), batch)


@pytest.mark.parametrize(("zero", "size"), [(0, 16), (1, 4 + 12 / 64), (2, 2 + 14 / 64), (3, 16 / 64)])
def test_model_states_match_the_zero_paper(zero: int, size: float) -> None:
    profile = ModelProfile("7.5B", (replace(LAYER, parameters=5 * 10**6, trainable_parameters=5 * 10**6),) * 1500)
    memory = estimate(profile, data=64, zero=zero).memory
    gathered = 10**7 * (0, 0, 1, 3)[zero]  # one layer's gradient, and two layers' weights
    assert memory.weights + memory.gradients + memory.optimizer - gathered == pytest.approx(7.5e9 * size)
    assert memory.fits == (zero > 0)


@pytest.mark.parametrize(
    ("layout", "per_layer"),
    [
        ({}, 10 + 24 / 8 + 80 / 8),
        ({"sequence_parallel": True}, (34 + 80) / 8),
        ({"sequence_parallel": True, "recomputation": "selective"}, 34 / 8),
        ({"recomputation": "full"}, 2),
    ],
)
def test_activations_match_korthikanti_et_al(layout: dict[str, Any], per_layer: float) -> None:
    # In units of s b h bytes, where 5 a s / h is 80. The paper also counts two dropout masks, which we leave out.
    deeper = TransformerSizes(97, 12288, 96, fused_attention=False).to_profile()
    more, less = (estimate(profile, 1, tensor=8, **layout).memory.activations for profile in (deeper, GPT3))
    masks = 0 if layout.get("recomputation") == "full" else 2 / 8 if layout else 2
    assert (more - less) / (2048 * 12288) == pytest.approx(per_layer - masks)


@pytest.mark.parametrize("chunks", [1, 2, 4])
def test_bubble_is_the_published_share_of_the_computation(chunks: int) -> None:
    step = estimate(pipeline=8, chunks=chunks)
    assert step.bubble / (step.forward + step.backward) == pytest.approx((8 - 1) / (chunks * 64))


def test_gpipe_stores_all_microbatches_and_1f1b_one_per_stage() -> None:
    stage = 8 * LAYER.stored_bytes
    assert estimate(pipeline=8, schedule="gpipe").memory.activations == 64 * stage
    assert estimate(pipeline=8).memory.activations == 8 * stage


def test_full_recomputation_adds_one_forward_pass() -> None:
    plain, full = estimate(), estimate(recomputation="full")
    assert full.seconds == pytest.approx(plain.seconds + plain.forward)
    assert full.flops_utilization < plain.flops_utilization < 0.8


def test_gradients_travel_once_per_step_in_their_dtype_and_overlap_hides_them() -> None:
    options: dict[str, Any] = {"data": 32, "microbatch": 1, "batch": 128}
    wide, narrow = (estimate(overlap=False, gradient_dtype=dtype, **options) for dtype in ("fp32", None))
    four, two = (predict_collective(A100, "allreduce", size * UNIFORM.parameters, 32) for size in (4, 2))
    assert wide.data - narrow.data == pytest.approx(four - two, rel=0.1)
    assert 0 < estimate(**options).data < narrow.data


def test_zero_3_communicates_for_every_microbatch() -> None:
    one, four = (estimate(batch=32 * n, data=32, microbatch=1, zero=3, overlap=False) for n in (1, 4))
    assert four.data == pytest.approx(4 * one.data, rel=0.02)
    assert one.data > 1.4 * estimate(batch=32, data=32, overlap=False).data


def test_tensor_parallelism_has_four_allreduces_per_block() -> None:
    allreduce = predict_collective(A100, "allreduce", 2 * 2048 * 12288, 8)
    assert estimate(GPT3, 1, tensor=8).tensor == pytest.approx((4 * 96 + 4) * allreduce)  # with embedding and output


@pytest.mark.parametrize("cluster", ["h100", "ethernet-1g"])
def test_one_device_reproduces_a_measured_step(cluster: str) -> None:
    profile = replace(UNIFORM, measured_step=MeasuredStep(0.25, 16))
    assert estimate_step(profile, load_cluster(cluster), WorkerLayout(dtype="fp32"), 16).seconds == pytest.approx(0.25)


@pytest.mark.parametrize("gpus", [1, 3, 16])
@pytest.mark.parametrize("cluster", ["a100", "ethernet-1g"])
def test_chosen_layout_is_no_slower_than_data_parallelism(cluster: str, gpus: int) -> None:
    best = choose_layout(UNIFORM, load_cluster(cluster), gpus, 48)
    plain = estimate_step(UNIFORM, load_cluster(cluster), WorkerLayout(data=gpus, dtype=best.layout.dtype), 48)
    assert best.layout.gpus == gpus
    assert best.fits
    assert best.seconds <= 1.011 * plain.seconds


def test_search_respects_memory_and_fixed_fields() -> None:
    profile, h100 = profile_model("70B"), load_cluster("h100")
    large = choose_layout(profile, h100, 4096, 4096)
    assert large.fits
    assert 0.25 < large.flops_utilization < 0.55
    assert not choose_layout(profile, h100, 8, 64).fits
    sharded = choose_layout(profile, h100, 64, 256, zero=3, tensor=1, reserved_bytes=30e9)
    assert (sharded.layout.zero, sharded.layout.tensor, sharded.memory.reserved, sharded.fits) == (3, 1, 30e9, True)
    with pytest.raises(UsageError, match=r"No layout with .*tensor=3"):
        choose_layout(profile, h100, 8, 64, tensor=3)


@pytest.mark.parametrize(
    ("layout", "message"),
    [
        ({"data": 0}, "'data' must be an integer"),
        ({"zero": 4}, "ZeRO stage must be"),
        ({"chunks": 2}, "needs a pipeline"),
        ({"dtype": "int3"}, "int3"),
        ({"tensor": 5}, "cannot split 96 attention heads"),
        ({"pipeline": 64, "chunks": 2}, "needs at least 128 layers"),
        ({"data": 16, "microbatch": 8}, "Use a batch of at least 128"),
    ],
)
def test_invalid_layouts_are_explained(layout: dict[str, Any], message: str) -> None:
    with pytest.raises(UsageError, match=message):
        estimate(GPT3, **layout)


LLAMA = TransformerSizes(32, 4096, kv_heads=8, ffn=14336, vocabulary=128256, gated=True, tied_embeddings=False)


def test_loss_holds_14_bytes_per_logit_unless_it_is_chunked() -> None:
    larger = replace(LLAMA, vocabulary=2 * LLAMA.vocabulary)
    for chunks in (1, 2):
        more, less = (estimate(x.to_profile(), 1, loss_chunks=chunks).memory.activations for x in (larger, LLAMA))
        assert more - less == 14 * 2048 * LLAMA.vocabulary / chunks


def test_selective_recomputation_of_fused_blocks_lies_between_none_and_full() -> None:
    none, selective, full = (estimate(LLAMA.to_profile(), 2, recomputation=x) for x in ("none", "selective", "full"))
    assert none.seconds < selective.seconds < full.seconds
    assert none.memory.activations > selective.memory.activations > full.memory.activations


def test_context_parallelism_divides_activations_and_shards_weights_like_data_parallelism() -> None:
    long = replace(LLAMA, sequence_length=8 * 2048).to_profile()
    split, short = estimate(long, 1, context=8, zero=3), estimate(LLAMA.to_profile(), 8, data=8, zero=3)
    assert split.memory == short.memory
    assert split.tensor > 0 == short.tensor
    with pytest.raises(UsageError, match="needs fused attention"):
        estimate(context=2)


def test_expert_parallelism_holds_a_part_of_the_experts_and_gathers_none() -> None:
    profile = TransformerSizes(8, 1024, experts=16).to_profile()
    whole, split = (estimate(profile, data=8, experts=ways) for ways in (1, 8))
    in_experts = sum(layer.expert_parameters for layer in profile.layers)
    assert whole.memory.weights - split.memory.weights == 2 * in_experts * 7 / 8
    assert (whole.tensor, split.tensor > 0, split.data < whole.data) == (0, True, True)
    with pytest.raises(UsageError, match="must divide the model's 16 experts"):
        estimate(profile, data=6, experts=3)


def test_layout_for_an_overlapped_transfer_has_a_longer_last_backward_pass() -> None:
    alone, linked = (choose_layout(profile_model("7B"), A100, 32, 1024, overlapped_seconds=x) for x in (0, 30))
    assert linked.seconds - linked.overlap_window < alone.seconds - alone.overlap_window
