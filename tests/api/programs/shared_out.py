"""One network on several ranks: by units and by layers, with a layer of my own that says how it is cut."""

import torch
from torch import nn

import anabranch
from anabranch.models.parallel.layers import Divisible


class Gain(nn.Module):
    """A factor for each unit, and one bias for all."""

    cut_axis = 1

    def __init__(self, units: int) -> None:
        super().__init__()
        self.gain, self.bias = nn.Parameter(torch.ones(units)), nn.Parameter(torch.zeros(()))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.gain * x + self.bias

    def needs(self, start: int, stop: int) -> tuple[int, int]:
        """Their own inputs."""
        return start, stop

    def pieces(self, start: int, stop: int) -> dict[str, tuple[int, int, int]]:
        """Of the parameter that is cut."""
        return {"gain": (0, start, stop)}

    def part(self, start: int, stop: int) -> nn.Module:
        """What computes these outputs."""
        return Gain(stop - start)


assert isinstance(Gain(3), Divisible)


def trained(**options: object) -> torch.Tensor:
    """All parameters of a network that always begins alike."""
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(64, 24), Gain(24), nn.Tanh(), nn.Linear(24, 10))
    found = anabranch.fit(net, "digits", strategy="allreduce", epochs=3, learning_rate=0.1, progress=False, **options)
    assert found.model is net and found.test_error is not None and found.test_error < 0.3, found.test_error
    return nn.utils.parameters_to_vector(net.parameters()).detach()


whole = trained()
pipeline = {"parallelism": "pipeline", "microbatches": 2, "recompute": True}
for options in ({"model_parallel": 2}, {"model_parallel": 2, **pipeline}):
    distance = (trained(**options) - whole).norm() / whole.norm()
    assert distance < 1e-3, (options, distance)
assert trained(model_parallel=2, workers=2).shape == whole.shape
