"""`anabranch sample`: pictures from a trained deep belief network, of all it knows or of one class."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import torch
import tyro
from torch import Tensor

from anabranch.api.loading import Trained, read_trained
from anabranch.api.sampling import (
    LEARNING_STEPS,
    Clamping,
    find_classes,
    learn_clamping,
    picture_shape,
    sample,
    show_progress,
    write_samples,
)
from anabranch.api.selection import Selection, own_part
from anabranch.cli.finished import alone, checked_out, use_threads
from anabranch.errors import AnabranchError, UsageError
from anabranch.models import DBN
from anabranch.seeding import generator
from anabranch.training.pretrain import layer_name
from anabranch.utils.formatting import counted
from anabranch.utils.output import print_line

DESCRIPTION = """\
Let a trained deep belief network dream up pictures: block Gibbs sampling in its top RBM, from random states, then one
pass down to the pixels. Examples:

  anabranch sample runs/mnist-dbn-…                  64 pictures of anything
  anabranch sample runs/mnist-dbn-… --class 3        64 pictures of a 3
  anabranch sample runs/mnist-dbn-… --class all      8 of each class, a row a class
  anabranch sample runs/mnist-dbn-… --layer 1        from the lowest RBM alone

It samples the RBMs as they were before fine-tuning, for back-propagation leaves no model of the pixels. They have seen
no labels; --class therefore reads the run's training data, adds label units to the RBM (its own weights stay as they
are), learns their weights by persistent contrastive divergence, and keeps the class's unit on while the chains run
(Hinton, Osindero & Teh 2006; Tieleman 2008).
"""

_CHAINS = int.from_bytes(b"chains")
COUNT, COUNT_EACH = 64, 8


@dataclass(frozen=True)
class Arguments:
    """All options of `anabranch sample`."""

    run: tyro.conf.Positional[Annotated[str, tyro.conf.arg(metavar="RUN")]]
    """The run's folder."""
    layer: Annotated[int | None, tyro.conf.arg(metavar="INT")] = None
    """The RBM in which the chains run; 1 is the lowest; the top one unless given."""
    label: Annotated[str | None, tyro.conf.arg(name="class", metavar="NAME|all")] = None
    """Pictures of one class, as the data call it, or of each."""
    data: Annotated[str | None, tyro.conf.arg(metavar="PATH")] = None
    """Where the run's data are now, if they have moved."""
    count: Annotated[int | None, tyro.conf.arg(metavar="INT")] = None
    """Pictures; 64 unless given. With --class all, of each class; 8 unless given."""
    steps: int = 1000
    """Steps of each chain. The first ones still show the random start."""
    temperatures: int = 1
    """Parallel tempering: each chain swaps with hotter ones, by which it passes between modes."""
    seed: int = 0
    """Of all randomness; the same seed gives the same pictures."""
    out: Annotated[str | None, tyro.conf.arg(metavar="FILE.png")] = None
    """The picture; samples.png in the run's folder unless given. Its numbers lie beside it, as .safetensors. Files
    that exist are replaced."""


def main(arguments: Sequence[str]) -> int:
    """Run the command; return the exit code.

    Raises:
        AnabranchError: every foreseen failure.
    """
    alone("sample")
    options = tyro.cli(Arguments, args=arguments, prog="anabranch sample", description=DESCRIPTION)
    trained = read_trained(Path(options.run))
    dbn, layer = _checked(options, trained)
    out = checked_out(options.out, trained, "samples.png", ".safetensors", data=options.data)
    use_threads(trained.config)
    data = _data(options, trained)
    clamping = None
    if options.label is not None and data is not None:
        classes = find_classes(data, options.label)
        each = options.count or (COUNT_EACH if options.label == "all" else COUNT)
        clamping = learn_clamping(dbn, layer, data, classes, each, steps=LEARNING_STEPS, seed=options.seed)
    count = len(clamping.labels) if clamping else options.count or COUNT
    name = layer_name(layer - 1, dbn.layers[layer - 1])
    print_line(f"{counted(count, 'chain')} of {counted(options.steps, 'Gibbs step')} in {name}")
    pictures = sample(
        dbn,
        layer,
        count,
        steps=options.steps,
        generator=generator(_CHAINS, options.seed),
        shift=clamping.shift if clamping else None,
        course=show_progress("Gibbs steps"),
        temperatures=options.temperatures,
    )
    shape = picture_shape(pictures.shape[1], (data.image_shape or data.shape) if data else None)
    metadata = {"run": options.run, "steps": options.steps, "seed": options.seed, "layer": options.layer}
    write_samples(
        out, trained, pictures, clamping, shape=shape, row_per_class=options.label == "all", metadata=metadata
    )
    _conclude(out, trained, pictures, clamping)
    return 0


def _checked(options: Arguments, trained: Trained) -> tuple[DBN, int]:
    """The stack, and the number of the layer."""
    dbn = trained.dbn
    if dbn is None:
        raise UsageError(
            f"the model of {options.run} is {trained.config.model.model}, which knows classes but no pictures: "
            "give the run of a dbn."
        )
    if trained.config.training.pretraining != "contrastive":
        raise UsageError(
            f"the layers of {options.run} were trained as denoising autoencoders, which have no distribution to sample "
            "from: give a run with --pretraining contrastive."
        )
    for name, value in (
        ("--count", options.count),
        ("--steps", options.steps),
        ("--temperatures", options.temperatures),
    ):
        if value is not None and value < 1:
            raise UsageError(f"{name} must be 1 or more, not {value}.")
    if options.label is not None and options.temperatures > 1:
        raise UsageError("--temperatures does not go with --class: leave one out.")
    layer = len(dbn.layers) if options.layer is None else options.layer
    if not 1 <= layer <= len(dbn.layers):
        raise UsageError(f"--layer must be from 1 to {len(dbn.layers)}, the top one of {options.run}, not {layer}.")
    return dbn, layer


def _data(options: Arguments, trained: Trained) -> Selection | None:
    """The run's training data; None where they cannot be read and are not needed."""
    config = trained.config
    if options.data is not None:
        config = config.changed(data=options.data)
    try:
        return own_part(config, "train", width=trained.inputs, noted=trained.folder.read_data_note())
    except AnabranchError as error:
        if options.label is not None or options.data is not None:
            raise
        print_line(f"the run's data cannot be read, which would tell the shape of a picture: {error}")
        return None


def _conclude(out: Path, trained: Trained, pictures: Tensor, clamping: Clamping | None) -> None:
    if clamping is not None and trained.network is not None:
        with torch.no_grad():
            right = int((trained.network(pictures).argmax(dim=1) == clamping.labels).sum())
        print_line(f"the run's classifier takes {right} of {len(pictures)} for what they are meant to be")
    print_line(f"{counted(len(pictures), 'picture')} in {out}, their numbers in {out.with_suffix('.safetensors').name}")
