"""The grid of layer shapes and batch sizes that calibration measures."""

import pytest

from anabranch.simulation.calibration.compute import FULL, GRADIENTS, MAX_STEP_FLOPS, QUICK, Grid, Shape


def test_rbm_has_the_expected_number_of_parameters_flops_and_activations() -> None:
    load = Shape("contrastive", (4, 3)).load
    assert load.parameters == 4 * 3 + 4 + 3
    assert load.flop == 5 * 2 * 4 * 3  # three Gibbs passes and two weight gradients
    assert load.activations == 3 + 4 + 3


def test_mlp_has_the_expected_number_of_parameters_flops_and_activations() -> None:
    load = Shape("backprop", (4, 3, 2)).load
    assert load.parameters == 4 * 3 + 3 + 3 * 2 + 2
    assert load.flop == 2 * (4 * 3 + 3 * 2) + 2 * (4 * 3 + 2 * 3 * 2)  # forward, then backward
    assert load.activations == 3 + 2 + 3


def test_calibration_grid_omits_cases_that_exceed_the_flop_limit() -> None:
    small, large = Shape("contrastive", (10, 10)), Shape("contrastive", (2000, 2000))
    cases = Grid((small, large), (1, 100), rounds=1, seconds=1.0).cases("float32")
    assert 100 * large.products.flop > MAX_STEP_FLOPS
    assert [(case.shape, case.batch, case.fused) for case in cases] == [
        (small, 1, True),
        (small, 1, False),
        (small, 100, True),
        (small, 100, False),
        (large, 1, True),
        (large, 1, False),
    ]
    assert {case.precision for case in cases} == {"float32"}


@pytest.mark.parametrize("grid", [FULL, QUICK])
def test_grid_has_more_than_five_benchmark_cases_per_training_algorithm(grid: Grid) -> None:
    kinds = [case.shape.kind for case in grid.cases("float32")]
    assert set(kinds) == {"contrastive", "backprop", "autograd"}
    assert min(kinds.count(kind) for kind in set(kinds)) > 5


def test_calibration_grid_does_not_overlap_the_cases_used_to_validate_predictions() -> None:
    layers = {(784, 128), (128, 64), (784, 500), (500, 250), (784, 1000), (1000, 500)}
    assert not layers & {shape.sizes for shape in FULL.shapes}
    assert not {50, 200} & set(FULL.batches)


def test_benchmarked_gradient_sizes_are_sorted_and_cover_the_expected_range() -> None:
    sizes = [4 * shape.load.parameters for shape in GRADIENTS]
    assert sizes == sorted(sizes)
    assert (sizes[0], sizes[-1]) == (4 * (64 * 32 + 64 + 32), 4 * (2000 * 2000 + 4000))
