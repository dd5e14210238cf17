"""Isolated scopes of the global RNGs, and the per-worker random streams built on them."""

import random
from contextlib import ExitStack

import numpy as np
import pytest
import torch

from anabranch.objectives.numerics import ModuleNoise
from anabranch.seeding import private_generators, seed_global_generators

CPU = torch.device("cpu")


def draw() -> tuple[float, float, float, float]:
    return float(torch.rand(())), np.random.randn(), random.random(), random.gauss()


def draw_from(noise: ModuleNoise) -> tuple[float, ...]:
    with noise.activate():
        return draw()


@pytest.mark.parametrize("draws_before", [1, 2])  # after an odd number, a normal deviate is cached
def test_global_rngs_are_restored_when_seeding_contexts_exit_out_of_order(draws_before: int) -> None:
    seed_global_generators(7)
    expected = [draw() for _ in range(draws_before + 2)]
    seed_global_generators(7)
    drawn = [draw() for _ in range(draws_before)]
    first, second = ExitStack(), ExitStack()
    first.enter_context(private_generators(1))
    second.enter_context(private_generators(2))
    draw()
    first.close()
    second.close()
    assert [*drawn, draw(), draw()] == expected


def test_random_numbers_drawn_inside_a_model_differ_between_steps_and_workers() -> None:
    workers = ModuleNoise(CPU, 1), ModuleNoise(CPU, 2)
    values = [value for noise in workers for _ in range(3) for value in draw_from(noise)]
    assert len(set(values)) == len(values)


def test_random_number_stream_of_a_model_continues_after_its_state_is_restored() -> None:
    noise, resumed = ModuleNoise(CPU, 1), ModuleNoise(CPU, 2)
    draw_from(noise)
    for saved, stream in zip(noise.streams(), resumed.streams(), strict=True):
        stream.set_state(saved.get_state())
    assert draw_from(resumed) == draw_from(noise)


def test_random_numbers_inside_a_model_match_an_equally_seeded_torch_generator() -> None:
    noise, plain = ModuleNoise(CPU, 5), torch.Generator().manual_seed(5)
    assert [draw_from(noise)[0] for _ in range(3)] == [float(torch.rand((), generator=plain)) for _ in range(3)]
    assert torch.equal(noise.streams()[0].get_state(), plain.get_state())
