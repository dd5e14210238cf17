"""`fit(augment=…)`: the option of `anabranch train`, on a program's own pictures."""

import numpy as np
import pytest
import torch
from torch import Tensor, nn

import anabranch
from anabranch.errors import UsageError

LABELS = np.arange(40) % 2
PICTURES = np.random.default_rng(0).random((40, 3, 8, 8), np.float32)


class Seeing(nn.Module):
    """Remembers what it was trained on."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(3 * 8 * 8, 2)
        self.seen: list[Tensor] = []

    def forward(self, x: Tensor) -> Tensor:
        if self.training and torch.is_grad_enabled():
            self.seen.append(x.detach().clone())
        output: Tensor = self.layer(x.flatten(1))
        return output


def test_a_module_is_trained_on_changed_pictures_in_their_own_shape() -> None:
    module = Seeing()
    anabranch.fit(
        module, (PICTURES, LABELS), test=(PICTURES, LABELS), augment="flip", epochs=2, batch_size=20, progress=False
    )
    known = {picture.tobytes(): number for number, picture in enumerate(PICTURES)}
    mirrored = {picture[..., ::-1].tobytes(): number for number, picture in enumerate(PICTURES)}
    for epoch in (module.seen[:2], module.seen[2:]):
        found = [picture.numpy().tobytes() for picture in torch.cat(epoch)]
        assert sorted((known | mirrored)[one] for one in found) == list(range(40))
        assert 10 < sum(one in mirrored for one in found) < 30


def test_a_wrong_description_is_named_as_python_does() -> None:
    with pytest.raises(UsageError, match="unknown term of augment 'flipp': did you mean 'flip'"):
        anabranch.fit("mlp", "digits", augment="flipp", epochs=1, progress=False)
