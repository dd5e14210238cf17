"""Former names, kept until their importers have been updated."""

from anabranch.training.resume import check_data_exists, is_data_missing, is_data_path

is_path = is_data_path
is_gone = is_data_missing
check_there = check_data_exists

__all__ = ["check_there", "is_gone", "is_path"]
