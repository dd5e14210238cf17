"""The hashes that stand for a table's categories at other sites, if the host of a job sends nothing.

A site finds the place of each category that it has too. It can test a guess in that way, but can read no other.
"""

import hashlib
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from decimal import Decimal

from anabranch.data.tables.columns import Encoding
from anabranch.data.tables.schema import TableSchema

# The salt, the hash of the category in any spelling, and that of its own.
_HIDDEN = re.compile(r"#([0-9a-f]{16}):([0-9a-f]{12}):[0-9a-f]{4}")


def hide_categories(encoding: Encoding, salt: str) -> Encoding:
    """Return `encoding` with hashes for its categories.

    Example:
        >>> from anabranch.data.tables.columns import Column
        >>> [column] = hide_categories((Column("firm", ("Alder", "1.10", "")),), "0" * 16)
        >>> reveal_categories(column.categories, ["1.1", "Elm"])[1:], "Alder" in str(column)
        (['1.1', ''], False)
    """
    return tuple(replace(x, categories=tuple(_hide(name, salt) for name in x.categories)) for x in encoding)


def hide_missing_words(table: TableSchema, salt: str) -> TableSchema:
    """Return `table` with hashes for the stray words in its input columns of numbers and dates."""
    columns = (replace(x, missing_words=tuple(_hide(word, salt) for word in x.missing_words)) for x in table.columns)
    return replace(table, columns=tuple(columns))


def reveal_categories(categories: Sequence[str], names: Sequence[str]) -> Sequence[str]:
    """Return `categories` with those of the `names` in place of their hashes."""
    first = _HIDDEN.fullmatch(next(filter(None, categories), ""))
    if first is None:
        return categories
    exact = {_hide(name, first[1]): name for name in names}
    alike = {hidden.rpartition(":")[0]: name for hidden, name in exact.items() if hidden not in categories}
    return [exact.get(each, alike.get(each.rpartition(":")[0], each)) if each else "" for each in categories]


def _hide(name: str, salt: str) -> str:
    if not name or _HIDDEN.fullmatch(name):
        return name
    plain = " ".join(name.removeprefix("'").casefold().split())
    if re.fullmatch(r"[+-]?[\d.]{1,25}", plain):
        with suppress(ArithmeticError):
            plain = str(Decimal(plain).normalize())
    common, own = (hashlib.sha256(f"{salt} {x}".encode(errors="replace")).hexdigest() for x in (plain, name))
    return f"#{salt}:{common[:12]}:{own[-4:]}"
