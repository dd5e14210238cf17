"""Sites that leave and join, on both paths. They are threads here; `test_site_faults.py` kills real processes."""

import re
import threading
import time
from dataclasses import replace

import pytest
import torch
from site_threads import (
    Coordinator,
    Crash,
    RelayCoordinator,
    flatten,
    list_contributors,
    make_model,
    start,
    take_step,
    train,
    wait_until,
)
from sklearn.datasets import load_digits
from time_limits import scale_timeout
from torch import nn

import anabranch
from anabranch.comm.processes import JOIN_SECONDS
from anabranch.errors import CommunicationError, DivergedError, UsageError
from anabranch.job import opening
from anabranch.job.shared_settings import list_site_strategies
from anabranch.sites.log.pace import describe_balance
from anabranch.sites.member import Membership
from anabranch.sites.protocol import admission, transfer
from anabranch.sites.transport.base import LinkError
from anabranch.strategies.runtime.roles import FRAGMENT_PREFIXES
from anabranch.training.config import resolution
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.launch_info import HEARTBEAT_SECONDS

ELASTIC = ["averaging", "bmuf", "diloco", "streaming-diloco", "slowmo"]

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")]


@pytest.fixture(params=[pytest.param("direct", marks=pytest.mark.core), "relay"])
def make_coordinator(request, monkeypatch, tmp_path_factory):
    monkeypatch.setenv(JOIN_SECONDS, str(scale_timeout(60)))

    def make():
        if request.param == "direct":
            return Coordinator()
        relay = RelayCoordinator(tmp_path_factory.getbasetemp())
        request.addfinalizer(relay.stop)
        return relay

    return make


@pytest.fixture
def coordinator(make_coordinator):
    return make_coordinator()


def at_step(step, action):
    """Return a hook that calls `action` with the result of `spread` once, before that step."""
    pending = [action]
    return lambda replica: pending and replica.steps == step and pending.pop()(replica)


def join_hooks(*hooks):
    return lambda replica: [hook(replica) for hook in hooks]


def await_newcomer(replica):
    protocol = replica._elastic_group.membership.protocol
    wait_until(lambda: protocol.admission.list_waiting(protocol.client.job))


def wait_for_job(coordinator):
    with coordinator.watch() as watcher:
        wait_until(lambda: watcher.job and watcher.job.members)


def crash(_):
    raise Crash


def finish(*futures):
    replicas = [future.result(scale_timeout(100)) for future in futures]
    for replica in replicas[1:]:
        assert torch.equal(replica.weights, replicas[0].weights)
    return replicas


@pytest.mark.parametrize("codec", ["none", "int8"])
@pytest.mark.parametrize("strategy", ELASTIC)
def test_two_sites_of_fit_equal_two_workers_bitwise(strategy, codec, coordinator):
    generator = torch.Generator().manual_seed(0)
    data = torch.randn(40, 6, generator=generator), torch.randint(2, (40,), generator=generator)
    options = {"test": data, "strategy": strategy, "compress": codec, "max_steps": 11, "batch_size": 5}
    options |= {"every": 4, "optimizer": "adamw", "learning_rate": 0.01}
    options |= {"progress": False, "threads": 1, "schedule": "cosine", "dtype": "float64"}
    expected = anabranch.fit(make_model(), data, workers=2, **options).model
    options |= {"join": coordinator.address, "min_sites": 2}
    names = ("0/2", "1/2")
    sites = [
        start(anabranch.fit, make_model(), data, site=n, **coordinator.invite_by_file(n), **options) for n in names
    ]
    for site in sites:
        # Which site averages which chunk depends on who came first, and a codec rounds the others' values.
        tolerance = 1e-3 if codec != "none" else 0
        torch.testing.assert_close(
            flatten(site.result(scale_timeout(100)).model), flatten(expected), rtol=0, atol=tolerance
        )
    assert torch.equal(*(flatten(site.result().model) for site in sites))


@pytest.mark.parametrize("strategy", [*ELASTIC, "diloco --compress int8", "averaging --compress topk:0.3"])
def test_job_waits_below_min_replicas_and_continues_with_a_newcomer(strategy, coordinator):
    stayer = start(train, coordinator, 0, strategy, steps=22)
    with pytest.raises(Crash):
        train(coordinator, 1, strategy, before_step=at_step(9, crash))
    stayer, newcomer = finish(stayer, start(train, coordinator, 2, strategy, steps=22))
    assert 9 <= newcomer.first <= 12
    assert list(dict.fromkeys(list_contributors(stayer))) == ["01", "0", "02"]
    assert list_contributors(stayer).count("0") <= (2 if "streaming" in strategy else 1)


# Sixteen sites in one interpreter take half a minute.
@pytest.mark.parametrize("sites", [1, 3, pytest.param(16, marks=pytest.mark.full_only)])
def test_defaults_work_with_any_number_of_sites(sites, coordinator, monkeypatch):
    monkeypatch.setenv(HEARTBEAT_SECONDS, str(scale_timeout(60)))  # The threads share one interpreter.
    replicas = finish(*(start(train, coordinator, site, steps=5, min_sites=sites) for site in range(sites)))
    assert sorted(replica.rank for replica in replicas) == list(range(sites))
    assert {len(entry["contributors"]) for entry in replicas[0].membership_log if "contributors" in entry} == {sites}


@pytest.mark.parametrize(("sites", "every", "notices"), [(2, None, 1), (2, 5, 0), (1, None, 0)])
def test_loop_that_ends_within_its_first_round_gets_a_notice(sites, every, notices, coordinator, recwarn):
    finish(*(start(train, coordinator, site, steps=5, every=every, min_sites=sites) for site in range(sites)))
    assert sum("step 5 of a round of 500. Set every to" in str(warning.message) for warning in recwarn) == notices


@pytest.mark.core
def test_strategies_declare_whether_their_sites_may_change():
    assert set(list_site_strategies()) == {"auto", "allreduce", *ELASTIC}


@pytest.mark.parametrize("declares", [False, True])
def test_subclass_does_not_inherit_the_right_to_lose_sites(declares, coordinator):
    methods = {"describe_exchange": lambda self: anabranch.DiLoCo.describe_exchange(self)} if declares else {}
    with pytest.raises(UsageError, match="Mine, which cannot lose or gain a site"):
        train(coordinator, 0, type("Mine", (anabranch.DiLoCo,), methods)(every=4), every=None)


def test_newcomer_does_not_depend_on_the_names_of_the_tensors(coordinator, monkeypatch):
    for number, role in enumerate(FRAGMENT_PREFIXES):
        monkeypatch.setitem(FRAGMENT_PREFIXES, role, f"renamed {number}")
    stayer = start(train, coordinator, 0, "streaming-diloco", steps=22)
    with pytest.raises(Crash):
        train(coordinator, 1, "streaming-diloco", before_step=at_step(9, crash))
    stayer, _ = finish(stayer, start(train, coordinator, 2, "streaming-diloco", steps=22))
    assert list_contributors(stayer)[-1] == "02"


def test_sites_are_weighted_by_their_examples(coordinator):
    options = {"steps": 4, "weight_by_examples": True}
    sites = [
        start(train, coordinator, n, "averaging", model=make_model(), examples=1 + 2 * n, **options) for n in (0, 1)
    ]
    models = [make_model(), make_model()]
    for site, model in enumerate(models):
        for step in range(4):
            take_step(model, torch.optim.SGD(model.parameters(), 0.05), site, step)
    torch.testing.assert_close(finish(*sites)[0].weights, (flatten(models[0]) + 3 * flatten(models[1])) / 4)


def test_all_sites_end_with_the_same_buffers(coordinator):
    models = [nn.Sequential(make_model(), nn.BatchNorm1d(2).double()) for _ in range(2)]
    finish(*(start(train, coordinator, site, model=model) for site, model in enumerate(models)))
    assert models[0][1].running_mean.any()
    torch.testing.assert_close(*(model.state_dict() for model in models), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("difference", "message"),
    [
        ({"every": 5}, "every is 5 here, but 4 in the job"),
        ({"strategy": "slowmo"}, "the strategy is slowmo here, but diloco in the job"),
        ({"model": make_model(width=9)}, r"0.weight is float64 \[9, 6\] here, but float64 \[8, 6\] in the job"),
        ({"site": 1}, "a running site has the same name"),
    ],
)
def test_site_that_does_not_fit_is_refused_and_disturbs_nobody(difference, message, coordinator):
    is_running, is_refused = threading.Event(), threading.Event()
    hook = at_step(5, lambda _: (is_running.set(), is_refused.wait(scale_timeout(60))))
    sites = [start(train, coordinator, site, before_step=hook if site else None) for site in range(2)]
    is_running.wait(scale_timeout(60))
    options = {"site": 2} | difference
    with pytest.raises(UsageError, match=message):
        train(coordinator, **options)
    is_refused.set()
    assert list_contributors(finish(*sites)[0]) == ["01"] * 4


def spoil(replica):
    replica.model[0].bias.data.fill_(torch.nan)


def test_update_that_is_not_finite_is_left_out_of_its_round(coordinator):
    replicas = finish(start(train, coordinator, 0), start(train, coordinator, 1, before_step=at_step(5, spoil)))
    assert list_contributors(replicas[0]) == ["01", "0", "01", "01"]
    assert replicas[0].weights.isfinite().all()


@pytest.mark.parametrize("strategy", ["diloco", "streaming-diloco --fragments 2 --delay 1"])
@pytest.mark.parametrize("step", [3, 11])
def test_huge_update_is_left_out_and_its_site_recovers(strategy, step, coordinator, recwarn):
    def explode(replica):
        for parameter in replica.model.parameters():
            parameter.data.mul_(1e4)

    replicas = finish(
        *(
            start(train, coordinator, n, strategy, before_step=at_step(step, explode) if n == 0 else None)
            for n in (0, 1)
        )
    )
    assert replicas[0].weights.abs().max() < 5
    assert list_contributors(replicas[0]).count("1") in (1, 2)
    assert list_contributors(replicas[0])[-1] == "01"
    assert any("from the site 0, because that is not finite or far too large" in str(each.message) for each in recwarn)


@pytest.mark.parametrize(("optimizer", "rate"), [("sgd", 0.3), ("adamw", 0.01)])
def test_no_update_is_left_out_if_each_site_has_other_labels(optimizer, rate, coordinator):
    data = load_digits()
    x, y = torch.tensor(data.data / 16, dtype=torch.float32), torch.tensor(data.target)

    def run(site, labels):
        model = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
        inner = {"sgd": torch.optim.SGD, "adamw": torch.optim.AdamW}[optimizer](model.parameters(), rate)
        rows = torch.isin(y, torch.tensor(labels)).nonzero().flatten()
        options = {"every": 5, "store": coordinator.address, "site": site, "min_sites": 3} | coordinator.invite(site)
        with anabranch.spread(model, inner, "diloco", **options) as replica:
            while replica.steps < 150:
                batch = rows[torch.randint(len(rows), (16,))]
                inner.zero_grad()
                nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
                inner.step()
        return list_contributors(replica)

    sites = [start(run, name, labels) for name, labels in zip("abc", ([0], [1, 2], [*range(3, 10)]), strict=True)]
    assert [site.result(scale_timeout(100)) for site in sites] == [["abc"] * 30] * 3


@pytest.mark.parametrize("drifter", [0, 1])
def test_site_whose_common_weights_have_drifted_gets_those_of_the_other(drifter, coordinator):
    def corrupt(replica):
        replica._elastic_group._task.registered["common"][40:43] = 0

    hooks = [at_step(5, corrupt) if site == drifter else None for site in (0, 1)]
    first = start(train, coordinator, 0, before_step=hooks[0])
    wait_for_job(coordinator)
    replicas = finish(first, start(train, coordinator, 1, before_step=hooks[1]))
    dropped = [entry["dropped"] for entry in replicas[1 - drifter].membership_log if entry.get("dropped")]
    assert dropped == [{str(drifter): "its common weights differ"}]


def abandon_job(coordinator, saved_at, crashed_at):
    """Train one site until it crashes, and return the state that it has saved before."""
    states = []
    hook = join_hooks(
        at_step(saved_at, lambda replica: states.append(replica.state_dict())), at_step(crashed_at, crash)
    )
    with pytest.raises(Crash):
        train(coordinator, 0, min_sites=1, before_step=hook, steps=32)
    return states[0]


def test_untrained_site_waits_for_the_checkpoint_and_the_lost_rounds_are_reported(coordinator, recwarn):
    state = abandon_job(coordinator, 4, 13)
    untrained = start(train, coordinator, 1, min_sites=1, steps=24)
    wait_until(lambda: any("has reached round 3, but this site's weights" in str(each.message) for each in recwarn))

    def has_newcomer(replica):  # It may be admitted at once.
        protocol = replica._elastic_group.membership.protocol
        return replica.size > 1 or protocol.admission.list_waiting(protocol.client.job)

    hook = at_step(4, lambda replica: wait_until(lambda: has_newcomer(replica)))
    _, untrained = finish(start(train, coordinator, 0, state=state, min_sites=1, steps=24, before_step=hook), untrained)
    assert min(entry["step"] for entry in untrained.membership_log) >= 4
    assert any("continues from round 1, and has lost 2 rounds" in str(each.message) for each in recwarn)


@pytest.mark.parametrize("is_resumed", [False, True])
def test_state_of_another_job_is_refused_whichever_has_more_rounds(is_resumed, coordinator, make_coordinator):
    unrelated = abandon_job(make_coordinator(), *((24, 25) if is_resumed else (4, 5)))
    own = abandon_job(make_coordinator(), 4, 5) if is_resumed else None
    is_refused = threading.Event()
    hooks = join_hooks(at_step(9, await_newcomer), at_step(13, lambda _: is_refused.wait(scale_timeout(60))))
    first = start(train, coordinator, 0, state=own, min_sites=1, before_step=hooks)
    with coordinator.watch() as watcher:
        wait_until(lambda: watcher.job and watcher.job.position.round == 2)
    with pytest.raises(UsageError, match="holds the state of another job"):
        train(coordinator, 1, state=unrelated, min_sites=1)
    is_refused.set()
    assert first.result(scale_timeout(100)).steps == 16


def test_loop_adopts_the_options_that_it_was_not_given(coordinator, recwarn):
    first = start(train, coordinator, 0, outer_momentum=0.5)
    wait_for_job(coordinator)
    _, second = finish(first, start(train, coordinator, 1, every=None, min_sites=None))
    assert list_contributors(second) == ["01"] * 4
    assert any("adopts the job's every=4, outer_momentum=0.5, min_sites=2" in str(each.message) for each in recwarn)


def test_job_with_other_settings_cannot_replace_an_unfinished_one(coordinator):
    abandon_job(coordinator, 4, 5)
    with pytest.raises(UsageError, match=r"every is 8 here.*unfinished at round 1\. To begin a new job"):
        train(coordinator, 0, min_sites=1, every=8)


def test_state_with_more_rounds_replaces_a_job_that_began_without_it_and_that_site_keeps_its_own(
    coordinator, make_coordinator, tmp_path, monkeypatch
):
    data = torch.randn(40, 6), torch.randint(2, (40,))
    options = {"test": data, "strategy": "diloco", "every": 4, "max_steps": 40, "batch_size": 5, "progress": False}
    options |= {"threads": 1, "dtype": "float64"}
    monkeypatch.setattr(resolution, "SITE_CHECKPOINT_SECONDS", 0.001)
    has_begun = threading.Event()
    protocols = {}

    def make_membership(*arguments):
        membership = Membership(*arguments)
        protocols[membership.name] = membership.protocol
        return membership

    monkeypatch.setattr(opening, "Membership", make_membership)

    class Hook(anabranch.Callback):
        def __init__(self, step, action):
            self.step, self.action = step, action

        def on_step(self, _task, step):
            if step.index == self.step:
                self.action(None)

    def fit(site, place, hook, **more):
        more |= {"site": site, "join": place.address, **place.invite_by_file(site)}
        return anabranch.fit(make_model(), data, out=tmp_path / site, callbacks=[hook], **options, **more)

    earlier = make_coordinator()
    with pytest.raises(Crash):
        fit("old", earlier, Hook(30, crash))
    with coordinator.watch() as watcher:
        hook = Hook(9, lambda _: (has_begun.set(), wait_until(lambda: watcher.job.position.round > 2)))
        new = start(fit, "new", coordinator, hook)
        has_begun.wait(scale_timeout(60))

        def is_back():
            # A site admits only one whose heartbeat it has seen change, and its last steps take less time than that.
            job = protocols["old"].client.job
            return protocols["old"].admission.list_waiting(job) or (len(job.members) == 2 and job.position.round >= 8)

        pause = Hook(33, lambda _: wait_until(is_back))
        old = fit("old", coordinator, pause, resume=True)
    assert torch.equal(flatten(old.model), flatten(new.result(scale_timeout(100)).model))
    assert [path.name for path in (tmp_path / "new" / "kept").iterdir()] == ["round-2"]


def test_job_without_a_finite_update_diverges(coordinator):
    with pytest.raises(DivergedError, match="all sites"):
        train(coordinator, 0, min_sites=1, before_step=spoil)


def test_slow_site_is_left_out_after_the_deadline_and_rejoins(coordinator):
    is_late = threading.Event()
    lead = at_step(17, lambda replica: (is_late.set(), await_newcomer(replica)))
    options = {"min_sites": 1, "steps": 28, "deadline": scale_timeout(2)}
    first = start(train, coordinator, 0, before_step=join_hooks(at_step(0, await_newcomer), lead), **options)
    wait_for_job(coordinator)
    slow = start(train, coordinator, 1, before_step=at_step(9, lambda _: is_late.wait(scale_timeout(60))), **options)
    first, slow = finish(first, slow)
    assert list_contributors(first) == ["0", "01", "0", "0", "0", "01", "01"]
    assert [entry["dropped"] for entry in first.membership_log][2] == {"1": "it missed the deadline"}
    assert [entry["step"] for entry in slow.membership_log if entry["kind"] == "join"] == [4, 20]


def get_job(replica):
    return replica._elastic_group.membership.protocol.client.job


@pytest.mark.parametrize("strategy", ["averaging", "slowmo", "streaming-diloco --fragments 1 --delay 0"])
def test_slow_site_contributes_its_steps_by_their_examples_and_continues_at_the_step_of_the_job(strategy, coordinator):
    seen = []
    lag = at_step(1, lambda replica: wait_until(lambda: get_job(replica).due_step))
    # A call that came during the slow site's first step would make it skip the second too.
    await_second_step = at_step(3, lambda _: wait_until(lambda: 1 in seen))
    hooks = [await_second_step, join_hooks(lambda replica: seen.append(replica.steps), lag)]
    options = {"steps": 4, "compress": "none"}
    sites = [
        start(train, coordinator, n, strategy, model=make_model(), before_step=hooks[n], **options, **more)
        for n, more in enumerate([{"examples_per_step": 8, "deadline": 0.05}, {"examples_per_step": 24}])
    ]
    fast, _ = finish(*sites)
    assert seen == [0, 1]
    assert {name: work[:2] for name, work in fast.membership_log[-1]["work"].items()} == {"0": [1, 8], "1": [0.5, 24]}
    ends = []
    for site, steps in enumerate((4, 2)):
        optimizer = torch.optim.SGD((model := make_model()).parameters(), 0.05)
        for step in range(steps):
            take_step(model, optimizer, site, step)
        ends.append(flatten(model))
    first, gain = flatten(make_model()), 0.4 * 1.9 if "diloco" in strategy else 1
    torch.testing.assert_close(fast.weights, first + gain * ((32 * ends[0] + 48 * ends[1]) / 80 - first))


@pytest.fixture
def held_state(monkeypatch):
    """An event before which no state is sent, and for which the members do not wait."""
    is_released, send = threading.Event(), transfer.send_state
    monkeypatch.setattr(transfer, "_ASSUMED_BYTES_PER_SECOND", 1)
    monkeypatch.setattr(transfer, "send_state", lambda *a, **k: (is_released.wait(scale_timeout(60)), send(*a, **k)))
    yield is_released
    is_released.set()


@pytest.mark.parametrize("strategy", [*ELASTIC, "diloco --compress int8"])
def test_job_trains_on_during_a_transfer_and_the_newcomer_applies_the_rounds(strategy, coordinator, held_state):
    def release(replica):
        held_state.set()
        wait_until(lambda: len(get_job(replica).members) == 2)

    hooks = join_hooks(at_step(0, await_newcomer), at_step(23, release))
    options = {"steps": 36, "min_sites": 1}
    first = start(train, coordinator, 0, strategy, before_step=hooks, **options)
    wait_for_job(coordinator)
    first, newcomer = finish(first, start(train, coordinator, 1, strategy, **options))
    assert newcomer.membership_log[0]["step"] < 8
    assert newcomer.first >= 20
    assert list_contributors(first)[-1] == "01"


def test_view_of_the_job_from_before_the_admission_does_not_end_a_transfer(coordinator, held_state):
    views = []

    def look_back(replica):
        transfers = replica._elastic_group.membership.protocol.transfer
        wait_until(lambda: transfers._sender._is_admitted)
        transfers.awaits_newcomer(views[0], 0)
        views.append(transfers.is_sending)
        held_state.set()
        wait_until(lambda: not views[-1] or len(get_job(replica).members) == 2)

    remember = at_step(0, lambda replica: views.append(replace(get_job(replica), transfers={})))
    hooks = join_hooks(remember, at_step(0, await_newcomer), at_step(11, look_back))
    first = start(train, coordinator, 0, before_step=hooks, min_sites=1)
    wait_for_job(coordinator)
    newcomer = start(train, coordinator, 1, min_sites=1)
    first.result(scale_timeout(60))
    assert views[-1] is True
    finish(first, newcomer)


@pytest.mark.parametrize(("function", "kind"), [("send_state", RuntimeError), ("receive_header", LinkError)])
def test_error_that_ends_a_transfer_is_logged_and_the_next_try_succeeds(
    function, kind, coordinator, monkeypatch, caplog
):
    original = getattr(transfer, function)

    def fail_once(*_, **__):
        monkeypatch.setattr(transfer, function, original)
        raise kind("broken")

    monkeypatch.setattr(transfer, function, fail_once)
    monkeypatch.setenv(HEARTBEAT_SECONDS, str(scale_timeout(3)))
    caplog.set_level("DEBUG", "anabranch.sites")
    finish(*(start(train, coordinator, site) for site in range(2)))
    assert any(line.endswith(f"ends with {kind.__name__}('broken')") for line in caplog.messages)


def test_newcomer_that_cannot_catch_up_learns_the_bandwidth_that_it_needs(coordinator, held_state, monkeypatch):
    monkeypatch.setattr(transfer, "_BACKLOG_SLACK_BYTES", 3 * transfer._LEAST_MEAN_BYTES)
    is_over = False
    first = start(train, coordinator, 0, steps=10**6, min_sites=1, before_step=lambda _: is_over and crash(_))
    wait_for_job(coordinator)
    with pytest.raises(
        CommunicationError, match=r"cannot catch up with the rounds, which takes more than .*bit/s.*start.sites"
    ):
        train(coordinator, 1, min_sites=1)
    is_over = True
    with pytest.raises(Crash):
        first.result(scale_timeout(60))


def test_sites_of_fit_differ_in_their_batches_and_their_parts_and_a_slow_one_skips_whole_epochs(coordinator, tmp_path):
    class Lag(anabranch.Callback):
        def on_step(self, _task, step):
            if step.index % 12 == 0:
                with coordinator.watch() as watcher:
                    wait_until(lambda: watcher.job and watcher.job.due_step > step.index)
                time.sleep(0.7)  # The site reads the job twice a second.

    data = torch.randn(48, 6), torch.arange(48) % 2
    options = {"test": data, "strategy": "diloco", "every": 12, "max_steps": 24, "learning_rate": 0.1, "threads": 1}
    options |= {"join": coordinator.address, "min_sites": 2, "deadline": 0.05, "progress": False, "dtype": "float64"}
    sites = [
        start(anabranch.fit, make_model(), data, site=name, **coordinator.invite_by_file(name), **options, **more)
        for name, more in [
            ("0-1/3", {"batch_size": 8, "out": tmp_path / "fast"}),
            ("2/3", {"batch_size": 4, "out": tmp_path / "slow", "callbacks": [Lag()]}),
        ]
    ]
    assert torch.equal(*(flatten(site.result(scale_timeout(100)).model) for site in sites))
    rounds = [entry for entry in RunDirectory(tmp_path / "slow").read_membership() if entry["kind"] == "round"]
    assert all(entry["work"]["2/3"][0] < 0.3 and entry["contributors"][1:] for entry in rounds)
    assert re.match(r"Shares of the examples: \d+% at 0-1/3, \d+% at 2/3\.", describe_balance(rounds, "examples"))


def test_coordinator_can_be_restarted_without_losing_a_round(coordinator):
    def restart(_):
        coordinator.stop()
        threading.Timer(0.5, coordinator.start).start()

    undisturbed = finish(*(start(train, coordinator, n, model=make_model()) for n in (0, 1)))
    hooks = [at_step(7, restart), None]
    replicas = finish(*(start(train, coordinator, n, model=make_model(), before_step=hooks[n]) for n in (0, 1)))
    assert torch.equal(replicas[0].weights, undisturbed[0].weights)


@pytest.mark.parametrize("strategy", ["diloco", "streaming-diloco --compress none"])
@pytest.mark.parametrize("saved_at", [(10, 10), (5, 12), (12, None)])
def test_sites_resume_from_the_newest_state(strategy, saved_at, coordinator, make_coordinator, monkeypatch):
    if None in saved_at:  # The job waits in vain for a second saved state.
        monkeypatch.setattr(admission, "GRACE_TIMEOUTS", 0.1)
    states = {}

    def make_hook(site):
        return at_step(saved_at[site], lambda replica: states.update({site: replica.state_dict()}))

    expected = finish(*(start(train, coordinator, n, strategy, before_step=make_hook(n)) for n in (0, 1)))[0]
    second = make_coordinator()
    replicas = finish(*(start(train, second, n, strategy, state=states.get(n)) for n in (0, 1)))
    newest = max(step or 0 for step in saved_at)
    assert max(replica.first for replica in replicas) >= newest
    # A site may receive the older state before it has loaded its own, but no round may continue from that.
    rounds = [entry for replica in replicas for entry in replica.membership_log if entry["kind"] == "round"]
    assert min(entry["step"] for entry in rounds) >= newest
    assert saved_at != (10, 10) or torch.equal(replicas[0].weights, expected.weights)


def test_site_that_loads_its_state_late_still_contributes_its_update_in_flight(
    coordinator, make_coordinator, monkeypatch
):
    strategy = "streaming-diloco --compress none"
    states = {}

    def make_hook(site):
        return at_step(10, lambda replica: states.update({site: replica.state_dict()}))

    expected = finish(*(start(train, coordinator, n, strategy, before_step=make_hook(n)) for n in (0, 1)))[0]
    enter, start_round = Membership.enter, Membership.start_round

    def enter_until_dropped(self, export, **options):
        step = enter(self, export, **options)
        client = self.protocol.client
        if self.name == "0" and client.status.is_provisional:
            wait_until(lambda: client.job.position.round > 0)
            while self.settings.site not in client.job.candidates:
                step = enter(self, export, may_load=True)
        return step

    def start_round_late(self, proposal):
        if self.name == "0" and proposal.arrival.step == 10:
            time.sleep(0.7)  # The other site sees from the heartbeat that this one has loaded its state.
        return start_round(self, proposal)

    monkeypatch.setattr(Membership, "enter", enter_until_dropped)
    monkeypatch.setattr(Membership, "start_round", start_round_late)
    second = make_coordinator()
    replicas = finish(*(start(train, second, n, strategy, state=states[n]) for n in (0, 1)))
    assert set(list_contributors(replicas[1])) == {"01"}
    assert torch.equal(replicas[0].weights, expected.weights)


def test_site_that_ends_early_leaves_the_others_training(coordinator):
    first = start(train, coordinator, 0, before_step=at_step(0, await_newcomer), min_sites=1)
    wait_for_job(coordinator)
    assert train(coordinator, 1, steps=10, min_sites=1).size == 1
    assert list_contributors(first.result(scale_timeout(100))) == ["0", "01", "0", "0"]


@pytest.mark.parametrize("has_state", [False, True])
def test_site_that_returns_after_the_end_does_not_train_another_model(has_state, coordinator, monkeypatch):
    monkeypatch.setattr(admission, "GRACE_TIMEOUTS", 0.05)
    states = []
    stayer = start(train, coordinator, 0)
    save = at_step(5, lambda replica: states.append(replica.state_dict()))
    with pytest.raises(Crash):
        train(coordinator, 1, before_step=join_hooks(save, at_step(6, crash)))
    finish(stayer, start(train, coordinator, 2))
    with pytest.raises(CommunicationError, match="has finished at step 16 without this site"):
        train(coordinator, 1, state=states[0] if has_state else None)


def test_site_that_was_lost_from_a_finished_job_takes_part_in_a_new_run_even_if_it_starts_first(coordinator):
    stayer = start(train, coordinator, 0)
    with pytest.raises(Crash):
        train(coordinator, 1, before_step=at_step(6, crash))
    finish(stayer, start(train, coordinator, 2))
    with coordinator.watch() as watcher:
        first = start(train, coordinator, 1)
        wait_until(lambda: any(each.status.waits and each.is_live for each in watcher.heartbeats.values()))
    assert list_contributors(finish(first, start(train, coordinator, 0))[0]) == ["01"] * 4


def test_coordinator_of_a_finished_job_serves_its_sites_again_or_another_job(coordinator):
    train(coordinator, 0, min_sites=1)
    assert list_contributors(train(coordinator, 1, min_sites=1)) == ["1"] * 4
    assert list_contributors(train(coordinator, 0, min_sites=1)) == ["0"] * 4
    assert list_contributors(train(coordinator, 1, min_sites=1, every=8)) == ["1"] * 2


def test_wait_for_missing_sites_ends_with_an_error(coordinator, monkeypatch):
    monkeypatch.setenv(JOIN_SECONDS, "1")
    with pytest.raises(CommunicationError, match=f"for 1 more site besides 0.*{JOIN_SECONDS}"):
        train(coordinator, 0)
    coordinator.stop()
    with pytest.raises(UsageError, match="has not answered"):
        train(coordinator, 0)


def test_weights_cannot_be_loaded_into_a_running_site(coordinator):
    load = at_step(2, lambda replica: replica.model.load_state_dict(make_model(5).state_dict()))
    with pytest.raises(UsageError, match="Load them before calling spread"):
        train(coordinator, 0, min_sites=1, before_step=load)


@pytest.mark.parametrize(
    ("strategy", "options", "message"),
    [
        ("gossip", {"survive": True}, "cannot lose or gain a site"),
        ("averaging", {"survive": True, "steps_per_epoch": 4}, "Set every"),
        ("diloco --compress powersgd:2", {"survive": True}, "another codec"),
        ("diloco", {"survive": True, "store": "127.0.0.1:1"}, "Remove survive"),
        ("diloco", {"deadline": 5}, "deadline has no effect"),
        ("diloco", {"survive": True, "site": "a"}, "site has no effect"),
        ("diloco", {"store": "127.0.0.1:1", "site": "a b"}, "letters, digits"),
        ("diloco", {"store": "127.0.0.1:1", "min_sites": 0}, "at least 1"),
        ("diloco", {"store": "127.0.0.1:1", "backend": "mpi"}, "Remove backend"),
        ("allreduce", {"store": "https://127.0.0.1:1", "overlap": True}, "Remove overlap"),
        ("diloco", {"store": "https://127.0.0.1:1"}, "needs a token.*ANABRANCH_TOKEN"),
        ("diloco", {"store": "http://127.0.0.1:1"}, "https://HOST:PORT, HOST:PORT"),
        ("diloco", {"store": "127.0.0.1:1", "token": "any"}, "neither authenticated nor encrypted. Add https://"),
        ("diloco", {"token": "any"}, "holds no token.*as token_file"),
    ],
)
@pytest.mark.core
def test_conflicting_options_are_rejected_before_connecting(strategy, options, message):
    model = make_model()
    with pytest.raises(UsageError, match=message):
        anabranch.spread(model, torch.optim.SGD(model.parameters()), strategy, **options)


def test_slow_trainer_logs_and_saves_although_it_skips_those_steps(coordinator, tmp_path):
    transformers = pytest.importorskip("transformers")
    from anabranch.integrations.transformers import SpreadCallback

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.net = make_model()

        def forward(self, x):
            if x.dim() == 2 and len(x) == 8:
                return self.net(x)
            wait_until(lambda: get_job(callback.replica).due_step)
            return {"loss": 3 + 0 * self.net(x).sum()}

    settings = {"per_device_train_batch_size": 1, "max_steps": 12, "save_steps": 8, "logging_steps": 4}
    arguments = transformers.TrainingArguments(str(tmp_path), use_cpu=True, report_to=[], disable_tqdm=True, **settings)
    options = {"store": coordinator.address, "site": "slow", "min_sites": 2, **coordinator.invite("slow")}
    callback = SpreadCallback("diloco", every=4, **options)
    data = [{"x": torch.ones(6, dtype=torch.float64)}] * 20
    trainer = transformers.Trainer(Model(), arguments, train_dataset=data, callbacks=[callback])
    fast = start(train, coordinator, 0, steps=12, model=Model(), deadline=0.05)
    trainer.train()
    assert torch.equal(flatten(trainer.model), fast.result(scale_timeout(100)).weights)
    assert sorted(path.name for path in tmp_path.glob("checkpoint-*")) == ["checkpoint-12", "checkpoint-9"]
    assert {entry["loss"] for entry in trainer.state.log_history if "loss" in entry} == {3}


def test_trainer_that_joins_skips_the_steps_of_the_job(coordinator, make_coordinator, tmp_path, monkeypatch):
    transformers = pytest.importorskip("transformers")
    from anabranch.integrations.transformers import SpreadCallback

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.net, self.seen = make_model(), []

        def forward(self, x, number=None):
            self.seen += [] if number is None else number.tolist()
            return self.net(x) if number is None else {"loss": self.net(x).square().mean()}

    class Rates(transformers.TrainerCallback):
        def on_pre_optimizer_step(self, _args, state, _control, optimizer, **_):
            rates[state.global_step] = optimizer.param_groups[0]["lr"]

    model, rates = Model(), {}
    data = [{"x": torch.full((6,), number / 5, dtype=torch.float64), "number": number} for number in range(5)]
    settings = {"per_device_train_batch_size": 1, "max_steps": 20, "learning_rate": 0.02, "save_steps": 6}
    settings |= {"use_cpu": True, "report_to": [], "disable_tqdm": True, "train_sampling_strategy": "sequential"}
    callbacks = [
        SpreadCallback("diloco", every=4, store=coordinator.address, site="trainer", **coordinator.invite("trainer")),
        Rates(),
    ]
    arguments = transformers.TrainingArguments(str(tmp_path), **settings)
    trainer = transformers.Trainer(model, arguments, train_dataset=data, callbacks=callbacks)
    first = start(train, coordinator, 0, steps=20, model=Model(), min_sites=1, before_step=at_step(9, await_newcomer))
    wait_for_job(coordinator)
    trainer.train()
    assert model.seen == [step % 5 for step in range(12, 20)]
    assert rates == pytest.approx({step: 0.02 * (1 - step / 20) for step in range(12, 20)})
    assert torch.equal(flatten(model), first.result(scale_timeout(100)).weights)

    monkeypatch.setattr(admission, "GRACE_TIMEOUTS", 0.1)  # The other site never returns.
    second = make_coordinator()
    model.seen, callbacks[0] = [], SpreadCallback("diloco", every=4, store=second.address, **second.invite("trainer"))
    transformers.Trainer(model, arguments, train_dataset=data, callbacks=callbacks).train(
        str(tmp_path / "checkpoint-18")
    )
    assert model.seen == [3, 4]
    assert [entry["round"] for entry in callbacks[0].replica.membership_log] == [5]
    second.stop()
