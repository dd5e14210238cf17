"""The sections of a help page."""

import dataclasses
from collections.abc import Mapping, Sequence

from anabranch.utils.command_options import CommandOption


@dataclasses.dataclass(frozen=True)
class Section:
    """A titled list of options, after an optional `note`. If `is_brief`, only the first line of their help is shown."""

    title: str
    options: Sequence[CommandOption]
    note: str = ""
    is_brief: bool = False


def select_options(options: Sequence[CommandOption], names: str) -> list[CommandOption]:
    """Return those of `options` whose names are among the space-separated `names`, in that order."""
    return [option for name in names.split() for option in options if option.name == name]


def group_options(options: Sequence[CommandOption], names_by_title: Mapping[str, str]) -> list[Section]:
    """Return a section for each title, and a last one for the options that none of them lists."""
    sections = [Section(title, select_options(options, names)) for title, names in names_by_title.items()]
    listed = {option.name for section in sections for option in section.options}
    others = [option for option in options if option.name not in listed]
    return [*sections, Section("Other options" if sections else "Options", others)]
