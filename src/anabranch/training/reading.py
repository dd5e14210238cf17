"""Former names, kept until their importers have been updated."""

from anabranch.training.run_directory import read_record, unreadable_error

damaged = unreadable_error

__all__ = ["damaged", "read_record"]
