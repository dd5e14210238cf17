"""ANABRANCH_TEST_SLOWDOWN scales the time limits of the tests."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import time_limits

HERE = Path(__file__).parent
FIXED_LIMIT = re.compile(r"(timeout=|\.(wait|join|result|timeout)\(|monotonic\(\) \+ |\"timeout\", \")\d\d")
# These wait in virtual time, or give their limit to a `RankPair`, which scales it.
EXEMPT = {"test_prefetching.py", "test_shard_server.py", "test_spread_sharded.py"}


@pytest.mark.parametrize(("slowdown", "limit"), [("", 10), ("1", 10), ("2.5", 25)])
def test_limits_are_multiplied_by_the_slowdown(slowdown, limit):
    environment = os.environ | {"ANABRANCH_TEST_SLOWDOWN": slowdown}
    assert float(subprocess.check_output([sys.executable, time_limits.__file__, "10"], env=environment)) == limit


@pytest.mark.parametrize("slowdown", ["slow", "0", "0.5", "nan", "inf"])
def test_invalid_slowdown_is_an_error(slowdown, monkeypatch):
    monkeypatch.setenv("ANABRANCH_TEST_SLOWDOWN", slowdown)
    with pytest.raises(SystemExit, match=f"is '{slowdown}'. Set it to a factor of 1 or more"):
        time_limits.read_slowdown()


def test_no_test_has_a_fixed_limit_of_ten_seconds_or_more():
    lines = [
        f"{path.relative_to(HERE)}: {line.strip()}"
        for path in HERE.rglob("*.py")
        if path.name not in EXEMPT and "stored" not in path.parts and "programs" not in path.parts
        for line in path.read_text(encoding="utf-8").splitlines()
        if FIXED_LIMIT.search(line)
    ]
    assert lines == [], "Wrap these limits in scale_timeout."
