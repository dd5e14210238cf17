"""A gradient with one NaN or infinity raises DivergedError under every strategy and codec."""

import math

import pytest
import torch

from anabranch.comm.compression import allocate_message, make_codec
from anabranch.errors import DivergedError, UsageError
from anabranch.models import mlp
from anabranch.objectives import BackPropagation
from anabranch.optim import Rule, minimize
from anabranch.seeding import generator
from anabranch.strategies import FixedEpochs, Hosting, Sandblaster
from anabranch.strategies.registry.catalogue import CATALOGUE
from anabranch.testing.tasks import CLASSES, FEATURES, train

CODECS = ("bf16", "int8", "fp4", "1bit", "topk:0.1")


class OneBadGradient(BackPropagation):
    """A classifier whose gradient has one `value` in call number `bad_call`. All else that it returns is finite."""

    def __init__(self, bad_call, value):
        super().__init__(mlp([FEATURES, 12, CLASSES], generator=generator(1)))
        self.calls, self._bad_call, self._value = 0, bad_call, value

    def gradient(self, batch):
        loss, gradient = super().gradient(batch)
        gradient.nan_to_num_(0, 0, 0)
        self.calls += 1
        if self.calls == self._bad_call:
            gradient[7] = self._value
        return loss if math.isfinite(loss) else 1.0, gradient

    def descend(self, batch, optimizer, *, again=False):
        loss, gradient = self.gradient(batch)
        optimizer.step(gradient)
        return loss


def run(strategy, bad_call=0, value=math.nan):
    """Train three workers, of which the second has the bad gradient, and return its number of gradients."""
    servers = getattr(getattr(strategy, "hosting", None), "servers", 0)
    objectives = [OneBadGradient(bad_call if rank == servers + 1 else 0, value) for rank in range(servers + 3)]
    train(strategy, 3, iter(objectives).__next__, stopping=FixedEpochs(3), servers=servers)
    return objectives[servers + 1].calls


def configurations():
    """Yield every strategy with every codec and kind of server that it accepts."""
    for name, entry in CATALOGUE.items():
        if entry.parts:  # ADMM computes its gradients in the parts of a network
            continue
        for compress in ("none", *CODECS, "powersgd:2") if "compress" in entry.takes else (None,):
            for hosting in (Hosting("window"), Hosting("ranks", 2), Hosting("ranks", 1)) if entry.hosted else (None,):
                candidates = {"compress": compress, "hosting": hosting, "every": 5, "push_every": 5, "backups": 0}
                supported = {
                    flag: value for flag, value in candidates.items() if value is not None and flag in entry.takes
                }
                options = {entry.takes[flag]: value for flag, value in supported.items()}
                try:
                    entry.make(Rule(), **options)
                except UsageError:
                    continue
                yield pytest.param(entry, options, id=f"{name}-{compress}-{hosting}")
                if hosting == Hosting("ranks", 2):
                    break


@pytest.mark.slow
@pytest.mark.parametrize(("entry", "options"), list(configurations()))
def test_non_finite_gradient_raises_diverged_error(entry, options):
    plain = entry.make(Rule(), **options)
    clipped = entry.make(Rule("adagrad", clip_norm=None if entry.minimises else 1.0), **options)
    last = run(plain)
    for strategy, bad_call, value in (
        (plain, 1, math.inf),
        (plain, last // 2, math.nan),
        (plain, last, -math.inf),
        (clipped, 2, math.inf),
    ):
        with pytest.raises(DivergedError):
            run(strategy, bad_call, value)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"sample": 0.5}, {"search": "backtracking"}, {"minimiser": "conjugate-gradient"}])
def test_sandblaster_detects_nan_gradient_in_any_evaluation(options):
    strategy = Sandblaster(warm_start=0, backups=0, **options)  # a backup's result is discarded if it comes second
    for bad_call in range(1, run(strategy) + 1):
        with pytest.raises(DivergedError):
            run(strategy, bad_call)


@pytest.mark.parametrize("directions", ["gradient", "conjugate-gradient"])
def test_line_search_backs_off_from_a_trial_point_whose_loss_overflows(directions):
    w = torch.tensor([0.2])

    def cost():
        return (float(50 * w @ w), 100 * w) if w.abs() < 0.5 else (math.inf, torch.full_like(w, math.nan))

    minimize(cost, w, 3, directions)
    assert w.abs() < 0.2


@pytest.mark.parametrize("name", CODECS)
@pytest.mark.parametrize("bits", [0x7F800000, 0x7FC00000, 0x7FFFFFFF, -1])
def test_non_finite_values_stay_non_finite_after_compression(name, bits):
    x, out, codec = torch.ones(300), torch.zeros(300), make_codec(name)
    x.view(torch.int32)[270] = bits
    codec.encode(x, torch.zeros(300), message := allocate_message(codec, x))
    codec.decode(message, out)
    assert not out[270].isfinite()
