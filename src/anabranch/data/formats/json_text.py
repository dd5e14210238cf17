"""Extraction of the documents from a JSON or JSON Lines file, for language models."""

import json
import re
from collections.abc import Iterator
from typing import Any

from anabranch.errors import DataError, flag
from anabranch.utils.formatting import format_count, format_name_list
from anabranch.utils.notices import notice

JSON_SUFFIXES = (".json", ".jsonl", ".ndjson", ".jsonlines", ".ldjson")
_DEFAULT_FIELD = "text"
_SPACE = re.compile(r"[\s\ufeff]*")  # Concatenated files may each have a byte-order mark.
_RECORD_START = re.compile(r'[\s\ufeff]*(\[\s*)?\{\s*"')
_SURROGATE = re.compile(r"[\ud800-\udfff]")


def starts_like_json(content: bytes) -> bool:
    """Return whether the UTF-8 `content` begins like a JSON object, or like an array of objects."""
    return bool(_RECORD_START.match(content[:4096].decode(errors="replace")))


def extract_documents(text: str, name: str, field: str | None) -> tuple[list[str], str | None]:
    """Return the documents in the JSON `text` of the file `name`, and their field, which is None for bare strings.

    The default `field` is "text", or else the only field that holds text. Records without text are skipped.

    Raises:
        DataError: `text` is not JSON, or has no such field.
    """
    records = _find_records(list(_iter_values(text, name)), field or _DEFAULT_FIELD)
    if field is None and not all(isinstance(record, str) for record in records):
        field = _choose_field([record for record in records if isinstance(record, dict)], name)
    values = [record.get(field) if isinstance(record, dict) else record for record in records]
    for number, value in enumerate(values, 1):
        if not isinstance(value, str | None):
            raise DataError(
                f"Record {number:,} of {name} has {json.dumps(value)[:40]} where its text should be. Store each text "
                f"as one string in the field '{field}', or name another field with {flag('target')}."
            )
    if not (documents := [value for value in values if value]):
        fields = list(dict.fromkeys(key for record in records if isinstance(record, dict) for key in record))
        raise DataError(
            f"The JSON file {name} has no text"
            + (f" in the field '{field}'. Its fields are {_quote(fields)}" if fields else "")
            + f". Store the texts in the field '{field or _DEFAULT_FIELD}', or name another with {flag('target')}."
        )
    if skipped := len(records) - len(documents):
        notice(f"Skipped {format_count(skipped, 'record')} of the {len(records):,} in {name}, for lack of text.")
    if broken := sum(bool(_SURROGATE.search(document)) for document in documents):
        notice(f"Replaced invalid Unicode escapes in {format_count(broken, 'record')} of {name}.")
        documents = [_SURROGATE.sub("\N{REPLACEMENT CHARACTER}", document) for document in documents]
    return documents, field


def _iter_values(text: str, name: str) -> Iterator[Any]:
    """Yield the JSON values that follow each other in `text`. One may span several lines."""
    decoder, end = json.JSONDecoder(strict=False), 0
    while (space := _SPACE.match(text, end)) and (start := space.end()) < len(text):
        try:
            value, end = decoder.raw_decode(text, start)
        except (ValueError, RecursionError) as error:
            # A line that is cut off fails only in the next one. An array spans the file.
            line = text.count("\n", 0, getattr(error, "pos", start) if text[start] == "[" else start) + 1
            reason = getattr(error, "msg", "too large").removesuffix(" at").removesuffix(" starting")
            raise DataError(f"{name} is not valid JSON from line {line:,} ({reason}). Fix or remove it.") from error
        yield value


def _find_records(values: list[Any], field: str) -> list[Any]:
    """Return the records among the top-level `values` of a file, whose one value may be a whole table."""
    if len(values) != 1:
        return values
    if isinstance(table := values[0], list):
        return table
    if not isinstance(table, dict):
        return values
    if isinstance(column := table.get(field), list | dict):  # pandas writes a column as {"0": ..., "1": ...}
        return [{field: cell} for cell in (column.values() if isinstance(column, dict) else column)]
    lists = [value for value in table.values() if isinstance(value, list) and value and isinstance(value[0], dict)]
    return lists[0] if field not in table and len(lists) == 1 else values  # as in {"data": [...]}


def _choose_field(records: list[dict[str, Any]], name: str) -> str:
    if any(_DEFAULT_FIELD in record for record in records):
        return _DEFAULT_FIELD
    fields = list(dict.fromkeys(key for record in records for key, value in record.items() if _holds_text(value)))
    strings = [key for key in fields if all(isinstance(record.get(key), str | None) for record in records)]
    if len(fields) == len(strings) == 1:
        return fields[0]
    raise DataError(
        f"The JSON file {name} has no field '{_DEFAULT_FIELD}'"
        + (f", but has text in {_quote(fields)}" if fields else "")
        + f". Store each text as one string in the field '{_DEFAULT_FIELD}'"
        + (f", or name the field to train on with {flag('target')}." if strings else ".")
    )


def _holds_text(value: object) -> bool:
    parts = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    return isinstance(value, str) or any(map(_holds_text, parts))


def _quote(fields: list[str]) -> str:
    return format_name_list([f"'{field}'" for field in fields])
