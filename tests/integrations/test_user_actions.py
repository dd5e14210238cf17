"""Changes of user code between steps reach every rank, in `fit`, `spread`, the Trainer and Lightning."""

import pytest
import torch
import user_actions as user

LOOPS = [user.run_fit, user.run_loop, user.run_transformers, user.run_lightning]
TIMEOUT = 300  # includes importing a framework on a busy machine


@pytest.fixture
def run(ranks, warm_transformers, tmp_path):
    def run(function, *arguments):
        first, second = ranks.run(function, *arguments, tmp_path, timeout=TIMEOUT)
        assert (first.get("error"), second.get("error")) == (None, None)
        assert_equal(first["weights"], second["weights"])
        return first, second

    return run


def assert_equal(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


def assert_close(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=1e-12)


@pytest.mark.sampled(for_each="action")
@pytest.mark.parametrize("evaluating", [False, True])
@pytest.mark.parametrize("action", user.ACTIONS)
@pytest.mark.parametrize("loop", LOOPS)
def test_allreduce_equals_ddp_whatever_user_code_does_between_steps(run, loop, action, evaluating):
    expected, _ = run(user.run_loop, None, action, False)
    for result in run(loop, "allreduce", action, evaluating):
        assert_close([result["weights"], result["saved"]], [expected["weights"], expected["saved"]])


@pytest.mark.sampled(for_each="action")
@pytest.mark.parametrize("evaluating", [False, True])
@pytest.mark.parametrize("action", user.ACTIONS)
@pytest.mark.parametrize("loop", LOOPS)
def test_diloco_ends_with_the_changes_of_user_code_on_all_ranks(run, loop, action, evaluating):
    first, second = run(loop, "diloco", action, evaluating)
    if action is user.prune:
        assert not first["weights"][:30].view(6, 5)[:, :2].any()
    elif action is user.load:
        assert_close(first["weights"], user.weights(user.network(seed=1)))
    else:
        unchanged = run(loop, "diloco", user.nothing, evaluating)[0]["weights"]
        assert torch.equal(first["weights"], unchanged) == (action in (user.swap, user.evaluate, user.save))
    if action is user.save and evaluating:
        assert_equal(first["saved"], second["saved"])
        assert_close(first["saved"][-1], first["weights"])


@pytest.mark.sampled
@pytest.mark.parametrize("spread_first", [False, True])
@pytest.mark.parametrize("kind", ["own", "ema", "swa", "swa with batch norm"])
def test_weight_averaging_in_lightning_equals_ddp_or_agrees_on_all_ranks(run, kind, spread_first):
    names = ["weights", "validated", "saved"]
    expected, _ = run(user.average_in_lightning, None, kind, spread_first)
    for result in run(user.average_in_lightning, "allreduce", kind, spread_first):
        assert_equal([result[name] for name in names], [expected[name] for name in names])
    first, second = run(user.average_in_lightning, "diloco", kind, spread_first)
    assert_equal(first["validated"], second["validated"])
    assert_equal(first["saved"], first["weights"])
    assert not torch.equal(
        first["weights"][:30], run(user.average_in_lightning, "diloco", "none", True)[0]["weights"][:30]
    )


def test_optimizer_that_switches_weights_equals_ddp_under_allreduce(ranks):
    assert_equal(ranks.run(user.switch_modes, "allreduce"), ranks.run(user.switch_modes, None))


def test_optimizer_that_switches_weights_is_rejected_with_local_steps(ranks):
    assert all(
        "ScheduleFree keeps a second set of weights" in result["error"] for result in ranks.run(user.switch_locally)
    )


def test_changing_synchronized_weights_on_one_rank_is_an_error_unless_it_is_undone(ranks):
    assert all("Only some ranks" in result["error"] for result in ranks.run(user.edit_on_first_rank, 0.3, False))
    assert_equal(
        ranks.run(user.edit_on_first_rank, 0.3, True)[0]["weights"],
        ranks.run(user.edit_on_first_rank, 1, False)[0]["weights"],
    )
