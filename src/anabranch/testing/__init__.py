"""Contract tests for built-in and user-defined strategies."""

from anabranch.testing.contract import check_strategy, check_world
from anabranch.testing.tasks import BrokenContract

__all__ = ["BrokenContract", "check_strategy", "check_world"]
