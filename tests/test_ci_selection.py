"""Which tests `.ci/run` and the shards of `.ci/full` select, in a small project that has our settings."""

import json
import os
import shutil
import subprocess
import sys
from itertools import product
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from sampling import sample_product

ROOT = Path(__file__).parents[1]
TESTS = """
import pytest

def test_quick(): pass
def test_quick_and_new(): pass

@pytest.mark.cuda
def test_cuda(): pass

@pytest.mark.slow
class TestSlow:
    def test_new(self): pass

    @pytest.mark.core
    def test_core(self): pass

    @pytest.mark.full_only
    def test_long(self): pass

    @pytest.mark.full_only
    def test_long_and_new(self): pass

    @pytest.mark.sampled(for_each="strategy")
    @pytest.mark.parametrize("options", [{"a": 1}, {"a": 2}], ids="xy")
    @pytest.mark.parametrize(("workers", "width"), [(1, 8), (3, 8), (3, 9)], ids="123")
    @pytest.mark.parametrize("strategy", "ab")
    def test_product(self, strategy, workers, width, options): pass
"""
CASES = {f"test_product[{'-'.join(case)}]" for case in product("ab", "123", "xy")}


@pytest.fixture
def collect(tmp_path):
    """A function that returns the names of the tests that pytest's arguments select, in order."""
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/test_a.py").write_text(TESTS)
    (tmp_path / "tests/test_b.py").write_text("def test_in_long_file(): pass")
    names = ["test_quick", "test_cuda", *(f"TestSlow::{name}" for name in ("test_core", "test_long", *CASES))]
    durations = {f"tests/test_a.py::{name}": 1 for name in names} | {"tests/test_b.py::test_in_long_file": 5}
    (tmp_path / ".ci").mkdir()
    (tmp_path / ".ci" / ".test_durations").write_text(json.dumps(durations))
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(ROOT / "tests/support")}
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-p", "selection", "-p", "xdist.plugin"]
    command += ["-p", "pytest_split.plugin"]

    def run(*arguments):
        done = subprocess.run([*command, *arguments], cwd=tmp_path, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return [line.rpartition("::")[2] for line in done.stdout.splitlines() if "::" in line]

    return run


@pytest.mark.processes
def test_gate_always_runs_the_core_and_tests_without_a_duration(collect):
    assert collect("-m", "fixed") == ["test_new", "test_core", "test_long_and_new"]


@pytest.mark.processes
@pytest.mark.parametrize("group", "12")
def test_gate_adds_all_fixed_tests_to_each_rotating_part(collect, group):
    part = ("-m", "rotating", "--splits", "2", "--group", group)
    assert collect(*part, "--add-fixed") == ["test_new", "test_core", "test_long_and_new", *collect(*part)]


@pytest.mark.processes
def test_rotating_parts_together_have_every_value_for_each_strategy(collect):
    first, second = (collect("-m", "rotating", "--splits", "2", "--group", group) for group in "12")
    assert len(first) == len(second) == 3
    assert {*first, *second} < CASES
    for strategy in "ab":
        cases = [name.removeprefix(f"test_product[{strategy}") for name in first + second if f"[{strategy}" in name]
        assert set("".join(cases)) == set("123xy-]")


@pytest.mark.processes
def test_shards_have_every_test_once_and_start_with_their_longest_file(collect):
    first, second = (collect("-m", "", "--splits", "2", "--group", group) for group in "12")
    assert sorted(first + second) == sorted(collect("-m", ""))
    assert {*first, *second} > {*CASES, "test_cuda", "test_long", "test_quick_and_new"}
    assert collect("-m", "fast")[0] == "test_in_long_file"


@pytest.mark.processes
@pytest.mark.parametrize("shard", ["0/4", "5/4", "2", "a/b"])
def test_full_run_refuses_a_shard_that_does_not_exist(shard):
    done = subprocess.run([ROOT / ".ci/full", shard], capture_output=True, text=True)
    assert done.returncode == 2
    assert f"'{shard}' is not a shard" in done.stderr


@given(st.integers(), st.lists(st.integers(1, 6), min_size=1, max_size=4))
def test_sample_has_every_value_of_every_axis_in_the_fewest_cases(seed, lengths):
    sample = sample_product(seed, *map(range, lengths))
    assert len(set(sample)) == len(sample) == max(lengths)
    assert [set(values) for values in zip(*sample, strict=True)] == [set(range(length)) for length in lengths]
