"""Exact steps whose buckets leave during the backward pass. Each site is a thread, and they meet at a relay."""

import threading
import time
import tracemalloc
from collections import defaultdict
from concurrent.futures import FIRST_EXCEPTION, wait
from functools import partial

import pytest
import site_clock
import torch
from site_threads import Crash, RelayCoordinator, flatten, start, wait_until
from time_limits import scale_timeout
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader

import anabranch
from anabranch.comm.compression import streamed_mean
from anabranch.job import checksums, review, tuner
from anabranch.loop.site import backward_clock, exact
from anabranch.loop.site.backward_clock import measure_overlap
from anabranch.sites.protocol.exchange import Exchanger
from anabranch.sites.system import System

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

WIDTH, STEPS = 420, 8
ROWS = torch.randn(480, WIDTH, generator=torch.Generator().manual_seed(0))
GRADIENT_BYTES = 4 * 4 * WIDTH**2


class Model(nn.Module):
    """Its layers fill several buckets each. `on_backward` gets the number of each layer whose turn is next."""

    def __init__(self):
        super().__init__()
        self.layers, self.unused = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(4)), nn.Linear(9, 7)
        self.on_backward = lambda _: None
        generator = torch.Generator().manual_seed(0)
        for parameter in self.parameters():
            nn.init.normal_(parameter, std=0.05, generator=generator)

    def forward(self, x):
        for number, layer in enumerate(self.layers):
            x = layer(x).tanh()
            if x.requires_grad:
                x.register_hook(lambda _, number=number: self.on_backward(number))
        return {"loss": x.square().mean()}


class Loop:
    def __init__(self, passes=1, after_backward=lambda _: None, on_backward=lambda *_: None, scale=None):
        self.model, self.passes, self.after_backward = Model(), passes, after_backward
        self.model.on_backward = partial(on_backward, self)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 1e-3)
        self.scaler = torch.amp.GradScaler("cpu", scale or 1, growth_interval=3, enabled=bool(scale))
        self.tokens = None

    def run(self, relay, name, strategy, **options):
        self.name = name
        options = {"join": relay.address, "steps": STEPS, "split_batches": True} | relay.invite(name) | options
        with anabranch.spread(self.model, self.optimizer, strategy, **options) as self.replica:
            for number, x in enumerate(self.replica.batches(DataLoader(ROWS, 12)), 1):
                site_clock.spend(10 * len(x))
                self.scaler.scale(self.model(x)["loss"]).backward()
                if number % self.passes:
                    continue
                self.after_backward(self)
                self.scaler.unscale_(self.optimizer)
                self.replica.average_gradients(scaler=self.scaler, tokens=self.tokens)
                nn.utils.clip_grad_norm_(self.model.parameters(), 0.05)
                self.scaler.step(self.optimizer)
                self.scaler.update()
                self.optimizer.zero_grad()
        return flatten(self.model)

    @property
    def step(self):
        return self.replica.steps + 1


@pytest.fixture
def relay(tmp_path, monkeypatch):
    site_clock.install(monkeypatch)
    for module in (review, tuner):  # A busy machine must not seem distant.
        monkeypatch.setattr(module, "estimate_round_trip", lambda *_: 0.0)
    coordinator = RelayCoordinator(tmp_path)
    yield coordinator
    coordinator.stop()


@pytest.fixture
def rounds(monkeypatch):
    """By site, a letter for each committed step: sent Early, at the Step, or Twice."""
    letters, note_commit = defaultdict(str), Exchanger.note_commit

    def note(self, job, ballot):
        if job.last.is_exact:
            letters[self._site.partition("#")[0]] += "T" if ballot.is_repeated else "E" if ballot.is_early else "S"
        note_commit(self, job, ballot)

    monkeypatch.setattr(Exchanger, "note_commit", note)
    return letters


def start_all(relay, loops, strategy="allreduce", **options):
    futures = []
    for number, loop in enumerate(loops):
        futures.append(start(loop.run, relay, str(number), strategy, start_sites=len(loops), **options))
        with relay.watch() as hub:
            wait_until(lambda: len(hub.job.members) == len(futures) or futures[0].done())
    return futures


def finish(futures):
    for future in wait(futures, scale_timeout(60), FIRST_EXCEPTION).done:
        future.result()
    first, *others = (future.result(0) for future in futures)
    assert all(torch.equal(first, other) for other in others)
    return first


@pytest.mark.core
def test_buckets_are_added_before_the_backward_pass_ends(relay, monkeypatch):
    added, add = [], streamed_mean._PairBucket.wait_for_means
    monkeypatch.setattr(streamed_mean._PairBucket, "wait_for_means", lambda self: added.append(add(self)))
    together, counts = threading.Barrier(2, timeout=scale_timeout(30)), {}

    def pause(loop, layer):
        if loop.step == 5:
            together.wait()
            time.sleep(0.1)
            counts[layer] = len(added)
            if layer == 0:
                wait_until(lambda: len(added) > counts[3], 10)

    finish(start_all(relay, [Loop(on_backward=pause), Loop(on_backward=pause)]))
    assert len(counts) == 4


def scale_one_value(loop):
    if loop.name == "1" and loop.step == 4:
        loop.model.layers[3].weight.grad.data[7, 5] *= 1.0000002


def swap_two_rows(loop):
    if loop.name == "0" and loop.step == 4:
        loop.model.layers[0].weight.grad.data[[1, 2]] = loop.model.layers[0].weight.grad.data[[2, 1]]


def clip_own_part(loop):
    nn.utils.clip_grads_with_norm_(loop.model.parameters(), 1e-3, torch.tensor(1.0))


def use_unused_layer(loop):
    if loop.name == "1" and loop.step == 4:
        loop.model.unused.bias.sum().backward()


def drop_a_gradient(loop):
    if loop.step == 4:
        loop.model.layers[2].bias.grad = None


def overflow(loop):
    if loop.name == "1" and loop.step == 4:
        loop.model.layers[1].weight.grad[0, 0] = torch.inf


def name_tokens(loop):
    loop.tokens = 20 + loop.step + int(loop.name)


@pytest.mark.parametrize(
    ("sites", "strategy", "options", "expected"),
    [
        (2, "allreduce", {}, "SSEEEEEE"),
        (3, "allreduce", {"passes": 2}, "SSEEEEEE"),
        (2, "allreduce --compress int8", {"scale": 1000}, "SSEEEEEE"),
        (3, "allreduce --compress fp4", {"after_backward": scale_one_value}, "SSETEEEE"),
        (2, "allreduce --compress bf16", {"after_backward": swap_two_rows}, "SSETSSEE"),
        (2, "allreduce --compress int8", {"after_backward": clip_own_part}, "SSTSSTSS"),
        (2, "allreduce", {"after_backward": use_unused_layer}, "SSETEEEE"),
        (2, "allreduce", {"after_backward": drop_a_gradient}, "SSETSSEE"),
        (2, "allreduce --compress int8", {"after_backward": overflow, "scale": 64}, "SSETEEEE"),
        (2, "allreduce", {"after_backward": name_tokens}, "SSSSSSSS"),
        (2, "auto --compress int8", {}, "SSSSSSEE"),
    ],
)
def test_result_has_the_bits_of_a_mean_at_the_step(
    relay, tmp_path, monkeypatch, rounds, sites, strategy, options, expected
):
    monkeypatch.setattr(checksums, "_LEAST_FOR_KERNEL", 1 if "int8" in strategy else 1 << 30)
    # A changed part of a split batch would raise a doubt.
    job = {"split_batches": options.get("after_backward", name_tokens) is name_tokens}
    early = finish(start_all(relay, [Loop(**options) for _ in range(sites)], strategy, **job))
    assert rounds.pop("0") == expected
    monkeypatch.setattr(exact, "can_send_early", lambda *_: False)
    other = RelayCoordinator(tmp_path)
    late = finish(start_all(other, [Loop(**options) for _ in range(sites)], strategy, **job))
    other.stop()
    assert "E" not in rounds["0"]
    assert torch.equal(early, late)


def test_loop_that_begins_to_clip_its_own_part_gets_a_notice(relay):
    def clip_once(loop):
        if loop.step == 6:
            clip_own_part(loop)

    with pytest.warns(UserWarning, match="changed its gradients after the backward pass"):
        finish(start_all(relay, [Loop(after_backward=clip_once) for _ in range(2)]))


def wait_for_buckets(relay, loop, layer, step):
    """Return whether the site "1" is between two buckets of that `step`, of which some have left."""
    if loop.step == step and layer == 3:
        loop.relayed = relay.server._switch.relayed_bytes
    if is_between := loop.step == step and layer == 1 and loop.name == "1":
        sent = loop.replica.link_usage.sent
        wait_until(lambda: relay.server._switch.relayed_bytes > loop.relayed and sent)
    return is_between


@pytest.mark.parametrize("compress", ["none", "int8"])
def test_site_that_dies_between_two_buckets_leaves_the_others_equal(relay, rounds, compress):
    def die(loop, layer):
        if wait_for_buckets(relay, loop, layer, 4):
            raise Crash

    loops = [Loop(on_backward=die) for _ in range(3)]
    futures = start_all(relay, loops, compress=compress)
    finish(futures[::2])
    assert isinstance(futures[1].exception(), Crash)
    assert rounds["0"] == "SSESEEEEE"  # The step that has lost a part is taken again.


@pytest.mark.parametrize("fault", ["lane", "coordinator"])
def test_fault_between_two_buckets_changes_neither_gradient_nor_residual(relay, tmp_path, rounds, fault):
    def cut(loop, layer):
        if not wait_for_buckets(relay, loop, layer, 4):
            return
        if fault == "coordinator":
            relay.stop()
            relay.start()
        else:
            connections = loop.replica._elastic_group.membership.protocol.links.members._links.values()
            next(iter(connections))._client.call_soon(next(iter(connections))._lanes[0].cancel)

    disturbed = finish(start_all(relay, [Loop(on_backward=cut) for _ in range(3)], compress="int8", min_sites=3))
    assert rounds.pop("0") == "SSESEEEE"
    other = RelayCoordinator(tmp_path)
    assert torch.equal(disturbed, finish(start_all(other, [Loop() for _ in range(3)], compress="int8")))
    other.stop()


def test_loop_that_ends_after_a_backward_pass_leaves_no_thread(relay):
    def stop(loop):
        if loop.step == 5:
            loop.replica.finish()
            raise Crash

    before = set(threading.enumerate())
    loops = [Loop(after_backward=stop) for _ in range(2)]
    assert all(isinstance(each.exception(scale_timeout(30)), Crash) for each in start_all(relay, loops))
    assert torch.equal(flatten(loops[0].model), flatten(loops[1].model))
    wait_until(lambda: not [x for x in set(threading.enumerate()) - before if x.name == "anabranch sites"], 5)


class Allocations(TorchDispatchMode):
    def __init__(self, sizes):
        super().__init__()
        self.sizes = sizes

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **kwargs or {})
        if not (func.is_view or func._schema.is_mutable):
            self.sizes += [x.nbytes for x in tree_leaves(result) if isinstance(x, torch.Tensor)]
        return result


@pytest.mark.parametrize(("sites", "strategy"), [(2, "auto --compress int8"), (3, "allreduce")])
def test_steady_step_starts_no_thread_and_allocates_nothing_large(relay, monkeypatch, sites, strategy):
    sizes, threads, readings, start_call, start_thread = [], [], [], System.start, threading.Thread.start
    together = threading.Barrier(sites, timeout=scale_timeout(30))

    def watched(function, *arguments, **keywords):
        with Allocations(sizes):
            return function(*arguments, **keywords)

    def read(loop):
        if loop.step in (9, 12) and together.wait() == 0:
            readings.append((len(sizes), len(threads), tracemalloc.get_traced_memory()[1]))
            tracemalloc.start()

    monkeypatch.setattr(System, "start", lambda self, function: start_call(self, partial(watched, function)))
    monkeypatch.setattr(threading.Thread, "start", lambda self: threads.append(start_thread(self)))
    monkeypatch.setattr(Loop, "run", lambda *x, run=Loop.run, **y: watched(run, *x, **y))
    monkeypatch.setattr(checksums, "_MAX_RUN", 64)  # The sample of the weights has a fixed size.
    try:
        finish(start_all(relay, [Loop(after_backward=read) for _ in range(sites)], strategy, steps=13))
        largest_array = max(each.size for each in tracemalloc.take_snapshot().traces)
    finally:
        tracemalloc.stop()
    (first, threads_before, _), (last, threads_after, _) = readings
    assert threads_after == threads_before
    assert 0 < max(*sizes[first:last], largest_array) < GRADIENT_BYTES / 2


@pytest.mark.parametrize(
    ("times", "expected"),
    [([4, 3, 2, 1], 3), ([4, 4, 4, 4], 0), ([4, None, 2, 1], 3), ([1, 2, 3, 4], 0)],
    ids=["even", "all at the end", "one unused", "in the wrong order"],
)
def test_overlap_is_the_sending_that_the_order_of_the_gradients_allows(times, expected, monkeypatch):
    monkeypatch.setattr(backward_clock, "_NEARLY_HIDDEN", 1 / 3)
    spans = [slice(x * 10**9, (x + 1) * 10**9) for x in range(4)]
    assert measure_overlap(spans, times, 4) == pytest.approx(expected, abs=0.01)
