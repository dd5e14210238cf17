"""`spread(store=...)` with several optimizers."""

import pytest
import torch
from site_threads import Coordinator, flatten, make_model, start
from time_limits import scale_timeout

import anabranch
from anabranch.errors import UsageError

pytestmark = pytest.mark.slow


def train(coordinator, site, strategy, loop):
    """Train with one optimizer for both layers, or with one for each."""
    model = make_model().float()
    layers = [model] if loop == "one" else [model[0], model[2]]
    optimizers = [torch.optim.AdamW(layer.parameters(), 0.05) for layer in layers]
    scaler = torch.amp.GradScaler("cpu", enabled=loop in ("scaled", "overflowing"))
    options = {"every": 4, "store": coordinator.address, "site": str(site), "min_sites": 2}
    with anabranch.spread(model, optimizers, strategy, **options) as replica:
        while replica.steps < 10:
            batch = torch.randn(8, 6, generator=torch.Generator().manual_seed(100 * site + replica.steps))
            model.zero_grad()
            scaler.scale(model(batch).square().mean()).backward()
            if loop == "overflowing" and replica.steps in (3, 7):  # in the last step of a round
                layers[(site + replica.steps // 4) % 2].bias.grad.fill_(torch.inf)
            for layer, optimizer in zip(layers, optimizers, strict=True):
                if loop == "toggled":  # as a GAN does
                    model.requires_grad_(False)
                    layer.requires_grad_(True)
                scaler.step(optimizer)
                model.requires_grad_(True)
            scaler.update()
    return flatten(model), [entry["step"] for entry in replica.membership_log if entry["kind"] == "round"]


def run_job(strategy, loop):
    coordinator = Coordinator()
    sites = [start(train, coordinator, site, strategy, loop) for site in range(2)]
    (weights, rounds), (others, _) = (site.result(scale_timeout(60)) for site in sites)
    assert torch.equal(weights, others)
    return weights, rounds


@pytest.mark.parametrize(
    ("strategy", "loop"),
    [("diloco", "two"), ("streaming-diloco --compress none", "two"), ("averaging", "scaled"), ("diloco", "toggled")],
)
def test_two_optimizers_train_as_one_for_all_parameters(strategy, loop):
    (weights, rounds), (expected, expected_rounds) = run_job(strategy, loop), run_job(strategy, "one")
    assert rounds == expected_rounds
    assert torch.equal(weights, expected)


def test_step_that_a_scaler_skips_counts():
    weights, rounds = run_job("diloco", "overflowing")
    assert rounds == [4, 8, 10]
    assert weights.isfinite().all()


def test_strategy_that_changes_gradients_is_refused():
    with pytest.raises(UsageError, match="proximal works with one optimizer"):
        train(Coordinator(), 0, "averaging --proximal 0.1", "two")
