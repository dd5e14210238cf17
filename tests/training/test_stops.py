"""A signal within an evaluation or a round, and a site that hangs. The signals reach the site in the main thread."""

import signal
import threading
import time

import pytest
import torch
from site_threads import Crash, RelayCoordinator, flatten, start, train, wait_until
from time_limits import scale_timeout
from torch import nn

import anabranch
from anabranch.errors import Interrupted
from anabranch.sites.transport.relay.pages import render_metrics
from anabranch.training import journal
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.launch_info import HEARTBEAT_SECONDS

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")]
X = torch.randn(4000, 6, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()


class Steps(anabranch.Callback):
    def __init__(self, hook):
        self.on_each = hook

    def on_step(self, _task, step):
        self.on_each(step.index + 1)


def make_model():
    model = nn.Linear(6, 2)
    for parameter in model.parameters():
        nn.init.constant_(parameter, 0.1)
    return model


@pytest.mark.parametrize("options", [{}, {"eval_every": 3}, {"eval_every": 4}, {"workers": 2, "strategy": "bmuf"}])
@pytest.mark.parametrize("decides", [False, True])
@pytest.mark.filterwarnings("ignore:.*are copies of training examples")
def test_signal_ends_an_evaluation_within_a_batch_and_changes_no_result(options, decides, tmp_path, monkeypatch):
    def stop(module, inputs):
        if steps and not module.training and len(inputs[0]) > 2:  # A checkpoint passes two synthetic examples.
            evaluated.append(signal.raise_signal(signal.SIGTERM))

    def fit(name, hook=lambda *_: None):
        (model := make_model()).register_forward_pre_hook(hook)
        held_out = {"validation_fraction": 0.992, "patience": 5} if decides else {"test_each_epoch": True}
        usual = {"epochs": 3, "batch_size": 8, "progress": False, "callbacks": Steps(steps.append), "resume": True}
        anabranch.fit(
            model,
            (X, Y) if decides else (X[:32], Y[:32]),
            test=(X, Y),
            out=tmp_path / name,
            **usual,
            **held_out,
            **options,
        )
        return flatten(model).tolist(), [(x["error"], x["loss"]) for x in RunDirectory(tmp_path / name).read_epochs()]

    steps, evaluated = [], []
    monkeypatch.setattr(journal, "MIN_INTERRUPT_SECONDS", 0)
    with pytest.raises(Interrupted):
        fit("stopped", stop)
    assert len(evaluated) == 1
    assert fit("stopped") == fit("whole")


@pytest.fixture
def relay(tmp_path):
    yield (made := RelayCoordinator(tmp_path))
    made.stop()


@pytest.mark.parametrize(
    ("strategy", "uses_loop"),
    [
        ("diloco --every 4 --compress int8", False),
        ("slowmo --every 4", True),
        ("streaming-diloco --every 4 --fragments 2 --delay 2", False),
        ("streaming-diloco --every 4 --fragments 2 --delay 0", False),
        ("streaming-diloco --carry --every 1 --compress fp4", True),
        ("streaming-diloco --carry --every 4 --fragments 1 --delay 3", False),
    ],
)
def test_round_that_a_stop_has_interrupted_is_completed(strategy, uses_loop, relay, tmp_path):
    def run(name, folder, hook=lambda _: None):
        model = make_model()
        site = {"join": relay.address, "min_sites": 2, "out": tmp_path / folder / name}
        if not uses_loop:
            site |= relay.invite_by_file(name) | {"callbacks": Steps(hook), "progress": False, "resume": True}
            anabranch.fit(
                model, (X[:200], Y[:200]), strategy=strategy, batch_size=8, max_steps=16, eval_every=5, **site
            )
            return flatten(model).tolist(), [x["steps"] for x in RunDirectory(site["out"]).read_epochs()]
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with anabranch.spread(model, optimizer, strategy, steps=16, **site, **relay.invite(name)) as replica:
            for x in replica.batches(list(X.split(8))):
                hook(replica.steps + 1)
                optimizer.zero_grad()
                model(x).square().mean().backward()
                optimizer.step()
        return flatten(model).tolist()

    def stop_other(step):
        if step == 8:
            with relay.watch() as hub:
                wait_until(lambda: any(arrival.step == 8 for arrival in hub.job.arrivals.values()))
                time.sleep(0.2)
                signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)
                assert has_stopped.wait(scale_timeout(60))

    def start_first(*arguments):  # The order of the sites decides how a compressed mean is rounded.
        future = start(run, "b", *arguments)
        with relay.watch() as hub:
            wait_until(lambda: hub.job.members)
        return future

    has_stopped = threading.Event()
    other = start_first("whole")
    whole = [run("a", "whole"), other.result(scale_timeout(60))]
    other = start_first("stopped", stop_other)
    with pytest.raises((Interrupted, SystemExit)):
        run("a", "stopped")
    has_stopped.set()
    assert [run("a", "stopped"), other.result(scale_timeout(60))] == whole


def test_hung_site_is_named_and_replaced_but_an_evaluation_is_no_stall(relay, tmp_path, monkeypatch, recwarn):
    def read_state():
        return {site["name"]: site["state"] for site in relay.server.status["sites"]}.get("1")

    def hang(replica):
        if replica.steps == 6:
            replica.model.eval()
            wait_until(lambda: read_state() == "evaluates")
            time.sleep(2.5)
            assert read_state() == "evaluates"
            replica.model.train()
            wait_until(first.done)
            raise Crash

    monkeypatch.setenv(HEARTBEAT_SECONDS, "2")
    first, hung = start(train, relay, 0, out=tmp_path), start(train, relay, 1, before_step=hang)
    wait_until(lambda: read_state() == "stalled" and relay.server.status["checkpoint_age"] is not None)
    assert relay.server.status["round_age"] > 4
    assert 'anabranch_site_stalled{site="1"} 1.0' in render_metrics(relay.server.status)
    assert any("Waiting for the stalled site 1." in str(each.message) for each in recwarn)
    assert torch.equal(train(relay, 1).weights, first.result(scale_timeout(60)).weights)
    assert isinstance(hung.exception(scale_timeout(60)), Crash)


def test_site_that_evaluates_for_longer_than_the_limit_of_a_wait_is_not_dropped(relay, monkeypatch):
    def evaluate(replica):
        if replica.steps == 6:
            replica.model.eval()
            time.sleep(1.5 * limit)
            replica.model.train()

    limit = scale_timeout(4)
    monkeypatch.setenv("ANABRANCH_JOIN_SECONDS", str(limit))
    runs = start(train, relay, 0), start(train, relay, 1, before_step=evaluate)
    assert torch.equal(*(run.result(scale_timeout(60)).weights for run in runs))
