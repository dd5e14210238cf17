"""Draw the pictures of docs/papers.

python docs/draw_papers.py              # the charts, from benchmarks/results
python docs/draw_papers.py --dbn RUN    # also the filters and samples of a run with --preset degrazia
"""

import argparse
import tempfile
from pathlib import Path

import torch
from PIL import Image
from safetensors.torch import load_file

from anabranch.cli.main import main as run_command
from anabranch.experiments.catalogue import PAPERS
from anabranch.experiments.cell import load_outcome
from anabranch.experiments.findings import PartialResults
from anabranch.experiments.paper import Scope
from anabranch.utils.plotting import draw_chart, save_figure, styled_figure

DOCS = Path(__file__).parent
FLOAT32 = Scope(dtype="float32", measured=False)
CHARTS = {
    "degrazia2012": (FLOAT32, "figure-1", slice(None)),
    "ma2014": (FLOAT32, "all", slice(-1, None)),
    "alowaisheq2015": (Scope(measured=False), "figure-3", slice(None)),
    "dziwulski2016": (Scope(quick=True, repeats=3), "errors", slice(None)),
}
"""For each paper, the scope of its stored runs, its main figure, and the panels to show."""
ROWS, COLUMNS, PIXELS = 4, 10, 28


def draw_results(name: str, folder: Path) -> Path:
    """Draw the main figure of the paper `name` into `folder`."""
    paper = PAPERS[name]
    scope, main_figure, shown = CHARTS[name]
    stored = DOCS.parent / "benchmarks/results" / name / "cells"
    outcomes = {cell.name: outcome for cell in paper.cells(FLOAT32) if (outcome := load_outcome(cell, stored))}
    figures = paper.findings(PartialResults(outcomes), scope).figures
    panels = next(each for each in figures if each.name == main_figure).panels[shown]
    with styled_figure(6.4, 2.9) as figure:
        for axes, panel in zip(figure.subplots(1, len(panels), squeeze=False)[0], panels, strict=True):
            draw_chart(axes, panel)
            if len(panels) == 1:
                axes.legend(loc="center left", bbox_to_anchor=(1, 0.5))
        return save_figure(figure, folder / name)[0]


def draw_dbn(run: Path, folder: Path) -> Path:
    """Draw the first filters of the DBN in `run`, and samples from it, into `folder`."""
    count = ROWS * COLUMNS
    if code := run_command(
        ["sample", str(run), "--class", "all", "--count", str(ROWS), "--out", str(folder / "samples.png")]
    ):
        raise SystemExit(code)
    by_class = next(x for x in load_file(folder / "samples.safetensors").values() if x.is_floating_point())
    samples = by_class.view(COLUMNS, ROWS, -1).transpose(0, 1)
    weights = next(x for x in load_file(run / "model.safetensors").values() if x.shape[1:] == (PIXELS**2,))[:count]
    filters = 0.5 + weights / weights.abs().amax(1, keepdim=True) / 2
    with styled_figure(6.4, 1.55) as figure:
        for axes, images, title in zip(figure.subplots(1, 2), (filters, samples), ("filters", "samples"), strict=True):
            tiles = torch.nn.functional.pad(images.view(ROWS, COLUMNS, PIXELS, PIXELS), (0, 1, 0, 1), value=1)
            axes.imshow(tiles.transpose(1, 2).flatten(2).flatten(0, 1), "gray", vmin=0, vmax=1, interpolation="nearest")
            axes.set_title(title)
            axes.axis("off")
        return save_figure(figure, folder / "dbn")[0]


def main() -> None:
    """Draw the pictures, with few colors to keep them small."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--dbn", type=Path, metavar="RUN")
    parser.add_argument("--out", type=Path, default=DOCS / "site")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        paths = [draw_results(name, Path(folder)) for name in CHARTS]
        if options.dbn:
            paths.append(draw_dbn(options.dbn, Path(folder)))
        for path in paths:
            with Image.open(path) as image:
                image.convert("RGB").quantize(256, Image.Quantize.MAXCOVERAGE).save(
                    options.out / path.name, optimize=True
                )


if __name__ == "__main__":
    main()
