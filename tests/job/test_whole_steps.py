"""A step of split batches counts only with its whole batch, whatever is lost or suspect."""

from functools import partial

import pytest
import site_clock
import torch
from site_threads import Crash, RelayCoordinator, flatten, make_model, start, wait_until
from time_limits import scale_timeout
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader

import anabranch

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

ROWS = torch.randn(48, 9, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
ROWS[:, 8] = 1  # the mask


@pytest.fixture
def relay(tmp_path, monkeypatch):
    site_clock.install(monkeypatch)
    coordinator = RelayCoordinator(tmp_path)
    yield coordinator
    coordinator.stop()


def train(relay=None, name="", *, rows=ROWS, accumulate=1, disturb=lambda _: 1, **options):
    model = make_model()
    average = AveragedModel(model)
    optimizer = torch.optim.AdamW(model.parameters(), 0.02)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    options |= relay.invite(name) | {"join": relay.address, "split_batches": True} if relay else {}
    with anabranch.spread(model, optimizer, "allreduce", averages=[average], **options) as replica:
        loader = replica.prepare(DataLoader(rows, 12), keep_order=True)
        for _ in range(3):
            for number, x in enumerate(loader, 1):
                errors = (model(x[:, :6]) - x[:, 6:8]).square().mean(1)
                ((errors * x[:, 8]).mean() / x[:, 8].mean() * disturb(replica)).backward()
                if number % accumulate:
                    continue
                replica.average_gradients()
                for parameter in model.parameters():
                    parameter.grad.nan_to_num_(0, 0, 0)
                torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
                optimizer.step()
                optimizer.zero_grad()
                scheduler.step()
                average.update_parameters(model)
    return flatten(model), flatten(average)


def run_sites(relay, *sites):
    futures = []
    for number, site in enumerate(sites):
        futures.append(start(site, relay, str(number), start_sites=len(sites)))
        with relay.watch() as hub:
            wait_until(lambda: hub.job.attempt or futures[0].done())
    return [future.exception(scale_timeout(60)) or future.result() for future in futures]


@pytest.mark.parametrize(("accumulate", "step"), [(1, 0), (1, 3), (1, 11), (2, 3)])
def test_loop_gets_the_batches_of_a_lost_step_again(relay, accumulate, step):
    def crash(replica):
        if replica.steps == step:
            raise Crash
        return 1

    site = partial(train, accumulate=accumulate)
    first, _ = run_sites(relay, site, partial(site, disturb=crash))
    torch.testing.assert_close(first, site())


@pytest.mark.parametrize("factor", [torch.nan, 1e9])
@pytest.mark.parametrize("faulty", [0, 1])
def test_faulty_site_changes_nothing_and_leaves(relay, factor, faulty):
    sites = [train, train]
    sites[faulty] = partial(train, disturb=lambda replica: factor if replica.steps >= 2 else 1)
    results = run_sites(relay, *sites)
    assert "The last 4 updates of this site" in str(results.pop(faulty))
    torch.testing.assert_close(results[0], train())


@pytest.mark.parametrize(("place", "value"), [((slice(13, 24), 8), 0), ((20, 6), 1e9), ((20, 6), torch.inf)])
@pytest.mark.parametrize("count", [2, 3])
def test_part_that_is_unsound_everywhere_is_computed_with_its_whole_batch(relay, place, value, count):
    rows = ROWS.clone()
    rows[place] = value
    for result in run_sites(relay, *[partial(train, rows=rows)] * count):
        torch.testing.assert_close(result, train(rows=rows))


def test_unsound_part_is_left_out_if_no_site_has_room_for_the_batch(relay):
    rows = ROWS.clone()
    rows[18:24, 8] = 0
    first, _ = run_sites(relay, *[partial(train, rows=rows, max_share=0.5)] * 2)
    torch.testing.assert_close(first, train(rows=rows))
