"""Sites with the delay-corrected merge, with fixed settings and with those that they choose."""

import itertools
import json
import threading
import time
import warnings

import pytest
import site_clock
import torch
from site_threads import Coordinator, RelayCoordinator, flatten, make_model, start, take_step, train, wait_until
from time_limits import scale_timeout

import anabranch
from anabranch.job import site_mean, tuner
from anabranch.loop.arguments import DEFAULT_STRATEGY
from anabranch.sites.protocol import exchange
from anabranch.strategies.sync import carry
from anabranch.strategies.sync.choice import Choice

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]


@pytest.fixture(params=["direct", "relay"])
def coordinator(request, tmp_path):
    server = Coordinator() if request.param == "direct" else RelayCoordinator(tmp_path)
    yield server
    server.stop()


def finish(*sites):
    replicas = [site.result(scale_timeout(100)) for site in sites]
    assert all(torch.equal(each.weights, replicas[0].weights) for each in replicas)
    return replicas


def train_two(coordinator, strategy, **options):
    return finish(*(start(train, coordinator, site, strategy, model=make_model(), **options) for site in range(2)))


def test_round_in_every_step_follows_the_formulas(coordinator, monkeypatch):
    monkeypatch.setattr(carry, "MAX_LOG", 5)
    first, _ = train_two(coordinator, "streaming-diloco --carry --compress none --outer-learning-rate 1.2", every=1)
    models = [make_model(), make_model()]
    common, sent = flatten(models[0]), None

    def receive():
        common.sub_(common - sum(sent) / 2, alpha=1.2)
        for model, earlier in zip(models, sent, strict=True):
            torch.nn.utils.vector_to_parameters(common + flatten(model) - earlier, model.parameters())

    for step in range(16):
        for site, model in enumerate(models):
            take_step(model, torch.optim.SGD(model.parameters(), 0.05), site, step)
        if sent:
            receive()
        sent = [flatten(model) for model in models]
    receive()
    torch.testing.assert_close(first.weights, common, rtol=0, atol=1e-12)
    assert len(first.membership_log) == 5


def test_update_leaves_before_the_other_site_has_arrived(coordinator, monkeypatch):
    sent, average = [], site_mean.SiteMean._average

    def note_and_average(self, *arguments, **keywords):
        sent.append(self._group.membership.name)
        return average(self, *arguments, **keywords)

    def hold_back(replica):
        if replica._elastic_group.membership.name == "1" and replica.steps == 11:
            wait_until(lambda: sent.count("0") == 3)

    monkeypatch.setattr(site_mean.SiteMean, "_average", note_and_average)
    train_two(coordinator, "diloco", before_step=hold_back)
    assert sent.count("0") == 4


def test_rate_on_the_link_counts_until_the_other_site_has_the_update(coordinator, monkeypatch):
    transit_seconds = 0.2
    run = exchange.Exchanger.run

    def receive_late(self, *arguments):
        ballot = run(self, *arguments)
        if self._site.startswith("1"):
            wait_until(lambda: self._client.job.votes)
            time.sleep(transit_seconds)
        return ballot

    monkeypatch.setattr(exchange.Exchanger, "run", receive_late)
    readings = {}

    def read(replica):
        status = replica._elastic_group.membership.protocol.client.status
        readings[replica.steps] = (replica.link_usage, status.link_bytes_per_second)

    strategy = "streaming-diloco --carry --fragments 1 --delay 0"
    sender = start(train, coordinator, 0, strategy, steps=6, before_step=read)
    finish(sender, start(train, coordinator, 1, strategy, steps=6))
    usage, shown_rate = readings[5]
    assert usage.seconds >= transit_seconds
    assert 0 < shown_rate <= usage.sent / transit_seconds


def test_wrongly_assumed_weight_changes_nothing(coordinator, monkeypatch):
    right, _ = train_two(coordinator, "streaming-diloco --carry")
    assume = exchange.Exchanger._assume_weight
    monkeypatch.setattr(
        exchange.Exchanger, "_assume_weight", lambda self, *x: assume(self, *x) * 0.3 * self._site.startswith("0")
    )
    assert torch.equal(train_two(coordinator, "streaming-diloco --carry")[0].weights, right.weights)


def test_newcomer_follows_choices_on_which_the_sites_would_disagree(coordinator, monkeypatch):
    choices = itertools.cycle([Choice(1, 1, 1, "fp4"), Choice(6, 3, 2, "1bit", 0.8, 0.3), Choice(2, 2, 0, "none")])
    monkeypatch.setattr(tuner.Review, "add", lambda *_: next(choices))
    has_begun = threading.Event()

    def pace(replica):
        if replica.steps > 12:
            has_begun.set()
            time.sleep(scale_timeout(0.2) * (replica.size < 3))

    options = {"every": None, "steps": 90, "before_step": pace}
    sites = [start(train, coordinator, site, "auto", **options) for site in range(2)]
    assert has_begun.wait(scale_timeout(60))
    first, _, third = finish(*sites, start(train, coordinator, 2, "auto", **options))
    assert len({json.dumps(entry["choice"]) for entry in first.membership_log if "choice" in entry}) > 1
    assert not any(entry.get("dropped") for entry in first.membership_log)
    assert third.membership_log[-1]["contributors"][-1] == "2"


def test_loop_with_only_a_period_gets_auto_and_resumes_with_its_choice(coordinator, capsys):
    states = {}

    def save(replica):
        states[replica.steps] = replica.state_dict()

    options = {"every": 2, "min_sites": None}
    whole = train(coordinator, 0, DEFAULT_STRATEGY, before_step=save, **options)
    said = " ".join(capsys.readouterr().err.split())
    assert "chosen local steps, which the sites merge every 2 steps. The settings" in said
    assert "--strategy streaming-diloco --carry --every 2" in said
    resumed = train(coordinator, 0, DEFAULT_STRATEGY, state=states[13], **options)
    assert torch.equal(resumed.weights, whole.weights)


@pytest.mark.parametrize(
    ("batches", "shares"), [((None, None), "batches: 50% at 0, 50% at 1"), ((6, 2), "examples: 75% at 0, 25% at 1")]
)
def test_loop_with_a_length_ends_with_the_shares_and_the_gain(coordinator, capsys, batches, shares):
    def run(site):
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters(), 0.05)
        options = {"site": str(site), "min_sites": 2, "examples_per_step": batches[site]}
        options |= coordinator.invite(str(site))
        with anabranch.spread(model, optimizer, "auto", every=1, steps=16, join=coordinator.address, **options):
            for step in range(16):
                take_step(model, optimizer, site, step)

    for site in [start(run, 0), start(run, 1)]:
        site.result(scale_timeout(100))
    printed = " ".join(capsys.readouterr().err.split())
    assert printed.count(f"Shares of the {shares}.") == 2
    assert printed.count("per second as the fastest one computes") == 2


@pytest.mark.parametrize(("slow_steps", "notices"), [(range(18, 22), 0), (range(30), 2)], ids=["brief", "lasting"])
def test_only_a_lasting_slowdown_gets_the_warning(coordinator, monkeypatch, recwarn, slow_steps, notices):
    def spend(replica):
        site_clock.spend(500 if replica.rank == 0 and replica.steps in slow_steps else 100)

    site_clock.install(monkeypatch)
    warnings.simplefilter("always")
    train_two(coordinator, "auto", every=1, steps=26, before_step=spend)
    given = [each for each in recwarn if "alone would probably finish sooner" in str(each.message)]
    assert [each.filename for each in given] == ["<anabranch>"] * notices


def test_sites_of_auto_learn_and_store_their_choice(coordinator, tmp_path):
    def fit(site):
        options = {"join": coordinator.address, "site": site, "min_sites": 2, **coordinator.invite_by_file(site)}
        options["strategy"] = "auto"
        return anabranch.fit("mlp", "digits", epochs=3, out=tmp_path / site, threads=1, progress=False, **options)

    east, west = (each.result(scale_timeout(100)) for each in [start(fit, "east"), start(fit, "west")])
    assert torch.equal(flatten(east.model), flatten(west.model))
    assert east.test_error < 0.12
    state = json.loads(max((tmp_path / "west").glob("checkpoints/*/state.json")).read_text())
    options = state["job"]["definition"]["options"]
    assert options["strategy"] == "auto"
    assert options.keys() >= set(Choice._fields)


def test_trainer_callback_takes_auto(coordinator, tmp_path):
    transformers = pytest.importorskip("transformers")
    from anabranch.integrations.transformers import SpreadCallback

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.net = make_model()

        def forward(self, x):
            return self.net(x) if len(x) == 8 else {"loss": self.net(x).square().mean()}

    settings = {"per_device_train_batch_size": 1, "max_steps": 16, "save_steps": 9, "disable_tqdm": True}
    arguments = transformers.TrainingArguments(str(tmp_path), use_cpu=True, report_to=[], **settings)
    callback = SpreadCallback("auto", join=coordinator.address, site="a", min_sites=2, **coordinator.invite("a"))
    data = [{"x": torch.ones(6, dtype=torch.float64)}] * 5
    trainer = transformers.Trainer(Model(), arguments, train_dataset=data, callbacks=[callback])
    loop = start(train, coordinator, 0, "auto", model=Model(), every=None)
    trainer.train()
    assert torch.equal(flatten(trainer.model), loop.result(scale_timeout(100)).weights)
