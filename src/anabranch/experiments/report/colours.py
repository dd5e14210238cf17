"""One colour for each thing on a page, and one thing for each colour.

A trace's "meta" names what its colour stands for: one name, a name for each bar, or "" for a mere quantity. The first
four colours are Okabe and Ito's ("Color Universal Design", 2008), which the colour-blind can tell apart.
"""

import colorsys
import itertools

from anabranch.experiments.report.page import Chart, Figure, Page, Picture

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
