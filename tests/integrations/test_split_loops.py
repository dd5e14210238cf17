"""Split batches in users' loops: the kinds of loader, and sites that are threads."""

import random
import time
from itertools import accumulate, pairwise

import numpy as np
import pytest
import site_clock
import torch
import torch.distributed as dist
from own_scripts import Model, make_rows
from site_threads import Coordinator, flatten, make_model, start, wait_until
from time_limits import scale_timeout
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, WeightedRandomSampler

import anabranch
from anabranch.errors import UsageError
from anabranch.feed.part_loader import JobOrder, PartLoader
from anabranch.feed.recipe import propose_recipe
from anabranch.feed.source import ExampleSource
from anabranch.sites import SiteProcesses
from anabranch.strategies.runtime.batch_share import BatchShare

pytestmark = pytest.mark.slow
ignore_notices = pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
ROWS = list(range(30))
FEATURES = torch.randn(200, 8, dtype=torch.float64, generator=torch.Generator().manual_seed(0))


class Stream(IterableDataset):
    def __iter__(self):
        return iter(random.sample(ROWS, len(ROWS)))


class EvenAndOdd:
    """A batch sampler that shuffles with Python's generator, and whose batches must not be mixed."""

    batch_size = 4

    def __len__(self):
        return 8

    def __iter__(self):
        return iter(random.sample([ROWS[odd::2][x : x + 4] for odd in (0, 1) for x in range(0, 15, 4)], 8))


class BatchSamplerShard:
    """A batch sampler with the name of one of Accelerate's, as ms-swift has."""

    batch_size = 2
    order = 0

    def set_epoch(self, epoch):
        self.order = epoch

    def __len__(self):
        return 15

    def __iter__(self):
        return iter(torch.randperm(30, generator=torch.Generator().manual_seed(self.order)).view(15, 2).tolist())


class OwnLoader(DataLoader):
    def __iter__(self):
        yield from super().__iter__()


class OwnLoaderWithEpochs(OwnLoader):
    def set_epoch(self, epoch):
        self.dataset[:] = random.Random(epoch).sample(ROWS, 30)


LOADERS = {
    "shuffled": lambda: DataLoader(ROWS, 4, shuffle=True),
    "sequential": lambda: DataLoader(ROWS, 4),
    "drop last": lambda: DataLoader(ROWS, 4, shuffle=True, drop_last=True),
    "workers": lambda: DataLoader(ROWS, 4, shuffle=True, num_workers=1, persistent_workers=True),
    "weighted": lambda: DataLoader(ROWS, 4, sampler=WeightedRandomSampler([1.0] * 30, 30, replacement=False)),
    "distributed": lambda: DataLoader(ROWS, 4, sampler=DistributedSampler(ROWS, 2, 1, seed=random.randrange(99))),
    "batch sampler": lambda: DataLoader(ROWS, batch_sampler=EvenAndOdd()),
    "stream": lambda: DataLoader(Stream(), 4),
    "collated": lambda: list(torch.tensor(ROWS).split(2)),
    "own epochs": lambda: OwnLoaderWithEpochs(list(ROWS), 2),
    "own sampler": lambda: OwnLoader(ROWS, batch_sampler=BatchSamplerShard()),
    "own generator": lambda: OwnLoader(ROWS, 2, True, generator=torch.Generator().manual_seed(random.randrange(99))),
    "foreign shard": lambda: DataLoader(ROWS, batch_sampler=BatchSamplerShard()),
}


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("kind", LOADERS)
def test_parts_of_changing_shares_make_up_each_batch_and_an_epoch_is_one_pass(kind):
    source = ExampleSource(LOADERS[kind]())
    recipe = propose_recipe(source, 1, 3 if source.microbatch == 4 else 5)

    def open_loader(share, rank=0, size=1):
        return PartLoader(JobOrder(ExampleSource(LOADERS[kind]()), recipe), share, SiteProcesses(rank, size), 0)

    whole, *shares = (BatchShare(recipe.batch, 4) for _ in range(4))
    alone = open_loader(whole)
    loaders = [*map(open_loader, shares[:2]), open_loader(shares[2], 0, 2), open_loader(shares[2], 1, 2)]
    seen = {}
    for step in (0, 1, 2, 3, 7, 8, 4, 5):
        counts = [1, 1, recipe.batch - 2] if step < 2 else [recipe.batch - 3, 2, 1]
        for number, ends in enumerate(pairwise(accumulate(counts, initial=0))):
            shares[number].positions, shares[number].place = range(*ends), (number, 3)
        seen[step] = sorted(x for part in alone.read(0, step).microbatches for x in part.inputs.tolist())
        parts = [loader.read(0, step).microbatches for loader in loaders]
        batches = [part.inputs for each in parts for part in each if part.weight]
        assert sorted(torch.cat(batches).tolist()) == seen[step]
        assert max(map(len, batches)) <= 4
        assert kind != "batch sampler" or all(len((x % 2).unique()) == 1 for x in batches)
        assert len(parts[2]) == len(parts[3]) == pytest.approx(sum(x.weight for x in parts[2] + parts[3]) / 2)
    for first in (0, 3):
        epoch = [x for step in range(first, first + 3) for x in seen[step]]
        assert len(epoch) == len(set(epoch)) == (28 if kind == "drop last" else 30)
    assert (seen[0] == seen[3]) == (kind in ("sequential", "collated"))
    for loader in (alone, *loaders):
        loader.close()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_data_are_compared_in_a_worker_and_despite_their_augmentation():
    class Noisy(list):
        def __getitem__(self, index):
            read_here.append(index)
            return super().__getitem__(index) + torch.rand(2) + random.random()

    def hash_data(rows, workers):
        options = {"num_workers": workers, "multiprocessing_context": "fork"} if workers else {}
        source = ExampleSource(DataLoader(Noisy(rows), 4, shuffle=True, **options))
        return JobOrder(source, propose_recipe(source, 1, 1)).hash_data()

    read_here = []
    in_worker = hash_data(ROWS, 1)
    assert not read_here
    assert in_worker == hash_data(ROWS, 0) != hash_data(ROWS[::-1], 0)


@pytest.mark.parametrize(
    ("arrange", "is_reshuffled"),
    [
        (lambda: random.sample(ROWS, 30), True),
        (lambda: np.random.permutation(30).tolist(), True),
        (lambda: torch.randperm(30).tolist(), True),
        (lambda: random.Random(1).sample(ROWS, 30), False),
        (lambda: ROWS[::-1], False),
    ],
)
def test_own_sampler_is_reshuffled_if_it_draws_from_a_global_generator(arrange, is_reshuffled):
    class Sampler:
        def __iter__(self):
            return iter(arrange())

        def __len__(self):
            return 30

    source = ExampleSource(DataLoader(ROWS, 4, sampler=Sampler()))
    order = JobOrder(source, propose_recipe(source, 1, 1))
    order.seek(0, 0)
    assert order.is_reshuffled == is_reshuffled


def test_groups_stay_whole():
    source = ExampleSource(DataLoader([row for row in ROWS for _ in range(4)], 12))
    share = BatchShare(3, 3)
    share.positions, share.place = range(1, 3), (1, 2)
    order = JobOrder(source, propose_recipe(source, 1, 1, group=4))
    [part] = PartLoader(order, share, SiteProcesses(), 0).read(0, 1).microbatches
    assert part.inputs.tolist() == [4] * 4 + [5] * 4


def train(loader=None, hook=lambda *_: None, epochs=4, kind=torch.optim.AdamW, model=None, **options):
    """Train with epochs. The result has the examples and the rate of each step."""
    model = model or make_model()
    optimizer = kind(model.parameters(), 0.01, weight_decay=0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    options = {"strategy": "averaging --every 2", "split_batches": True, "scheduler": scheduler} | options
    with anabranch.spread(model, optimizer, **options) as replica:
        replica.seen, replica.rates, replica.factors = {}, {}, {}
        order = torch.Generator().manual_seed(0)
        loader = replica.prepare(DataLoader(ROWS, 8, True, generator=order) if loader is None else loader)
        for _ in range(epochs):
            for rows in loader:
                hook(replica, rows)
                replica.seen[replica.steps] = rows.tolist()
                replica.rates[replica.steps] = optimizer.param_groups[0]["lr"]
                replica.factors[replica.steps] = replica.rate_factor
                optimizer.zero_grad()
                nn.functional.mse_loss(model(FEATURES[rows, :6]), FEATURES[rows, 6:]).backward()
                optimizer.step()
                scheduler.step()
    replica.weights, replica.optimizer = flatten(model), optimizer
    return replica


def train_together(*sites, **options):
    coordinator = Coordinator()
    options |= {"join": coordinator.address, "start_sites": len(sites)}
    running = [start(train, site=str(number), **options | site) for number, site in enumerate(sites)]
    return [each.result(scale_timeout(60)) for each in running]


def assert_same_job(sites, alone):
    for step, rows in alone.seen.items():
        assert sorted(row for site in sites for row in site.seen.get(step, ())) == sorted(rows), step
    for site in sites:
        assert site.steps == alone.steps
        assert site.rates.items() <= alone.rates.items()
        assert torch.equal(site.weights, sites[0].weights)


@pytest.mark.core
def test_slow_site_of_three_gets_the_smallest_share(capsys, monkeypatch):
    def make_site(seconds):
        return {"hook": lambda _, rows: site_clock.spend(seconds * len(rows))}

    site_clock.install(monkeypatch)
    sites = train_together(make_site(0.02), make_site(0.02), make_site(0.1))
    assert_same_job(sites, train())
    assert sites[2].batch_share == 1 / 8
    output = " ".join("".join(capsys.readouterr()).split())
    assert "Shares of the examples" in output
    assert "other examples" not in output


@ignore_notices
@pytest.mark.parametrize("strategy", ["averaging --every 5", "auto --delay 1"])
@pytest.mark.parametrize("kind", ["shuffled", "stream"])
def test_newcomer_takes_its_part_from_its_first_round(kind, strategy):
    """These are local steps. In exact ones, the loop also sees spare examples: see `test_exact_sites.py`."""
    coordinator = Coordinator()
    options = {"join": coordinator.address, "strategy": strategy, "epochs": 12}
    steps = []

    def wait_for_newcomer(replica, _):
        steps.append(replica.steps)
        time.sleep(scale_timeout(0.1) if replica.size == 1 and replica.steps > 10 else 0)

    alone = train(LOADERS[kind](), epochs=12)
    first = start(train, LOADERS[kind](), wait_for_newcomer, site="a", **options)
    wait_until(lambda: len(steps) > 10 or first.done())
    second = train(LOADERS[kind](), site="b", **options)
    assert second.seen
    assert_same_job([first.result(scale_timeout(60)), second], alone)


@ignore_notices
def test_site_for_which_the_batch_is_too_small_ends_with_the_others():
    sites = train_together(*({"loader": DataLoader(ROWS[:6], 2)} for _ in range(3)), epochs=3)
    assert sorted(len(site.seen) for site in sites) == [0, 9, 9]
    assert_same_job(sites, train(DataLoader(ROWS[:6], 2), epochs=3))


def test_factor_raises_the_rate_only_within_the_step_and_keeps_the_decay():
    class PagedAdamW8bit(torch.optim.Optimizer):
        def __init__(self, parameters, lr, weight_decay):
            super().__init__(parameters, {"lr": lr, "weight_decay": weight_decay})
            self.used = []

        def step(self):
            [group] = self.param_groups
            self.used.append((group["lr"], group["lr"] * group["weight_decay"]))
            for parameter in group["params"]:
                parameter.data -= group["lr"] * parameter.grad.sign()

    site, _ = train_together({}, {}, kind=PagedAdamW8bit)
    assert max(site.factors.values()) > 1.1
    for step, used in enumerate(site.optimizer.used):
        assert used == pytest.approx((0.01 * 0.99**step * site.factors[step], 0.001 * 0.99**step))
    assert site.optimizer.state_dict()["param_groups"][0]["weight_decay"] == 0.1


def test_sites_with_other_data_say_so_and_reach_all_of_their_own(capsys):
    data = [list(range(8)), list(range(100, 108))]
    sites = train_together(*({"loader": DataLoader(rows, 4)} for rows in data), epochs=2)
    assert [sorted(row for rows in site.seen.values() for row in rows) for site in sites] == data
    assert " ".join("".join(capsys.readouterr()).split()).count("other examples than the first") == 1


@pytest.mark.parametrize(("choice", "rows", "count"), [(None, ROWS, 2), (None, ROWS[1:], 0), (False, ROWS, 0)])
def test_sites_with_equally_much_data_learn_of_the_option_once(choice, rows, count, capsys):
    train_together({}, {"loader": DataLoader(rows, 8, True)}, split_batches=choice, hook=lambda *_: time.sleep(0.05))
    assert "".join(capsys.readouterr()).count("split_batches=True") == count


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"loader": DataLoader([], 4)}, "no batches"),
        ({"split_batches": "yes"}, "True or False"),
        ({"examples_per_step": 8}, "not by examples_per_step"),
    ],
)
def test_batches_that_cannot_be_divided_are_refused_before_training(options, message):
    with pytest.raises(UsageError, match=message):
        train(hook=lambda *_: pytest.fail("It trains."), join=dist.HashStore(), **options)


@pytest.mark.parametrize(
    ("examples", "message"),
    [(1, "each has one example"), (3, "batch norm needs at least 8")],
    ids=["plain", "batch norm"],
)
def test_small_batches_are_refused_before_any_update_unless_accelerate_accumulates_them(examples, message):
    model = nn.Sequential(nn.BatchNorm1d(6), make_model()) if examples > 1 else make_model()
    weights = flatten(model)
    with pytest.raises(UsageError, match=message):
        train(DataLoader(ROWS, examples), model=model, join=dist.HashStore())
    assert torch.equal(flatten(model), weights)


@ignore_notices
def test_ready_batches_give_the_weights_of_one_site():
    options = {"loader": list(torch.arange(16).view(4, 4)), "strategy": "auto", "epochs": 2}
    alone = train(**options)
    assert all(torch.allclose(site.weights, alone.weights, atol=1e-5) for site in train_together({}, {}, **options))


@pytest.mark.parametrize("escape", ["from the start", "after a look", "no escape"])
def test_loop_that_leaves_its_prepared_loader_gets_an_error_or_a_notice(escape, recwarn):
    def run(name):
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters())
        with anabranch.spread(model, optimizer, "averaging --every 2", site=name, **options) as replica:
            prepared = replica.prepare(loader := DataLoader(ROWS, 8))
            if escape == "after a look":
                next(iter(prepared))
            ahead = list(prepared) if escape == "no escape" else loader
            for rows in ahead:
                model(FEATURES[rows, :6]).mean().backward()
                optimizer.step()
            for _ in prepared if escape == "no escape" else ():
                for _ in range(2):
                    optimizer.step()

    coordinator = Coordinator()
    options = {"join": coordinator.address, "start_sites": 2, "split_batches": True}
    errors = [each.exception(scale_timeout(60)) for each in [start(run, "a"), start(run, "b")]]
    assert [isinstance(x, UsageError) and "skip_first_batches" in str(x) for x in errors if x] == (
        [True, True] if escape == "from the start" else []
    )
    assert any("skip_first_batches" in str(each.message) for each in recwarn) == (escape == "after a look")


def test_loop_that_hides_its_loader_is_refused():
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters())
    with pytest.raises(UsageError, match="must see the loader"), anabranch.spread(model, optimizer, split_batches=True):
        optimizer.step()


@ignore_notices
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"split_batches": None}, "at all sites, or at none"),
        ({"loader": DataLoader(ROWS, 4)}, "and the job's 8"),
        ({"steps": 80}, "80 here, but unset"),
    ],
)
def test_site_that_cannot_take_a_part_is_refused_and_the_job_continues(options, message):
    coordinator = Coordinator()
    others = []

    def let_other_try(*_):
        others[:] = others or [start(train, join=coordinator.address, site="b", **options)]
        time.sleep(0 if others[0].done() else scale_timeout(0.1))

    assert train(hook=let_other_try, epochs=20, join=coordinator.address, site="a").steps == 80
    with pytest.raises(UsageError, match=message):
        others[0].result(scale_timeout(60))


def test_resumed_loop_keeps_the_jobs_order_and_its_choice(tmp_path):
    def interrupt(replica, _):
        if replica.steps == 6:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        train(hook=interrupt, out=tmp_path)
    with pytest.raises(UsageError, match="split_batches=True, which cannot change"):
        train(out=tmp_path, split_batches=False)
    resumed = train(DataLoader(ROWS, 8, True, generator=torch.Generator().manual_seed(5)), out=tmp_path)
    assert min(resumed.seen) == 6
    assert torch.equal(resumed.weights, train().weights)


def test_loop_that_steps_on_its_last_batch_keeps_the_jobs_steps_after_a_resume(tmp_path):
    def run(stop=None, **options):
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters())
        seen = {}
        options |= {"every": 2, "join": dist.HashStore(), "site": "a", "split_batches": True}
        with anabranch.spread(model, optimizer, "averaging", **options) as replica:
            loader = replica.prepare(DataLoader(ROWS, 4, True))
            for _ in range(3):
                for number, rows in enumerate(loader, 1):
                    if replica.steps == stop:
                        raise KeyboardInterrupt
                    seen.setdefault(replica.steps, []).extend(rows.tolist())
                    model(FEATURES[rows, :6]).mean().backward()
                    if number % 3 == 0 or number == len(loader):
                        optimizer.step()
        return seen

    with pytest.raises(KeyboardInterrupt):
        run(stop=4, out=tmp_path)
    assert run(out=tmp_path) == {step: rows for step, rows in run().items() if step >= 4}


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("kind", "settings"),
    [("stream", {}), ("sequential", {"limit_train_batches": 5, "reload_dataloaders_every_n_epochs": 1})],
)
def test_lone_lightning_trainer_keeps_its_batches_and_validations(kind, settings, monkeypatch):
    import lightning

    from anabranch.integrations.lightning import SpreadCallback

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model, self.seen = make_model(), []

        def training_step(self, rows, index):
            self.seen.append((self.current_epoch, self.global_step, index, rows.tolist()))
            return self.model(FEATURES[rows, :6]).mean()

        def validation_step(self, _):
            self.seen.append(self.global_step)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    def run(*callbacks):
        options = {"max_epochs": 2, "accumulate_grad_batches": 2, "logger": False, "enable_checkpointing": False}
        trainer = lightning.Trainer(accelerator="cpu", callbacks=list(callbacks), **options, **settings)
        trainer.fit(module := Module(), LOADERS[kind](), DataLoader([0]))
        return module.seen, flatten(module)

    monkeypatch.setattr(Stream, "__iter__", lambda _: iter(ROWS))
    site = run(SpreadCallback("averaging", every=2, join=dist.HashStore(), split_batches=True))
    torch.testing.assert_close(site, run(), rtol=0, atol=1e-12)


@pytest.mark.parametrize(("is_stream", "batch"), [(False, 5), (True, 4), (True, 5)])
def test_lone_trainer_has_the_bits_and_the_counts_that_it_has_without_the_callback(is_stream, batch, tmp_path, recwarn):
    import transformers

    from anabranch.integrations.frameworks.transformers.split import STEPS_AT_END_OF_STREAM
    from anabranch.integrations.transformers import SpreadCallback

    class Rows(IterableDataset):
        def __iter__(self):
            return iter(make_rows("west"))

    def run(*callbacks):
        torch.manual_seed(0)
        model = Model()
        model.main_input_name = "x"
        model.layer = nn.Sequential(nn.Dropout(0.2), model.layer)
        settings = {"per_device_train_batch_size": batch, "gradient_accumulation_steps": 4, "max_steps": 6}
        settings |= {"include_num_input_tokens_seen": "all", "logging_strategy": "epoch", "save_strategy": "no"}
        arguments = transformers.TrainingArguments(tmp_path, use_cpu=True, disable_tqdm=True, **settings)
        rows = Rows() if is_stream else make_rows("west")
        trainer = transformers.Trainer(model, arguments, train_dataset=rows, callbacks=list(callbacks))
        trainer.train()
        state = trainer.state
        return flatten(model).tolist(), state.num_input_tokens_seen, [entry["step"] for entry in state.log_history]

    site = run(SpreadCallback("averaging", every=2, join=dist.HashStore(), split_batches=True))
    may_differ = is_stream and not STEPS_AT_END_OF_STREAM
    assert any("short last batch" in str(each.message) for each in recwarn) == may_differ
    assert (site == run()) != (may_differ and batch == 5)  # Only batches of 5 leave a short last step.
