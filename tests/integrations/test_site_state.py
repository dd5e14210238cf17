"""What the sites of a loop share beside their updates, and what they are told. Sites are threads."""

import copy
import pickle
import random
import sys
import warnings
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.distributed as dist
from site_threads import Coordinator, RelayCoordinator, flatten, make_model, start, take_step, wait_until
from time_limits import scale_timeout
from torch import nn

import anabranch
from anabranch.errors import UsageError
from anabranch.loop.saving.directory import LoopDirectory
from anabranch.utils.notices import Notice

pytestmark = pytest.mark.slow
AVERAGES = {
    "frozen in the module": lambda copied: None,
    "module": lambda copied: [copied],
    "attribute": lambda copied: [SimpleNamespace(ema=copied, updates=0)],
    "list of tensors": lambda copied: [SimpleNamespace(shadow_params=[p.detach() for p in copied.parameters()])],
}


@pytest.fixture
def relay(tmp_path):
    relay = RelayCoordinator(tmp_path)
    yield relay
    relay.stop()


def run_pair(run, coordinator=None):
    """Return the results of `run(number, options)` at two sites, of which 0 is the older."""
    coordinator = coordinator or Coordinator()
    options = {"strategy": "averaging", "every": 2, "join": coordinator.address, "start_sites": 2}
    sites = []
    with coordinator.watch() as watcher:
        for name in "01":
            sites.append(start(run, int(name), options | {"site": name} | coordinator.invite(name)))
            wait_until(lambda: sites[0].done() or (watcher.job and watcher.job.members))
    return [site.result(scale_timeout(60)) for site in sites]


def make_pair():
    model = make_model()
    return model, torch.optim.SGD(model.parameters(), 0.05)


def list_notices(recwarn, text):
    return [each for each in recwarn if text in str(each.message)]


@pytest.mark.parametrize(("kind", "steps"), [*((kind, None) for kind in AVERAGES), ("module", 4)])
def test_sites_end_with_the_mean_of_their_averages(kind, steps, relay):
    def run(site, options):
        model, optimizer = make_pair()
        copied = copy.deepcopy(model).requires_grad_(False)
        averages = AVERAGES[kind](copied)
        module = model if averages else nn.ModuleList([model, copied])
        with anabranch.spread(module, optimizer, averages=averages, steps=steps, **options):
            for step in range(4):
                take_step(model, optimizer, site, step)
                for parameter in copied.parameters():
                    parameter += 1 + site
        return flatten(copied)

    first, second = run_pair(run, relay)
    assert torch.equal(first, second)
    torch.testing.assert_close(first, flatten(make_model()) + 6)


def test_discarded_buffers_are_named_and_may_differ_in_size(recwarn):
    def run(site, options):
        model, optimizer = make_pair()
        for name in ("constant", "codebook", "queue"):
            model.register_buffer(name, torch.zeros(2))
        with anabranch.spread(model, optimizer, **options):
            take_step(model, optimizer, site, 0)
            model.codebook += 1 + site
            model.queue = torch.arange(3 + site)
        return model.codebook.tolist(), model.queue.tolist()

    assert run_pair(run) == [([1, 1], [0, 1, 2])] * 2
    assert list_notices(recwarn, "the buffers codebook, queue. All now have those of 0")


@pytest.mark.parametrize("steps", [None, 2])
def test_weights_that_change_after_the_last_round_are_compared(steps, capsys):
    def run(site, options):
        model, optimizer = make_pair()
        with anabranch.spread(model, optimizer, steps=steps, **options):
            for step in range(2):
                take_step(model, optimizer, site, step)
            model[2].bias.data.fill_(site)
        return model[2].bias.tolist()

    assert run_pair(run) == [[0.5, 0.5]] * 2
    assert "different values of 2.bias" in capsys.readouterr().err


def test_late_change_at_only_one_site_is_named(recwarn):
    def run(site, options):
        model, optimizer = make_pair()
        with anabranch.spread(model, optimizer, steps=1, **options):
            take_step(model, optimizer, site, 0)
            model[2].bias.data += site

    run_pair(run)
    assert list_notices(recwarn, "this site has changed 2.bias")


def test_statistics_that_are_measured_after_the_end_are_pooled():
    def run(site, options):
        model = nn.Sequential(nn.BatchNorm1d(6).double(), make_model())
        optimizer = torch.optim.SGD(model.parameters())
        with anabranch.spread(model, optimizer, steps=1, **options):
            take_step(model, optimizer, site, 0)
            torch.optim.swa_utils.update_bn([torch.arange(3.0).double()[:, None].expand(3, 6) + 4 * site], model)
        return model[0].running_mean[0].item(), model[0].running_var[0].item()

    assert run_pair(run) == [(3, 5)] * 2


@pytest.mark.parametrize(("averages", "message"), [(nn.Linear(1, 1), "must be a list"), ([object()], "no tensors")])
def test_unusable_average_is_refused(averages, message):
    with pytest.raises(UsageError, match=message):
        anabranch.spread(*make_pair(), averages=averages)


@pytest.mark.parametrize(
    ("source", "is_site"), [("prepare", True), ("prepare", False), ("batches", True), ("batches", False), ("own", True)]
)
@pytest.mark.parametrize("pattern", ["late", "never", "five for one"])
def test_each_batch_is_one_step_whichever_optimizers_step(pattern, source, is_site):
    model = make_model()
    first, second = optimizers = [torch.optim.SGD(model[number].parameters(), 0.01) for number in (0, 2)]
    site = {"store": dist.HashStore()} if is_site else {}
    with anabranch.spread(model, optimizers, "averaging", every=4, steps=20, **site) as replica:
        batches = [None] * 20
        for number, _ in enumerate(batches if source == "own" else getattr(replica, source)(batches)):
            if number == 13:
                assert replica.steps >= 12
            for optimizer in {"late": optimizers[: 1 + (number > 13)], "never": [first]}.get(
                pattern, [first] * 5 + [second]
            ):
                take_step(model, optimizer, 0, number)
    assert (number, replica.steps) == (19, 20)


@pytest.mark.parametrize("is_site", [False, True])
def test_loop_that_release_0_5_began_counts_only_steps_of_all_optimizers_after_each_resume(is_site, tmp_path):
    def run(stop):
        model = make_model()
        optimizers = [torch.optim.SGD(model[number].parameters(), 0.01) for number in (0, 2)]
        site = {"store": dist.HashStore(), "site": "a"} if is_site else {}
        with anabranch.spread(model, optimizers, "averaging", every=2, steps=6, out=tmp_path, **site) as replica:
            for number, _ in enumerate(replica.batches([None]), 1):
                if replica.steps == stop:
                    raise KeyboardInterrupt
                for optimizer in optimizers if stop == 1 or number % 12 == 0 else optimizers[:1]:
                    take_step(model, optimizer, 0, number)
        return number

    with pytest.raises(KeyboardInterrupt):
        run(stop=1)
    directory = LoopDirectory(tmp_path, "a" if is_site else "")
    header, content = directory.read(number := directory.list_numbers()[0], 0)
    del content["place"]
    directory.write(number, 0, header | {"format": 1}, content)
    with pytest.raises(KeyboardInterrupt):
        run(stop=3)
    assert run(stop=None) == 3 * 12


def test_optimizers_that_take_batches_in_turn_share_a_step():
    model = make_model()
    optimizers = [torch.optim.SGD(model[number].parameters(), 0.01) for number in (0, 2)]
    with anabranch.spread(model, optimizers, "averaging", every=4, steps=5, store=dist.HashStore()) as replica:
        for number, _ in enumerate(replica.batches([None])):
            take_step(model, optimizers[number % 2], 0, number)
    assert number == 9


def test_other_optimizer_gets_a_notice_unless_it_wraps_the_known_one(capsys):
    class Wrapper(torch.optim.Optimizer):
        def step(self):
            optimizer.step()

    model, optimizer = make_pair()
    with anabranch.spread(model, optimizer, "averaging", every=2, steps=9, store=dist.HashStore()):
        take_step(model, Wrapper(model.parameters(), {}), 0, 0)
        take_step(*make_pair(), 0, 0)
        with pytest.warns(Notice, match=r"Another optimizer \(Adam\)"):
            take_step(model, torch.optim.Adam(model.parameters()), 0, 1)
    assert "1 of the job's 9 steps" in capsys.readouterr().err


def test_layer_that_is_replaced_after_spread_gets_a_notice():
    model = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.Linear(3, 5))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with anabranch.spread(model, optimizer, "averaging", every=2, store=dist.HashStore()):
        model[1] = torch.nn.Linear(3, 2)
        model(torch.ones(3)).sum().backward()
        with pytest.warns(Notice, match="parameter 1.weight after spread"):
            optimizer.step()


@pytest.mark.parametrize("drifts", [False, True])
def test_rates_that_drift_get_a_notice_and_unequal_initial_rates_do_not(drifts, recwarn):
    def run(site, options):
        optimizer = torch.optim.SGD((model := make_model()).parameters(), 0.01 * (1 + site))
        with anabranch.spread(model, optimizer, **options):
            for step in range(8):
                take_step(model, optimizer, site, step)
                optimizer.param_groups[0]["lr"] *= 1 if drifts and site else 0.8

    run_pair(run)
    assert bool(list_notices(recwarn, "learning rates have drifted")) == drifts


def test_plateau_scheduler_acts_on_the_mean_and_can_still_be_saved():
    def run(site, options):
        model, optimizer = make_pair()
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, factor=0.5)
        keys = scheduler.state_dict().keys()
        with anabranch.spread(model, optimizer, scheduler=scheduler, **options):
            for step, losses in enumerate([(4, 4), (5, 1), (8, 0)]):
                take_step(model, optimizer, site, step)
                scheduler.step(losses[site])
            assert scheduler.state_dict().keys() == keys
            assert pickle.dumps(scheduler)
        return scheduler.best, scheduler.get_last_lr()

    assert run_pair(run) == [(3, [0.025])] * 2


@pytest.mark.parametrize("later_seed", [0, 1])
def test_only_a_later_site_with_equal_generators_gets_others(later_seed, capsys):
    def seed_all(seed):
        for function in (torch.manual_seed, np.random.seed, random.seed):
            function(seed)

    def draw():
        return np.array([torch.rand(()).item(), np.random.rand(), random.random()])

    def join(name, seed):
        seed_all(seed)
        expected = draw()
        model, optimizer = make_pair()
        seed_all(seed)
        replica = anabranch.spread(model, optimizer, "averaging", every=1, join=coordinator.address, site=name)
        return replica, model, optimizer, (draw() == expected).tolist()

    def run_later():
        replica, *_, are_kept = join("b", later_seed)
        replica.__exit__(RuntimeError, RuntimeError(), None)
        return are_kept, replica._progress.seed

    coordinator = Coordinator()
    replica, model, optimizer, are_kept = join("a", 0)
    with replica, warnings.catch_warnings(action="ignore"):
        later = start(run_later)
        wait_until(lambda: take_step(model, optimizer, 0, 0) or later.done())
    assert are_kept == [True] * 3
    assert later.result() == ([later_seed != 0] * 3, 0)
    output = " ".join(capsys.readouterr().err.split())
    assert ("same random seed" in output) == (later_seed == 0)
    assert ("before spread" in output) == (later_seed == 0)


@pytest.mark.parametrize(
    ("script", "is_kept"), [("only draws more", False), ("resumes", True), ("resumes only the optimizer", False)]
)
def test_random_state_that_the_script_has_restored_is_kept(script, is_kept, capsys):
    def join(name):
        model = make_model()
        optimizer = torch.optim.Adam(model.parameters())
        take_step(model, optimizer, 0, 0)
        if script != "only draws more":
            optimizer.load_state_dict(optimizer.state_dict())
        generator = torch.Generator().manual_seed(0)
        torch.rand(7 if name == "b" and script != "resumes only the optimizer" else 0, generator=generator)
        torch.set_rng_state(generator.get_state())
        replica = anabranch.spread(model, optimizer, "averaging", every=1, join=coordinator.address, site=name)
        return replica, model, optimizer, torch.equal(torch.rand(3), torch.rand(3, generator=generator))

    def run_later():
        replica, *_, has_its_state = join("b")
        replica.__exit__(RuntimeError, RuntimeError(), None)
        return has_its_state

    coordinator = Coordinator()
    replica, model, optimizer, _ = join("a")
    with warnings.catch_warnings(action="ignore"), replica:
        later = start(run_later)
        wait_until(lambda: take_step(model, optimizer, 0, 0) or later.done())
    assert later.result() == is_kept
    assert ("keeps the random state" in capsys.readouterr().err) == is_kept


def test_poll_does_not_wait_for_a_site_in_a_later_round(relay):
    def run(site, options):
        model, optimizer = make_pair()
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
        options |= {"strategy": "allreduce", "every": None, "scheduler": scheduler}
        with anabranch.spread(model, optimizer, **{k: x for k, x in options.items() if x is not None}):
            for step in range(3):
                take_step(model, optimizer, site, step)
                if step == site:
                    scheduler.step(1.0 + site)
        return scheduler.best

    assert run_pair(run, relay) == [1, 2]


@pytest.mark.parametrize("is_site", [False, True])
def test_cell_that_was_interrupted_runs_again_from_its_step(is_site, tmp_path):
    site = {"store": dist.HashStore(), "site": "a"} if is_site else {}
    for first, last in ((0, 5), (5, 8)):
        model, optimizer = make_pair()
        replica = anabranch.spread(model, optimizer, "averaging", every=2, out=tmp_path, **site)
        assert replica.steps == first
        for step in range(first, last):
            take_step(model, optimizer, 0, step)
    replica.finish()


def test_others_do_not_wait_for_a_site_that_is_back_at_its_prompt(relay, monkeypatch, recwarn):
    def run(name, steps):
        model, optimizer = make_pair()
        site = {"join": relay.address, "start_sites": 2, **relay.invite(name)}
        replica = anabranch.spread(model, optimizer, "averaging", every=2, **site)
        for step in range(steps):
            take_step(model, optimizer, steps, step)
        model.eval()
        return replica

    other = start(lambda: run("home", 8).finish())
    replica = run("notebook", 3)
    monkeypatch.setattr(sys, "last_value", KeyboardInterrupt(), raising=False)
    other.result(scale_timeout(30))
    replica.__exit__(KeyboardInterrupt, sys.last_value, None)
    assert list_notices(recwarn, "its loop was interrupted")


@pytest.mark.parametrize("call", ["spread", "fit"])
def test_token_and_token_file_work_alike(call, relay, tmp_path):
    def run(**options):
        if call == "fit":
            anabranch.fit("mlp", "digits", max_steps=2, progress=False, **options)
        else:
            anabranch.spread(*make_pair(), **options).finish()

    path = tmp_path / "me.token"
    for name in ("token", "token_file"):
        token = replace(relay.keys.invite(name), address=relay.address)
        path.write_text(token.reveal(), encoding="utf-16")
        run(**{name: token.reveal() if name == "token" else path}, out=tmp_path / name)
        with relay.watch() as hub:
            assert hub.job.participants[0].startswith(f"{name}#")
        assert not any(token.secret.encode() in x.read_bytes() for x in (tmp_path / name).rglob("*") if x.is_file())
    for options, message in [
        ({"token": str(path)}, "as token_file"),
        ({"token": token.reveal(), "token_file": path}, "Remove one"),
        (relay.invite("other"), "has no address"),
    ]:
        with pytest.raises(UsageError, match=message):
            run(**options)
