"""Numbers that are too small for all their digits slow training down, and so are none in it."""

import torch

import anabranch


def test_faint_numbers_are_zero_while_it_trains_and_only_then() -> None:
    def faint() -> bool:
        return bool(torch.tensor(1e-38) * 0.1)

    seen: list[bool] = []
    x, y = torch.rand(20, 4), torch.arange(20) % 2
    anabranch.fit(torch.nn.Linear(4, 2), (x, y), epochs=1, progress=False, on_epoch=lambda _: seen.append(faint()))
    assert seen == [False]
    assert faint()
