"""Contract tests for built-in and user-defined strategies."""

from anabranch.testing.checks import BrokenContract
from anabranch.testing.contract import check_strategy, check_world

__all__ = ["BrokenContract", "check_strategy", "check_world"]
