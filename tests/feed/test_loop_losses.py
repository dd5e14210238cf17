"""Users' own loops with split batches, whose losses are no plain means. The sites are threads, with unequal shares."""

from contextlib import ExitStack

import pytest
import torch
from site_threads import RelayCoordinator, flatten, make_model, start, wait_until
from time_limits import scale_timeout
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import clip_grad_norm_
from torch.utils.data import DataLoader

import anabranch
from anabranch.errors import UsageError
from anabranch.feed import split_feed
from anabranch.sites.log import shares

pytestmark = pytest.mark.slow
X = torch.randn(44, 6, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0.7).long()
IS_LABELED = X[:, 1] > 0.3
IS_LABELED[:8] = torch.arange(8) == 1  # The second site's part of the first batch has no labels.
WEIGHTS = torch.tensor([1.0, 9.0], dtype=torch.float64)
LOCAL = {"strategy": "averaging --every 2"}


@pytest.fixture
def train_sites(tmp_path, monkeypatch):
    """A function that trains two sites, the first of which takes five of each eight examples after its first step."""

    def divide(batch, arrivals, *_):
        counts = [batch] if len(arrivals) == 1 else [batch * 5 // 8, batch - batch * 5 // 8]
        return dict(zip(arrivals, counts, strict=True))

    def train_sites(*args, west=None, **options):
        options = {"strategy": "allreduce", "join": relay.address, "start_sites": 2, "split_batches": True} | options
        first = start(train, *args, **options, **relay.invite("east"))
        with relay.watch() as hub:
            wait_until(lambda: hub.job.members or first.done())
        second = start(train, *args, **options | (west or {}), **relay.invite("west"))
        return [each.result(scale_timeout(60)) for each in (first, second)]

    monkeypatch.setattr(shares, "divide_batch", divide)
    relay = RelayCoordinator(tmp_path)
    yield train_sites
    relay.stop()


def train(take_step, rows=range(44), kind=torch.optim.SGD, build=make_model, batches=None, **options):
    model = build()
    optimizer = kind(model.parameters(), 0.05)
    loader = DataLoader(list(rows), **({"batch_sampler": batches} if batches else {"batch_size": 8}))
    with anabranch.spread(model, optimizer, **options) as replica:
        for batch in replica.prepare(loader, keep_order=True):
            optimizer.zero_grad()
            take_step(model, batch, replica)
            optimizer.step()
    replica.weights = flatten(model)
    return replica


def backward(compute_loss):
    return lambda model, rows, _: compute_loss(model(X[rows]), rows).backward()


def add_squares(outputs, rows):
    return (outputs[:, 0] - Y[rows]).square().sum()


def take_masked_mean(outputs, rows):
    return ((outputs[:, 0] - Y[rows]).square() * IS_LABELED[rows]).sum() / IS_LABELED[rows].sum()


def scale_and_unscale(model, rows, _):
    (add_squares(model(X[rows]), rows) * torch.tensor(1024.0)).backward()
    for parameter in model.parameters():
        parameter.grad /= 1024


def name_tokens(model, rows, replica):
    take_masked_mean(model(X[rows]), rows).backward()
    if replica.size > 1:
        replica.average_gradients(tokens=IS_LABELED[rows].sum())


def divide_gradients(model, rows, replica):
    add_squares(model(X[rows]), rows).backward()
    for parameter in model.parameters():
        parameter.grad /= len(rows)
    if replica.size > 1:
        replica.average_gradients(tokens=len(rows))


def clip(model, rows, replica, averages=False):
    add_squares(model(X[rows]), rows).backward()
    if averages:
        replica.average_gradients()
    clip_grad_norm_(model.parameters(), 0.5)


def clamp_late(model, rows, _):
    F.mse_loss(model(X[rows]), X[rows, :2]).backward()
    for parameter in model.parameters() if rows[0] >= 32 else ():  # By then, buckets leave early.
        parameter.grad.clamp_(-0.01, 0.01)


def take_root_late(model, rows, _):
    outputs = model(X[rows])
    (add_squares(outputs, rows).sqrt() if rows[0] >= 24 else outputs.abs().mean()).backward()


def follow_idle_loss(model, rows, _):
    (0 * model(X[rows]).square().mean()).backward()
    add_squares(model(X[rows]), rows).backward()


def divide_after_accumulating(model, rows, _):
    def divide(parameter):
        parameter.grad /= len(rows)

    with ExitStack() as hooks:
        for parameter in model.parameters():
            hooks.enter_context(parameter.register_post_accumulate_grad_hook(divide))
        add_squares(model(X[rows]), rows).backward()


def scale_in_hook(model, rows, _):
    outputs = model(X[rows])
    outputs.register_hook(lambda gradient: gradient.mul_(0.45))
    add_squares(outputs, rows).backward()


def add_penalty_apart(model, rows, _):
    model(X[rows]).square().mean().backward()
    F.cross_entropy(model(X[rows]), Y[rows], WEIGHTS).backward()


STEPS = {
    "class weights": backward(lambda x, rows: F.cross_entropy(x, Y[rows], WEIGHTS) / 3),
    "ignored labels": backward(lambda x, rows: F.cross_entropy(x, Y[rows].masked_fill(~IS_LABELED[rows], -100))),
    "selected rows": backward(lambda x, rows: F.l1_loss(x[IS_LABELED[rows], 0], X[rows][IS_LABELED[rows], 2])),
    "torch's sum": backward(lambda x, rows: F.cross_entropy(x, Y[rows], reduction="sum")),
    "sum of each column's mean": backward(lambda x, _: F.pad(x, (0, 5)).square().mean(0).abs().sum()),
    "idle first loss": follow_idle_loss,
    "own sum": backward(add_squares),
    "sum over the length": backward(lambda x, rows: add_squares(x, rows) / len(rows)),
    "sum of means": backward(lambda x, _: torch.stack([x.square().mean(), x.abs().mean(), x.mean()]).sum()),
    "mean of means": backward(lambda x, _: x.square().mean(0).mean()),
    "scaled sum": scale_and_unscale,
    "tokens": name_tokens,
    "masked mean": backward(take_masked_mean),
    "divided gradients": divide_gradients,
    "clipped mean": lambda *args: clip(*args, averages=True),
    "clipping": clip,
    "means and a penalty": lambda model, rows, _: (
        model(X[rows]).abs().mean() + next(model.parameters()).norm()
    ).backward(),
}


@pytest.mark.parametrize("name", STEPS)
def test_exact_steps_give_the_weights_of_one_site_without_a_notice(name, train_sites):
    original = torch.autograd.backward
    for site in train_sites(STEPS[name]):
        torch.testing.assert_close(site.weights, train(STEPS[name]).weights, rtol=0, atol=1e-9)
    assert torch.autograd.backward is original


def test_declared_sum_may_be_scaled(train_sites):
    step = backward(lambda x, rows: (x[:, 0] - Y[rows]).square().mean() * len(rows) / 2)
    east, _ = train_sites(step, loss_reduction="sum")
    torch.testing.assert_close(east.weights, train(step).weights, rtol=0, atol=1e-9)


@pytest.mark.parametrize(
    ("options", "message"), [({"loss_reduction": "sum"}, "no effect"), ({"loss_reduction": "total"}, "must be")]
)
def test_wrong_declaration_is_refused(options, message):
    with pytest.raises(UsageError, match=message):
        train(STEPS["own sum"], **options)


def test_site_whose_graph_shows_nothing_makes_all_count_by_examples(train_sites):
    def step(model, rows, replica):
        loss = F.mse_loss(model(X[rows]), X[rows, :2])  # It has two terms for each example.
        (loss + 0 if replica.rank else loss).backward()

    torch.testing.assert_close(train_sites(step)[0].weights, train(step).weights, rtol=0, atol=1e-9)


@pytest.mark.parametrize(
    ("step", "remedy"),
    [
        (add_penalty_apart, "take one backward pass"),
        (backward(lambda x, rows: add_squares(x, rows) / (1 + Y[rows]).sum()), "tokens=n"),
        (backward(lambda x, rows: add_squares(x, rows) / 8), "loss_reduction"),
        (backward(lambda x, rows: add_squares(x, rows) + x.abs().sum()), "loss_reduction"),
        (backward(lambda x, rows: (x.log_softmax(1) * X[rows, :2].softmax(1)).sum()), "loss_reduction"),
        (backward(lambda x, rows: F.cross_entropy(x, Y[rows], WEIGHTS, reduction="sum")), "loss_reduction"),
        (scale_in_hook, "loss_reduction"),
        (divide_after_accumulating, "loss_reduction"),
    ],
)
def test_doubt_in_the_first_step_is_refused_with_its_remedy(step, remedy, train_sites):
    with pytest.raises(UsageError, match=remedy):
        train_sites(step)


@pytest.mark.parametrize(("step", "remedy"), [(clamp_late, "average_gradients()"), (take_root_late, "loss_reduction")])
def test_later_doubt_gives_the_first_site_whole_batches(step, remedy, train_sites, recwarn):
    east, west = train_sites(step)
    for site in (east, west):
        torch.testing.assert_close(site.weights, train(step).weights, rtol=0, atol=1e-9)
    assert (east.batch_share, west.batch_share) == (1, 0)
    assert any(remedy in str(each.message) for each in recwarn)
    assert any("takes whole batches" in str(each.message) for each in recwarn)


@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
def test_doubt_stops_sites_that_cannot_take_a_whole_batch(train_sites):
    with pytest.raises(UsageError, match=r"stops before that step.*loss_reduction"):
        train_sites(take_root_late, max_share=0.7)


@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
@pytest.mark.parametrize("step", [STEPS["own sum"], take_root_late])
def test_sum_over_the_sites_counts_each_example_once(step, train_sites, monkeypatch):
    def train(**options):
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        with anabranch.spread(model, optimizer, **options) as replica:
            loader = replica.prepare(DataLoader(range(40), 8), keep_order=True)
            for _ in range(2):
                total = 0
                for rows in loader:
                    total += rows.sum()
                    step(model, rows, replica)
                    optimizer.step()
            return replica.sum(total)

    monkeypatch.setitem(globals(), "train", train)
    torch.testing.assert_close(train_sites(), [torch.tensor(sum(range(40)))] * 2)


@pytest.mark.parametrize(("options", "least"), [({}, 16), (LOCAL, 8)])
def test_batch_norm_in_training_mode_needs_enough_examples(options, least, train_sites):
    with pytest.raises(UsageError, match=f"batch norm needs at least {least} .*Accumulate"):
        train_sites(STEPS["own sum"], build=lambda: nn.BatchNorm1d(6).double(), **options)


def test_accelerate_adds_the_sums_of_its_accumulated_batches(train_sites, monkeypatch):
    from accelerate import Accelerator
    from accelerate.state import GradientState

    monkeypatch.setattr(GradientState, "_shared_state", {})  # The accumulation would reach later tests.

    def train(**options):
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        with anabranch.spread(model, optimizer, **options) as replica:
            loader = accelerator.prepare(DataLoader(range(44), 8))
            for number, rows in enumerate(replica.prepare(loader, keep_order=True)):
                accelerator.backward(add_squares(model(X[rows]), rows))
                if number % 2:
                    optimizer.step()
                    optimizer.zero_grad()
        return flatten(model)

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    monkeypatch.setitem(globals(), "train", train)
    torch.testing.assert_close(train_sites()[0], train(), rtol=0, atol=1e-9)


@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
@pytest.mark.parametrize("is_hidden", [False, True])
def test_part_without_labels_leaves_the_state_of_local_steps_finite(is_hidden, train_sites):
    step = backward(lambda x, rows: take_masked_mean(x, rows).exp() if is_hidden else take_masked_mean(x, rows))
    for site in train_sites(step, kind=torch.optim.AdamW, **LOCAL):
        assert all(len(entry["contributors"]) == 2 for entry in site.membership_log if entry["kind"] == "round")
        assert site.weights.isfinite().all()


def test_custom_sampler_is_dealt_in_pairs_from_all_of_its_batch(train_sites):
    def step(model, rows, _):
        seen.append(rows.tolist())
        model(X[rows]).mean().backward()

    seen = []
    train_sites(step, batches=[list(range(16))] * 2)
    assert sorted(row for rows in seen for row in rows) == sorted([*range(16)] * 2)
    for rows in seen:
        assert {row // 8 for row in rows} == {0, 1}
        assert rows[1::2] == [row + 1 for row in rows[::2]]


@pytest.mark.parametrize(
    ("kind", "is_sparse"), [(torch.optim.Adagrad, True), (torch.optim.AdamW, False), (torch.optim.SGD, True)]
)
@pytest.mark.filterwarnings("ignore:Sparse invariant")
def test_row_that_one_site_has_met_gets_the_whole_step(kind, is_sparse, train_sites):
    def run(train, **options):
        def build():
            return nn.Embedding.from_pretrained(torch.full((16, 3), 0.1), freeze=False, sparse=is_sparse)

        def step(table, rows, _):
            (table(rows) - 1).square().mean().backward()

        return train(step, range(16), kind, build, **options)

    torch.testing.assert_close(run(train_sites, **LOCAL)[0].weights, run(train).weights, rtol=0.02, atol=0)


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize("strategy", ["allreduce", "averaging --every 1"])
def test_sites_with_different_data_count_by_its_size_unless_their_job_began_otherwise(
    strategy, is_stored, train_sites, monkeypatch
):
    def step(model, rows, _):
        (model.bias * (rows >= 100).double().mean()).sum().backward()

    def build():
        model = nn.Linear(1, 1).double()
        nn.init.ones_(model.weight)
        nn.init.zeros_(model.bias)
        return model

    if is_stored:  # The recipe of such a job lacks the bit.
        replace = split_feed.Recipe._replace
        monkeypatch.setattr(split_feed.Recipe, "_replace", lambda x, **y: lose_bit(replace(x, **y)))
    data = {"rows": range(8), "west": {"rows": range(100, 124)}}
    east, _ = train_sites(step, build=build, strategy=strategy, loss_reduction="mean", **data)
    assert east.weights[1] == pytest.approx(-0.05 * east.steps * (3 / 8 if is_stored else 24 / 32))


def lose_bit(recipe):
    return type(recipe)(*recipe[:-1], recipe.checksum % split_feed.COUNTS_DATA)
