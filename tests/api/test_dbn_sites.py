"""Jobs with several phases, and criteria by which the sites stop together. Each site is a thread."""

import threading

import pytest
import torch
from site_threads import Crash, RelayCoordinator, flatten, start, wait_until
from sklearn.datasets import load_digits
from time_limits import scale_timeout

import anabranch
from anabranch.job.exact_steps import ExactSteps

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

X, Y = load_digits(return_X_y=True)
DATA = X[:500] / 16, Y[:500]
DBN = {"epochs": 4, "finetune_epochs": 4, "batch_size": 25, "progress": False}


@pytest.fixture
def relay(tmp_path):
    coordinator = RelayCoordinator(tmp_path)
    yield coordinator
    coordinator.stop()


def start_site(relay, name, model="dbn:64-20-12", data=DATA, **options):
    return start(anabranch.fit, model, data, join=relay.address, **relay.invite_by_file(name), **options)


def finish(sites):
    results = [site.result(scale_timeout(100)) for site in sites]
    assert len({result.summary["weights_sha256"] for result in results}) == 1
    return results


class At(anabranch.Callback):
    """Calls `action` once, after an `epoch` of the task whose name begins with `task`, or at its end."""

    def __init__(self, task, epoch, action):
        self.moment, self.actions = (task, epoch), [action]

    def on_epoch(self, epoch):
        self.on_task_end(epoch.task, epoch.number)

    def on_task_end(self, task, number=None):
        if task.startswith(self.moment[0]) and number == self.moment[1] and self.actions:
            self.actions.pop()()


def crash():
    raise Crash


@pytest.mark.parametrize(
    ("flags", "options"),
    [
        ("", {}),
        ("--pretraining denoising --every 3", {}),
        ("", {"persistent": True, "centred": True, "bias_start": "data"}),
        ("--stop convergence --tolerance 0.1", {"epochs": 30}),
        ("--finetune-stop convergence --finetune-tolerance 0.1", {"finetune_epochs": 30}),
    ],
)
def test_two_sites_give_the_weights_of_two_simulated_workers(relay, flags, options):
    options = DBN | options | {"strategy": f"averaging --finetune-batch-size 25 {flags}", "dtype": "float64"}
    expected = anabranch.fit("dbn:64-20-12", DATA, workers=2, backend="simulated", **options)
    for result in finish([start_site(relay, f"{n}/2", min_sites=2, **options) for n in range(2)]):
        torch.testing.assert_close(flatten(result.model), flatten(expected.model), rtol=0, atol=1e-9)
        assert all(task["epochs"] < 30 for task in result.summary["tasks"])


@pytest.mark.parametrize(
    ("strategy", "task", "epoch"),
    [("auto", "layer 2", 2), ("auto", "layer 1", None), ("streaming-diloco --every 6", "layer 2", None)],
)
def test_job_survives_the_loss_of_a_site_and_of_the_coordinator(relay, tmp_path, strategy, task, epoch):
    options = DBN | {"strategy": strategy, "min_sites": 2}
    stayer = start_site(relay, "a", **options)
    with pytest.raises(Crash):
        finish([start_site(relay, "b", out=tmp_path / "b", callbacks=[At(task, epoch, crash)], **options)])
    relay.stop()
    relay.start()
    finish([stayer, start_site(relay, "b", out=tmp_path / "b", resume=True, **options)])


def test_sites_that_were_lost_in_different_phases_continue_from_the_later(relay, tmp_path):
    options = DBN | {"start_sites": 2}
    ends = {"a": At("layer 1", 3, crash), "b": At("fine-tuning", 2, crash)}
    sites = [start_site(relay, name, out=tmp_path / name, callbacks=[end], **options) for name, end in ends.items()]
    assert all(isinstance(site.exception(scale_timeout(100)), Crash) for site in sites)
    first, _ = finish([start_site(relay, n, out=tmp_path / n, resume=True, min_sites=2, **options) for n in "ab"])
    assert "layer 1 (64-20)" not in [task["task"] for task in first.summary["tasks"]]


@pytest.mark.parametrize("task", ["layer 2", "fine-tuning"])
def test_newcomer_with_other_data_receives_the_finished_layers(relay, task):
    is_there = threading.Event()

    def await_newcomer():
        is_there.set()
        wait_until(lambda: any("admitted" in site["state"] for site in relay.server.status["sites"]))

    stops = {"strategy": "auto --stop convergence --finetune-stop convergence", "epochs": 8, "finetune_epochs": 8}
    member = start_site(relay, "a", callbacks=[At(task, 1, await_newcomer)], **DBN | stops)
    assert is_there.wait(scale_timeout(60))
    _, newcomer = finish([member, start_site(relay, "b", "dbn", (X[500:800] / 16, Y[500:800]), progress=False)])
    assert newcomer.summary["tasks"][0]["task"].startswith(task)


@pytest.mark.parametrize("strategy", ["auto", "diloco --every 4"])
def test_patience_stops_sites_with_different_data_together(relay, strategy):
    options = {"strategy": strategy, "patience": 2, "epochs": 200, "min_sites": 2, "progress": False}
    parts = {"a": DATA, "b": (X[500:800] / 16, Y[800:1100])}  # The second site's labels are noise.
    first, second = finish([start_site(relay, name, "mlp:64-20-10", data, **options) for name, data in parts.items()])
    assert [epoch.error for epoch in first.epochs] == [epoch.error for epoch in second.epochs]
    assert len(first.epochs) < 200


def test_default_job_takes_exact_steps_only_in_fine_tuning(relay, monkeypatch):
    def note_step(self):
        tasks.add(self._task.name)
        end(self)

    tasks, end = set(), ExactSteps.end
    monkeypatch.setattr(ExactSteps, "end", note_step)
    first = start_site(relay, "a", start_sites=2, **DBN)
    with relay.watch() as hub:
        wait_until(lambda: hub.job.members)
    finish([first, start_site(relay, "b", "dbn", progress=False)])
    assert {name.split()[0] for name in tasks} == {"fine-tuning"}
