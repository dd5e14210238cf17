"""Expansion of the manual's plain Markdown into the pages of the site. conf.py applies `expand_page` to each page.

The pages contain no Sphinx directives, so that they read well on GitHub. The site derives its directives from them:

| Markdown | on the site |
|---|---|
| `<!-- include: FILE -->` | the page is FILE, which is outside docs/, and links to FILE lead to the page |
| `<!-- help: anabranch train --help -->` | the output of that command |
| links from a folder's index.md to its other pages | their navigation |
| in reference/, a list item that links names to their source | the docstrings of the names |
| in algorithms/, a `text` block and the links after `Code:` | two columns: the paper's pseudo-code, and our code |
| in algorithms/, `anabranch train --help STRATEGY` after `Options:` | the table of the strategy's options |
"""

import contextlib
import inspect
import io
import pkgutil
import posixpath
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, get_args, get_origin, get_type_hints

from anabranch.cli.main import main
from anabranch.strategies import CATALOGUE
from anabranch.utils.fields import options_of

INCLUDE = re.compile(r"^<!-- include: (\S+) -->$", re.MULTILINE)
INCLUDED_FILES = {
    match[1]: page.name
    for page in Path(__file__).parent.glob("*.md")
    if (match := INCLUDE.search(page.read_text(encoding="utf-8")))
}
"""The page that shows each file outside docs/. Both paths are relative to docs/."""

HELP = re.compile(r"^<!-- help: anabranch (.+) -->$", re.MULTILINE)
API_ITEM = re.compile(r"^- \[(`[^\]]+`)\]\((\.\./\.\./src/[^)]+)\)", re.MULTILINE)
LISTING = re.compile(r"^(```text\n[^`]*```\n)\n?Code: (.*?)\n\n", re.MULTILINE | re.DOTALL)
CODE_LINK = re.compile(r"\[`([\w.]+)`\]\(([^)]+\.py)\)")
SECTION = re.compile(r"^(?=## )", re.MULTILINE)
COLUMNS = """::::{{grid}} 1 1 1 2
:gutter: 2

:::{{grid-item}}
:columns: 12 12 12 4
**The paper**

{}:::

:::{{grid-item}}
:columns: 12 12 12 8
**Anabranch**

{}:::
::::

"""
SKLEARN_BASES = "BaseEstimator, ClassifierMixin, RegressorMixin, TransformerMixin, ClassNamePrefixFeaturesOutMixin"


@dataclass(frozen=True)
class ApiItem:
    """A list item of the API reference: the full names that it documents, and the path of their source."""

    names: tuple[str, ...]
    source: str


def expand_page(name: str, text: str) -> str:
    """Return the site's source of the page `name`, such as "algorithms/diloco", whose Markdown is `text`."""
    folder, stem = posixpath.split(name)
    if included := INCLUDE.search(text):
        docs = posixpath.relpath("/docs", posixpath.dirname(posixpath.join("/docs", included[1])))
        return f"```{{include}} {included[1]}\n:relative-docs: {docs}/\n```\n"
    for file, page in INCLUDED_FILES.items():
        up = "../" * name.count("/")
        text = text.replace(f"]({up}{file}", f"]({up}{page}")
    if folder and stem == "index":
        pages = dict.fromkeys(re.findall(r"\]\(([\w-]+)\.md\)", text))
        text = text.replace("\n", "\n" + "\n".join(["", "```{toctree}", ":hidden:", *pages, "```", ""]), 1)
    text = HELP.sub(lambda match: format_help(match[1].split()), text)
    if folder == "reference":
        return "".join(expand_api_section(section) for section in SECTION.split(text))
    return expand_algorithm(text) if folder == "algorithms" else text


def format_help(arguments: list[str]) -> str:
    """Return a code block with the output of `anabranch` for `arguments`."""
    output = io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.suppress(SystemExit):
        main(arguments)
    return f"\n```text\n{output.getvalue().rstrip()}\n```\n"


def parse_api_items(text: str) -> Iterator[ApiItem]:
    """Yield the list items of a reference page.

    A name belongs to the module in its section's heading. Without one, or if it is dotted, it belongs to `anabranch`.
    """
    for section in SECTION.split(text):
        heading = re.match(r"## .*`(anabranch[\w.]*)`", section)
        for names, source in API_ITEM.findall(section):
            module = heading[1] if heading else "anabranch"
            full = (f"{'anabranch' if '.' in name else module}.{name}" for name in re.findall("`(.+?)`", names))
            yield ApiItem(tuple(full), source)


def expand_api_section(section: str) -> str:
    """Append the docstrings of the names that a section lists, and link the list to them instead of the source."""
    items = list(parse_api_items(section))
    if not items:
        return section
    references = (", ".join(f"{{py:obj}}`~{name}`" for name in item.names) for item in items)
    directives = "".join(format_directive(name) for item in items for name in item.names)
    return API_ITEM.sub(lambda _: f"- {next(references)}", section) + f"\n```{{eval-rst}}\n{directives}```\n\n"


def format_directive(name: str) -> str:
    """Return the directive that documents the object with the full name `name`."""
    if name.startswith("anabranch.integrations."):  # Only autodoc can import these without their frameworks.
        return f".. autoclass:: {name}\n   :no-members:\n"
    value = pkgutil.resolve_name(name)
    if inspect.isfunction(value):
        return f".. autofunction:: {name}\n"
    if get_origin(value) or not inspect.isclass(value):
        text = re.sub(r"\b(typing|collections\.abc|anabranch[a-z_.]*)\.", "", repr(value))
        return f".. py:data:: {name}\n" + (f"   :value: {text}\n" if get_origin(value) else "")
    inherited = f"   :inherited-members: {SKLEARN_BASES}\n" if hasattr(value, "get_params") else ""
    return f".. autoclass:: {name}\n{inherited}"


def expand_algorithm(text: str) -> str:
    """Add the code, the option tables and links to the API reference to an algorithm's page."""
    pointers = "".join(pointer for _, pointer in LISTING.findall(text))
    tables = "".join(map(format_options, re.findall(r"`anabranch\s+train\s+--help\s+([\w-]+)`", pointers)))
    text = LISTING.sub(lambda match: COLUMNS.format(match[1], format_code(match[2])), text)
    text = SECTION.sub(lambda _: tables, text, count=1)
    return re.sub(r"`anabranch\.[A-Z]\w+`", r"{py:class}\g<0>", text)


def format_code(pointer: str) -> str:
    """Return the directives that show the functions that `pointer` links to."""
    links = CODE_LINK.findall(pointer)
    return "".join(f"```{{literalinclude}} {path}\n:pyobject: {name}\n:dedent:\n```\n" for name, path in links)


def format_options(name: str) -> str:
    """Return the heading and table of a strategy's options, or "" if it has none."""
    kind: Any = CATALOGUE[name].kind
    types, rows = get_type_hints(kind), []
    for option in options_of(kind):
        if option.name in ("rule", "hosting"):  # set by the general options of a run
            continue
        stored = option.flag or ""
        choices = [choice for choice in get_args(types[option.name]) if isinstance(choice, str)]
        if not choices and types[option.name] is str and option.metavar:
            choices = option.metavar.split("|")
        values = ", ".join(f"`{choice}`" for choice in choices) or str(option.range)
        flag = f"`--{stored.replace('_', '-')}`" if stored else "Python only"
        default = {"True": "yes", "False": "no"}.get(option.default_text, option.default_text)
        rows.append(
            f"| {flag} | `{option.name}` | {option.paper} | {option.help} | {values or 'yes or no'} | {default} |"
        )
    heads = "| option | in Python | in the paper | meaning | values | default |\n|---|---|---|---|---|---|"
    return "\n".join([f"## Options of {name}", "", heads, *rows, "", ""]) if rows else ""
