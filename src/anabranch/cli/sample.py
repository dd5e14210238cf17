"""`anabranch sample`: generate images or table rows from a deep belief network, or text from a language model."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import torch
import tyro
from torch import Tensor

from anabranch.api.language import generate_texts
from anabranch.api.loading import TrainedRun, load_trained_run
from anabranch.api.sampling import (
    LEARNING_STEPS,
    Clamping,
    choose_image_shape,
    find_classes,
    learn_clamping,
    make_progress_wrapper,
    sample,
    write_samples,
)
from anabranch.api.selection import Selection, load_run_split
from anabranch.api.table_rows import write_sampled_rows
from anabranch.cli.finished import check_single_process, reject_options, resolve_output_path, use_threads
from anabranch.data import Preparation
from anabranch.data.tables.encoding import is_typed
from anabranch.errors import AnabranchError, UsageError
from anabranch.models import DBN
from anabranch.seeding import generator
from anabranch.training.pretrain import layer_name
from anabranch.training.units import MIXED_GIBBS_STEPS
from anabranch.utils.command_line import parse_options
from anabranch.utils.files import make_folder, write_text
from anabranch.utils.formatting import format_count
from anabranch.utils.notices import notice, reporting_replaced
from anabranch.utils.output import print_line, write_data_as_utf8

DESCRIPTION = """\
A language model continues --prompt. A DBN runs block Gibbs sampling in the top RBM from random states, then one pass
down to the inputs. If it was trained on a table, it writes a table with the same feature columns.

Sampling uses the RBMs from before fine-tuning, because backpropagation does not preserve the generative model. These
RBMs have seen no labels. --class therefore reads the training data, adds label units to the RBM, and trains only their
weights by persistent contrastive divergence. It then clamps the unit of the class during sampling (Hinton, Osindero &
Teh 2006; Tieleman 2008).
"""

_CHAINS = int.from_bytes(b"chains")
COUNT, COUNT_EACH = 64, 8


@dataclass(frozen=True)
class Arguments:
    """Options of `anabranch sample`."""

    run: tyro.conf.Positional[Annotated[str, tyro.conf.arg(metavar="RUN")]]
    """Run directory or URL of its backup, whose newest model is used, or RUN:STEP for the checkpoint at that step."""
    layer: Annotated[int | None, tyro.conf.arg(metavar="INT")] = None
    """RBM layer to run the Gibbs chains in, where 1 is the lowest. Default: the top layer."""
    label: Annotated[str | None, tyro.conf.arg(name="class", metavar="NAME|all")] = None
    """Generate samples of the class with this name, or of every class (all)."""
    data: Annotated[str | None, tyro.conf.arg(metavar="PATH")] = None
    """New path of the run's dataset, if it has moved."""
    count: Annotated[int | None, tyro.conf.arg(metavar="INT")] = None
    """Number of images or rows, per class with --class all. Default: 64, or 8 with --class all.
    For a language model, the number of texts. Default: 1."""
    steps: int = 1000
    """Number of Gibbs steps per chain. With few steps, the samples still show the random initial state."""
    temperatures: int = 1
    """Number of temperatures for parallel tempering. Swaps with hotter chains help a chain move between modes."""
    prompt: Annotated[str | None, tyro.conf.arg(metavar="TEXT")] = None
    """Text that a language model continues, or token ids if it has no tokenizer. Default: a line break, or id 0."""
    tokenizer: Annotated[str | None, tyro.conf.arg(metavar="NAME")] = None
    """Hub name or folder of the tokenizer of a language model's ids. Default: the run's."""
    length: Annotated[int | None, tyro.conf.arg(metavar="TOKENS")] = None
    """Number of tokens that a language model generates. Default: its context length."""
    temperature: float = 1.0
    """Divisor of a language model's logits. Lower values give likelier text, and 0 always takes the likeliest token."""
    seed: int = 0
    """Random seed. The same seed gives the same samples."""
    out: Annotated[str | None, tyro.conf.arg(metavar="FILE")] = None
    """File to write: .png for images, whose pixel values are saved next to it as .safetensors, or .csv or .parquet
    for a table. Existing files are replaced.
    Default: samples.png or samples.csv in the run directory.
    Text is printed, and also written if you pass a .txt file."""


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch sample` with the command-line `arguments` and return the exit code."""
    check_single_process("sample")
    options = parse_options(Arguments, arguments, "anabranch sample", DESCRIPTION)
    trained = load_trained_run(options.run, tokenizer=options.tokenizer)
    if trained.config.model.description.is_language_model:
        _sample_text(options, trained)
        return 0
    dbn, layer = _check_options(options, trained)
    table = _find_table(options, trained)
    files = ["samples.csv"] if table else ["samples.png", ".safetensors"]
    out = resolve_output_path(options.out, trained, *files, data=options.data)
    use_threads(trained.config)
    data = None if table and options.label is None and options.data is None else _load_training_set(options, trained)
    clamping = None
    if options.label is not None and data is not None:
        classes = find_classes(data, options.label)
        per_class = options.count or (COUNT_EACH if options.label == "all" else COUNT)
        clamping = learn_clamping(dbn, layer, data, classes, per_class, steps=LEARNING_STEPS, seed=options.seed)
    count = len(clamping.labels) if clamping else options.count or COUNT
    name = layer_name(layer - 1, dbn.layers[layer - 1])
    print_line(f"{format_count(count, 'chain')} of {format_count(options.steps, 'Gibbs step')} in {name}")
    samples = sample(
        dbn,
        layer,
        count,
        steps=options.steps,
        generator=generator(_CHAINS, options.seed),
        shift=clamping.shift if clamping else None,
        progress=make_progress_wrapper("Gibbs steps"),
        temperatures=options.temperatures,
        draw=table is not None,
    )
    if table:
        labels = [data.class_names[label] for label in clamping.labels.tolist()] if clamping and data else None
        with reporting_replaced(out):
            write_sampled_rows(out, samples, table, labels, options.seed)
        training = trained.config.training
        if trained.config.model.units == "mixed" and training.gibbs_steps == 1 and not training.persistent:
            notice(
                "The RBM was trained with one Gibbs step, so some kinds of rows may be too frequent. For more "
                f"faithful samples, train with --gibbs-steps {MIXED_GIBBS_STEPS}."
            )
        _print_agreement(trained, samples, clamping, "rows")
        print_line(f"{format_count(count, 'row')} in {out}")
        return 0
    shape = choose_image_shape(samples.shape[1], (data.image_shape or data.shape) if data else None)
    metadata = {"run": options.run, "steps": options.steps, "seed": options.seed, "layer": options.layer}
    with reporting_replaced(out, out.with_suffix(".safetensors")):
        write_samples(
            out, trained, samples, clamping, shape=shape, row_per_class=options.label == "all", metadata=metadata
        )
    _print_agreement(trained, samples, clamping, "images")
    print_line(f"{format_count(count, 'image')} in {out}, pixel values in {out.with_suffix('.safetensors').name}")
    return 0


def _find_table(options: Arguments, trained: TrainedRun) -> Preparation | None:
    """Return the run's preprocessing if the samples are to be written as a table, and None for images.

    A table without stored column types gives images, unless --out names a table file.
    """
    record = trained.folder.read_data_record()
    preparation = record.preparation if record else None
    if preparation is None or not (preparation.encoding or preparation.kind == "table"):
        return None
    suffix = Path(options.out or "").suffix
    is_table = suffix != ".png" if is_typed(preparation.encoding) else suffix in (".csv", ".parquet")
    return preparation if is_table else None


def _sample_text(options: Arguments, trained: TrainedRun) -> None:
    reject_options(options, ("layer", "label", "data", "steps", "temperatures"), trained)
    _check_positive(count=options.count, length=options.length)
    if not 0 <= options.temperature < math.inf:
        raise UsageError(f"--temperature must be 0 or more, not {options.temperature}.")
    out = None if options.out is None else resolve_output_path(options.out, trained, "samples.txt")
    use_threads(trained.config)
    texts = generate_texts(
        trained,
        options.prompt,
        count=options.count or 1,
        length=options.length,
        temperature=options.temperature,
        rng=generator(_CHAINS, options.seed),
    )
    text = "\n---\n".join(texts)
    write_data_as_utf8()
    for line in text.replace("\r\n", "\n").expandtabs().split("\n"):
        print_line(line)
    if out is not None:
        make_folder(out.parent)
        with reporting_replaced(out):
            write_text(out, text + "\n")


def _check_positive(**values: int | None) -> None:
    for name, value in values.items():
        if value is not None and value < 1:
            raise UsageError(f"--{name} must be 1 or more, not {value}.")


def _check_options(options: Arguments, trained: TrainedRun) -> tuple[DBN, int]:
    """Validate the options, and return the run's DBN and the 1-based number of the layer to sample in."""
    dbn = trained.dbn
    if dbn is None:
        raise UsageError(
            f"Cannot sample from {options.run}, because its model {trained.config.model.model} is not generative. "
            "Pass a run that trained a DBN or a language model."
        )
    if trained.config.training.pretraining != "contrastive":
        raise UsageError(
            f"Cannot sample from {options.run}, because its layers are denoising autoencoders, which define no "
            "distribution. Pass a run trained with --pretraining contrastive."
        )
    reject_options(options, ("prompt", "length", "temperature"), trained)
    _check_positive(count=options.count, steps=options.steps, temperatures=options.temperatures)
    if options.label is not None and options.temperatures > 1:
        raise UsageError("--temperatures cannot be combined with --class. Remove one of them.")
    layer = len(dbn.layers) if options.layer is None else options.layer
    if not 1 <= layer <= len(dbn.layers):
        raise UsageError(f"--layer must be from 1 to {len(dbn.layers)} for {options.run}, not {layer}.")
    return dbn, layer


def _load_training_set(options: Arguments, trained: TrainedRun) -> Selection | None:
    """Load the run's training set, or return None if it cannot be read.

    With --class or --data the training set is required, so the error is raised instead.
    """
    config = trained.config
    if options.data is not None:
        config = config.with_options(data=options.data)
    try:
        return load_run_split(config, "train", width=trained.inputs, data_note=trained.folder.read_data_record())
    except AnabranchError as error:
        if options.label is not None or options.data is not None:
            raise
        print_line(f"cannot read the run's data to determine the image shape: {error}")
        return None


def _print_agreement(trained: TrainedRun, samples: Tensor, clamping: Clamping | None, noun: str) -> None:
    if clamping is not None and trained.network is not None:
        with torch.no_grad():
            correct = int((trained.network(samples).argmax(dim=1) == clamping.labels).sum())
        print_line(f"the run's classifier assigns {correct} of {len(samples)} {noun} to the requested class")
