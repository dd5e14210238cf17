"""Loops that skip, fail, lack memory or sleep. Each site is a thread, and they meet at a relay."""

import os
import subprocess
import sys
import threading
import time
from concurrent.futures import wait

import pytest
import random_loops
import torch
from random_loops import BATCH, ROWS, Loop, Script, check_alike, compute_loss, run_job
from site_threads import Crash, RelayCoordinator, flatten, make_model, start, wait_until
from time_limits import scale_timeout
from torch.utils.data import DataLoader

import anabranch
from anabranch.comm.compression import streamed_mean
from anabranch.errors import DivergedError, StorageError, UsageError
from anabranch.loop.saving import autosave, directory
from anabranch.sites import system
from anabranch.sites.protocol import transfer

pytestmark = pytest.mark.slow
ignore_notices = pytest.mark.filterwarnings("ignore::UserWarning")


@pytest.fixture
def relay(tmp_path):
    coordinator = RelayCoordinator(tmp_path)
    yield coordinator
    coordinator.stop()


def train(relay, name, on_batch=lambda *_: None, make_optimizer=torch.optim.AdamW, width=8, **options):
    """Train with exact steps. `on_batch` gets the replica, the model and the batch before each step."""
    model = make_model(width=width)
    optimizer = make_optimizer(model.parameters(), lr=0.01)
    site = {"join": relay.address, **relay.invite(name)} if relay else {}
    options = {"steps": 12, "split_batches": True, **site, **options}
    with anabranch.spread(model, optimizer, "allreduce", **options) as replica:
        replica.first = replica.steps
        for x in replica.batches(DataLoader(ROWS, BATCH)):
            on_batch(replica, model, x)
            optimizer.zero_grad()
            compute_loss(model, x).backward()
            optimizer.step()
    replica.weights = flatten(model)
    return replica


def start_in_turn(relay, east, west):
    first = start(train, relay, "east", **east)
    with relay.watch() as hub:
        wait_until(lambda: hub.job.members)
    return first, start(train, relay, "west", **west)


def get_results(futures):
    return [future.result(scale_timeout(30)) for future in futures]


def read_saved_steps(folder):
    return directory.LoopDirectory(folder, "").read_newest_header().get("steps")


def join_notices(recwarn):
    return " ".join(str(each.message) for each in recwarn)


# Skips.


@ignore_notices
@pytest.mark.core
@pytest.mark.parametrize("seed", range(8))
def test_random_loop_ends_alike_at_all_sites(seed, tmp_path):
    random_loops.check_seed(seed, tmp_path)


@pytest.mark.parametrize(
    "is_checked", [False, pytest.param(True, marks=[pytest.mark.processes, pytest.mark.full_only])]
)
@pytest.mark.parametrize("seed", range(len(random_loops.LOSSES)))
def test_loss_gives_the_weights_of_the_plain_loop(seed, is_checked, tmp_path):
    random_loops.check_loss(seed, tmp_path, is_checked=is_checked)


@ignore_notices
@pytest.mark.parametrize(
    ("loop", "is_as_alone"),
    [
        (Loop(events=[("skip batch", "all", 0), ("skip batch", "all", 3), ("skip last batch", "all", 7)]), True),
        (Loop(events=[("skip update", "all", 2), ("not finite", "all", 4), ("not finite", "all", 5)]), True),
        (Loop(events=[("skip batch", "all", 1), ("crash", "all", 2)], length=9), True),
        (Loop(events=[("skip update", "west", step) for step in (0, 4, 9)], scheduler="one cycle"), False),
        (Loop(events=[("skip update", "east", 1), ("skip update", "west", 5)], accumulate=2, length=6), False),
        (Loop(events=[("crash before update", "all", 3), ("mean", "west", 6)], scheduler="every setting"), False),
    ],
    ids=["batches", "updates", "resume", "update at one site", "with accumulation", "error before an update"],
)
def test_sites_keep_the_result_of_the_plain_loop(loop, is_as_alone, tmp_path):
    scripts = run_job(loop, tmp_path)
    check_alike(scripts)
    loop.events = [each for each in loop.events if is_as_alone and each[0] != "crash"]
    torch.testing.assert_close(flatten(scripts[0].model), flatten(Script(loop, "east").run().model))


@pytest.mark.parametrize("step", [0, 2, 4, 9])
def test_batch_that_one_site_skips_lacks_only_its_examples(step, tmp_path, recwarn):
    east, west = run_job(Loop(events=[("skip batch", "west", step)]), tmp_path)
    check_alike([east, west])
    assert east.means == west.means == [0.5, 0.5]
    plain = Script(Loop(), "east")
    plain.model, plain.scheduler = make_model(), None
    plain.optimizer = random_loops.OPTIMIZERS["adamw"](plain.model.parameters())
    batches = list(ROWS[: 5 * BATCH].split(BATCH)) * 2
    batches[step] = east.batches[step]
    plain.train(batches, 0)
    torch.testing.assert_close(flatten(east.model), flatten(plain.model))
    text = "lacks this site's examples" if step % 5 == 4 else f"Step {step + 1} lacks the examples of the site west"
    assert text in join_notices(recwarn)


def test_ranks_of_one_launcher_average_again_after_a_skipped_update():
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with anabranch.spread(model, optimizer, "allreduce") as replica:
        for index, x in enumerate(ROWS.split(40)):
            optimizer.zero_grad()
            compute_loss(model, x).backward()
            replica.average_gradients()
            replica.average_gradients()
            if index != 1:
                optimizer.step()
    assert replica.steps == 3


@ignore_notices
def test_step_on_a_gradient_that_is_finite_nowhere_is_an_error_that_keeps_the_weights(relay, tmp_path):
    def spoil(replica, _model, x):
        x.mul_(torch.nan if replica.steps == 3 else 1)

    options = {"on_batch": spoil, "start_sites": 2, "out": tmp_path / "out"}
    for name, future in zip(("east", "west"), start_in_turn(relay, options, options), strict=True):
        assert isinstance(future.exception(scale_timeout(30)), DivergedError)
        assert read_saved_steps(tmp_path / "out" / name) == 3


@ignore_notices
def test_mean_before_the_first_site_names_its_loader_does_not_wait_for_the_second(relay):
    def run(name):
        model = make_model()
        options = {"join": relay.address, "start_sites": 2, "split_batches": True, **relay.invite(name)}
        with anabranch.spread(model, torch.optim.SGD(model.parameters()), "allreduce", **options) as replica:
            mean = replica.mean(2.0) if replica.rank == 0 else 2.0
            replica.prepare(DataLoader(ROWS, BATCH))
            return mean

    assert get_results([start(run, "east"), start(run, "west")]) == [2.0, 2.0]


# Optimizers.


@ignore_notices
def test_optimizers_are_compared_by_their_code_and_state_and_not_by_their_name(relay):
    class Renamed(torch.optim.AdamW):
        pass

    def make_amsgrad(parameters, lr):
        return torch.optim.AdamW(parameters, lr, amsgrad=True)

    east, west = start_in_turn(relay, {"start_sites": 2}, {"make_optimizer": make_amsgrad})
    with pytest.raises(UsageError, match="max_exp_avg_sq"):
        west.result(scale_timeout(30))
    assert torch.equal(train(relay, "north", make_optimizer=Renamed).weights, get_results([east])[0].weights)


def test_site_that_drifts_again_is_told_why_and_gets_no_third_transfer(relay, recwarn):
    def drift(replica, model, _x):
        time.sleep(0.05 if replica.size == 1 else 0)
        with torch.no_grad():
            model[0].weight.add_(1)

    def wait_for_west(replica, *_):
        time.sleep(0.1 if replica.size == 1 and not futures[-1].done() else 0)

    options = {"start_sites": 2, "steps": 200}
    futures = start_in_turn(relay, options | {"on_batch": wait_for_west}, options | {"on_batch": drift})
    with pytest.raises(UsageError, match=r"differ from the others' again.*same optimizer and clipping"):
        futures[1].result(scale_timeout(30))
    log = get_results(futures[:1])[0].membership_log
    assert sum("west" in entry.get("dropped", ()) for entry in log) == 2


@ignore_notices
def test_weights_that_drift_slowly_are_refreshed_and_nobody_is_dropped(relay, capsys):
    def drift(_replica, model, _x):
        with torch.no_grad():
            model[0].weight.mul_(1 + 5e-5)

    options = {"start_sites": 2, "steps": 100}
    east, west = get_results(start_in_turn(relay, options, options | {"on_batch": drift}))
    assert not any(entry.get("dropped") for entry in east.membership_log)
    assert torch.equal(east.weights, west.weights)
    assert "weights drift apart" in "".join(capsys.readouterr())


# Saving.


@ignore_notices
@pytest.mark.parametrize("error", [Crash, KeyboardInterrupt, SystemExit])
def test_loop_is_saved_after_an_error_and_resumes_to_the_same_weights(error, tmp_path):
    def fail(replica, *_):
        if replica.steps == 5:
            raise error

    with pytest.raises(error):
        train(None, "", fail, out=tmp_path)
    resumed = train(None, "", out=tmp_path)
    assert resumed.first == 5
    assert torch.equal(resumed.weights, train(None, "").weights)


@ignore_notices
@pytest.mark.parametrize("fault", ["update", "weights"])
def test_state_that_is_half_updated_or_not_finite_is_not_saved(fault, tmp_path):
    class Failing(torch.optim.SGD):
        def step(self):
            if fault == "update" and steps[-1] == 5:
                raise Crash

    def watch(replica, model, _x):
        steps.append(replica.steps)
        if fault == "weights" and replica.steps == 5:
            model[0].bias.data.fill_(torch.nan)
            raise Crash

    steps = []
    with pytest.raises(Crash):
        train(None, "", watch, Failing, out=tmp_path)
    assert read_saved_steps(tmp_path) is None


@ignore_notices
def test_ctrl_c_in_the_wait_for_a_round_saves_the_step_before_it(relay, tmp_path, monkeypatch):
    waiting, real_wait = [], system.System.wait

    def interrupt(self, *arguments):
        if waiting == [threading.current_thread()]:
            waiting.clear()
            raise KeyboardInterrupt
        real_wait(self, *arguments)

    monkeypatch.setattr(system.System, "wait", interrupt)
    with pytest.raises(KeyboardInterrupt):
        train(relay, "east", lambda x, *_: x.steps == 4 and waiting.append(threading.current_thread()), out=tmp_path)
    assert read_saved_steps(tmp_path / "east") == 4
    resumed = train(relay, "east", out=tmp_path)
    assert resumed.first == 4
    assert torch.equal(resumed.weights, train(None, "").weights)


@pytest.mark.processes
@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize("last_line", ["", "raise ValueError"])
def test_loop_without_finish_is_saved_at_exit(last_line, tmp_path):
    (tmp_path / "loop.py").write_text(
        "import anabranch, torch\n"
        "model = torch.nn.Linear(2, 1)\n"
        "optimizer = torch.optim.SGD(model.parameters())\n"
        "replica = anabranch.spread(model, optimizer, out='out')\n"
        "for x in torch.ones(3, 2):\n"
        "    model(x).backward()\n"
        f"    optimizer.step()\n{last_line}"
    )
    command = [sys.executable, "loop.py"]
    result = subprocess.run(command, cwd=tmp_path, env=dict(os.environ), capture_output=True, text=True, check=False)
    assert read_saved_steps(tmp_path / "out") == 3
    assert ("without finish()" in result.stderr) == (not last_line)


def test_site_trains_on_while_its_disk_is_full(relay, tmp_path, monkeypatch, recwarn):
    def fill(*_):
        raise StorageError("No space left on the device.")

    def watch(replica, *_):
        monkeypatch.setattr(directory, "write_tensors", fill if replica.steps < 5 else write)

    write = directory.write_tensors
    monkeypatch.setattr(autosave, "SAVE_SECONDS", 0)
    monkeypatch.setattr(autosave, "_TRAINING_PER_PAUSE", 0)
    train(relay, "east", watch, out=tmp_path / "out")
    assert "No space left" in join_notices(recwarn)
    assert read_saved_steps(tmp_path / "out/east") == 12


# Memory.


def test_member_without_the_memory_for_a_copy_trains_on_and_serves_the_newcomer_later(relay, monkeypatch, recwarn):
    def fail_once(_):
        monkeypatch.setattr(transfer, "_copy_to_host", copy)
        torch.empty(1 << 60, dtype=torch.uint8)

    def watch(replica, *_):
        has_begun.set()
        time.sleep(0.1 if replica.size == 1 else 0)

    copy, has_begun = transfer._copy_to_host, threading.Event()
    monkeypatch.setattr(transfer, "_copy_to_host", fail_once)
    east = start(train, relay, "east", watch, steps=scale_steps())
    wait_until(has_begun.is_set)
    time.sleep(0.2)
    west = train(relay, "west", steps=scale_steps())
    assert torch.equal(west.weights, get_results([east])[0].weights)
    assert "lacks the memory to copy its state" in join_notices(recwarn)


def scale_steps():
    return round(scale_timeout(80))


def test_lack_of_memory_in_an_exchange_is_raised_as_itself_after_saving(relay, tmp_path, monkeypatch, recwarn):
    def weigh(x, *rest):
        return torch.empty(1 << 60, dtype=torch.uint8) if x.data_ptr() in failing else real_weigh(x, *rest)

    def watch(replica, *_):
        if replica.steps == 3:
            failing.append(replica._runners[0]._loop.gradients.gather().data_ptr())

    failing, real_weigh = [], streamed_mean.weigh
    monkeypatch.setattr(streamed_mean, "weigh", weigh)
    monkeypatch.setattr("anabranch.loop.site.exact.can_send_early", lambda *_: False)
    east, west = start_in_turn(relay, {"start_sites": 2}, {"on_batch": watch, "out": tmp_path / "out"})
    with pytest.raises(RuntimeError, match="memory"):
        west.result(scale_timeout(30))
    assert read_saved_steps(tmp_path / "out/west") == 3
    assert get_results([east])[0].steps == 12
    assert "no data passed" not in join_notices(recwarn)


def test_site_keeps_its_largest_share_and_survives_its_partner(relay, recwarn):
    def fail(replica, _model, x):
        sizes["east"].append(len(x))
        if replica.steps == 6:
            raise Crash

    sizes = {"east": [], "west": []}
    small = {"on_batch": lambda _replica, _model, x: sizes["west"].append(len(x)), "max_share": 0.25}
    futures = start_in_turn(relay, {"on_batch": fail, "start_sites": 2}, small)
    wait(futures, scale_timeout(30))
    assert futures[1].result(0).steps == 12
    assert [sum(pair) for pair in zip(*sizes.values(), strict=False)] == [BATCH] * 7
    assert max(sizes["west"]) == 3
    assert "only 25% of each batch" in join_notices(recwarn)


@pytest.mark.parametrize("options", [{"max_share": 8}, {"max_share": "half"}, {"max_share": 1, "split_batches": False}])
def test_invalid_max_share_is_refused(options):
    with pytest.raises(UsageError, match="max_share"):
        train(None, "", **options)


# Sleep.


def test_wait_leaves_out_the_time_for_which_its_process_slept():
    times = iter([0.0, 0.5, 3600.5, 3601.0])
    clock = system.WaitClock(type("Clock", (), {"now": lambda _: next(times)})())
    assert [clock.read() for _ in range(3)] == [0.5, 2.5, 3.0]


@ignore_notices
@pytest.mark.parametrize("is_granted", [True, False])
def test_site_keeps_its_machine_awake_while_it_trains_if_the_system_allows_it(is_granted, relay, monkeypatch, caplog):
    def count_locks():
        return sum(thread.name == "anabranch wake lock" for thread in set(threading.enumerate()) - earlier)

    def watch(*_):
        time.sleep(0.02)
        counts.append(count_locks())

    earlier, counts = set(threading.enumerate()), []
    monkeypatch.setenv("WAKEPY_FAKE_SUCCESS" if is_granted else "WAKEPY_FORCE_FAILURE", "1")
    with caplog.at_level("INFO"):
        train(relay, "east", watch)
    assert counts[-1] == is_granted
    wait_until(lambda: not count_locks())
    assert not [record for record in caplog.records if record.name.startswith("wakepy")]
