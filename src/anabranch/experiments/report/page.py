"""What a page is: a verdict, a few key figures, and sections of charts, pictures and tables. Plain data."""

import colorsys
import itertools
from dataclasses import dataclass
from typing import Any

Figure = dict[str, Any]
"""A plotly figure as JSON has it: "data" and "layout"."""


@dataclass(frozen=True)
class Table:
    """Rows of text under heads; the first cell of a row is its head.

    Attributes:
        caption: what it shows.
        heads: of the columns.
        rows: each as long as `heads`.
        words: they are no numbers to be compared, and stand on the left.
    """

    caption: str
    heads: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]
    words: bool = False


@dataclass(frozen=True)
class Chart:
    """An interactive chart, with its numbers.

    Attributes:
        name: no two of a page have the same; letters, digits and hyphens.
        title: above it.
        note: what to see in it, in a sentence or two.
        figure: for plotly.
        numbers: the same as a table.
    """

    name: str
    title: str
    note: str
    figure: Figure
    numbers: Table


@dataclass(frozen=True)
class Picture:
    """An image made of pixels.

    Attributes:
        title: above it.
        note: what to see in it.
        alt: what those hear who do not see it.
        png: its bytes.
        size: (width, height) in which it is shown, at most, in CSS pixels.
        numbers: what can be told of it in numbers.
        wide: it has a row to itself; else there are three in a row.
        smooth: its pixels are not to be seen.
        colours: what its colours stand for, with their numbers; charts use them for nothing else.
    """

    title: str
    note: str
    alt: str
    png: bytes
    size: tuple[int, int]
    numbers: Table | None = None
    wide: bool = False
    smooth: bool = False
    colours: tuple[tuple[str, int], ...] = ()


@dataclass(frozen=True)
class Badge:
    """A small picture with a few words under it."""

    alt: str
    png: bytes
    words: tuple[str, ...]


@dataclass(frozen=True)
class Tags:
    """Small pictures in rows, and the same as a table."""

    title: str
    note: str
    tags: tuple[Badge, ...]
    numbers: Table


@dataclass(frozen=True)
class Finding:
    """Whether a paper's claim was reproduced, the claim, and the figures that say so."""

    outcome: str
    claim: str
    reason: str


Part = Chart | Picture | Tags | Table | Finding


@dataclass(frozen=True)
class Section:
    """A heading, sentences, and what they are about. One without parts says why there is nothing to show.

    Attributes:
        name: no two of a page have the same; letters, digits and hyphens.
        title: above it.
        text: paragraphs.
        parts: what is shown.
        dense: the parts are many small tables, to be set in columns.
    """

    name: str
    title: str
    text: tuple[str, ...] = ()
    parts: tuple[Part, ...] = ()
    dense: bool = False


@dataclass(frozen=True)
class Tile:
    """A key figure, and what it is."""

    label: str
    value: str
    note: str = ""


@dataclass(frozen=True)
class Page:
    """All of a page.

    Attributes:
        kind: "Run", "Simulation" and so on.
        title: of the document.
        verdict: the heading: what came out.
        lede: what was done, in a sentence or two.
        tiles: the key figures.
        sections: in order.
    """

    kind: str
    title: str
    verdict: str
    lede: str
    tiles: tuple[Tile, ...]
    sections: tuple[Section, ...]


# One colour for each thing on a page, and one thing for each colour.
#
# A trace's "meta" names what its colour stands for: one name, a name for each bar, or "" for a mere quantity. The first
# four colours are Okabe and Ito's ("Color Universal Design", 2008), which the colour-blind can tell apart.


LIGHT = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#AD9200", "#6A3FB5", "#7A4520", "#00A0C0", "#B0123F", "#4F6B00")
DARK = ("#4A9FE8", "#FF8A4C", "#2FC79A", "#F0AED2", "#F0E442", "#A585F5", "#B8977A", "#8FEAF5", "#F2506E", "#8DB52E")
BLUE, VERMILLION, GREEN, YELLOW, VIOLET = 0, 1, 2, 4, 5  # their places in both
SIGNS = ("negative values", BLUE), ("positive values", VERMILLION)  # in pictures of weights
NEUTRAL = {"light": "#434C56", "dark": "#C9D0D6"}
GREY = "#808890"  # of what a series is compared with; seen on both grounds
GOLDEN = 0.381966  # of a turn: hues that are so far apart never meet again


def meanings(page: Page) -> dict[str, int]:
    """The number of each thing's colour. Pictures and heat maps are painted already, so they keep theirs."""
    parts = [part for section in page.sections for part in section.parts]
    traces = [trace for part in parts if isinstance(part, Chart) for trace in part.figure["data"]]
    fixed = dict(pair for part in parts if isinstance(part, Picture) for pair in part.colours)
    taken = {*fixed.values(), *(VIOLET for trace in traces if trace["type"] == "heatmap")}
    free = (number for number in itertools.count() if number not in taken)
    names = dict.fromkeys(name for trace in traces for name in _names(trace) if name)
    return {name: fixed[name] if name in fixed else next(free) for name in names}


def paints(trace: Figure, numbers: dict[str, int], theme: str) -> str | list[str] | None:
    """The colour of a trace, or of each of its bars; None where it has its own."""
    if "meta" not in trace:
        return None
    found = [colour(numbers[name], theme) if name else NEUTRAL[theme] for name in _names(trace)]
    return found[0] if isinstance(trace["meta"], str) else found


def colour(number: int, theme: str) -> str:
    """A colour on "light" or "dark" ground. Where the chosen ones run out, new ones are mixed."""
    chosen, lightness = (LIGHT, 0.26) if theme == "light" else (DARK, 0.6)
    if number < len(chosen):
        return chosen[number]
    mixed = colorsys.hls_to_rgb(number * GOLDEN % 1, lightness + 0.08 * (number % 3), 0.6)
    return "#" + "".join(f"{round(255 * part):02X}" for part in mixed)


def _names(trace: Figure) -> list[str]:
    meta = trace.get("meta", [])
    return [meta] if isinstance(meta, str) else list(meta)
