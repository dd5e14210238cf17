"""Former location of `check_recomputing`."""

from anabranch.training.config.checks import check_recomputing as check_recomputing
