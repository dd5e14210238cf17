"""`split_batches`: sites that divide each batch of one recipe. Each site is a thread."""

import re
import threading
import time
from concurrent.futures import FIRST_EXCEPTION, wait
from itertools import pairwise

import pytest
import site_clock
import torch
from site_threads import Crash, RelayCoordinator, flatten, start, wait_until
from time_limits import scale_timeout
from torch import nn

import anabranch
from anabranch.api.report.records import read_run
from anabranch.api.report.run import build_tiles
from anabranch.cli.status import format_status
from anabranch.errors import UsageError
from anabranch.experiments.report.render import write_multi_run_report
from anabranch.optim import Rule
from anabranch.sites import describe_balance
from anabranch.sites.monitoring.gain_meter import GainMeter
from anabranch.training import site_run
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
            site_clock.spend(LOCAL.site.slowness(max(LOCAL.site.examples, default=0)) * len(x))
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

    def fit(self, relay, name, data=DATA, **options):
        LOCAL.site, LOCAL.is_training = self, False
        invitation = {"join": relay.address, **relay.invite_by_file(name)}
        self.result = anabranch.fit(Model(), data, callbacks=[self], **COMMON | invitation | options)
        return self


def fit_without_sites(**options):
    LOCAL.site, LOCAL.is_training = Site(), False
    LOCAL.site.result = anabranch.fit(Model(), DATA, callbacks=[LOCAL.site], **COMMON | options)
    return LOCAL.site


@pytest.fixture
def relay(tmp_path, monkeypatch):
    site_clock.install(monkeypatch)
    coordinator = RelayCoordinator(tmp_path)
    yield coordinator
    coordinator.stop()


def start_job(relay, sites, recipe, split_batches=True, **later_options):
    """Start the first of the `sites` with the `recipe`, and then the others, which adopt it."""
    (name, first), *others = sites.items()
    futures = [start(first.fit, relay, name, split_batches=split_batches, **recipe)]
    with relay.watch() as hub:
        wait_until(lambda: name in str(hub.job.members) or futures[0].done())
    return futures + [start(site.fit, relay, name, dtype="float64", **later_options) for name, site in others]


def finish(futures):
    for future in wait(futures, scale_timeout(60), FIRST_EXCEPTION).done:
        future.result()
    sites = [future.result(0) for future in futures]
    assert len({site.result.summary["weights_sha256"] for site in sites}) == 1
    return sites


def test_batch_norm_leaves_each_part_16_examples_or_refuses_the_job(relay):
    def fit(name, **options):
        sizes = []
        model = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 1)).double()
        model.register_forward_pre_hook(lambda m, x: sizes.append(len(x[0])) if m.training and has_begun else None)
        has_begun = []
        watch = type("Watch", (anabranch.Callback,), {"on_task_begin": lambda *_: has_begun.append(True)})
        invitation = {"join": relay.address, **relay.invite_by_file(name)}
        anabranch.fit(model, DATA, callbacks=[watch()], split_batches=True, **COMMON | RECIPE | invitation | options)
        return sizes

    with pytest.raises(UsageError, match="batch norm needs at least 16"):
        fit("small")
    futures = [start(fit, name, batch_size=40, start_sites=3) for name in "abc"]
    sizes = [size for future in futures for size in future.result(scale_timeout(60))]
    assert (min(sizes) >= 16, sum(sizes)) == (True, 30 * 40)


def list_examples(sites, step):
    return [example for site in sites for example in site.examples.get(step, ())]


@pytest.mark.parametrize("strategy", [BLOCKING, DELAYED])
def test_lone_site_has_the_bits_of_a_run_that_does_not_split(strategy, relay):
    recipe = RECIPE | {"strategy": strategy, "batch_size": 8, "accumulate": 3}
    whole, split = fit_without_sites(**recipe), Site().fit(relay, "a", split_batches=True, **recipe)
    assert torch.equal(flatten(split.result.model), flatten(whole.result.model))


@pytest.mark.parametrize("strategy", [BLOCKING, DELAYED, "streaming-diloco --every 4 --fragments 2", "auto"])
def test_three_unequal_sites_take_exactly_the_batches_of_one(strategy, relay):
    recipe = RECIPE | {"strategy": strategy}
    alone = fit_without_sites(**RECIPE)
    sites = {"a": Site(), "b": Site(lambda _: 2), "c": Site(lambda _: 6)}
    finish(start_job(relay, sites, recipe | {"start_sites": 3}, batch_size=3))
    for step, batch in alone.examples.items():
        assert sorted(list_examples(sites.values(), step)) == sorted(batch)
    assert [len(site.examples[29]) for site in sites.values()] == pytest.approx([13.5, 6.5, 2], abs=1)
    assert max(sites["b"].sizes) == 3 < max(sites["a"].sizes)


@pytest.mark.core
def test_sites_with_sgd_and_a_round_in_each_step_follow_one_site(relay):
    recipe = RECIPE | {"strategy": "averaging --every 1", "optimizer": "sgd", "momentum": 0, "batch_size": 20}
    alone = fit_without_sites(**recipe)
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


def test_option_that_depends_on_the_size_of_a_share_is_refused(relay):
    with pytest.raises(UsageError, match="Use weight_decay"):
        Site().fit(relay, "a", split_batches=True, strategy="averaging --penalty 0.1")


def test_workers_that_split_their_batches_cannot_count_by_their_data():
    with pytest.raises(UsageError, match="all workers have the same data"):
        anabranch.fit(Model(), DATA, strategy="averaging --weight-by-examples", workers=2, split_batches=True, **COMMON)


# The default.

OPEN = RECIPE | {"start_sites": 2}
OTHER_DATA = INPUTS, DATA[1].index_fill(0, torch.tensor([77]), 0.0)


def read_output(capfd):
    return " ".join(" ".join(capfd.readouterr()).split())


def test_job_splits_its_batches_by_default(relay, tmp_path, capfd):
    alone = fit_without_sites(**RECIPE)
    sites = {"a": Site(), "b": Site()}
    finish(start_job(relay, sites, OPEN | {"out": tmp_path / "a", "progress": True}, None, progress=True))
    assert all(sorted(list_examples(sites.values(), step)) == sorted(x) for step, x in alone.examples.items())
    assert read_output(capfd).count("The sites split each batch of 24 examples") == 2
    assert RunDirectory(tmp_path / "a").read_config()["split_batches"] is True


@pytest.mark.parametrize(("name", "options"), [("b", {"data": OTHER_DATA}), ("b", {"batch_size": 10}), ("1/2", {})])
def test_second_site_cannot_change_the_batch_of_the_job(name, options, relay):
    sites = finish(start_job(relay, {"a": Site(), name: Site()}, OPEN, None, **options))
    assert 20 < len(list_examples(sites, 0)) <= 24


@pytest.mark.parametrize("strategy", [{}, {"strategy": "auto"}])
def test_only_auto_leaves_exact_steps_on_a_slow_link(strategy, relay, monkeypatch):
    alone = fit_without_sites(**RECIPE)
    site_clock.install(monkeypatch, lambda _: 200)
    first, _ = finish(start_job(relay, {"a": Site(), "b": Site()}, OPEN | strategy, None))
    assert torch.allclose(flatten(first.result.model), flatten(alone.result.model), 0, 1e-12) == (not strategy)
    assert first.result.summary["strategy"] == strategy.get("strategy", "allreduce")


def test_job_that_adds_gives_its_batch_to_a_site_that_names_none(relay):
    a, b = finish(start_job(relay, {"a": Site(), "b": Site()}, OPEN, False))
    assert len(a.examples[0]) == len(b.examples[0]) == 23
    assert a.examples[0] != b.examples[0]


def test_later_site_must_split_like_the_job(relay):
    sites = {"a": Site(), "b": Site()}
    futures = start_job(relay, sites, OPEN | {"start_sites": 3}, None)
    with relay.watch() as hub:
        wait_until(lambda: hub.job.splits)
    with pytest.raises(UsageError, match="split_batches is False here, but True in the job"):
        Site().fit(relay, "c", dtype="float64", split_batches=False)
    c = Site()
    finish([*futures, start(c.fit, relay, "c", OTHER_DATA, dtype="float64", batch_size=2)])
    assert (len(set(list_examples([*sites.values(), c], 5))), max(c.sizes)) == (22, 2)


def test_first_site_that_has_trained_alone_hands_over_half_and_resumes_so(relay, tmp_path):
    def let_b_join(step):
        if step == 5:
            futures.append(start(b.fit, relay, "b", dtype="float64", out=tmp_path / "b"))
        if step >= 5 and not b.examples:
            time.sleep(0.1)

    futures, b, recipe = [], Site(), RECIPE | {"batch_size": 20, "max_steps": 120, "out": tmp_path / "a"}
    a = Site(after_step=let_b_join).fit(relay, "a", **recipe)
    finish(futures)
    assert [len(a.examples[0]), len(a.examples[119]), len(b.examples[119])] == [20, 10, 10]
    longer = {"resume": True, "max_steps": 124}
    sites = {"a": Site(), "b": Site()}
    finish(start_job(relay, sites, recipe | longer, None, out=tmp_path / "b", **longer))
    assert len(set(list_examples(sites.values(), 123))) == len(list_examples(sites.values(), 123)) == 20


@pytest.mark.parametrize(
    "later",
    [{}, {"max_steps": 12}, {"max_steps": 12, "batch_size": 20, "accumulate": 2}, None],
    ids=["adopts", "extends", "repeats", "new"],
)
def test_new_accumulation_at_a_resume_changes_the_batch_of_the_job(later, relay, tmp_path):
    recipe = RECIPE | {"batch_size": 20, "max_steps": 4, "min_sites": 2, "out": tmp_path / "a"}
    first = finish(start_job(relay, {"a": Site(), "b": Site()}, recipe, None, out=tmp_path / "b"))
    changed = recipe | {"resume": True, "max_steps": 12, "accumulate": 2}
    options = {} if later is None else {"resume": True, "out": tmp_path / "b", **later}
    sites = finish(start_job(relay, {"a": Site(), "b": Site()}, changed, None, **options))
    assert [len(set(list_examples(sites, step))) for step in range(7, 12)] == [40] * 5
    assert sorted(x for step in range(7, 12) for x in list_examples(sites, step)) == list(range(200))
    assert len(list_examples(first, 3)) == 20


def test_job_that_counts_in_epochs_takes_a_new_accumulation(relay, tmp_path):
    recipe = RECIPE | {"batch_size": 20, "max_steps": None, "epochs": 1, "min_sites": 2, "out": tmp_path / "a"}
    finish(start_job(relay, {"a": Site(), "b": Site()}, recipe, None, out=tmp_path / "b"))
    changed = recipe | {"resume": True, "epochs": 3, "accumulate": 2}
    sites = finish(start_job(relay, {"a": Site(), "b": Site()}, changed, None, resume=True, out=tmp_path / "b"))
    steps = sites[0].examples
    assert sorted(x for step in steps for x in list_examples(sites, step)) == sorted([*range(200)] * 2)
    assert len(steps) == 10


def test_batch_size_alone_at_a_resume_is_a_limit_and_says_so(relay, tmp_path):
    recipe = RECIPE | {"batch_size": 20, "max_steps": 4, "out": tmp_path / "a"}
    Site().fit(relay, "a", split_batches=True, **recipe)
    with pytest.warns(UserWarning, match="only limits what this site computes at once"):
        a = Site().fit(relay, "a", **recipe | {"resume": True, "max_steps": 8, "batch_size": 5})
    assert (len(a.examples[7]), max(a.sizes)) == (20, 5)


def test_accumulation_of_a_third_site_never_changes_the_batch_of_the_job(relay, tmp_path):
    recipe = RECIPE | {"batch_size": 20, "max_steps": 4, "min_sites": 3, "out": tmp_path / "a"}

    def run(**changes):
        futures = start_job(relay, {"a": Site(), "b": Site()}, recipe | changes, None, out=tmp_path / "b", **changes)
        with relay.watch() as hub:
            wait_until(lambda: hub.job.splits)
        Site().fit(relay, "c", dtype="float64", accumulate=3, out=tmp_path / "c", **changes)
        finish(futures)
        assert RunDirectory(tmp_path / "c").read_config()["accumulate"] == 1

    with pytest.warns(UserWarning, match="accumulate=3 has no effect"):
        run()
    run(resume=True, max_steps=8)


def test_stored_job_keeps_adding(relay, tmp_path):
    recipe = RECIPE | {"out": tmp_path / "a", "max_steps": 4}
    Site().fit(relay, "a", **recipe)
    folder = RunDirectory(tmp_path / "a")
    folder.write_config(
        folder.read_config().with_options(order_site=None, lone_order=None, split_batches=None, keeps_exact=None)
    )  # as release 0.5 wrote it
    resumed = recipe | {"resume": True, "max_steps": 12, "min_sites": 2}
    a, b = finish(start_job(relay, {"a": Site(), "b": Site()}, resumed, None))
    assert len(a.examples[11]) == len(b.examples[11]) == 22


def test_stored_job_keeps_the_order_of_its_first_site(relay, tmp_path):
    adding = Site().fit(relay, "a", split_batches=False, **RECIPE)
    recipe = RECIPE | {"out": tmp_path / "a", "max_steps": 4}
    Site().fit(relay, "a", **recipe)
    folder = RunDirectory(tmp_path / "a")
    folder.write_config(folder.read_config().with_options(lone_order=None))  # as release 0.8 wrote it
    resumed = recipe | {"resume": True, "max_steps": 12, "min_sites": 2}
    sites = finish(start_job(relay, {"a": Site(), "b": Site()}, resumed, None))
    assert sorted(list_examples(sites, 11)) == sorted(adding.examples[11])


def test_progress_status_summary_and_report_give_the_gain(relay, tmp_path, monkeypatch, capfd):
    monkeypatch.setattr(site_run, "_FIRST_GAIN_SECONDS", 0)
    monkeypatch.setattr(GainMeter, "add_round", with_clock(GainMeter.add_round))
    recipe = RECIPE | {"strategy": BLOCKING, "batch_size": 20, "progress": True}
    Site().fit(relay, "a", out=tmp_path / "alone", **recipe)
    slow = Site(lambda _: 3, lambda _: time.sleep(0.02))
    finish(start_job(relay, {"a": Site(), "b": slow}, recipe | {"start_sites": 2, "out": tmp_path / "a"}))
    output = read_output(capfd)
    assert "Shares of the batch: 75% at a, 25% at b. The sites are" in output
    assert re.search(
        r"The sites were 1\.[23]\d times as fast as a alone, and saved \d+ s", describe_sites(tmp_path / "a")
    )
    assert "times as fast as a alone" in " ".join(format_status(relay.server._make_status()))
    tiles = {name: build_tiles(read_run(tmp_path / name)) for name in ("a", "alone")}
    assert re.search(r"Speed-up.*1\.[23]\dx.*over a alone", str(tiles["a"]))
    assert "Speed-up" not in str(tiles["alone"])
    write_multi_run_report([tmp_path / "a", tmp_path / "alone"], tmp_path / "report.html")
    assert re.search(
        r"With 2 sites, a ended [\d.]+ times as fast as alone on one site", (tmp_path / "report.html").read_text()
    )


def describe_sites(folder):
    return describe_balance(RunDirectory(folder).read_membership(), "examples")


def with_clock(add_round):
    """Return `add_round` with the time of the sites' own clocks, by which each step lasts as long as the slowest."""
    clocks = {}

    def add(meter, commit, *_):
        now, waited = clocks.get(meter, (0, 0))
        longest = 2 * max(arrival.step_seconds for arrival in commit.arrivals.values())
        clocks[meter] = now + longest, waited + longest - 2 * commit.arrivals[meter._site].step_seconds
        return add_round(meter, commit, *clocks[meter])

    return add


def make_adamw(module):
    return torch.optim.AdamW(module.parameters(), 0.01)


@pytest.mark.parametrize("optimizer", [{}, {"optimizer": make_adamw, "learning_rate": None}], ids=["named", "own"])
def test_lone_site_of_auto_hands_its_optimizer_to_a_newcomer_and_keeps_its_result(optimizer, relay):
    def let_b_join(step):
        if step == 12:
            futures.append(start(b.fit, relay, "b", dtype="float64", **optimizer))
            with relay.watch() as hub:
                wait_until(lambda: hub.job.candidates or futures[0].done())
        if step > 12 and not b.examples:
            time.sleep(0.2)

    recipe = RECIPE | optimizer | {"schedule": "cosine", "clip_norm": 0.5, "compress": "none"}
    alone = Site().fit(relay, "a", strategy="averaging --every 1", split_batches=True, **recipe)
    futures, b = [], Site()
    a = Site(after_step=let_b_join).fit(relay, "a", **recipe)
    finish(futures)
    assert len(b.examples[29]) == 11
    assert torch.equal(flatten(a.result.model), flatten(b.result.model))
    torch.testing.assert_close(flatten(a.result.model), flatten(alone.result.model))


class Tagger(nn.Embedding):
    def __init__(self):
        super().__init__(20, 4, _weight=NOISE[:20].clone())

    def forward(self, tokens):
        site_clock.spend(LOCAL.site.slowness(0) * len(tokens))
        return super().forward(tokens).transpose(1, 2)


@pytest.mark.parametrize("slowness", [(1, 1), (1, 2, 6)])
@pytest.mark.core
def test_exact_steps_on_sequences_of_unequal_lengths_give_the_weights_of_one_site(slowness, relay):
    def fit(name, slowness=1, **options):
        LOCAL.site = Site(lambda _: slowness)
        options |= {"join": relay.address, "split_batches": True, **relay.invite_by_file(name)}
        result = anabranch.fit(
            Tagger(), data, test=data, loss=nn.CrossEntropyLoss(), progress=False, **recipe | options
        )
        return flatten(result.model)

    tokens = torch.randint(20, (90, 8), generator=torch.Generator().manual_seed(0))
    data = tokens, (tokens.roll(1) % 4).masked_fill(torch.arange(8) > torch.arange(90)[:, None] % 8, -100)
    recipe = RECIPE | {"clip_norm": 0.1, "strategy": "allreduce"}
    alone = fit("0", strategy="averaging --every 30")
    futures = []
    for number, each in enumerate(slowness):
        futures.append(start(fit, str(number), each, start_sites=len(slowness)))
        with relay.watch() as hub:
            wait_until(lambda: hub.job.members or futures[0].done())
    for future in futures:
        torch.testing.assert_close(future.result(scale_timeout(60)), alone)


def compare_neighbors(outputs, targets):
    return (outputs - outputs.roll(1, 0) - targets).square().mean()


@pytest.mark.parametrize("place", ["sites", "workers"])
def test_loss_that_compares_examples_keeps_whole_minibatches_and_its_result(place, relay, recwarn):
    recipe = RECIPE | {"batch_size": 8, "accumulate": 3, "max_steps": 12, "loss": compare_neighbors}
    recipe |= {"strategy": "allreduce"}
    if place == "sites":
        alone = fit_without_sites(**recipe).result
        sites = start_job(relay, {"a": Site(), "b": Site()}, recipe | {"start_sites": 2}, loss=compare_neighbors)
        split = finish(sites)[0].result
    else:
        alone = anabranch.fit(Model(), DATA, **COMMON | recipe)
        split = anabranch.fit(Model(), DATA, **COMMON | recipe, workers=2, split_batches=True)
    torch.testing.assert_close(flatten(split.model), flatten(alone.model), rtol=0, atol=1e-9)
    assert not any("its parts" in str(each.message) for each in recwarn)


@pytest.mark.parametrize(
    ("loss", "cause"), [(nn.MSELoss(), None), (nn.MSELoss(reduction="sum"), "a sum"), (compare_neighbors, "compares")]
)
def test_loss_whose_parts_do_not_add_up_gets_a_notice_if_a_minibatch_is_cut(loss, cause, relay, recwarn):
    recipe = RECIPE | {"loss": loss, "max_steps": 2, "strategy": "allreduce", "start_sites": 2}
    finish(start_job(relay, {"a": Site(), "b": Site()}, recipe, loss=loss))
    messages = [str(each.message) for each in recwarn if "its parts" in str(each.message)]
    assert {cause in message for message in messages} == ({True} if cause else set())


@pytest.mark.parametrize(("loss", "cause"), [(nn.MSELoss(reduction="sum"), "a sum"), (compare_neighbors, "compares")])
def test_workers_refuse_to_cut_a_minibatch_whose_parts_do_not_add_up(loss, cause):
    with pytest.raises(UsageError, match=f"{cause}.*would change the result"):
        anabranch.fit(Model(), DATA, **COMMON | RECIPE | {"loss": loss}, workers=2, split_batches=True)


@pytest.mark.parametrize("option", ["", "--weight-by-examples"])
def test_sites_with_different_data_count_by_its_size_and_auto_says_that_they_pull_apart(option, relay, recwarn):
    def note_weights(step):
        if step == 28:
            with relay.watch() as hub:
                weights.extend(hub.job.last.weights.values())

    weights = []
    a, b = Site(after_step=note_weights), Site(lambda _: 3)
    recipe = RECIPE | {"strategy": f"auto --every 2 --fragments 1 --delay 0 {option}", "start_sites": 2}
    finish(start_job(relay, {"a": a, "b": b}, recipe, data=tuple(x[:120] for x in DATA)))
    assert len(a.examples[29]) > 2 * len(b.examples[29])
    assert any("pull apart" in str(each.message) for each in recwarn)
    assert weights == pytest.approx([1, 120 / 200], rel=0.01)
