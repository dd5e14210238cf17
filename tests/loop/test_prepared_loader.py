"""`Spread.prepare`: loops with epochs, alone, resumed, and at sites that are threads."""

import copy
import signal
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from site_threads import Coordinator, flatten, make_model, start, wait_until
from time_limits import scale_timeout
from torch import nn
from torch.optim import lr_scheduler, swa_utils
from torch.utils.data import DataLoader, IterableDataset

import anabranch
from anabranch.errors import UsageError
from anabranch.loop.saving import directory
from anabranch.utils.notices import Notice

pytestmark = pytest.mark.slow
ignore_notices = pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
DATA = torch.arange(12.0, dtype=torch.float64)[:, None].expand(-1, 6)
SCHEDULERS = {
    "not passed": partial(lr_scheduler.StepLR, step_size=1, gamma=0.5),
    "per epoch": partial(lr_scheduler.OneCycleLR, max_lr=0.1, total_steps=5),
    "per step": partial(lr_scheduler.CosineAnnealingLR, T_max=30),
    "plateau": partial(lr_scheduler.ReduceLROnPlateau, patience=0, factor=0.5),
}


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


def run_epochs(loader=None, schedule="not passed", hook=lambda _: None, accumulate=1, keep_order=False, **options):
    """Train for five epochs. The result has the examples of each, and the epoch and the rate of each step."""
    model = nn.Sequential(nn.Dropout(0.2), make_model())
    each_step, each_epoch = averages = [swa_utils.AveragedModel(model) for _ in range(2)]
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    scheduler = SCHEDULERS[schedule](optimizer)
    options |= {"averages": averages, "every": 2} | ({} if schedule == "not passed" else {"scheduler": scheduler})
    with anabranch.spread(model, optimizer, "averaging", **options) as replica:
        loader = replica.prepare(DataLoader(DATA, 2, True) if loader is None else loader, keep_order=keep_order)
        replica.seen, replica.rates, replica.skipped = [[] for _ in range(5)], {}, []
        for epoch in range(5):
            for number, x in enumerate(loader, 1):
                replica.seen[epoch] += x[:, 0].int().tolist()
                model(x).square().mean().backward()
                if number % accumulate == 0:
                    replica.rates[replica.steps] = epoch, optimizer.param_groups[0]["lr"]
                    hook(replica)
                    optimizer.step()
                    optimizer.zero_grad()
                    each_step.update_parameters(model)
                    if schedule == "per step":
                        scheduler.step()
            replica.skipped.append(loader.was_skipped)
            each_epoch.update_parameters(model)
            if schedule != "per step":
                scheduler.step(*[1.0] * (schedule == "plateau"))
    replica.weights = flatten(nn.ModuleList([model, *averages]))
    return replica


def stop_at(step):
    return lambda replica: replica.steps == step - 1 and signal.raise_signal(signal.SIGTERM)


def run_pair(loaders, **options):
    coordinator = Coordinator()
    options |= {"join": coordinator.address, "start_sites": 2}
    sites = [start(run_epochs, loader, site=name, **options) for name, loader in zip("ab", loaders, strict=True)]
    return [site.result(scale_timeout(60)) for site in sites]


@pytest.mark.parametrize("schedule", SCHEDULERS)
@pytest.mark.parametrize(("step", "accumulate"), [(2, 1), (14, 1), (18, 1), (8, 2)])
def test_resumed_loop_equals_an_uninterrupted_one(schedule, step, accumulate, tmp_path):
    def run(**options):
        torch.manual_seed(0)
        return run_epochs(schedule=schedule, accumulate=accumulate, steps=30 // accumulate, **options)

    whole = run()
    assert all(sorted(each) == list(range(12)) for each in whole.seen)
    with pytest.raises(SystemExit):
        run(out=tmp_path, hook=stop_at(step))
    resumed, finished = run(out=tmp_path), run(out=tmp_path)
    assert resumed.rates == {number: x for number, x in whole.rates.items() if number >= step}
    assert (sum(resumed.skipped), sum(finished.skipped)) == (step * accumulate // 6, 5)
    assert torch.equal(resumed.weights, whole.weights)
    assert torch.equal(finished.weights, whole.weights)


@pytest.mark.parametrize(("schedule", "accumulate"), [*((name, 1) for name in SCHEDULERS), ("per epoch", 2)])
def test_late_site_has_the_epoch_and_the_rate_of_the_job(schedule, accumulate):
    coordinator, late = Coordinator(), []
    options = {"join": coordinator.address, "schedule": schedule, "accumulate": accumulate}

    def admit(replica):
        if replica.steps == 14 // accumulate:
            late.append(start(run_epochs, DataLoader(DATA, 1, True), site="b", **options))
            with coordinator.watch() as watcher:
                wait_until(lambda: watcher.job and watcher.job.candidates)

    first = run_epochs(site="a", hook=admit, **options)
    second = late[0].result(scale_timeout(60))
    assert second.skipped[:2] == [True, True]
    assert second.rates
    assert second.rates.items() < first.rates.items()
    assert torch.equal(first.weights, second.weights)


@ignore_notices
@pytest.mark.parametrize(
    "make_loader",
    [
        lambda rows: DataLoader(rows, 2, True),
        lambda rows: DataLoader(rows, batch_sampler=torch.arange(len(rows)).view(-1, 2).tolist()),
        lambda rows: DataLoader(Stream(rows), 2),
        lambda rows: list(rows.split(2)),
    ],
    ids=["shuffled", "batch sampler", "stream", "list"],
)
def test_passes_are_as_long_as_the_longest_loader(make_loader):
    small, large = run_pair([make_loader(DATA[:8]), make_loader(DATA)])
    assert small.rates == large.rates
    assert all(sorted(each) == list(range(12)) for each in large.seen)
    assert all(set(each) == set(range(8)) for each in small.seen)
    assert torch.equal(small.weights, large.weights)


def test_steps_per_epoch_cuts_a_stream_into_passes_that_continue():
    replica = run_epochs(DataLoader(Stream(DATA), 1), steps_per_epoch=2, accumulate=2)
    assert replica.seen[:4] == [[0, 1, 2, 3], [4, 5, 6, 7], [8, 9, 10, 11], [0, 1, 2, 3]]


@pytest.mark.parametrize("keep_order", [False, True])
def test_fixed_order_is_kept_only_on_request(keep_order):
    loader = DataLoader(DATA, batch_sampler=torch.arange(12).view(-1, 2).tolist())
    replica = run_epochs(loader, keep_order=keep_order, store=dist.HashStore(), site="a")
    assert (replica.seen == [list(range(12))] * 5) == keep_order


def test_shuffled_stream_of_datasets_has_an_order_for_each_site_and_pass():
    import datasets

    stream = datasets.Dataset.from_dict({"row": range(12)}).to_iterable_dataset().shuffle(seed=0)
    loader = DataLoader(stream, 2, collate_fn=lambda items: DATA[[item["row"] for item in items]])
    passes = [each for name in "ab" for each in run_epochs(loader, store=dist.HashStore(), site=name).seen]
    assert len(set(map(tuple, passes))) == 10
    assert all(sorted(each) == list(range(12)) for each in passes)
    assert stream.epoch == 0


def test_sampler_of_grpo_has_an_order_for_each_site_and_keeps_its_groups():
    from trl.trainer.utils import RepeatSampler

    loaders = {name: DataLoader(DATA, 4, sampler=RepeatSampler(DATA, 2, seed=0)) for name in "ab"}
    a, b = (run_epochs(loader, store=dist.HashStore(), site=name).seen[0] for name, loader in loaders.items())
    assert a[::2] == a[1::2] != b[::2]


def note_start(path, _worker):
    with Path(path).open("a") as file:
        file.write("x")


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("shuffle", [False, True])
def test_persistent_worker_starts_once(shuffle, tmp_path):
    workers = {"num_workers": 1, "persistent_workers": True, "worker_init_fn": partial(note_start, tmp_path / "starts")}
    replica = run_epochs(DataLoader(DATA, 2, shuffle, **workers), store=dist.HashStore(), site="a")
    assert (tmp_path / "starts").read_text() == "x"
    assert len(set(map(tuple, replica.seen))) == 5


def make_step():
    optimizer = torch.optim.SGD((model := make_model()).parameters(), 0.01)

    def step(x):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()

    return model, optimizer, step


@pytest.mark.parametrize("shape", ["evaluated", "new in each epoch", "zipped", "left early"])
def test_other_uses_of_a_loader_count_no_epoch(shape, tmp_path):
    def run(stop=None, **options):
        model, optimizer, step = make_step()
        epochs = []
        with anabranch.spread(model, optimizer, **options) as replica:
            loader, second = (replica.prepare(DataLoader(DATA, size)) for size in (3, 2))
            for epoch in range(4):
                if shape == "new in each epoch":
                    loader = replica.prepare(DataLoader(DATA, 3))
                for x, _ in zip(loader, {"zipped": second, "left early": "abc"}.get(shape, range(9)), strict=False):
                    epochs.append(epoch)
                    stop_at(stop or 0)(replica)
                    step(x)
                if shape == "evaluated":
                    with torch.no_grad():
                        assert len(list(loader)) == len(loader) == 4
        return epochs

    with pytest.raises(SystemExit):
        run(7, out=tmp_path)
    assert run(out=tmp_path) == run()[7:]


def test_loop_with_its_own_checkpoint_may_begin_at_a_later_epoch():
    state = None
    for epochs in (range(2), range(2, 4)):
        model, optimizer, step = make_step()
        with anabranch.spread(model, optimizer) as replica:
            if state:
                replica.load_state_dict(state)
            loader = replica.prepare(DataLoader(DATA, 3))
            for epoch in epochs:
                loader.set_epoch(epoch)
                for x in loader:
                    step(x)
            state = replica.state_dict()
    assert replica.steps == 16


@pytest.mark.parametrize(("method", "message"), [("batches", "replica.prepare"), ("prepare", "raise steps")])
def test_epoch_after_the_end_gets_a_notice(method, message):
    model, optimizer, step = make_step()
    with anabranch.spread(model, optimizer, steps=2) as replica:
        for x in getattr(replica, method)(DATA.split(6)):
            step(x)
        with pytest.warns(Notice, match=message):
            assert not list(getattr(replica, method)(DATA.split(6)))


@ignore_notices
def test_endless_cycle_over_empty_passes_is_an_error():
    model, optimizer, step = make_step()
    with anabranch.spread(model, optimizer, steps=2) as replica:
        loader = replica.prepare([DATA])
        with pytest.raises(UsageError, match="End the loop"):
            [step(x) for _ in iter(int, 1) for x in loader]


def test_checkpoint_of_format_1_resumes(tmp_path):
    with pytest.raises(SystemExit):
        run_epochs(out=tmp_path, schedule="per step", hook=stop_at(14))
    folder = directory.LoopDirectory(tmp_path, "")
    header, content = copy.deepcopy(folder.read(1, 0))
    del content["place"], content["averages"]
    folder.write(1, 0, header | {"format": 1}, content)
    with pytest.warns(Notice, match="is not restored"):
        resumed = run_epochs(out=tmp_path, schedule="per step")
    assert list(resumed.rates.items()) == list(run_epochs(schedule="per step").rates.items())[14:]
