"""Expansion of the Markdown in docs/algorithms for the site. conf.py applies it to each page.

- A line `<!-- options: STRATEGY -->` becomes the table of the options that the strategy declares.
- A `text` block that `literalinclude` blocks follow becomes two columns: the paper's pseudo-code, and our code.
"""

import re
from typing import Any, get_args, get_type_hints

from anabranch.strategies import CATALOGUE
from anabranch.utils.fields import options_of
from anabranch.utils.option_names import STANDARD_NAMES, to_standard_name, to_standard_value

OPTIONS = re.compile(r"^<!-- options: (\S+) -->$", re.MULTILINE)
LISTINGS = re.compile(r"^(```text\n[^`]*```\n)\n?((?:```\{literalinclude\}[^`]*```\n)+)", re.MULTILINE)
QUOTED = re.compile(r"^:pyobject: .*\n", re.MULTILINE)
COLUMNS = r"""::::{grid} 1 1 1 2
:gutter: 2

:::{grid-item}
:columns: 12 12 12 4
**The paper**

\1:::

:::{grid-item}
:columns: 12 12 12 8
**Anabranch**

\2:::
::::
"""


def expanded(page: str) -> str:
    """Return the page with option tables, two-column listings and dedented code."""
    page = OPTIONS.sub(lambda match: options_section(match[1]), page)
    return QUOTED.sub(r"\g<0>:dedent:\n", LISTINGS.sub(COLUMNS, page))


def options_section(name: str) -> str:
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
        values = ", ".join(f"`{to_standard_value(stored, choice)}`" for choice in choices) or str(option.range)
        flag = f"`--{to_standard_name(stored).replace('_', '-')}`" if stored else "Python only"
        default = {"True": "yes", "False": "no"}.get(option.default_text, option.default_text)
        argument = STANDARD_NAMES.get(stored, option.name)
        rows.append(f"| {flag} | `{argument}` | {option.paper} | {option.help} | {values or 'yes or no'} | {default} |")
    heads = "| option | in Python | in the paper | meaning | values | default |\n|---|---|---|---|---|---|"
    return "\n".join([f"## Options of {name}", "", heads, *rows, ""]) if rows else ""
