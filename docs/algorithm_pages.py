"""What the site adds to the Markdown of docs/algorithms; conf.py applies it to each page.

- A line `<!-- options: STRATEGY -->` becomes the table of the options that the strategy declares.
- A `text` block that `literalinclude` blocks follow becomes two columns: the paper's pseudo-code, and our code.
"""

import re
from typing import Any, get_args, get_type_hints

from anabranch.strategies import CATALOGUE
from anabranch.utils.fields import options_of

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
    """The page with its tables of options, its columns, and quoted methods without their indentation."""
    page = OPTIONS.sub(lambda found: options_section(found[1]), page)
    return QUOTED.sub(r"\g<0>:dedent:\n", LISTINGS.sub(COLUMNS, page))


def options_section(name: str) -> str:
    """The heading and the table of a strategy's options; empty if it has none."""
    kind: Any = CATALOGUE[name].kind
    types, rows = get_type_hints(kind), []
    for one in options_of(kind):
        if one.name not in ("rule", "hosting"):  # of which every run has options
            choices = ", ".join(f"`{choice}`" for choice in get_args(types[one.name]) if isinstance(choice, str))
            named = f"`{one.metavar.replace('|', '`, `')}`" if types[one.name] is str and one.metavar else ""
            values = choices or named or str(one.range) or "yes or no"
            flag = "Python only" if one.flag is None else f"`--{one.flag.replace('_', '-')}`"
            default = {"True": "yes", "False": "no"}.get(one.default_text, one.default_text)
            rows.append(f"| {flag} | `{one.name}` | {one.paper} | {one.help} | {values} | {default} |")
    heads = "| option | in Python | in the paper | meaning | values | default |\n|---|---|---|---|---|---|"
    return "\n".join([f"## Options of {name}", "", heads, *rows, ""]) if rows else ""
