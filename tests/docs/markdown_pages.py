"""Parse the documentation pages into code blocks, headings and links."""

import re
import runpy
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from markdown_it import MarkdownIt
from markdown_it.token import Token

ROOT = Path(__file__).parents[2]
FILE = re.compile(r"(?:#!.*\n)?# (?P<name>[\w-]+\.(?:py|sh|toml|json))\b")


@dataclass(frozen=True)
class Block:
    """A code block.

    Attributes:
        page: Path of the page, relative to the repository root.
        line: Line number of the opening fence, starting at 1.
        language: First word after the fence, such as "python". May be empty.
        argument: Text after the language.
        text: Content between the fences.
    """

    page: str
    line: int
    language: str
    argument: str
    text: str

    @property
    def location(self) -> str:
        """Location in the form `page:line`."""
        return f"{self.page}:{self.line}"

    @property
    def file(self) -> str | None:
        """File name given in the block's first comment (after any shebang line), or None."""
        match = FILE.match(self.text)
        return match["name"] if match else None

    @property
    def is_script(self) -> bool:
        return self.text.startswith("#!")


@dataclass(frozen=True)
class Link:
    """The target of a link or image, and the line number of its paragraph."""

    line: int
    target: str


@cache
def pages() -> tuple[str, ...]:
    """Return the paths of all pages, relative to the repository root."""
    paths = [*ROOT.glob("*.md"), *(ROOT / "benchmarks").rglob("*.md"), *(ROOT / "docs").rglob("*.md")]
    return tuple(sorted(str(path.relative_to(ROOT)) for path in paths))


@cache
def read(page: str) -> str:
    return (ROOT / page).read_text(encoding="utf-8")


@cache
def blocks(page: str, language: str = "") -> tuple[Block, ...]:
    """Return the code blocks of a page in order, optionally filtered by language."""
    all_blocks = (_block(page, token) for token in _tokens(page) if token.type in ("fence", "code_block"))
    return tuple(block for block in all_blocks if language in ("", block.language))


@cache
def load_site_pages() -> dict[str, Any]:
    """Return the names that docs/site_pages.py defines."""
    return runpy.run_path(str(ROOT / "docs/site_pages.py"))


def expand(page: str) -> str:
    """Return the source of a page under docs/ as the site gets it."""
    return str(load_site_pages()["expand_page"](page.removeprefix("docs/").removesuffix(".md"), read(page)))


def texts(page: str, language: str) -> list[str]:
    return [block.text for block in blocks(page, language)]


def links(page: str) -> Iterator[Link]:
    """Yield all links and images of a page."""
    for token in _tokens(page):
        for child in token.children or ():
            target = child.attrGet("href") or child.attrGet("src")
            if target:
                yield Link(_line(token), str(target))


def inline_texts(page: str) -> Iterator[tuple[int, str, bool]]:
    """Yield the line, the text and whether it is code, for each piece of a page's paragraphs, headings and tables."""
    line = 0
    for token in _tokens(page):
        line = _line(token) or line
        for child in token.children or ():
            yield line, child.content, child.type == "code_inline"


def anchors(page: str) -> set[str]:
    """Return the heading anchors of a page and of the pages that it includes.

    Anchors are GitHub slugs. Under docs/, only the first three heading levels have them.
    """
    tokens = _tokens(page)
    deepest = 3 if page.startswith("docs/") else 6
    heads = [
        tokens[n + 1]
        for n, token in enumerate(tokens)
        if token.type == "heading_open" and int(token.tag[1:]) <= deepest
    ]
    slugs = {slug("".join(child.content for child in head.children or ())) for head in heads}
    included = [(ROOT / page).parent / file for file in re.findall(r"^<!-- include: (\S+) -->$", read(page), re.M)]
    return slugs.union(*(anchors(str(path.resolve().relative_to(ROOT))) for path in included))


def slug(heading: str) -> str:
    return re.sub(r"[^\w\- ]", "", heading.strip().lower()).replace(" ", "-")


@cache
def _tokens(page: str) -> list[Token]:
    return MarkdownIt("commonmark").enable("table").parse(read(page))


def _block(page: str, token: Token) -> Block:
    language, _, argument = token.info.strip().partition(" ")
    return Block(page, _line(token), language, argument.strip(), token.content)


def _line(token: Token) -> int:
    return token.map[0] + 1 if token.map else 0
