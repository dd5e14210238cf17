"""From command-line arguments to a `Config`: defaults, then a preset, a file, and the options themselves."""

import argparse
import dataclasses
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Annotated, TypeVar

import tyro

from anabranch.errors import UsageError
from anabranch.training.config.schema import Config
from anabranch.training.config.settled import with_scale
from anabranch.training.config.tables import PRESETS, preset, read_toml, updated, with_usual
from anabranch.training.resume import load_run_config
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.launch_info import own_rank
from anabranch.utils.option_names import standardize_arguments


@dataclasses.dataclass(frozen=True)
class Arguments(Config):
    """Options of commands that train. Later sources win: defaults, --preset, --config, then the command line."""

    preset: Annotated[str | None, tyro.conf.arg(metavar="NAME")] = None
    """Start from a recipe: degrazia (a DBN); melchior, melchior-plain, mnist-rbm (RBMs and their likelihoods)."""
    config: Annotated[str | None, tyro.conf.arg(metavar="FILE.toml")] = None
    """Start from a file like a run's own config.toml."""
    resume: Annotated[str | None, tyro.conf.arg(metavar="DIR")] = None
    """Resume the run in this folder from its last checkpoint.
    Synchronous strategies end with the same bits as if they had never stopped."""
    cluster: Annotated[str | None, tyro.conf.arg(metavar="NAME|FILE.toml")] = None
    """The cluster that --split auto plans for: a file, as `anabranch calibrate` writes it, or a cluster's name as in
    `anabranch simulate`. Unless given, those of laptop, an example, with this machine's cores."""


@dataclasses.dataclass(frozen=True)
class TrainArguments(Arguments):
    """All options of `anabranch train`. Later sources win: defaults, --preset, --config, then the command line."""

    max_restarts: int = 0
    """How often a run goes on by itself, from its last checkpoint, when a process has died.
    It needs ranks that this command starts: --world mpi or torch."""
    auto_resume: tyro.conf.FlagCreatePairsOff[bool] = False
    """Resume the run in --out if there is one, else begin it: for jobs that are started again with the same command.
    Implied where torchrun or Slurm has restarted the command."""
    overwrite: tyro.conf.FlagCreatePairsOff[bool] = False
    """Replace the run in --out. Other files in that folder are kept."""


@dataclasses.dataclass(frozen=True)
class SimulateArguments(Arguments):
    """All options of `anabranch simulate`: those of `anabranch train`, and the cluster's."""

    cluster: Annotated[str, tyro.conf.arg(metavar="NAME|FILE.toml")] = "ethernet-25g"
    """Where it runs: laptop, ethernet-1g, ethernet-25g, infiniband-hdr, padova-2012, ccr-2014, mixed-speeds,
    distbelief-2012, cots-2013, distant-1g, sites-1g, or a file, as `anabranch calibrate` writes it."""
    tasks_per_node: Annotated[int | None, tyro.conf.arg(metavar="INT")] = None
    """Workers on each node; as many as it has cores unless given."""
    timing_only: bool = False
    """Predict times without training. It gives no errors, and handles thousands of workers."""
    target_error: Annotated[float | None, tyro.conf.arg(metavar="FLOAT")] = None
    """Tell the virtual time to this test error (0.05 is 5 %), which is then measured after every epoch with labels."""
    trace: Annotated[int | None, tyro.conf.arg(metavar="WORKERS")] = None
    """Draw the time line of this number of workers; the largest up to 64 unless given, 0 for none."""


A = TypeVar("A", bound=Arguments)


def parse(arguments: Sequence[str], command: str, description: str, kind: type[A], usual: Config | None = None) -> A:
    """The options, as `kind` lists them; `usual` has the command's own defaults where they are not those of a run.

    Exits with code 2 and a message for an option that does not exist or has the wrong type (tyro does).

    Raises:
        UsageError: a preset, a file, or an option in it is wrong, or there is no run to resume.
    """
    arguments = _gathered(standardize_arguments(arguments), "--ignore")
    start = _starting_point(arguments, usual or Config())
    default = kind(**{f.name: getattr(start, f.name) for f in dataclasses.fields(start)})
    # Under mpirun every rank reads the same options: the first alone says what is wrong with them.
    speaks = own_rank() == 0
    return tyro.cli(
        kind, args=arguments, default=default, prog=command, description=description, console_outputs=speaks
    )


def _gathered(arguments: Sequence[str], option: str) -> list[str]:
    """With all values of an option that is repeated in a last one, which wins."""
    values = [value for word, value in pairwise(arguments) if word == option]
    values += [word.partition("=")[2] for word in arguments if word.startswith(f"{option}=")]
    return [*arguments, *([f"{option}={','.join(values)}"] if len(values) > 1 else [])]


def _starting_point(arguments: Sequence[str], usual: Config) -> Config:
    """What suits the model, and what --resume, --preset and --config say: the defaults of the other options."""
    first = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    for name in ("--resume", "--preset", "--config", "--model", "--target"):
        first.add_argument(name)
    try:
        known, _ = first.parse_known_args(list(arguments))
    except argparse.ArgumentError:
        return usual  # an option without its value: the full parser says so
    usual = usual.changed(model="mlp") if known.target else usual
    model = known.model or _said(known, usual).model.model
    return _said(known, with_usual(usual, model, known.target))


def _said(known: argparse.Namespace, config: Config) -> Config:
    """`config`, changed by the sources that are `known`."""
    if known.resume is not None and (folder := RunDirectory(Path(known.resume))).config.is_file():
        config = load_run_config(folder)  # without a run there, the command says so
    if known.preset is not None:
        preset(known.preset)  # refuses an unknown name
        config = updated(config, PRESETS[known.preset], f"preset {known.preset}")
    return config if known.config is None else read_toml(Path(known.config), config, with_out=False)


def as_config(arguments: Arguments) -> Config:
    """The run's options alone."""
    return with_scale(Config(**{f.name: getattr(arguments, f.name) for f in dataclasses.fields(Config)}))


def check_unread(folder: Path, made: str, *files: tuple[str, str | None, str]) -> None:
    """Refuse a folder for results, one of which would replace a file that is read.

    Args:
        folder: the value of --out.
        made: a file that lies there if the command has written there before: then all those files are its own.
        files: an option, the file that it names, and the name of the result that may be the same.
    """
    for option, file, result in () if (folder / made).exists() else files:
        path = folder / result
        if file is not None and path.exists() and path.resolve() == Path(file).resolve():
            raise UsageError(f"{path} is read, by {option}, and would be replaced: choose another --out.")
