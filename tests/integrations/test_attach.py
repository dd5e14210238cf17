"""A framework that Anabranch has never seen becomes a site through `attach` and an adapter alone."""

import pickle

import pytest
import torch
from site_threads import RelayCoordinator, flatten, make_model, start, wait_until
from time_limits import scale_timeout
from torch.utils.data import DataLoader

from anabranch.feed.recipe import propose_recipe
from anabranch.feed.source import ExampleSource
from anabranch.integrations.frameworks.adapter import Adapter, SiteOffer
from anabranch.integrations.frameworks.attach import attach
from anabranch.integrations.frameworks.attachment import Settings, TrainerParts
from anabranch.integrations.frameworks.joined import Length

ROWS = torch.randn(23, 8, dtype=torch.float64, generator=torch.Generator().manual_seed(0))


class Toy:
    """A trainer of a few lines, which knows nothing of Anabranch."""

    def __init__(self, batch, epochs):
        self.model = make_model()
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 0.05)
        self.loader = DataLoader(ROWS, batch)
        self.steps = epochs * len(self.loader)
        self.examples = 0

    def read(self, step):
        return [list(self.loader)[step % len(self.loader)]]

    def backward(self, rows, count):
        self.examples += len(rows)
        ((self.model(rows[:, :6]) - rows[:, 6:]).square().mean() / count).backward()

    def fit(self):
        for step in range(self.steps):
            self.optimizer.zero_grad()
            for rows in (microbatches := self.read(step)):
                self.backward(rows, len(microbatches))
            self.optimizer.step()
        self.end()
        return self

    def end(self):
        pass


class ToyAdapter(Adapter):
    def __init__(self, toy):
        self.toy = toy
        self.parts = TrainerParts(toy.model, [toy.optimizer], toy.model, steps_per_epoch=len(toy.loader))

    def make_offer(self):
        return SiteOffer(Length(self.toy.steps, len(self.toy.loader), is_fixed=False), self.toy.loader.batch_size)

    def read_state(self, rank):
        return None

    def check_loader(self):
        self.source = ExampleSource(self.toy.loader)
        self.recipe = propose_recipe(self.source, processes=1, accumulate=1)

    def patch(self, attachment, progress):
        attachment.finish_in(self.toy, "end")

    def take_share(self, attachment, job, feed):
        loader = feed.open(self.source, self.recipe)

        def read(_, step):
            feed.count_part(part := loader.read(0, step))
            return part.microbatches

        def backward(original, microbatch, count):
            feed.begin_microbatch(microbatch)
            original(microbatch.inputs, count)

        attachment.intercept(self.toy, "read", read)
        attachment.intercept(self.toy, "backward", backward)

    def follow_job(self, attachment, job):
        attachment.replace(self.toy, "steps", job.steps)


@pytest.mark.slow
@pytest.mark.core
@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
def test_toy_framework_divides_the_first_sites_batches_and_keeps_its_result(tmp_path, request):
    def run(name, toy):
        site = {"join": relay.address, "start_sites": 2, "split_batches": True, **relay.invite(name)}
        attach(ToyAdapter(toy), Settings("allreduce", strict=True, options=site))
        return toy.fit()

    relay = RelayCoordinator(tmp_path)
    request.addfinalizer(relay.stop)
    first = start(run, "east", Toy(batch=10, epochs=3))
    with relay.watch() as hub:
        wait_until(lambda: hub.job.members or first.done())
    second = start(run, "west", Toy(batch=3, epochs=1))
    east, west = (each.result(scale_timeout(60)) for each in (first, second))
    assert 0 < west.examples == 3 * len(ROWS) - east.examples
    assert torch.equal(flatten(east.model), flatten(west.model))
    torch.testing.assert_close(flatten(east.model), flatten(Toy(batch=10, epochs=3).fit().model))
    assert "read" not in vars(east)


def test_settings_in_a_pickled_callback_of_an_earlier_release_still_load():
    assert pickle.loads(b"canabranch.integrations.attachment\nSettings\n.") is Settings
