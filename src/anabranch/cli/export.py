"""`anabranch export`: export a trained model for plain PyTorch or as ONNX."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Literal

import torch
import tyro

from anabranch.api.export import (
    METADATA_KEY,
    ONNX_INSTALL_COMMAND,
    export_onnx,
    generate_loading_code,
    get_exportable_network,
    returns_probabilities,
)
from anabranch.api.language import export_pretrained, generate_language_loading_code, is_exported_as_folder
from anabranch.api.loading import TrainedRun, get_raw_input_dtype, load_preprocessing, load_trained_run
from anabranch.cli.finished import check_single_process, reject_options, resolve_output_path
from anabranch.data import Preparation, Scale
from anabranch.data.tables.encoding import is_typed
from anabranch.errors import UsageError
from anabranch.models.llama_export import find_export_obstacle
from anabranch.models.state import state_tensors
from anabranch.utils.command_line import parse_options
from anabranch.utils.files import make_folder, write_bytes
from anabranch.utils.formatting import COLUMNS, format_name_list, wrap_lines
from anabranch.utils.notices import notice, reporting_replaced
from anabranch.utils.output import print_line
from anabranch.utils.tensor_pieces import write_in_pieces
from anabranch.utils.tensorfile import serialize_tensors

DESCRIPTION = f"""\
A classifier maps inputs to logits. A DBN without a classifier becomes an encoder that maps inputs to the activations of
its top hidden layer. A transformer:SIZES or a fine-tuned hf:NAME becomes a directory that from_pretrained reads. ONNX
needs an extra: {ONNX_INSTALL_COMMAND}.
"""

Format = Literal["safetensors", "onnx"]
# Descriptions of the input scaling for runs that have not stored it.
SCALES: dict[Scale, str] = {
    "auto": "bytes and integers scaled to [0, 1], floats unchanged",
    "none": "not scaled",
    "minmax": "scaled to [0, 1] by the training set's range (--scale minmax), which is not in the file",
    "standard": "standardized by the training set's mean and variance (--scale standard), which are not in the file",
}


@dataclass(frozen=True)
class Arguments:
    """Options of `anabranch export`."""

    run: tyro.conf.Positional[Annotated[str, tyro.conf.arg(metavar="RUN")]]
    """Run directory or URL of its backup, whose newest model is used, or RUN:STEP for the checkpoint at that step."""
    format: Annotated[Format, tyro.conf.arg(metavar="safetensors|onnx")] = "safetensors"
    """Output file format."""
    inputs: Annotated[Literal["raw", "scaled"] | None, tyro.conf.arg(metavar="raw|scaled")] = None
    """Inputs that an ONNX model takes. raw: original values, which the model encodes and scales itself.
    scaled: preprocessed values, as for a state dict.
    Default: raw for tables and regression, otherwise scaled."""
    out: Annotated[str | None, tyro.conf.arg(metavar="FILE")] = None
    """Output file, replaced if it exists. Default: exported.safetensors or exported.onnx in the run directory.
    For transformer:SIZES and hf:NAME, a new directory. Default: RUN/exported. A checkpoint's has -STEP at its end."""
    dtype: Annotated[Literal["bfloat16"] | None, tyro.conf.arg(metavar="bfloat16")] = None
    """Round the weights of a language model to this type, which halves the file. Default: keep them as they are."""
    tokenizer: Annotated[str | None, tyro.conf.arg(metavar="NAME")] = None
    """Hub name or folder of the tokenizer to put beside a language model. Default: the run's."""


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch export` with the command-line `arguments` and return the exit code."""
    check_single_process("export")
    options = parse_options(Arguments, arguments, "anabranch export", DESCRIPTION)
    trained = load_trained_run(options.run, may_stream=True, tokenizer=options.tokenizer)
    if trained.config.model.description.is_language_model:
        _export_language_model(options, trained)
        return 0
    reject_options(options, ("dtype",), trained)
    path = resolve_output_path(options.out, trained, f"{_name_export(trained)}.{options.format}")
    say = print_line
    network = get_exportable_network(trained)
    data_note = trained.folder.read_data_record()
    preparation = data_note.preparation if data_note else None
    raw_by_default = (
        options.format == "onnx"
        and preparation
        and (preparation.encoding or preparation.targets or trained.config.data.target)
    )
    raw = (
        load_preprocessing(trained.config, data_note)
        if options.inputs == "raw" or (raw_by_default and not options.inputs)
        else None
    )
    if raw and options.format != "onnx":
        raise UsageError("--inputs raw is only supported for ONNX. Add --format onnx.")
    if options.format == "onnx":
        say("converting to ONNX (a few seconds) …")
        content = export_onnx(trained, network, replace(raw, targets=None) if raw and trained.network is None else raw)
    else:
        content = serialize_tensors(
            state_tensors(network), {METADATA_KEY: json.dumps(preparation.as_json())} if preparation else None
        )
    make_folder(path.parent)
    with reporting_replaced(path):
        write_bytes(path, content)
    for line in _describe_export(trained, path, options.format, raw):
        say(line)
    if options.format == "safetensors":
        for line in ("load it in plain PyTorch with:", "", *generate_loading_code(trained, network, path).split("\n")):
            say(line)
    return 0


def _name_export(trained: TrainedRun) -> str:
    return "exported" if trained.step is None else f"exported-{trained.step}"


def _export_language_model(options: Arguments, trained: TrainedRun) -> None:
    reject_options(options, ("inputs",), trained)
    if options.format == "onnx":
        raise UsageError("A language model cannot be exported as ONNX. Remove --format onnx.")
    model = trained.config.model.description
    dtype = torch.bfloat16 if options.dtype else None
    if is_exported_as_folder(model):
        path = trained.output_folder / _name_export(trained) if options.out is None else Path(options.out)
        export_pretrained(trained, path, overwrite=options.out is None and not trained.backup, dtype=dtype)
    else:
        if model.shape:
            notice(f"The model is exported as a state dict, because {find_export_obstacle(model.shape)}.")
        path = resolve_output_path(options.out, trained, f"{_name_export(trained)}.safetensors")
        make_folder(path.parent)
        with reporting_replaced(path):
            assert trained.weights is not None
            specs = {name: x._replace(dtype=dtype or x.dtype) for name, x in trained.weights.specs.items()}
            write_in_pieces(path, specs, trained.weights.iter_pieces, {})
    headline = f"{trained.config.model.model} as safetensors in {path}"
    for line in (headline, "load it with:", "", *generate_language_loading_code(trained, path)):
        print_line(line)


def _describe_export(trained: TrainedRun, path: Path, file_format: Format, raw: Preparation | None) -> list[str]:
    inputs = f"x [batch, {(raw and len(raw.encoding)) or trained.inputs or 'inputs'}]"
    outputs = "logits [batch, classes]" if trained.network is not None else "top-layer activations [batch, units]"
    if trained.output_name == "predictions":
        outputs = "predictions [batch, outputs]"
    elif returns_probabilities(trained):
        outputs = "probabilities [batch, classes]"
    details = _describe_raw_inputs(trained, raw) if raw else _describe_scaled_inputs(trained, file_format)
    return [
        f"{trained.config.model.model} as {file_format} in {path}",
        f"  from {inputs} to {outputs}",
        *(line for text in details for line in wrap_lines(text, COLUMNS, "  ", "    ")),
    ]


def _describe_raw_inputs(trained: TrainedRun, raw: Preparation) -> list[str]:
    values = f"x: raw values{': ' if raw.columns else ''}{format_name_list(raw.columns)}"
    if not raw.encoding:
        return [values]
    parts = [values, str(get_raw_input_dtype(raw, trained.config)).removeprefix("torch."), "NaN for missing values"]
    if any(column.categories for column in raw.encoding):
        parts.append("categories as 0-based indices (see data.json), or -1 if unknown")
    if any(column.is_date for column in raw.encoding):
        parts.append("dates as seconds since 1970")
    return ["; ".join(parts), "x from a table: anabranch.Predictor.load(RUN).export_inputs(rows)"]


def _describe_scaled_inputs(trained: TrainedRun, file_format: Format) -> list[str]:
    data_note = trained.folder.read_data_record()
    if not (preparation := data_note and data_note.preparation):
        values = SCALES[trained.config.data.scale]
    elif is_typed(preparation.encoding):
        values = "the table's columns, encoded and scaled as listed in data.json"
    else:
        values = f"{preparation.scaling.description}; see scale and shift in data.json"
        if preparation.encoding:
            values += "; encode categorical and missing values first, as listed there"
    lines = [f"x: {values}" + ("; --inputs raw builds the scaling into the model" if file_format == "onnx" else "")]
    if preparation and preparation.encoding:
        lines.append('x from a table: anabranch.Predictor.load(RUN).export_inputs(rows, "scaled")')
    if preparation and preparation.targets and trained.output_name == "predictions":
        lines.append(
            "predictions: scaled like the targets in data.json; "
            "anabranch.Predictor.load(RUN).preparation.targets.inverse_transform restores their units"
        )
    return lines
