"""Loops whose sites average their gradients in every step. Each site is a thread, and they meet at a relay."""

import time
from concurrent.futures import FIRST_EXCEPTION, wait
from functools import partial

import pytest
import site_clock
import torch
from site_threads import Crash, RelayCoordinator, flatten, start, wait_until
from time_limits import scale_timeout
from torch import nn
from torch.utils.data import DataLoader

import anabranch
from anabranch.errors import UsageError
from anabranch.job import site_steps
from anabranch.job.tuner import Tuner
from anabranch.loop import adapters
from anabranch.loop.arguments import DEFAULT_STRATEGY
from anabranch.loop.schedule import advance_scheduler
from anabranch.models import flat
from anabranch.sites import Membership
from anabranch.sites.protocol import exchange, state_transfer, transfer
from anabranch.strategies.sync.choice import Choice

schedulefree = pytest.importorskip("schedulefree")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

# The last batch of an epoch has two sequences, which is fewer than three sites. Some sequences have no label.
ROWS = [torch.tensor([1 + (number * 7 + place) % 19 for place in range(1 + number % 6)]) for number in range(50)]
ADAMW = partial(torch.optim.AdamW, lr=0.02, weight_decay=0.1)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.head, self.rare = nn.Embedding(20, 6), nn.Linear(6, 20), nn.Linear(6, 6)
        generator = torch.Generator().manual_seed(0)
        for parameter in self.double().parameters():
            nn.init.normal_(parameter, std=0.5, generator=generator)

    def forward(self, tokens):
        x = self.embedding(tokens[:, :-1])
        if (is_rare := (tokens[:, 0] == 8) & (tokens[:, 1] > 0)).any():  # Most steps leave this layer unused.
            x = x + is_rare[:, None, None] * self.rare(x)
        return nn.functional.cross_entropy(self.head(x).transpose(1, 2), tokens[:, 1:], ignore_index=0)


def pad(rows):
    return torch.stack([nn.functional.pad(row, (0, 6 - len(row))) for row in rows])


class Loop:
    """A recipe with clipping and a schedule. `batches` has the site's batch of each step."""

    def __init__(self, make_optimizer=ADAMW, slowness=1, before_step=lambda _: None, scale=None, clip=0.3):
        self.model, self.slowness, self.before_step = Model(), slowness, before_step
        self.optimizer = make_optimizer(self.model.parameters())
        self.scheduler = torch.optim.lr_scheduler.LinearLR(self.optimizer, 1, 0.1, 40)
        self.scaler = torch.amp.GradScaler("cpu", scale or 1, enabled=bool(scale))
        self.batches, self.clip = {}, clip

    def step(self, tokens, replica=None):
        site_clock.spend(10 * self.slowness * len(tokens))
        getattr(self.optimizer, "train", int)()
        self.optimizer.zero_grad()
        self.scaler.scale(self.model(tokens) * ((replica and self.before_step(replica)) or 1)).backward()
        self.scaler.unscale_(self.optimizer)
        if replica:
            replica.average_gradients(scaler=self.scaler, tokens=(tokens[:, 1:] > 0).sum())
        nn.utils.clip_grad_norm_(self.model.parameters(), self.clip)
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.scheduler.step()

    def run(self, relay, name, strategy="allreduce", batch=12, rows=ROWS, **options):
        options = {"steps": 20, "split_batches": True, "scheduler": self.scheduler} | relay.invite(name) | options
        with anabranch.spread(self.model, self.optimizer, strategy, join=relay.address, **options) as self.replica:
            for tokens in self.replica.batches(DataLoader(rows, batch, collate_fn=pad)):
                self.batches[self.replica.steps] = tokens
                self.step(tokens, self.replica)
        return self

    def replay(self, batches):
        for tokens in batches:
            self.step(tokens)
        return self

    @property
    def rounds(self):
        return [entry for entry in self.replica.membership_log if entry["kind"] == "round"]

    @property
    def state(self):
        return flatten(self.model), self.optimizer.state_dict()["state"]


@pytest.fixture
def relay(tmp_path, monkeypatch):
    site_clock.install(monkeypatch)
    coordinator = RelayCoordinator(tmp_path)
    yield coordinator
    coordinator.stop()


def start_all(relay, loops, *arguments, **options):
    futures = []
    for number, loop in enumerate(loops):
        futures.append(start(loop.run, relay, str(number), *arguments, start_sites=len(loops), **options))
        with relay.watch() as hub:
            wait_until(lambda: hub.job.attempt or futures[0].done())
    return futures


def finish(futures, *, shares_optimizer=True):
    for future in wait(futures, scale_timeout(60), FIRST_EXCEPTION).done:
        future.result()
    first, *others = (future.result(0) for future in futures)
    for other in others:
        torch.testing.assert_close(
            other.state[: 1 + shares_optimizer], first.state[: 1 + shares_optimizer], rtol=0, atol=0
        )
    return first


def list_whole_batches(steps=20):
    return (list(DataLoader(ROWS, 12, collate_fn=pad)) * steps)[:steps]


def list_counted_batches(loops):
    return [
        torch.cat([loops[int(x)].batches[entry["step"] - 1] for x in entry["contributors"]])
        for entry in loops[0].rounds
    ]


@pytest.mark.parametrize("strategy", ["allreduce", "auto --compress none"])
@pytest.mark.parametrize("slowness", [(1, 1), (1, 2, 5)])
def test_sites_equal_a_loop_without_anabranch(relay, strategy, slowness):
    loops = [Loop(slowness=each) for each in slowness]
    first = finish(start_all(relay, loops, strategy))
    torch.testing.assert_close(first.state, Loop().replay(list_whole_batches()).state)
    assert len({len(loop.batches[17]) for loop in loops}) == len(set(slowness))


@pytest.mark.core
def test_added_batches_of_different_sizes_count_by_their_tokens(relay):
    loops = [Loop(), Loop()]
    options = {"split_batches": False, "start_sites": 2}
    first = finish([start(loops[x].run, relay, str(x), batch=3 + 4 * x, rows=ROWS[x::2], **options) for x in range(2)])
    torch.testing.assert_close(first.state, Loop().replay(list_counted_batches(loops)).state)


def test_gradient_follows_its_header_at_once_although_the_tokens_vary(relay, monkeypatch):
    headers, send = [], exchange._send_header
    monkeypatch.setattr(exchange, "_send_header", lambda mesh, own: headers.append(own) or send(mesh, own))
    finish(start_all(relay, [Loop(), Loop()]))
    later = [each for each in headers if each.arrival.step > 1 and each.arrival.is_gradient]
    assert len({each.assumed_weight for each in later}) > 2
    assert all(each.assumed_weight == each.arrival.items for each in later)


@pytest.mark.parametrize("count", [2, 3])
def test_error_feedback_keeps_four_bits_close_to_the_exact_result(relay, count):
    sgd = partial(torch.optim.SGD, lr=0.3)
    first = finish(start_all(relay, [Loop(sgd, clip=1e9) for _ in range(count)], compress="fp4", rows=ROWS[:12]))
    exact = flatten(Loop(sgd, clip=1e9).replay([pad(ROWS[:12])] * 20).model)
    assert 0 < (flatten(first.model) - exact).norm() < 0.03 * (exact - flatten(Model())).norm()


@pytest.mark.core
def test_others_repeat_the_step_of_a_failed_site_and_nothing_counts_it_twice(relay):
    def crash(replica):
        if replica.steps == 6:
            raise Crash

    loops = [Loop(scale=4), Loop(scale=4), Loop(scale=4, before_step=crash)]
    first = finish(start_all(relay, loops, scheduler=None)[:2])
    alone = Loop(scale=4).replay(list_whole_batches())
    torch.testing.assert_close(first.state, alone.state)
    assert first.scaler.state_dict() == alone.scaler.state_dict()
    assert [x["step"] for x in first.rounds if not x["contributors"]] == [7]


@pytest.mark.parametrize(
    ("strategy", "make_optimizer"),
    [
        ("allreduce", ADAMW),
        ("allreduce", partial(torch.optim.Adafactor, lr=0.02)),
        ("auto --compress none", partial(schedulefree.AdamWScheduleFree, lr=0.02, warmup_steps=8)),
    ],
    ids=["adamw", "adafactor", "schedule-free"],
)
def test_newcomer_gets_the_optimizer_and_replays_the_steps_that_did_not_wait(
    relay, monkeypatch, strategy, make_optimizer
):
    newcomer, futures, send = Loop(make_optimizer), [], transfer.send_state

    def invite(replica):
        if replica.steps == 3:
            futures.append(start(newcomer.run, relay, "1", strategy, scheduler=None))
            wait_until(lambda: replica._elastic_group.membership.protocol.transfer.choose_newcomer(is_idle=False))
        if replica.steps == 9:
            monkeypatch.setattr(state_transfer, "NEAR_SECONDS", 1)

    def send_slowly(*arguments, **options):
        wait_until(lambda: first.replica.steps >= 9)
        send(*arguments, **options)

    monkeypatch.setattr(state_transfer, "NEAR_SECONDS", -1)
    monkeypatch.setattr(transfer, "send_state", send_slowly)
    first = Loop(make_optimizer, before_step=invite)
    first.run(relay, "0", strategy)
    torch.testing.assert_close(finish(futures).state, first.state, rtol=0, atol=0)
    assert newcomer.scheduler.state_dict() == first.scheduler.state_dict()  # though it was not passed to spread
    assert min(newcomer.batches) == 4
    assert 9 < min(entry["step"] for entry in first.rounds if "1" in entry["contributors"]) < 14
    torch.testing.assert_close(first.state, Loop(make_optimizer).replay(list_whole_batches()).state)


def test_site_that_is_dropped_within_a_step_returns_with_the_same_state(relay):
    def spoil(replica):
        if replica.steps == 5:
            loops[1].model.head.weight.data.add_(3)

    loops = [Loop(before_step=lambda x: time.sleep(0.3 if x.size == 1 else 0)), Loop(before_step=spoil)]
    first = finish(start_all(relay, loops))
    assert [entry["dropped"] for entry in first.rounds if entry["dropped"]] == [{"1": "its common weights differ"}]
    torch.testing.assert_close(first.state, Loop().replay(list_whole_batches()).state)


def test_auto_changes_to_local_steps_if_a_loop_makes_the_weights_differ(relay):
    def spoil(_):
        loops[1].model.head.weight.data.add_(0.1)

    loops = [Loop(), Loop(before_step=spoil)]
    first = finish(start_all(relay, loops, "auto", min_sites=2), shares_optimizer=False)
    assert not any(entry["dropped"] for entry in first.rounds[4:])


@pytest.mark.parametrize(
    "test",
    [
        test_site_that_is_dropped_within_a_step_returns_with_the_same_state,
        test_auto_changes_to_local_steps_if_a_loop_makes_the_weights_differ,
    ],
)
def test_weights_that_are_only_copied_on_demand_are_compared_and_sent_as_they_are(test, relay, monkeypatch):
    monkeypatch.setattr(flat, "_plan_alignment", lambda sizes, _: (0, set(range(1, len(sizes)))))
    test(relay)


def test_auto_loads_no_codec_that_it_does_not_use(relay, monkeypatch):
    monkeypatch.setattr(site_steps, "prepare_codec", lambda *_: pytest.fail("A codec was loaded."))
    first = finish(start_all(relay, [Loop(), Loop()], "auto"))
    assert {entry["choice"]["compress"] for entry in first.rounds if "choice" in entry} == {"none"}


def test_overflow_at_one_site_skips_the_step_at_all(relay):
    loops = [Loop(scale=64), Loop(scale=1024, before_step=lambda replica: replica.steps == 3 and torch.inf)]
    first = finish(start_all(relay, loops))
    batches = list_whole_batches()
    reference = Loop().replay(batches[:3])
    reference.scheduler.step()
    torch.testing.assert_close(first.state, reference.replay(batches[4:]).state)
    assert [loop.scaler.get_scale() for loop in loops] == [32, 32]


def test_site_that_waits_within_a_step_saves_the_state_before_it(relay, tmp_path, monkeypatch):
    def crash(replica):
        if replica.steps == 7:
            raise Crash

    monkeypatch.setenv("ANABRANCH_JOIN_SECONDS", "4")
    wait(start_all(relay, [Loop(), Loop(before_step=crash)], min_sites=2, out=tmp_path / "out"))
    monkeypatch.delenv("ANABRANCH_JOIN_SECONDS")
    first = finish(start_all(relay, [Loop(), Loop()], min_sites=2, out=tmp_path / "out"))
    assert min(first.batches) == 7
    torch.testing.assert_close(first.state, Loop().replay(list_whole_batches()).state)


def test_auto_changes_to_local_steps_in_one_round_when_the_link_becomes_slow(relay, monkeypatch, capsys):
    site_clock.install(monkeypatch, lambda step: 54 if step > 10 else 0.001)  # A step takes 60 s.
    loops = [Loop(), Loop()]
    finish(start_all(relay, loops, "auto", steps=30), shares_optimizer=False)
    [step] = {next(x["step"] for x in loop.rounds if x.get("choice", {}).get("every")) for loop in loops}
    assert 10 < step < 20
    assert f"After step {step}, the sites change from exact to local steps" in "".join(capsys.readouterr())


@pytest.mark.parametrize(("slow_steps", "changes"), [(range(30), [4]), ([2], [])], ids=["slow link", "one stall"])
def test_auto_decides_after_three_rounds_on_a_link_that_is_far_too_slow(slow_steps, changes, relay, monkeypatch):
    def time_round(step):
        return 200 if step in slow_steps else 0.001

    def finish_slowly(self, pending):
        result = finish_round(self, pending)
        self.waited += time_round(self.last.step)
        return result

    finish_round = Membership.finish_round
    # A step takes 60 s. A round's time comes with the next, and that of the first is not reported.
    site_clock.install(monkeypatch, lambda step: time_round(step - 1) if step > 2 else 0)
    monkeypatch.setattr(Membership, "finish_round", finish_slowly)
    loops = [Loop(), Loop()]
    finish(start_all(relay, loops, "auto", steps=12), shares_optimizer=False)
    assert [x["step"] for x in loops[0].rounds if x.get("choice", {}).get("every")][:1] == changes


@pytest.mark.parametrize("has_two_passes", [False, True])
def test_several_optimizers_share_the_round_of_one_backward_pass(relay, has_two_passes):
    def train(model, rows, name=None):
        optimizers = [ADAMW(model.embedding.parameters()), ADAMW([*model.head.parameters(), *model.rare.parameters()])]
        options = name and {
            "join": relay.address,
            "start_sites": 2,
            "examples_per_step": len(rows),
            **relay.invite(name),
        }
        with anabranch.spread(model, optimizers, "allreduce", **options or {}):
            for _ in range(4):
                model.zero_grad()
                for optimizer in optimizers:
                    if has_two_passes or optimizer is optimizers[0]:
                        model(pad(rows)).backward()
                    optimizer.step()
        return flatten(model)

    rows = ROWS[5::6]
    futures = [start(train, Model(), part, name) for name, part in (("0", rows[:3]), ("1", rows[3:]))]
    for future in futures:
        if has_two_passes:
            assert "another backward pass" in str(future.exception(scale_timeout(60)))
        else:
            torch.testing.assert_close(future.result(scale_timeout(60)), train(Model(), rows))


@pytest.mark.parametrize("options", [{"compress": "powersgd:1"}, {"overlap": True}])
def test_options_that_cannot_survive_a_failure_are_refused(relay, options):
    with pytest.raises(UsageError, match=r"powersgd|overlap"):
        Loop().run(relay, "0", **options)


def test_site_with_another_schedule_keeps_its_scheduler_and_follows_the_oldest(relay):
    loops = [Loop(), Loop()]
    loops[1].scheduler.end_factor = 0.5
    with pytest.warns(UserWarning, match="so it follows the oldest"):
        first = finish(start_all(relay, loops, scheduler=None))
    torch.testing.assert_close(first.state, Loop().replay(list_whole_batches()).state)
    assert loops[1].optimizer.param_groups[0]["lr"] == pytest.approx(0.02 * 0.75)


def crash_in_step_12(replica):
    if replica.steps == 11:
        raise Crash


@pytest.mark.parametrize("pace", [1, 2])
def test_late_scheduler_whose_rate_is_still_right_gives_the_lone_result_after_the_oldest_has_left(relay, pace):
    def make_loop(position, **options):
        loop = Loop(**options)
        loop.scheduler = torch.optim.lr_scheduler.StepLR(loop.optimizer, 20 * pace)
        advance_scheduler(loop.scheduler, position)
        loop.optimizer.register_step_post_hook(lambda *_: advance_scheduler(loop.scheduler, pace - 1))
        return loop

    _, late = start_all(relay, [make_loop(5, before_step=crash_in_step_12), make_loop(0)], scheduler=None)
    torch.testing.assert_close(finish([late]).state, make_loop(5).replay(list_whole_batches()).state)


def test_sites_stop_before_a_step_with_other_rates_than_the_job_has_had(relay):
    loops = [Loop(before_step=crash_in_step_12), Loop(), Loop()]
    for loop in loops[1:]:
        loop.scheduler.end_factor = 0.5
    for loop, future in zip(loops[1:], start_all(relay, loops, scheduler=None)[1:], strict=True):
        with pytest.raises(UsageError, match="Step 12 was not taken"):
            future.result(scale_timeout(60))
        torch.testing.assert_close(loop.state, Loop().replay(list_whole_batches(11)).state)


def test_log_joins_the_rounds_of_a_long_job_and_loses_none(relay, monkeypatch):
    monkeypatch.setattr("anabranch.sites.monitoring.round_log._DETAIL", 4)
    first = finish(start_all(relay, [Loop(), Loop()], steps=80, rows=ROWS[:48]))
    assert len(first.rounds) < 20
    assert sum(entry.get("rounds", 1) for entry in first.rounds) == first.rounds[-1]["round"] == 80


# The default.


def test_exact_step_creates_no_greenlet(relay, monkeypatch):
    monkeypatch.setattr(adapters, "greenlet", None)
    for strategy in (DEFAULT_STRATEGY, "allreduce", "auto"):
        assert len(Loop().run(relay, "0", strategy).batches) == 20


def test_default_keeps_the_result_on_a_slow_link_and_says_once_what_auto_would_give(relay, monkeypatch, capsys):
    site_clock.install(monkeypatch, lambda _: 54)
    first = finish(start_all(relay, [Loop(), Loop()], DEFAULT_STRATEGY, steps=30))
    torch.testing.assert_close(first.state, Loop().replay(list_whole_batches(30)).state)
    assert " ".join(capsys.readouterr().err.split()).count("--strategy auto would give") == 1


@pytest.mark.parametrize("has_consent", [False, True])
def test_stopped_job_keeps_its_strategy_unless_its_user_names_auto(has_consent, relay, monkeypatch, tmp_path):
    site_clock.install(monkeypatch, lambda _: 54)
    finish(start_all(relay, [Loop(), Loop()], DEFAULT_STRATEGY, steps=5, out=tmp_path))
    relay.stop()
    relay.start()
    futures = start_all(relay, [Loop(), Loop()], "auto" if has_consent else DEFAULT_STRATEGY, steps=30, out=tmp_path)
    first = finish(futures, shares_optimizer=False)
    assert any(x.get("choice", {}).get("every") for x in first.rounds) == has_consent


@pytest.mark.parametrize(("is_half", "codecs"), [(False, {"none"}), (True, {"none", "bf16", "int8"})])
def test_default_takes_a_fine_codec_only_in_half_precision(is_half, codecs, relay, monkeypatch):
    def train(name):
        model = nn.Linear(1000, 1000)
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        options = {"steps": 14, "split_batches": True, "start_sites": 2} | relay.invite(name)
        with anabranch.spread(model, optimizer, join=relay.address, **options) as replica:
            for x in replica.batches(DataLoader(torch.ones(8, 1000), 4)):
                site_clock.spend(1)
                with torch.autocast("cpu", enabled=is_half):
                    model(x).mean().backward()
                optimizer.step()
                optimizer.zero_grad()
        return [x["choice"] for x in replica.membership_log if "choice" in x]

    site_clock.install(monkeypatch, lambda _: 5)
    choices, _ = (each.result(scale_timeout(60)) for each in [start(train, name) for name in "01"])
    assert {each["compress"] for each in choices} <= codecs
    assert (choices[-1]["compress"] != "none", choices[-1]["every"]) == (is_half, 0)


@pytest.mark.parametrize("step", [3, 7, 8, 9, 10, 15])
def test_newcomer_arrives_before_during_and_after_the_change_to_local_steps(step, relay, monkeypatch):
    def invite(replica):
        if replica.steps == step and len(futures) == 2:
            futures.append(start(newcomer.run, relay, "2", "auto", steps=40))
            with relay.watch() as hub:
                wait_until(lambda: hub.job.candidates or hub.job.transfers)
        time.sleep(0.05 * (len(futures) > replica.size))

    local = Choice(2, 1, 1, "none")
    monkeypatch.setattr(Tuner, "_review_round", lambda _, commit: local if commit.step >= 7 else None)
    loops, newcomer, futures = [Loop(before_step=invite), Loop()], Loop(), []
    futures += start_all(relay, loops, "auto", steps=40)
    futures[0].result(scale_timeout(60))
    first = finish(futures, shares_optimizer=False)
    assert "2" in first.rounds[-1]["contributors"]
    assert not any(entry["dropped"] for entry in first.rounds)
    assert any(x.get("choice", {}).get("every") for x in first.rounds)


@pytest.mark.parametrize("order", [1, -1])
def test_default_refuses_a_gan_before_its_first_update(order, relay):
    model = Model()
    optimizers = [ADAMW(model.embedding.parameters()), ADAMW([*model.head.parameters(), *model.rare.parameters()])]

    def train():
        options = {"steps": 4, "split_batches": True} | relay.invite("0")
        with anabranch.spread(model, optimizers, join=relay.address, **options) as replica:
            for tokens in replica.batches(DataLoader(ROWS, 12, collate_fn=pad)):
                for optimizer in optimizers[::order]:
                    model.zero_grad()
                    model(tokens).backward(inputs=optimizer.param_groups[0]["params"])
                    optimizer.step()

    with pytest.raises(UsageError, match=r"(?s)(?=.*local steps).*auto"):
        train()
    assert torch.equal(flatten(model), flatten(Model()))


def test_site_whose_weights_keep_drifting_leaves_and_the_job_goes_on(relay):
    def spoil(_):
        loops[1].model.head.weight.data.add_(0.1)

    loops = [
        Loop(before_step=lambda x: time.sleep(0.2 * (x.size == 1 and not futures[1].done()))),
        Loop(before_step=spoil),
    ]
    futures = start_all(relay, loops, DEFAULT_STRATEGY, steps=300)
    assert "auto" in str(futures[1].exception(scale_timeout(60)))
    assert not any(x.get("choice", {}).get("every") for x in futures[0].result(scale_timeout(60)).rounds)
