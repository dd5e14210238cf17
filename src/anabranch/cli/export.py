"""`anabranch export`: a trained model for plain PyTorch, or as ONNX."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Literal

import tyro

from anabranch.api.export import INSTALL, METADATA, onnx_bytes, plain_network, recipe
from anabranch.api.loading import Trained, learnt, read_trained
from anabranch.cli.finished import alone, checked_out
from anabranch.data import Preparation, Scale
from anabranch.errors import UsageError
from anabranch.models.state import state_tensors
from anabranch.utils.files import make_folder, write_bytes
from anabranch.utils.formatting import listed
from anabranch.utils.output import print_line
from anabranch.utils.tensorfile import tensor_bytes

DESCRIPTION = f"""\
Write a trained model in a form that needs no Anabranch. Examples:

  anabranch export runs/mnist-dbn-…                        a state dict, and the lines of plain torch that load it
  anabranch export runs/mnist-dbn-… --format onnx          for ONNX Runtime and others ({INSTALL})

A classifier becomes a network from inputs to logits; RBMs without one become an encoder, from inputs to the activities
of the top hidden layer.
"""

Format = Literal["safetensors", "onnx"]
# Of runs of release 0.1.0, whose folders do not tell the scaling.
SCALES: dict[Scale, str] = {
    "auto": "bytes and whole numbers scaled to [0, 1], floats as they are",
    "none": "as the data were",
    "minmax": "scaled to [0, 1], as --scale minmax did by the training part; the file does not hold its range",
    "standard": "standardised, as --scale standard did by the training part; the file does not hold its moments",
}


@dataclass(frozen=True)
class Arguments:
    """All options of `anabranch export`."""

    run: tyro.conf.Positional[Annotated[str, tyro.conf.arg(metavar="RUN")]]
    """The run's folder."""
    format: Annotated[Format, tyro.conf.arg(metavar="safetensors|onnx")] = "safetensors"
    """Of the file."""
    inputs: Annotated[Literal["raw", "scaled"] | None, tyro.conf.arg(metavar="raw|scaled")] = None
    """What an ONNX model takes. raw: your own numbers, which it encodes and scales. That is the default of runs with
    --target, words, gaps or a regression; all others take scaled inputs, as a state dict does."""
    out: Annotated[str | None, tyro.conf.arg(metavar="FILE")] = None
    """The file; exported.safetensors or exported.onnx in the run's folder unless given. One that exists is replaced."""


def main(arguments: Sequence[str]) -> int:
    """Run the command; return the exit code.

    Raises:
        AnabranchError: every foreseen failure.
    """
    alone("export")
    options = tyro.cli(Arguments, args=arguments, prog="anabranch export", description=DESCRIPTION)
    trained = read_trained(Path(options.run))
    path = checked_out(options.out, trained, f"exported.{options.format}")
    say = print_line
    network = plain_network(trained)
    noted = trained.folder.read_data_note()
    known = noted.preparation if noted else None
    usual = options.format == "onnx" and known and (known.encoding or known.targets or trained.config.data.target)
    raw = learnt(trained.config, noted) if options.inputs == "raw" or (usual and not options.inputs) else None
    if raw and options.format != "onnx":
        raise UsageError("--inputs raw is for --format onnx: add that.")
    if options.format == "onnx":
        say("translating to ONNX: some seconds …")
        content = onnx_bytes(trained, network, replace(raw, targets=None) if raw and trained.network is None else raw)
    else:
        content = tensor_bytes(state_tensors(network), {METADATA: json.dumps(known.as_json())} if known else None)
    make_folder(path.parent)
    write_bytes(path, content)
    for line in _sentences(trained, path, options.format, raw):
        say(line)
    if options.format == "safetensors":
        for line in ("plain torch loads it so:", "", *recipe(trained, network, path).split("\n")):
            say(line)
    return 0


def _sentences(trained: Trained, path: Path, form: Format, raw: Preparation | None) -> list[str]:
    inputs = f"x [batch, {(raw and len(raw.encoding)) or trained.inputs or 'inputs'}]"
    outputs = "logits [batch, classes]" if trained.network is not None else "activities of the top layer [batch, units]"
    noted = trained.folder.read_data_note()
    read = noted.preparation if noted else None
    values = f"{read.scaling.says}; data.json has scale and shift" if read else SCALES[trained.config.data.scale]
    if trained.outputs == "predictions":
        outputs = "predictions [batch, outputs]" + ("" if raw else ", scaled as data.json has the targets")
    if raw:
        values = f"your own numbers{': ' if raw.columns else ''}{listed(raw.columns)}"
        values += "; NaN for a gap; for a word, its place in data.json's categories, from 0" if raw.encoding else ""
    elif form == "onnx":
        values += "; --inputs raw puts that into the model"
    elif read and read.encoding:
        values += ", and the encoding of words and gaps before them"
    return [f"{trained.config.model.model} as {form} in {path}", f"  from {inputs} to {outputs}", f"  x: {values}"]
