"""`spread` with `steps`, `scheduler`, `out` and `agree`, and its methods `batches` and `mean`. Sites are threads."""

import dataclasses
import math
import signal
import sys
import types
from dataclasses import dataclass
from functools import partial

import pytest
import torch
from site_threads import Coordinator, Crash, RelayCoordinator, flatten, make_model, start, take_step, train, wait_until
from time_limits import scale_timeout
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, DistributedSampler, WeightedRandomSampler

import anabranch
from anabranch.comm.processes import JOIN_SECONDS
from anabranch.errors import CheckpointError, UsageError
from anabranch.job.site_statistics import pool_statistics
from anabranch.loop.schedule import Schedule, advance_scheduler
from anabranch.strategies.diloco import DiLoCo
from anabranch.training.run_directory import RunDirectory
from anabranch.training.summary import format_summary_lines
from anabranch.utils.notices import Notice

pytestmark = pytest.mark.slow
DATA = torch.arange(10.0, dtype=torch.float64)[:, None].expand(-1, 6)
SCHEDULERS = {
    "cosine": partial(lr_scheduler.CosineAnnealingLR, T_max=20),
    "milestones": partial(lr_scheduler.MultiStepLR, milestones=[3, 9]),
    "cycle": partial(lr_scheduler.OneCycleLR, max_lr=0.1, total_steps=20),
    "sequence": lambda x: lr_scheduler.SequentialLR(x, [lr_scheduler.LinearLR(x), lr_scheduler.StepLR(x, 4)], [5]),
    "chain": lambda x: lr_scheduler.ChainedScheduler([lr_scheduler.LinearLR(x), lr_scheduler.StepLR(x, 4)]),
}


@pytest.fixture(params=["direct", "relay"])
def coordinator(request, monkeypatch, tmp_path):
    monkeypatch.setenv(JOIN_SECONDS, str(scale_timeout(40)))
    made = Coordinator() if request.param == "direct" else RelayCoordinator(tmp_path)
    yield made
    made.stop()


def run_loop(strategy="diloco", loader=None, schedule="cosine", hook=lambda _: None, model=None, **options):
    model = model or make_model()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    scheduler = SCHEDULERS[schedule](optimizer)
    with anabranch.spread(model, optimizer, strategy, scheduler=scheduler, **{"steps": 20} | options) as replica:
        replica.seen, replica.notes, replica.model = [], [], model
        for x in replica.batches(DataLoader(DATA, 2, shuffle=True) if loader is None else loader):
            replica.seen += x[:, 0].tolist()
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
            scheduler.step()
            replica.notes.append(hook(replica))
    return replica


def start_site(coordinator, name, **options):
    site = {"join": coordinator.address, "site": name, "min_sites": 2, **coordinator.invite(name)}
    return start(run_loop, **site | options)


def finish(*sites):
    return [site.result(scale_timeout(60)) for site in sites]


def stop_at(step):
    return lambda replica: replica.steps == step and signal.raise_signal(signal.SIGTERM)


@pytest.mark.parametrize("schedule", SCHEDULERS)
@pytest.mark.parametrize("strategy", ["allreduce", "diloco", "auto"])
def test_sigterm_saves_and_the_same_call_resumes_exactly(strategy, schedule, tmp_path):
    def run(**options):
        torch.manual_seed(0)
        return run_loop(strategy, schedule=schedule, model=nn.Sequential(nn.Dropout(), make_model()), **options)

    whole = run()
    with pytest.raises(SystemExit, match="143"):
        run(out=tmp_path, hook=stop_at(6))
    for seen in (whole.seen[14:], []):
        resumed = run(out=tmp_path)
        assert (resumed.seen, resumed.steps) == (seen, 20)
        assert torch.equal(flatten(resumed.model), flatten(whole.model))


def test_sigterm_does_not_wait_for_the_end_of_an_evaluation(tmp_path):
    def evaluate(replica):
        with replica.synchronized():
            stop_at(3)(replica)
            assert replica.steps < 3

    with pytest.raises(SystemExit):
        run_loop(out=tmp_path, hook=evaluate)
    assert torch.equal(flatten(run_loop(out=tmp_path).model), flatten(run_loop().model))


def test_damaged_checkpoint_gives_way_to_an_older_one_and_never_to_a_fresh_start(tmp_path):
    def damage(number):
        path = tmp_path / f"checkpoint-{number}/rank-0.safetensors"
        path.write_bytes(path.read_bytes()[:-1] + b"?")

    for step in (2, 4, 6):
        with pytest.raises(SystemExit):
            run_loop(out=tmp_path, hook=stop_at(step), agree={"classes": "ab"})
    with pytest.raises(CheckpointError, match="the value of classes"):
        run_loop(out=tmp_path, agree={"classes": "ba"})
    damage(3)
    with pytest.warns(Notice, match="checkpoint-3 is incomplete or damaged"):
        assert len(run_loop(out=tmp_path).notes) == 15
    damage(4)
    with pytest.warns(Notice), pytest.raises(CheckpointError, match="All checkpoints"):
        run_loop(out=tmp_path)


def test_length_chooses_the_settings_and_a_longer_resume_keeps_them(tmp_path):
    assert (run_loop(out=tmp_path).strategy.every, run_loop().strategy.outer_momentum) == (8, 0)
    assert run_loop(steps=400).strategy.every == 10
    assert run_loop(steps=400, out=tmp_path).strategy.every == 8
    assert run_loop("diloco --every 3 --outer-momentum 0.5").strategy == DiLoCo(every=3, outer_momentum=0.5)


@pytest.mark.parametrize("name", SCHEDULERS)
def test_schedule_follows_jumps_in_both_directions(name):
    def make():
        return SCHEDULERS[name](torch.optim.AdamW(make_model().parameters(), 0.01))

    schedule = Schedule(scheduler := make())
    for step in (12, 4, 17):
        schedule.follow(step)
        advance_scheduler(reference := make(), step)
        assert scheduler.optimizer.param_groups[0]["lr"] == reference.optimizer.param_groups[0]["lr"]


def test_steps_after_the_end_change_nothing():
    optimizer = torch.optim.AdamW((model := make_model()).parameters())
    with anabranch.spread(model, optimizer, "diloco", steps=1):
        take_step(model, optimizer, 0, 0)
        weights = flatten(model)
        with pytest.warns(Notice, match="further ones are ignored"):
            take_step(model, optimizer, 0, 1)
    assert torch.equal(flatten(model), weights)


def test_strategy_class_keeps_its_own_option_called_steps():
    @dataclass(frozen=True)
    class Own(DiLoCo):
        steps: int = 1

    model = make_model()
    with anabranch.spread(model, torch.optim.SGD(model.parameters()), Own, steps=7) as replica:
        assert replica.strategy.steps == 7


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"steps": 0}, "at least 1"),
        ({"steps": None}, "Pass steps"),
        ({"agree": ["a"]}, "must be a dict"),
        ({"agree": {"x": object()}}, "cannot compare 'x'"),
        ({"out": "s3://bucket"}, "is a URL"),
        ({"loader": []}, "no batches"),
        ({"loader": iter([DATA])}, "cannot be repeated"),
        ({"hook": lambda replica: replica.mean([1, 2])}, "one number"),
        ({"hook": lambda replica: replica.mean(1, weight=-1)}, "at least 0"),
    ],
)
def test_mistake_is_named(options, message):
    with pytest.raises(UsageError, match=message):
        run_loop(**options)


@pytest.mark.parametrize(
    "make_loader",
    [
        lambda: DataLoader(DATA, 2),
        lambda: DataLoader(DATA, 2, shuffle=True, generator=torch.Generator().manual_seed(1)),
        lambda: DataLoader(DATA, 2, sampler=DistributedSampler(DATA, 1, 0)),
        lambda: DataLoader(DATA, 2, sampler=WeightedRandomSampler([1] * 10, 10, replacement=False)),
        lambda: DATA.split(2),
    ],
)
def test_each_site_and_pass_has_its_own_order(make_loader):
    orders = [run_loop(loader=make_loader(), store=torch.distributed.HashStore(), site=name).seen for name in "ab"]
    passes = [tuple(order[start : start + 10]) for order in orders for start in (0, 10)]
    assert orders[0] != orders[1]
    assert len(set(passes)) > 2
    assert all(sorted(each) == list(range(10)) for each in passes)


def test_sites_with_a_fixed_order_are_told_of_it_and_of_their_identical_updates(coordinator, recwarn):
    finish(*(start_site(coordinator, name, loader={DATA: 0}) for name in "ab"))
    for text in ("cannot reorder", "identical updates"):
        assert any(text in str(each.message) for each in recwarn)


@pytest.mark.parametrize(
    ("options", "message"), [({"steps": 9}, "steps is 9 here"), ({"agree": {"k": 1}}, "of k is 1")]
)
def test_site_with_another_length_or_value_is_refused_by_name(coordinator, options, message):
    def refuse(replica):
        if replica.steps == 1:
            with pytest.raises(UsageError, match=message):
                finish(start_site(coordinator, "b", min_sites=1, **options))

    finish(start_site(coordinator, "a", min_sites=1, hook=refuse))


@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
def test_mean_leaves_out_a_site_that_skips_it_and_one_that_is_lost(coordinator):
    def take_mean(value, replica):
        if value == 7 and replica.steps == 20:
            raise Crash
        if replica.steps in ((3, 8, 9) if value == 7 else (3, 5, 8, 9, 20)):
            return replica.mean(math.inf if replica.steps == 9 else value, weight=value)
        return None

    sites = [start_site(coordinator, f"s{x}", min_sites=3, hook=partial(take_mean, x)) for x in (1, 3, 7)]
    for replica in finish(*sites[:2]):
        assert list(filter(None, replica.notes)) == [59 / 11, 2.5, 59 / 11, math.inf, 2.5]


@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
def test_waiting_site_saves_and_a_finished_one_needs_no_coordinator(coordinator, tmp_path):
    def crash(replica):
        if replica.steps == 10:
            raise Crash

    first = start_site(coordinator, "a", out=tmp_path)
    with pytest.raises(Crash):
        finish(start_site(coordinator, "b", out=tmp_path, hook=crash))
    wait_until((tmp_path / "a/checkpoint-1/rank-0.safetensors").exists)
    first, second = finish(first, start_site(coordinator, "b", out=tmp_path))
    coordinator.stop()
    [again] = finish(start_site(coordinator, "b", out=tmp_path))
    assert (len(second.notes), again.notes) == (10, [])  # It has saved step 10 after its error.
    assert torch.equal(flatten(first.model), flatten(again.model))


def test_finished_site_does_not_make_the_longer_one_wait(coordinator, recwarn):
    sites = finish(start(train, coordinator, 0, steps=6), start(train, coordinator, 1, steps=16))
    assert [site.steps for site in sites] == [6, 16]
    assert any("without that finished site" in str(each.message) for each in recwarn)


def test_pooled_statistics_are_those_of_all_examples():
    parts = [torch.randn(count, 3, dtype=torch.float64) + count for count in (2, 6)]
    rows = torch.stack([torch.stack([x.mean(0), x.var(0, correction=0)]) for x in (*parts, torch.cat(parts))])
    with_failed = torch.cat([rows[:1] * math.nan, rows[:2]])
    torch.testing.assert_close(pool_statistics(with_failed, torch.tensor([1, 2, 6])), rows[2])


@pytest.mark.parametrize("strategy", ["diloco", "streaming-diloco --carry --every 2"])
def test_evaluations_and_the_final_model_have_pooled_statistics(coordinator, strategy):
    def read(replica):
        with replica.synchronized():
            pooled = [x[0].item() for x in (replica.model[0].running_mean, replica.model[0].running_var)]
        return [*pooled, replica.model[0].running_mean[0].item()]

    def launch(name, x, batch):
        model = nn.Sequential(nn.BatchNorm1d(6, momentum=1.0).double(), make_model())
        return start_site(coordinator, name, strategy=strategy, model=model, loader=[x], hook=read, **batch)

    sites = finish(launch("a", DATA[:3], {"examples_per_step": 3}), launch("b", DATA[3:8], {"examples_per_step": 1}))
    variance = 0.75 * 1 + 0.25 * 2.5 + 0.75 * 0.25 * 4**2
    for replica, own in zip(sites, (1, 5), strict=True):
        assert replica.notes[10] == pytest.approx([2, variance, own])
        assert replica.notes[-1] == pytest.approx([2, variance, 2])


@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
def test_fit_reports_the_test_error_of_each_site_and_their_mean(coordinator, tmp_path):
    def fit(site, count):
        x = torch.randn(200, 6, generator=torch.Generator().manual_seed(count))
        y = (x[:, 0] > 0).long()
        options = {"join": coordinator.address, "site": site, "min_sites": 2, **coordinator.invite_by_file(site)}
        options |= {"max_steps": 10, "out": tmp_path / site, "threads": 1, "progress": False}
        return anabranch.fit("mlp", (x[count:], y[count:]), test=(x[:count], y[:count]), **options).summary

    a, b = finish(start(fit, "a", 20), start(fit, "b", 60))
    assert a["site_results"] == b["site_results"]
    assert a["site_results"]["b"]["test_error"] == b["test_error"]
    assert a["mean_over_sites"]["test_error"] == pytest.approx(0.25 * a["test_error"] + 0.75 * b["test_error"])
    assert f"{b['test_error']:.2%} on 60 examples" in "".join(format_summary_lines(a, RunDirectory(tmp_path / "a")))


def test_loop_resumes_from_its_backup_on_an_empty_disk(tmp_path):
    with pytest.raises(SystemExit):
        run_loop(out=tmp_path / "first", backup=tmp_path / "bucket", hook=stop_at(6))
    for name, steps in (("second", 13), ("third", 0)):
        resumed = run_loop(out=tmp_path / name, backup=tmp_path / "bucket")
        assert len(resumed.notes) == steps
        assert torch.equal(flatten(resumed.model), flatten(run_loop().model))


def test_loop_and_a_field_of_an_imported_strategy_have_steps_of_their_own(monkeypatch):
    module = types.ModuleType("own_steps")
    module.Own = dataclasses.make_dataclass("Own", [("steps", int, 1)], bases=(anabranch.Allreduce,), frozen=True)
    monkeypatch.setitem(sys.modules, "own_steps", module)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    with anabranch.spread(model, optimizer, "own_steps:Own", strategy_steps=3, steps=5) as replica:
        for x in replica.batches([torch.ones(1)]):
            model(x).backward()
            optimizer.step()
    assert (replica.steps, replica.strategy.steps) == (5, 3)
