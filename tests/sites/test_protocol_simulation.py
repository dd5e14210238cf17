"""A sample of the protocol's simulation. `python tests/support/site_simulation.py` runs many more seeds."""

import os
import subprocess
import sys

import pytest
import site_simulation
from site_simulation import describe_failure, simulate

pytestmark = [pytest.mark.slow, pytest.mark.core]


@pytest.mark.parametrize("seed", [*range(20), 112, 146, 198, 220, 339, 886, 1093, 1462])
def test_sites_keep_all_rules_through_random_faults(seed):
    problem, history, _ = simulate(seed)
    assert not problem, describe_failure(seed, problem, history)


@pytest.mark.parametrize(
    ("safeguard", "first_seed", "rule"),
    [
        ("displacement", 3, "Untrained weights have replaced"),
        ("grace", 1, "resumed without waiting"),
        ("newcomer", 11, "was admitted, although"),
        ("blame", 23, "cannot all reach each other"),
        ("origin", 15, "Unrelated weights have replaced"),
        ("whole", 100_001, "each of its examples exactly once"),
        ("polls", 0, "only its timeout can end"),
    ],
)
def test_simulation_fails_without_a_safeguard(safeguard, first_seed, rule):
    assert any(rule in simulate(seed, safeguard)[0] for seed in range(first_seed, first_seed + 50))


@pytest.mark.processes
@pytest.mark.full_only
def test_seed_is_replayed_exactly_in_another_process():
    command = [sys.executable, site_simulation.__file__, "--seed", "3"]
    environment = os.environ | {"PYTHONHASHSEED": "1"}
    printed = subprocess.run(command, env=environment, capture_output=True, text=True, check=True).stdout
    assert printed.splitlines()[:-1] == simulate(3)[1]


@pytest.mark.parametrize("number", [*range(5), 81, 91])
def test_sites_keep_all_rules_in_exact_steps(number):
    problem, history, counts = simulate(seed := site_simulation.FIRST_EXACT_SEED + number)
    assert not problem, describe_failure(seed, problem, history)
    assert counts["exact rounds"] or counts["changes of method at a lone site"]


@pytest.mark.parametrize("seed", [*range(4), *range(100_000, 100_008), 100_100, 100_356])
def test_sites_keep_all_rules_through_the_relay(seed):
    problem, history, _ = simulate(seed, is_relayed=True)
    assert not problem, describe_failure(seed, problem, history, is_relayed=True)
