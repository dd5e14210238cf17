"""Outside the launcher, a loop refuses an `out` that was trained on other data."""

import pytest
import torch

import anabranch
from anabranch.errors import CheckpointError


def train(out, x, **options):
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with anabranch.spread(model, optimizer, "allreduce", steps=4, out=out, **options) as replica:
        for batch in replica.batches(torch.utils.data.DataLoader(x, batch_size=4)):
            optimizer.zero_grad()
            model(batch).square().mean().backward()
            optimizer.step()
    return model.weight


@pytest.mark.parametrize("options", [{}, {"split_batches": True}])
def test_checkpoint_of_other_data_is_refused_and_kept(tmp_path, options):
    x = torch.linspace(-1, 1, 32).view(16, 2)
    weight = train(tmp_path, x, **options)
    for other in (x.flip(1).sin(), x[:12]):
        with pytest.raises(CheckpointError, match="trained on other data"):
            train(tmp_path, other, **options)
    assert train(tmp_path, x * (1 + 1e-6), **options).equal(weight)
