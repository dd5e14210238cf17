"""`spread` in loops as people write them: all ranks end with the same weights, or all get an error with the cause."""

import copy

import pytest
import spread_loops as loops
import torch
from safetensors.torch import load, save
from torch import nn

import anabranch
from anabranch.errors import UsageError


def assert_equal(tensors):
    first, *others = tensors
    assert first.isfinite().all()
    for other in others:
        torch.testing.assert_close(other, first, rtol=0, atol=0)


def assert_errors(results, kind, text):
    assert [name for name, _ in results] == [kind, kind], results
    assert all(text in message for _, message in results), results


@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize("unscale_first", [False, True])
def test_gradient_overflow_on_one_rank_skips_the_same_steps_as_ddp(ranks, fused, unscale_first):
    expected, _ = ranks.run(loops.train_with_scaler, "DDP", fused, unscale_first)
    assert expected["skipped"] == loops.OVERFLOWS
    for result in ranks.run(loops.train_with_scaler, "allreduce", fused, unscale_first):
        assert (result["skipped"], result["scale"]) == (expected["skipped"], expected["scale"])
        assert_equal([result["weights"], expected["weights"]])


@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize("strategy", [*loops.OPTIONS, "fedprox"])
def test_every_strategy_survives_a_gradient_overflow_on_one_rank(ranks, strategy, fused):
    first, second = ranks.run(loops.train_with_scaler, strategy, fused, False)
    assert second["skipped"] == loops.OVERFLOWS
    assert_equal([first["weights"], second["weights"]])
    assert first["loss"] < 0.8 * first["initial loss"]


@pytest.mark.parametrize("alternating", [False, True])
def test_spread_api_with_two_optimizers_gives_the_same_weights_as_ddp(ranks, alternating):
    expected, _ = ranks.run(loops.train_with_two_optimizers, "DDP", alternating)
    assert_equal([expected, *ranks.run(loops.train_with_two_optimizers, "allreduce", alternating)])


@pytest.mark.parametrize("strategy", loops.OPTIONS)
def test_training_with_two_optimizers_gives_identical_weights_on_all_ranks(ranks, strategy):
    """A resumed run also ends with the same weights as an uninterrupted one."""
    uninterrupted = ranks.run(loops.train_with_two_optimizers, strategy, False)
    assert_equal([*uninterrupted, *ranks.run(loops.train_with_two_optimizers, strategy, False, 9)])


@pytest.mark.parametrize("strategy", ["allreduce", "signsgd", "demo", "diloco"])
def test_ranks_that_use_different_parameters_end_with_identical_weights(ranks, strategy):
    assert_equal(ranks.run(loops.train_heads_by_turns, strategy))


@pytest.mark.sampled(for_each="strategy")
@pytest.mark.parametrize("how", ["load_state_dict", "submodules", "copy", "replace_data"])
@pytest.mark.parametrize("when", [0, 7, loops.STEPS])
@pytest.mark.parametrize("strategy", ["diloco", "easgd-sync", "streaming-diloco"])
def test_weights_loaded_inside_spread_context_are_not_overwritten(ranks, strategy, when, how):
    loaded = loops.weights(loops.network(seed=1))
    assert_equal([loaded, *ranks.run(loops.load_weights_inside, strategy, when, how)])


@pytest.mark.parametrize("strategy", loops.OPTIONS)
def test_every_strategy_keeps_weights_loaded_between_synchronizations(ranks, strategy):
    loaded = loops.weights(loops.network(seed=1))
    assert_equal([loaded, *ranks.run(loops.load_weights_inside, strategy, 7, "load_state_dict")])


@pytest.mark.slow
def test_loading_weights_inside_spread_context_equals_loading_them_before():
    inside, before = loops.network(), loops.network(seed=1)
    for module in (inside, before):
        with loops.spread(module, optimizer := loops.sgd(module), "diloco"):
            if module is inside:
                module.load_state_dict(loops.network(seed=1).state_dict())
            loops.train(module, optimizer, rank=0)
    assert_equal([loops.weights(inside), loops.weights(before)])


def test_evaluating_other_weights_on_one_rank_does_not_affect_training(ranks):
    """The rank swaps the weights in for the evaluation and restores its own afterwards."""
    assert_equal([*ranks.run(loops.evaluate_other_weights, True), *ranks.run(loops.evaluate_other_weights, False)])


@pytest.mark.parametrize(
    ("loop", "strategy", "text"),
    [
        (loops.load_on_one_rank, "allreduce", "loaded different weights"),
        (loops.load_on_one_rank, "diloco", "Only some ranks have loaded"),
        (loops.omit_an_optimizer, "allreduce", "Pass all optimizers"),
        (loops.bypass_step, "diloco", "step() was never called"),
        (loops.use_different_rates, "allreduce", "learning rates differ"),
        (loops.edit_on_one_rank, "signsgd", "changed them differently"),
        (loops.unfreeze_later, "diloco", "unfrozen or added"),
        (loops.load_by_assignment, "diloco", "assign=True"),
        (loops.wrap_static_graph, "diloco", "static_graph"),
        (loops.shard_module, "diloco", "sharded"),
        (loops.shard_optimizer, "diloco", "ZeroRedundancyOptimizer"),
    ],
)
def test_misuse_of_spread_api_raises_usage_error_with_the_cause_on_every_rank(ranks, loop, strategy, text):
    assert_errors(ranks.run(loops.error_of, loop, strategy), "UsageError", text)


@pytest.mark.parametrize("strategy", loops.OPTIONS)
def test_nan_gradient_on_one_rank_raises_on_all_ranks(ranks, strategy):
    assert_errors(ranks.run(loops.error_of, loops.poison_gradient, strategy), "DivergedError", "NaN")


def test_weights_that_differ_between_ranks_by_rounding_are_resynchronized_with_a_warning(ranks):
    results = ranks.run(loops.round_differently)
    assert all("differed by rounding" in notice for _, notice in results)
    assert_equal([weights for weights, _ in results])


@pytest.mark.parametrize("strategy", loops.OPTIONS)
def test_calling_state_dict_on_one_rank_neither_blocks_nor_affects_training(ranks, strategy):
    assert_equal(
        [*ranks.run(loops.save_on_one_rank, strategy, True), *ranks.run(loops.save_on_one_rank, strategy, False)]
    )


@pytest.mark.core
@pytest.mark.parametrize("step", range(4, 10))
@pytest.mark.parametrize("strategy", ["streaming-diloco", "allreduce"])
def test_resuming_with_compression_and_an_lr_scheduler_gives_identical_weights(ranks, strategy, step):
    assert_equal(
        [*ranks.run(loops.train_compressed, strategy, step), *ranks.run(loops.train_compressed, strategy, None)]
    )


@pytest.mark.parametrize("how", ["argument", "wrapper"])
def test_each_rank_keeps_its_own_buffers_when_buffer_broadcast_is_disabled(ranks, how):
    assert ranks.run(loops.count_in_buffer, how) == [loops.STEPS, 2 * loops.STEPS]
    assert ranks.run(loops.count_in_buffer, None) == [loops.STEPS, loops.STEPS]


def test_outer_optimizer_does_not_update_a_layer_that_was_frozen_during_local_steps(ranks):
    when_frozen, final = zip(*ranks.run(loops.freeze_within_round), strict=True)
    assert_equal([sum(when_frozen) / 2, *final])


def test_freezing_a_layer_after_the_last_step_does_not_change_final_weights(ranks):
    assert_equal([*ranks.run(loops.freeze_at_the_end, True), *ranks.run(loops.freeze_at_the_end, False)])


@pytest.mark.parametrize("custom", [False, True])
def test_weights_loaded_on_all_ranks_during_training_survive_later_synchronizations(ranks, custom):
    (loaded, first), (_, second) = ranks.run(loops.load_first_ranks_weights, custom)
    assert_equal([loaded, first, second])


def test_manually_updated_frozen_parameters_end_identical_on_all_ranks(ranks):
    assert_equal(ranks.run(loops.train_with_teacher))


def test_spread_api_trains_a_compiled_module_identically_with_and_without_a_ddp_wrapper(ranks):
    assert_equal([*ranks.run(loops.train_compiled, True), *ranks.run(loops.train_compiled, False)])


def test_pruned_half_precision_weights_stay_zero():
    module = loops.network().bfloat16()
    with loops.spread(module, optimizer := loops.sgd(module), "diloco"):
        for x, y in loops.batches(0):
            loops.step(module, optimizer, x.bfloat16(), y)
        module[0].weight.data.zero_()
    assert not module[0].weight.any()


def test_module_can_be_saved_with_safetensors_inside_spread_context():
    module = loops.network()
    with loops.spread(module, optimizer := loops.sgd(module), "diloco"):
        loops.train(module, optimizer, rank=0)
        torch.testing.assert_close(load(save(module.state_dict())), dict(module.state_dict()))


@pytest.mark.slow
@pytest.mark.parametrize(("saved", "loaded"), [("diloco", "allreduce"), ("diloco", "averaging"), ("bmuf", "diloco")])
def test_loading_state_dict_of_another_strategy_is_rejected(saved, loaded):
    module = loops.network()
    optimizer = torch.optim.SGD(module.parameters(), 0.1)
    with loops.spread(module, optimizer, saved) as replica:
        loops.train(module, optimizer, rank=0)
        state = replica.state_dict()
    with loops.spread(module, optimizer, loaded) as replica:
        with pytest.raises(UsageError, match=f"saved with strategy {saved}"):
            replica.load_state_dict(state)
        if loaded != "diloco":
            with pytest.raises(UsageError, match="unexpected"):
                replica.load_state_dict({name: x for name, x in state.items() if name not in ("header", "edits")})


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_state_dict_in_legacy_format_1_can_be_loaded(dtype):
    module = loops.network().to(dtype)
    optimizer = torch.optim.SGD(module.parameters(), 0.0)
    size = len(loops.weights(module))
    state = {name: torch.ones(size, dtype=dtype) for name in ("weights", "common", "optimizer.0.momentum_buffer")}
    with anabranch.spread(module, optimizer, "diloco", every=2, outer_learning_rate=1, outer_momentum=0.5) as replica:
        replica.load_state_dict(state | {"steps": torch.tensor(3)})
        optimizer.step()
    assert_equal([loops.weights(module), torch.full((size,), 0.75, dtype=dtype)])  # 1 - momentum² · 1


def test_diloco_accumulates_outer_updates_too_small_for_bfloat16():
    module = nn.Linear(1, 1, bias=False).bfloat16()
    nn.init.ones_(module.weight)
    optimizer = torch.optim.SGD(module.parameters(), 2**-7)
    with anabranch.spread(module, optimizer, "diloco", every=1, outer_learning_rate=2**-4, outer_momentum=0):
        for _ in range(64):  # each outer step is an eighth of the spacing of bfloat16 below 1
            module.weight.grad = torch.ones_like(module.weight)
            optimizer.step()
    assert module.weight.item() == 1 - 64 * 2**-11


def test_spread_api_removes_its_hooks_from_module_and_optimizer_after_an_exception():
    module = loops.network()
    optimizer = torch.optim.SGD(module.parameters(), 0.1)
    attributes = set(vars(optimizer))
    with pytest.raises(RuntimeError, match="Missing key"), anabranch.spread(module, optimizer):
        copy.deepcopy(module).load_state_dict({})
    assert set(vars(optimizer)) == attributes
    assert not any(part._load_state_dict_post_hooks or part._forward_pre_hooks for part in module.modules())
    assert not any(p.storage_offset() for p in module.parameters())


@pytest.mark.slow
def test_spread_api_gives_the_same_weights_when_the_default_device_is_meta():
    module, expected = loops.network(), loops.network()
    with loops.spread(expected, optimizer := torch.optim.SGD(expected.parameters(), 0.1), "signsgd"):
        loops.train(expected, optimizer, rank=0)
    batches, optimizer = loops.batches(0), torch.optim.SGD(module.parameters(), 0.1)
    with torch.device("meta"), loops.spread(module, optimizer, "signsgd") as replica:
        for x, y in batches:
            loops.step(module, optimizer, x, y)
        replica.load_state_dict(replica.state_dict())
    assert_equal([loops.weights(module), loops.weights(expected)])


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda _: [], "empty"),
        (lambda _: object(), "not a torch optimizer"),
        (lambda module: [torch.optim.SGD(module.parameters()) for _ in range(2)], "belongs to two optimizers"),
    ],
)
def test_spread_api_rejects_unsupported_optimizers(make, text):
    module = loops.network()
    with pytest.raises(UsageError, match=text):
        anabranch.spread(module, make(module))
