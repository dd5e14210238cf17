"""The page that `--help` prints."""

import dataclasses
import re
import shutil
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from functools import reduce
from typing import Any

from anabranch.cli.help.sections import Section, group_options
from anabranch.cli.help.summaries import SUMMARIES
from anabranch.utils.command_options import CommandOption, HelpRequest

_INDENT = 26  # of the descriptions
_WIDTHS = 60, 100

_PLAN_SECTIONS = {
    "Model and budget": "model sequence-length input-shape tokens steps global-batch dtype",
    "Cluster": "cluster gpu nodes gpus sites bandwidth latency price",
    "Between the workers": "strategies workers comparison",
    "Inside a worker": (
        "tensor-parallel pipeline-parallel context-parallel expert-parallel schedule zero microbatch recompute"
    ),
    "Measured step": "step-seconds step-batch-size",
    "Output": "data coordinator out",
}


def format_help(command: str, arguments: Sequence[str], request: HelpRequest) -> str:
    """Return the help that the `arguments` of `anabranch COMMAND` ask for."""
    usage, purpose, *_ = SUMMARIES[command].splitlines()
    examples = next(part for part in SUMMARIES[command].split("\n\n") if part.startswith("Examples:"))
    head = [f"{usage}\n{purpose}", *map(_fill, request.description.strip().split("\n\n")), examples]
    if request.defaults is None:  # Only the training commands compute their defaults, and only they have topics.
        sections, foot = group_options(request.options, _PLAN_SECTIONS if command == "plan" else {}), list[str]()
    else:
        from anabranch.cli.help.topics import Topics  # It imports torch, which `doctor --help` must not need.

        topics = Topics(command, request.options)
        if names := topics.find_requested(arguments):
            head = head if names == ["all"] else []
            sections = [section for name in names for section in topics.get_sections(name)]
            foot = [f"General options and other topics: anabranch {command} --help"]
        else:
            sections, foot = topics.get_overview(arguments), [_format_index(command, topics.index)]
    body = ["\n".join(_format_section(each, request.defaults)) for each in sections if each.options or each.note]
    return "\n\n".join(part for part in (*head, *body, *foot) if part)


def _get_width() -> int:
    return min(max(shutil.get_terminal_size().columns, _WIDTHS[0]), _WIDTHS[1])


def _fill(text: str, first: str = "", indent: int = 0) -> str:
    """Wrap `text` after the prefix `first`, without breaking flags, or parting a default from its label."""
    glued = " ".join(text.split()).replace("Default: ", "Default:\0")
    wrapper = textwrap.TextWrapper(_get_width(), first, " " * indent, break_on_hyphens=False, break_long_words=False)
    return wrapper.fill(glued).replace("\0", " ")


def _format_index(command: str, index: Mapping[str, str]) -> str:
    rows = [_fill(names, f"  {title:14}", 16) for title, names in index.items()]
    return "\n".join([f"Details and more options: anabranch {command} --help TOPIC", *rows])


def _format_section(section: Section, defaults: Any) -> Iterator[str]:
    yield f"{section.title}:"
    yield from (_fill(line, "  ", 4 if "\n" in section.note else 2) for line in section.note.splitlines())
    if section.note and section.options:
        yield ""
    for option in section.options:
        name, lines = f"  {_format_name(option)}", _describe(option, defaults, is_brief=section.is_brief)
        if len(name) > _INDENT - 2 or not lines:
            yield name
            name = ""
        for number, line in enumerate(lines):
            yield _fill(line, ("" if number else name).ljust(_INDENT), _INDENT + 2 * bool(number))


def _format_name(option: CommandOption) -> str:
    if option.is_switch or option.is_optional_switch:
        return f"--{'[no-]' if option.is_negatable or option.is_optional_switch else ''}{option.name}"
    types = [member.__name__.upper() for member in option.members if member in (int, float, str)]
    metavar = option.settings.metavar or "|".join([*types, *option.choices])
    metavar = metavar.strip("{}").replace(",", "|")
    return metavar if option.is_positional else f"--{option.name} {metavar}"


def _describe(option: CommandOption, defaults: Any, *, is_brief: bool) -> list[str]:
    """Return the lines that describe `option`. They state its default once, unless it is simply unset or off."""
    lines = option.help.splitlines()
    stated = re.search(r"Default: .*?\.(?= [A-Z]|$)", option.help, re.MULTILINE)
    if is_brief:
        lines = [re.sub(r" Alias: --(?!lr).*", "", lines[0])]
    if any("Default: " in line for line in lines) or not (
        text := stated[0] if stated else _state_default(option, defaults)
    ):
        return lines
    return [f"{lines[0]} {text}"] if len(lines) == 1 else [*lines, text]


def _state_default(option: CommandOption, defaults: Any) -> str:
    if (hint := option.settings.help_behavior_hint) is not None:
        return f"{hint[1].upper()}{hint[2:-1]}." if hint else ""  # from "(default: 3)" or "(required)"
    value = option.default
    if defaults is not None and hasattr(defaults, option.path[0]):
        value = reduce(getattr, option.path, defaults)
    if value is dataclasses.MISSING:
        return "" if option.is_positional else "Required."
    if option.is_switch:
        return "Default: on." if value else ""
    return "" if value is None else f"Default: {value}."
