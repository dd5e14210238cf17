"""Parsing memory sizes, and estimating the memory that training needs."""

from pathlib import Path

import pytest

from anabranch.errors import UsageError
from anabranch.simulation.replica import count_values_per_weight, parse_memory
from anabranch.utils.cores import get_machine_memory
from anabranch.utils.formatting import format_bytes


def test_memory_sizes_are_parsed_and_formatted_with_units() -> None:
    assert parse_memory("8GB") == parse_memory("8 gb") == 8e9
    assert parse_memory("1.5GiB") == 1.5 * 2**30
    assert [format_bytes(size) for size in (8e9, 1.25e12, 3e6)] == ["8 GB", "1.25 TB", "3 MB"]


@pytest.mark.parametrize("text", ["8", "GB", "-1GB", "0GB", "eight GB"])
def test_invalid_memory_size_raises_usage_error(text: str) -> None:
    with pytest.raises(UsageError, match=f"Invalid size for --memory: {text}.* as in 8GB"):
        parse_memory(text)


def test_memory_per_weight_includes_gradient_and_optimizer_state() -> None:
    assert (
        count_values_per_weight("sgd", 0.0),
        count_values_per_weight("sgd", 0.9),
        count_values_per_weight("sgd"),
        count_values_per_weight("adam"),
    ) == (2, 3, 3, 4)


def test_cgroup_limit_caps_the_machine_memory(tmp_path: Path) -> None:
    machine_memory = get_machine_memory(tmp_path)
    (tmp_path / "memory.max").write_text("max\n")
    assert get_machine_memory(tmp_path) == machine_memory > 1e8
    (tmp_path / "memory.max").write_text("1000000\n")
    assert get_machine_memory(tmp_path) == 1_000_000
