"""`split_batches`: sites that divide each batch of one recipe. Each site is a thread."""

import threading
import time
from itertools import pairwise

import pytest
import torch
from site_threads import Crash, RelayCoordinator, flatten, start, wait_until
from time_limits import scale_timeout
from torch import nn

import anabranch
from anabranch.errors import UsageError
from anabranch.optim import Rule
from anabranch.sites import StepClock
from anabranch.training.run_directory import RunDirectory

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

NOISE = torch.randn(200, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
INPUTS = torch.cat([torch.arange(200.0, dtype=torch.float64)[:, None] / 256, NOISE[:, :3]], 1)
DATA = INPUTS, NOISE[:, 3:] + NOISE[:, :1]
RECIPE = {"optimizer": "adamw", "learning_rate": 0.01, "batch_size": 24, "max_steps": 30, "dtype": "float64"}
COMMON = {"loss": nn.MSELoss(), "test": DATA, "progress": False}
BLOCKING = "averaging --every 2"
DELAYED = "streaming-diloco --carry --every 4 --fragments 2 --delay 2"
LOCAL = threading.local()


class Model(nn.Linear):
    """A model that shows the examples of its training steps to its thread's `Site`."""

    def __init__(self):
        super().__init__(4, 1, dtype=torch.float64)
        nn.init.zeros_(self.weight)
        nn.init.zeros_(self.bias)

    def forward(self, x):
        if self.training and getattr(LOCAL, "is_training", False):
            LOCAL.site.microbatches.append((x[:, 0] * 256).round().int().tolist())
        return super().forward(x)


class Site(anabranch.Callback):
    """The examples of a site's steps. Its clock takes `slowness(step)` seconds for each example."""

    def __init__(self, slowness=lambda _: 1, after_step=lambda _: None):
        self.slowness, self.after_step = slowness, after_step
        self.microbatches, self.examples, self.sizes, self.figures = [], {}, set(), []

    def on_task_begin(self, _):
        LOCAL.is_training = True

    def on_step(self, _, step):
        self.examples[step.index] = [example for part in self.microbatches for example in part]
        self.sizes.update(map(len, self.microbatches))
        self.microbatches.clear()
        self.after_step(step.index)

    def on_epoch(self, epoch):
        self.figures.append(epoch.figures.get("rate factor"))

    def fit(self, relay, name, **options):
        LOCAL.site, LOCAL.is_training = self, False
        invitation = {"join": relay.address, **relay.invite_by_file(name)}
        self.result = anabranch.fit(Model(), DATA, callbacks=[self], **COMMON | invitation | options)
        return self


@pytest.fixture
def relay(tmp_path, monkeypatch):
    def take_seconds(_):
        site = LOCAL.site
        return site.slowness(max(site.examples, default=0)) * sum(map(len, site.microbatches))

    monkeypatch.setattr(StepClock, "_take_seconds", take_seconds)
    coordinator = RelayCoordinator(tmp_path)
    yield coordinator
    coordinator.stop()


def start_job(relay, sites, recipe, **later_options):
    """Start the first of the `sites` with the `recipe`, and then the others, which adopt it."""
    (name, first), *others = sites.items()
    futures = [start(first.fit, relay, name, split_batches=True, **recipe)]
    with relay.watch() as hub:
        wait_until(lambda: name in str(hub.job.members) or futures[0].done())
    return futures + [start(site.fit, relay, name, dtype="float64", **later_options) for name, site in others]


def finish(futures):
    sites = [future.result(scale_timeout(60)) for future in futures]
    assert len({site.result.summary["weights_sha256"] for site in sites}) == 1
    return sites


def list_examples(sites, step):
    return [example for site in sites for example in site.examples.get(step, ())]


@pytest.mark.parametrize("strategy", [BLOCKING, DELAYED])
def test_lone_site_has_the_bits_of_a_run_that_does_not_split(strategy, relay):
    recipe = RECIPE | {"strategy": strategy, "batch_size": 8, "accumulate": 3}
    whole, split = (Site().fit(relay, "a", split_batches=each, **recipe) for each in (None, True))
    assert torch.equal(flatten(split.result.model), flatten(whole.result.model))


@pytest.mark.parametrize("strategy", [BLOCKING, DELAYED, "streaming-diloco --every 4 --fragments 2", "auto"])
def test_three_unequal_sites_take_exactly_the_batches_of_one(strategy, relay):
    recipe = RECIPE | {"strategy": strategy}
    alone = Site().fit(relay, "a", **recipe)
    sites = {"a": Site(), "b": Site(lambda _: 2), "c": Site(lambda _: 6)}
    finish(start_job(relay, sites, recipe | {"start_sites": 3}, batch_size=3))
    for step, batch in alone.examples.items():
        assert sorted(list_examples(sites.values(), step)) == sorted(batch)
    assert [len(site.examples[29]) for site in sites.values()] == pytest.approx([13.5, 6.5, 2], abs=1)
    assert max(sites["b"].sizes) == 3 < max(sites["a"].sizes)


def test_sites_with_sgd_and_a_round_in_each_step_follow_one_site(relay):
    recipe = RECIPE | {"strategy": "averaging --every 1", "optimizer": "sgd", "momentum": 0, "batch_size": 20}
    alone = Site().fit(relay, "a", **recipe)
    a, _ = finish(start_job(relay, {"a": Site(), "b": Site(lambda _: 3)}, recipe | {"start_sites": 2}))
    assert (len(a.examples[0]), len(a.examples[29]), a.figures[-1]) == (10, 15, None)
    torch.testing.assert_close(flatten(a.result.model), flatten(alone.result.model), rtol=0, atol=1e-7)


@pytest.mark.parametrize("strategy", [BLOCKING, DELAYED])
def test_shares_adapt_to_a_failure_a_join_and_a_slowdown(strategy, relay):
    def crash(step):
        if step == 8:
            raise Crash

    def let_c_join(step):
        if step == 20:
            futures.append(start(c.fit, relay, "c", dtype="float64"))
            with relay.watch() as hub:
                wait_until(lambda: hub.job.candidates)
        if step > 20 and not c.examples:
            time.sleep(0.05)

    a, b = Site(after_step=let_c_join), Site(after_step=crash)
    c = Site(lambda _: 1 if len(c.examples) < 10 else 3)
    recipe = RECIPE | {"strategy": strategy, "start_sites": 2, "batch_size": 20, "max_steps": 150}
    futures = start_job(relay, {"a": a, "b": b}, recipe)
    with pytest.raises(Crash):
        futures[1].result(scale_timeout(60))
    futures[0].result(scale_timeout(60))
    finish(futures[::2])
    counts = [len(examples) for examples in a.examples.values()]
    assert [counts[0], *(new for old, new in pairwise(counts) if new != old)] == [10, 20, 10, 15]
    assert all(len(set(list_examples([a, c], step))) == 20 for step in range(14, 150))


def test_rate_factor_grows_with_the_noise_and_survives_a_resume_with_the_same_command(relay, tmp_path):
    recipe = RECIPE | {"strategy": BLOCKING, "learning_rate": 0.1, "max_steps": 60, "min_sites": 2, "eval_every": 2}

    def run(**changes):
        sites = {"a": Site(), "b": Site()}
        first = recipe | {"out": tmp_path / "a"} | changes
        later = {name: first[name] for name in changes} | {"out": tmp_path / "b", "batch_size": 5, "eval_every": 2}
        return finish(start_job(relay, sites, first, **later))

    a, _ = run()
    assert a.figures[0] == 1
    assert a.figures[-1] == pytest.approx(2**0.5)
    a, b = run(resume=True, max_steps=64)
    assert a.figures[0] == pytest.approx(2**0.5)
    assert (max(b.sizes), RunDirectory(tmp_path / "b").read_config()["batch_size"]) == (4, 24)


def test_deep_belief_network_splits_the_batches_of_every_phase(relay):
    data = (NOISE > 0).double(), (NOISE[:, 0] > 0).long()
    recipe = {"epochs": 2, "finetune_epochs": 2, "batch_size": 20, "strategy": "averaging --finetune-batch-size 10"}

    def fit(name, **options):
        LOCAL.site = Site()
        return anabranch.fit(
            "dbn:4-3", data, join=relay.address, progress=False, **relay.invite_by_file(name), **options
        )

    alone = fit("a", **recipe)
    first = start(fit, "a", split_batches=True, start_sites=2, **recipe)
    with relay.watch() as hub:
        wait_until(lambda: hub.job.members or first.done())
    results = [fit("b", batch_size=4), first.result(scale_timeout(60))]
    assert results[0].summary["weights_sha256"] == results[1].summary["weights_sha256"]
    for whole, *parts in zip(*(each.summary["tasks"] for each in (alone, *results)), strict=True):
        assert [2 * part["examples"] for part in parts] == [whole["examples"]] * 2


@pytest.mark.parametrize(("name", "decay"), [("adamw", "all"), ("adamw", "weights"), ("sgd", "all")])
def test_rate_factor_scales_only_the_normalized_step(name, decay):
    def step(factor, gradient):
        weights = torch.ones(4, dtype=torch.float64)
        rule = Rule(name, 0.1, weight_decay=0.5, decay=decay) if name == "adamw" else Rule(name, 0.1)
        optimizer = rule.build(weights, [torch.Size([2, 2])])
        optimizer.rate_factor = factor
        optimizer.step(torch.full_like(weights, gradient))
        assert optimizer.learning_rate == 0.1
        return weights

    torch.testing.assert_close(step(2, 0), step(1, 0))
    torch.testing.assert_close(step(2, 1) - step(2, 0), (step(1, 1) - step(1, 0)) * (1 if name == "sgd" else 2))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"strategy": "averaging --weight-by-examples"}, "already weights"),
        ({"strategy": "averaging --penalty 0.1"}, "Use weight_decay"),
    ],
)
def test_option_that_depends_on_the_size_of_a_share_is_refused(options, message, relay):
    with pytest.raises(UsageError, match=message):
        Site().fit(relay, "a", split_batches=True, **options)
