"""Reading of TOML files, and validated conversion between TOML sections and dataclasses."""

import dataclasses
import io
import math
import re
import reprlib
import tomllib
import unicodedata
from pathlib import Path
from types import UnionType
from typing import Any, Literal, get_args, get_origin, get_type_hints

from anabranch.errors import UsageError, unknown_name
from anabranch.utils.decoding import detect_encoding
from anabranch.utils.formatting import capitalize_first
from anabranch.utils.type_hints import split_type


def read_tables(path: Path, description: str) -> dict[str, Any]:
    """Parse the TOML file at `path`. `description` names the kind of file in errors, for example "configuration".

    The file may have any common encoding and line endings.
    """
    try:
        content = path.read_bytes()
    except OSError as error:
        raise UsageError(f"Cannot read the {description} file {path}: {error.strerror}.") from error
    text = io.TextIOWrapper(io.BytesIO(content), detect_encoding(content) or "utf-8", "replace").read()
    try:
        return tomllib.loads(text)
    except (ValueError, RecursionError) as error:  # ValueError covers TOMLDecodeError and oversized integers
        raise UsageError(f"{path} is not valid TOML: {error}{_typographic_hint(text, str(error))}.") from error


def _typographic_hint(text: str, message: str) -> str:
    """Return a hint if the line that failed to parse has a non-breaking space or a curly quote, and otherwise ""."""
    position = re.search(r"at line (\d+)", message)
    character = re.search("[\u00a0\u2018-\u201f]", text.split("\n")[int(position[1]) - 1]) if position else None
    if not character:
        return ""
    return f". That line contains a {unicodedata.name(character[0]).lower()}; replace it with the ASCII character"


@dataclasses.dataclass(frozen=True)
class _Location:
    """The location of a TOML section (file and section name), for use in error messages.

    Attributes:
        source: The name of the file.
        path: The dotted name of the table, such as "network.between". Empty at the top level.
        remedy: The advice for a missing option.
    """

    source: str
    path: str = ""
    remedy: str = ""

    def __str__(self) -> str:
        return f"{self.source}, [{self.path}]" if self.path else self.source

    def child(self, name: str) -> "_Location":
        return dataclasses.replace(self, path=f"{self.path}.{name}" if self.path else name)


def load_dataclass[T](kind: type[T], table: dict[str, Any], source: str, remedy: str = "add it") -> T:
    """Create an instance of the dataclass `kind` from the parsed TOML dict `table`.

    Nested tables, lists and integers are converted to the types of the fields.

    The dataclass validates the values of `Literal` fields itself. Error messages name the file `source`, and advise
    `remedy` for a missing option.
    """
    instance: T = _load(kind, table, _Location(source, remedy=remedy))
    return instance


def update_dataclass[T](base: T, table: object, source: str, name: str) -> T:
    """Return a copy of the dataclass `base` with fields overridden by the parsed TOML section `table`.

    `base` must be flat. The values are type-checked but not converted. Errors name the section `name` and the file
    `source`.
    """
    where = _Location(source, name)
    values = _as_table(table, where)
    for option, hint in _field_types(type(base), values, where).items():
        _check_type(values[option], hint, where, option)
    return dataclasses.replace(base, **values)  # type: ignore[type-var] # T is a dataclass


def dump_dataclass(instance: Any) -> dict[str, Any]:
    """Convert a dataclass to nested dicts for writing as TOML.

    Fields at a default that is None, infinite or empty are omitted, because TOML has no null.
    """
    table = {}
    for option in dataclasses.fields(instance):
        value = getattr(instance, option.name)
        if not (value == option.default and value in (None, math.inf, (), "")):
            table[option.name] = _dump_value(value)
    return table


def _dump_value(value: Any) -> Any:
    if dataclasses.is_dataclass(value):
        return dump_dataclass(value)
    if isinstance(value, str):
        return str(value)  # A subclass that marks a default would not match a Literal type when it is loaded.
    return [_dump_value(item) for item in value] if isinstance(value, tuple) else value


def _load(kind: Any, table: dict[str, Any], where: _Location) -> Any:
    hints = _field_types(kind, table, where)
    values = {name: _load_value(table[name], hint, where, name) for name, hint in hints.items()}
    for option in dataclasses.fields(kind):
        if option.default is dataclasses.MISSING and option.name not in table:
            raise UsageError(f"{where}: The required key '{option.name}' is missing. {capitalize_first(where.remedy)}.")
    try:
        return kind(**values)
    except UsageError as error:
        raise UsageError(f"{where}: {error}") from error


def _load_value(value: Any, hint: Any, where: _Location, name: str) -> Any:
    if get_origin(hint) is UnionType or type(None) in get_args(hint):
        hint = next(member for member in get_args(hint) if member is not type(None))
    if dataclasses.is_dataclass(hint):
        return _load(hint, _as_table(value, where.child(name)), where.child(name))
    if get_origin(hint) is tuple:
        return _load_tuple(value, get_args(hint)[0], where, name)
    _check_type(value, str if get_origin(hint) is Literal else hint, where, name)
    try:
        return float(value) if hint is float else value
    except OverflowError as error:
        raise _type_error(value, where, name, str(error)) from error


def _load_tuple(value: Any, item_type: Any, where: _Location, name: str) -> tuple[Any, ...]:
    if not dataclasses.is_dataclass(item_type):
        if not isinstance(value, list):
            raise UsageError(f"{where}: {name} = {value!r} must be a list of numbers, such as {name} = [1, 2].")
        return tuple(_load_value(item, item_type, where, name) for item in value)
    if not isinstance(value, list) or not all(isinstance(item, dict) for item in value):
        raise UsageError(f"{where}: {name} = {value!r} has the wrong form. Write each entry as a [[{name}]] section.")
    return tuple(
        _load(item_type, item, _Location(f"{where.source}, entry {number}", f"[{name}]", where.remedy))
        for number, item in enumerate(value, 1)
    )


def _as_table(value: object, where: _Location) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise UsageError(
            f"{where.source}: '{where.path}' must be a table of options under [{where.path}], not the value {value!r}."
        )
    return value


def _field_types(kind: type, table: dict[str, Any], where: _Location) -> dict[str, Any]:
    """Return the type of the dataclass field for each key of the TOML section `table`.

    Raise UsageError if the dataclass `kind` has no field for a key.
    """
    hints = get_type_hints(kind)
    for name in table:
        if name not in hints:
            raise unknown_name(f"option in {where}:", name, hints)
    return {name: hints[name] for name in table}


def _check_type(value: Any, hint: Any, where: _Location, name: str) -> None:
    from typeguard import TypeCheckError, check_type  # slow to import, and `--help` does not need it

    try:
        check_type(value, hint)
    except TypeCheckError as error:
        reason = " ".join(str(error).split())  # the message has a line for each member of a union
        raise _type_error(value, where, name, reason) from error
    if isinstance(value, bool) and bool not in split_type(hint):  # typeguard accepts a bool as an int
        raise _type_error(value, where, name, "this option does not take a boolean")


def _type_error(value: Any, where: _Location, name: str, reason: str) -> UsageError:
    return UsageError(f"{where}: Invalid value {name} = {reprlib.repr(value)} ({reason}).")
