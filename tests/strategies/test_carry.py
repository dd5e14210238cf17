"""The delay-corrected merge of streaming-diloco, against a plain loop with its formulas."""

import pytest
import torch
from site_threads import flatten, make_model, take_step

import anabranch
from anabranch.errors import UsageError

GENERATOR = torch.Generator().manual_seed(0)
DATA = torch.randn(96, 6, generator=GENERATOR).double(), torch.randint(2, (96,), generator=GENERATOR)


def fit(strategy, **options):
    defaults = {"max_steps": 21, "batch_size": 4, "optimizer": "adamw", "learning_rate": 0.01, "dtype": "float64"}
    result = anabranch.fit(make_model(), DATA, test=DATA, strategy=strategy, progress=False, **defaults | options)
    return flatten(result.model)


@pytest.mark.parametrize(("every", "fragments", "delay"), [(1, 1, 1), (4, 4, 1), (6, 2, 3), (5, 1, 5), (3, 2, 0)])
def test_one_worker_follows_plain_training_at_any_delay(every, fragments, delay):
    strategy = f"streaming-diloco --carry --every {every} --fragments {fragments} --delay {delay}"
    torch.testing.assert_close(fit(strategy), fit("allreduce"), rtol=0, atol=1e-12)


def test_mixing_does_not_follow_plain_training():
    mixed = fit("streaming-diloco --every 4 --delay 1 --outer-learning-rate 1 --outer-momentum 0")
    assert (mixed - fit("allreduce")).abs().max() > 1e-3


@pytest.mark.parametrize("workers", [2, 3])
def test_one_fragment_without_a_delay_is_diloco(workers):
    options = "--every 3 --compress none --outer-learning-rate 0.7 --outer-momentum 0.5"
    carried = fit(f"streaming-diloco --carry --fragments 1 --delay 0 {options}", workers=workers)
    torch.testing.assert_close(carried, fit(f"diloco {options}", workers=workers), rtol=0, atol=1e-12)


@pytest.mark.parametrize("workers", [2, 3])
def test_run_resumes_exactly_with_an_update_pending(workers, tmp_path):
    strategy = "streaming-diloco --carry --every 4 --fragments 2 --delay 2 --outer-momentum 0.3"
    options = {"workers": workers, "schedule": "constant"}
    fit(strategy, **options, max_steps=11, out=tmp_path)
    assert torch.equal(fit(strategy, **options, out=tmp_path, resume=True), fit(strategy, **options))


def test_loop_resumes_exactly_with_an_update_in_flight():
    def train(state=None):
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters(), 0.05)
        with anabranch.spread(model, optimizer, "streaming-diloco --carry --every 2 --outer-momentum 0.5") as replica:
            if state:
                replica.load_state_dict(state)
            while replica.steps < 9:
                take_step(model, optimizer, 0, replica.steps)
                state = replica.state_dict() if replica.steps == 5 else state
        return flatten(model), state

    weights, state = train()
    assert torch.equal(train(state)[0], weights)


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 3, 16])
@pytest.mark.parametrize("strategy", ["auto", "streaming-diloco --carry"])
def test_defaults_learn(strategy, workers):
    assert (
        anabranch.fit("mlp", "digits", strategy=strategy, workers=workers, epochs=5, progress=False).test_error < 0.12
    )


def test_class_keeps_its_published_defaults_unless_it_carries():
    plain, carrying = anabranch.StreamingDiLoCo(), anabranch.StreamingDiLoCo(carry=True)
    assert (plain.outer_learning_rate, plain.outer_momentum) == (0.4, 0.9)
    assert (carrying.outer_learning_rate, carrying.outer_momentum) == (1, 0)
    assert anabranch.StreamingDiLoCo(carry=True, outer_momentum=0.9).outer_momentum == 0.9
    with pytest.raises(UsageError, match="cannot be combined with"):
        anabranch.StreamingDiLoCo(carry=True, mixing=0.5)


def test_muon_has_a_momentum_of_its_own():
    default, same, lower = (
        fit(f"allreduce {flag}", optimizer="muon") for flag in ("", "--muon-momentum 0.95", "--muon-momentum 0.8")
    )
    assert torch.equal(default, same)
    assert not torch.equal(default, lower)
    with pytest.raises(UsageError, match="muon"):
        fit("allreduce --muon-momentum 0.8")
