"""Denormal numbers slow training down, so `fit` flushes them to zero."""

import torch

import anabranch


def test_denormals_are_flushed_to_zero_only_during_fit() -> None:
    def has_denormals() -> bool:
        return bool(torch.tensor(1e-38) * 0.1)

    seen: list[bool] = []
    x, y = torch.rand(20, 4), torch.arange(20) % 2
    anabranch.fit(
        torch.nn.Linear(4, 2), (x, y), epochs=1, progress=False, on_epoch=lambda _: seen.append(has_denormals())
    )
    assert seen == [False]
    assert has_denormals()
