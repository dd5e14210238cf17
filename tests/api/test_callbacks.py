"""User-defined callbacks in `fit`, and status lines in `logging`."""

import json
import logging
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

import anabranch
from anabranch import Callback
from anabranch.errors import UsageError
from anabranch.simulation.cluster import Failure, load_cluster
from anabranch.strategies import Hosting
from anabranch.utils.notices import Notice

OPTIONS = {"epochs": 2, "batch_size": 4, "threads": 1, "progress": False}
X = np.random.default_rng(0).random((160, 6), dtype=np.float32)
DATA = X, (X[:, 0] > 0.5).astype(int)


class Log(Callback):
    def __init__(self):
        self.events, self.tasks, self.epochs = [], [], []

    def on_task_begin(self, task):
        self.events.append("begin")
        self.tasks.append(task)

    def on_step(self, task, step):
        self.events.append("step")

    def on_epoch(self, epoch):
        self.events.append("epoch")
        self.epochs.append(epoch)

    def on_traffic(self, task, traffic):
        self.events.append("traffic")

    def on_task_end(self, task):
        self.events.append("end")

    def on_train_end(self):
        self.events.append("close")


class StopAfter(Callback):
    def __init__(self, epochs):
        self.epochs = epochs

    def on_epoch(self, epoch):
        return epoch.number == self.epochs


@pytest.mark.parametrize("workers", [1, 3, 16])
@pytest.mark.slow
def test_callback_hooks_are_called_once_per_event_in_order(workers):
    log = Log()
    result = anabranch.fit("mlp:6-4-2", DATA, workers=workers, callbacks=[log], **OPTIONS)
    steps = log.tasks[0].steps_per_epoch
    assert log.events == ["begin", *(["step"] * steps + ["epoch"]) * 2, "end", "close"]
    assert [epoch.last for epoch in log.epochs] == [False, True]
    assert [len(epoch.workers) for epoch in log.epochs] == [workers] * 2
    assert tuple(log.epochs) == result.epochs


def test_callbacks_are_called_for_each_dbn_layer_and_for_fine_tuning():
    log = Log()
    anabranch.fit("dbn:6-5-4", DATA, finetune_epochs=1, callbacks=log, **OPTIONS)
    assert [task.name for task in log.tasks] == ["layer 1 (6-5)", "layer 2 (5-4)", "fine-tuning"]
    assert (log.events.count("end"), log.events.count("close")) == (3, 1)


def test_asynchronous_strategies_report_communication_statistics_to_callbacks():
    log = Log()
    anabranch.fit("mlp:6-4-2", DATA, workers=3, strategy="downpour", callbacks=[log], **OPTIONS)
    assert log.events[-3:] == ["traffic", "end", "close"]


def test_callback_can_stop_all_workers_early_by_returning_true():
    log, numbers = Log(), []
    options = OPTIONS | {"epochs": 9, "on_epoch": lambda epoch: numbers.append(epoch.number)}
    result = anabranch.fit("mlp:6-4-2", DATA, workers=3, callbacks=[StopAfter(2), log], **options)
    assert len(result.epochs) == 2
    assert numbers == [1, 2]
    assert [epoch.last for epoch in log.epochs] == [False, True]


def test_metrics_added_by_a_callback_are_saved_in_the_step_log(tmp_path):
    model = nn.Linear(6, 2)

    class WeightNorm(Callback):
        def evaluate(self, epoch):
            return replace(epoch, metrics={"norm": float(model.weight.detach().norm())})

    result = anabranch.fit(model, DATA, workers=3, strategy="gossip", callbacks=[WeightNorm()], out=tmp_path, **OPTIONS)
    lines = [json.loads(line) for line in (tmp_path / "steps.jsonl").read_text().splitlines()]
    recorded = [line["metrics"] for line in lines if line["kind"] == "epoch"]
    assert recorded == [epoch.metrics for epoch in result.epochs]
    assert recorded[-1]["norm"] == pytest.approx(float(model.weight.detach().norm()), rel=1e-6)


@pytest.mark.slow
def test_callbacks_do_not_change_the_result():
    plain, observed = (anabranch.fit("mlp:6-4-2", DATA, workers=3, callbacks=x, **OPTIONS) for x in (None, [Log()]))
    assert all(map(torch.equal, plain.model.parameters(), observed.model.parameters()))


def test_on_train_end_is_called_when_a_callback_raises():
    class Failing(Callback):
        def on_epoch(self, epoch):
            raise KeyError("mine")

    log = Log()
    with pytest.raises(KeyError, match="mine"):
        anabranch.fit("mlp:6-4-2", DATA, callbacks=[Failing(), log], **OPTIONS)
    assert log.events[-2:] == ["step", "close"]


@pytest.mark.parametrize("callbacks", [[print], print, [Log], Log, "progress"])
def test_callbacks_that_are_not_callback_instances_are_rejected(callbacks):
    with pytest.raises(UsageError, match=r"not an instance of anabranch\.Callback"):
        anabranch.fit("mlp:6-4-2", DATA, callbacks=callbacks, **OPTIONS)


def test_callback_whose_evaluate_method_returns_none_raises_usage_error():
    class Forgetful(Callback):
        def evaluate(self, epoch):
            pass

    with pytest.raises(UsageError, match=r"Forgetful\.evaluate returned None"):
        anabranch.fit("mlp:6-4-2", DATA, callbacks=[Forgetful()], **OPTIONS)


@pytest.mark.parametrize(
    ("progress", "level", "printed", "logged"),
    [(True, logging.INFO, 1, 0), (False, logging.INFO, 0, 1), (False, logging.WARNING, 0, 0)],
)
def test_status_line_is_never_both_printed_and_logged(progress, level, printed, logged, caplog, capsys):
    caplog.set_level(level, "anabranch")
    caplog.handler.setLevel(logging.NOTSET)
    anabranch.fit("mlp:6-4-2", DATA, workers=3, **OPTIONS | {"progress": progress})
    assert capsys.readouterr().out.count("3 workers, simulated backend") == printed
    assert caplog.text.count("3 workers, simulated backend") == logged


@pytest.mark.slow
def test_nested_fit_call_does_not_inherit_the_progress_option(capsys):
    def inner(epoch):
        anabranch.fit("mlp:6-4-2", DATA, workers=3, **OPTIONS)

    anabranch.fit("mlp:6-4-2", DATA, workers=2, on_epoch=inner, **OPTIONS | {"progress": True})
    printed = capsys.readouterr().out
    assert "2 workers" in printed
    assert "3 workers" not in printed


def test_progress_option_prints_status_lines_even_if_logging_is_disabled(capsys):
    logging.disable(logging.CRITICAL)
    try:
        anabranch.fit("mlp:6-4-2", DATA, workers=3, **OPTIONS | {"progress": True})
    finally:
        logging.disable(logging.NOTSET)
    assert "3 workers, simulated backend" in capsys.readouterr().out


def test_callback_metrics_are_converted_to_json_numbers(tmp_path):
    class Measure(Callback):
        def evaluate(self, epoch):
            return replace(epoch, metrics={"a": torch.tensor(1.0), "b": np.float32(2), "c": float("nan")})

    result = anabranch.fit("mlp:6-4-2", DATA, callbacks=[Measure()], out=tmp_path, **OPTIONS)
    assert json.dumps(result.epochs[-1].metrics) == '{"a": 1.0, "b": 2.0, "c": null}'


@pytest.mark.slow
def test_on_train_end_is_called_once_after_leader_failover():
    options = OPTIONS | {
        "epochs": 4,
        "workers": 2,
        "strategy": anabranch.Downpour(hosting=Hosting("ranks", 2, copies=2)),
    }
    cluster, log = load_cluster("ethernet-25g"), Log()
    halfway = anabranch.fit("mlp:6-4-2", DATA, cluster=cluster, **options).virtual_seconds / 2
    failing = replace(cluster, failures=(Failure("die", rank=0, at=halfway),))
    anabranch.fit("mlp:6-4-2", DATA, cluster=failing, callbacks=[log], **options)
    assert log.events.count("begin") == 2
    assert log.events.index("close") == len(log.events) - 1


@pytest.mark.parametrize(
    ("name", "closest"),
    [("on_epoch_end", "on_epoch"), ("on_stpe", "on_step"), ("on_train_begin", "on_task_begin")],
)
def test_method_with_an_unknown_hook_name_gets_a_notice(name, closest):
    inherited = type("Mine", (type("Base", (Log,), {name: lambda *_: None}),), {})
    with pytest.warns(Notice, match=rf"Mine\.{name} is not a hook .* Did you mean {closest}\?") as caught:
        anabranch.fit("mlp:6-4-2", DATA, workers=3, callbacks=inherited(), **OPTIONS)
    assert sum("not a hook" in str(warning.message) for warning in caught) == 1


@pytest.mark.filterwarnings("error")
def test_hooks_and_attributes_that_start_with_on_get_no_notice():
    class Mine(Log):
        on_gpu = False
        on_time = property(lambda _: 1 / 0)

    anabranch.fit("mlp:6-4-2", DATA, callbacks=(callback := Mine()), **OPTIONS)
    assert len(callback.epochs) == 2
