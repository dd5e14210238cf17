"""Programs that work alone keep their results, their files and their errors with `spread`."""

import copy
import pickle

import pytest
import torch
from site_threads import RelayCoordinator, flatten, make_model, start
from time_limits import scale_timeout
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader

import anabranch
from anabranch.loop.wrappers import LoadHook
from anabranch.optim.scaling import is_normalizing

X = torch.randn(33, 6, dtype=torch.float64, generator=torch.Generator().manual_seed(0))


@pytest.fixture
def run_sites(tmp_path):
    def run(train, **options):
        options |= {"strategy": "allreduce", "join": relay.address, "start_sites": 2}
        sites = [start(train, **options, **relay.invite(name)) for name in ("east", "west")]
        return [each.result(scale_timeout(60)) for each in sites]

    relay = RelayCoordinator(tmp_path)
    yield run
    relay.stop()


def build(rate=0.1):
    model = make_model()
    return model, torch.optim.SGD(model.parameters(), rate)


def test_pickle_and_copy_of_a_module_have_only_its_own_hooks():
    model, optimizer = build()
    model.register_forward_pre_hook(print)
    alone = pickle.dumps(model._forward_pre_hooks)
    with anabranch.spread(model, optimizer):
        for saved in (model, copy.deepcopy(model)):
            assert b"anabranch" not in pickle.dumps(saved)
            assert pickle.dumps(saved._forward_pre_hooks) == alone
    assert pickle.dumps(model._forward_pre_hooks) == alone


def test_module_that_an_earlier_release_has_pickled_with_its_hook_still_loads():
    module, trained, calls = nn.Linear(1, 1), nn.Linear(1, 1), []
    module.register_load_state_dict_post_hook(LoadHook(lambda: calls.append("loaded")))
    pickled = pickle.dumps(module)
    assert b"anabranch.loop.wrappers" in pickled
    restored = pickle.loads(pickled)
    restored.load_state_dict(trained.state_dict())
    assert torch.equal(flatten(restored), flatten(trained))
    assert not calls


def train_with_penalty(clears=False, **options):
    model, optimizer = build()
    taken = 0
    with anabranch.spread(model, optimizer, steps=6, **options) as replica:
        for x in replica.batches(DataLoader(X[:32], 8) if options else X[:32].split(8)):
            optimizer.zero_grad(set_to_none=not clears)
            model(x).square().mean().backward()
            replica.average_gradients()
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            (0.01 * sum(p.abs().sum() for p in model.parameters())).backward()
            optimizer.step()
            taken += 1
    return taken, flatten(model)


@pytest.mark.slow
@pytest.mark.parametrize("clears", [False, True])
def test_penalty_after_the_mean_belongs_to_the_same_step(clears, run_sites):
    taken, alone = train_with_penalty(clears)
    assert taken == 6
    for taken, weights in run_sites(train_with_penalty, clears=clears, split_batches=True):
        assert taken == 6
        torch.testing.assert_close(weights, alone, rtol=0, atol=1e-9)


def train_until_error(out, rate, failing=None, accumulate=1):
    """Return the numbers of the batches that the loop has got."""
    model, optimizer = build(rate)
    numbers = []
    try:
        with anabranch.spread(model, optimizer, steps=6, out=out) as replica:
            for number in replica.batches(range(20)):
                numbers.append(number)
                if number == failing:
                    raise FloatingPointError
                model(X).square().mean().backward()
                if number % accumulate == accumulate - 1:
                    optimizer.step()
                    optimizer.zero_grad()
    except FloatingPointError:
        pass
    return numbers


@pytest.mark.parametrize(("accumulate", "first"), [(1, 3), (2, 2)])
def test_loop_resumes_with_the_first_batch_of_the_step_that_failed(accumulate, first, tmp_path):
    train_until_error(tmp_path, 0.1, 3, accumulate)
    assert train_until_error(tmp_path, 0.1, None, accumulate) == [*range(first, 6 * accumulate)]


def test_attempt_with_another_rate_does_not_resume_the_failed_one_and_keeps_its_state(tmp_path):
    train_until_error(tmp_path, 0.1, 3)
    assert train_until_error(tmp_path, 0.01) == [*range(6)]
    assert list(tmp_path.glob("failed-attempt/rank-0.safetensors"))


@pytest.mark.slow
def test_trial_steps_reach_no_hook_and_a_site_runs_no_code_of_a_subclass(run_sites):
    class Counted(torch.optim.AdamW):
        def step(self):
            own.append(self)
            return super().step()

    def train(**options):
        model = make_model()
        optimizer = Counted(model.parameters())
        with anabranch.spread(model, optimizer, steps=3, **options) as replica:
            for x in replica.batches(DataLoader(X, 8, shuffle=True)):
                model(x).mean().backward()
                optimizer.step()
        return optimizer

    own, hooked = [], []
    with register_optimizer_step_post_hook(lambda optimizer, *_: hooked.append(optimizer)):
        optimizers = run_sites(train)
        assert len(own) == 6
        assert is_normalizing(optimizers[0])
    assert set(hooked) == set(optimizers)


def test_subclass_may_pass_its_closure_on_to_a_base_that_has_the_hooks_too():
    class Subclass(torch.optim.SGD):
        def step(self, closure):
            return super().step(closure)

    model, _ = build()
    optimizer = Subclass(model.parameters(), 0.1)
    with anabranch.spread(model, optimizer) as replica:
        for _ in range(3):
            optimizer.step(lambda: model(X).mean().backward())
    assert replica.steps == 3


@pytest.mark.slow
def test_last_batch_of_one_example_gets_no_notice(run_sites):
    def train(**options):
        model, optimizer = build()
        with anabranch.spread(model, optimizer, **options) as replica:
            for x in replica.prepare(DataLoader(X, 8)):
                optimizer.zero_grad()
                model(x).square().mean().backward()
                optimizer.step()
        return flatten(model)

    torch.testing.assert_close(run_sites(train, split_batches=True)[0], train(), rtol=0, atol=1e-9)


def test_missing_callback_is_an_attribute_error_and_its_import_names_the_modules():
    assert not hasattr(anabranch, "SpreadCallback")
    with pytest.raises(ImportError, match=r"anabranch\.integrations\.lightning"):
        from anabranch import SpreadCallback  # noqa: F401
