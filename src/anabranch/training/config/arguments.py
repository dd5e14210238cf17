"""Parsing of command-line arguments into a `Config`, on top of the defaults, a preset and a config file."""

import argparse
import dataclasses
import shlex
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Annotated, TypeVar, get_args

import tyro

from anabranch.errors import UsageError
from anabranch.models.parallel.plan import Cut
from anabranch.training.config.resolution import with_default_scale
from anabranch.training.config.schema import Config, World
from anabranch.training.config.tables import PRESETS, apply_tables, load_preset, read_toml, with_model_defaults
from anabranch.training.resume import load_run_config
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.launch_info import get_launcher_rank
from anabranch.utils.option_names import standardize_arguments, to_standard_value


@dataclasses.dataclass(frozen=True)
class Arguments(Config):
    """Options of the training commands. Precedence, lowest first: defaults, --preset, --config, the command line."""

    preset: Annotated[str | None, tyro.conf.arg(metavar="NAME")] = None
    """Start from predefined options.
    degrazia: a DBN. melchior, melchior-plain, mnist-rbm: RBMs, evaluated by log-likelihood."""
    config: Annotated[str | None, tyro.conf.arg(metavar="FILE.toml")] = None
    """Read options from a TOML file in the format of a run's config.toml."""
    resume: Annotated[str | None, tyro.conf.arg(metavar="DIR")] = None
    """Resume the run in this directory from its last checkpoint.
    With a synchronous strategy, the result is bitwise identical to an uninterrupted run."""
    cluster: Annotated[str | None, tyro.conf.arg(metavar="NAME|FILE.toml")] = None
    """Cluster that --model-parallel auto plans for.
    Pass a file written by `anabranch calibrate`, or a built-in name (see `anabranch simulate --help`).
    Default: the example cluster laptop, with this machine's number of cores."""


@dataclasses.dataclass(frozen=True)
class TrainArguments(Arguments):
    """Options of `anabranch train`. Precedence, lowest first: defaults, --preset, --config, the command line."""

    max_restarts: int = 0
    """Maximum number of automatic restarts from the last checkpoint after a process fails.
    This command must launch the ranks itself, with --backend mpi or torch."""
    auto_resume: tyro.conf.FlagCreatePairsOff[bool] = False
    """Resume the run in --out if there is one, otherwise start it.
    Use this for jobs that are requeued with the same command.
    It is implied when torchrun or Slurm restarts the command."""
    overwrite: tyro.conf.FlagCreatePairsOff[bool] = False
    """Replace the run in --out. Other files in that directory are kept."""


@dataclasses.dataclass(frozen=True)
class SimulateArguments(Arguments):
    """Options of `anabranch simulate`: the training options and the simulated cluster."""

    cluster: Annotated[str, tyro.conf.arg(metavar="NAME|FILE.toml")] = "ethernet-25g"
    """Cluster to simulate: a file such as `anabranch calibrate` writes, or a built-in name.
    Generic: laptop, ethernet-1g, ethernet-25g, infiniband-hdr, mixed-speeds, distant-1g, sites-1g.
    From papers: padova-2012, ccr-2014, distbelief-2012, cots-2013."""
    tasks_per_node: Annotated[int | None, tyro.conf.arg(metavar="INT")] = None
    """Number of workers per node. Default: one per core."""
    timing_only: bool = False
    """Predict times without training. This scales to thousands of workers, but measures no test error."""
    target_error: Annotated[float | None, tyro.conf.arg(metavar="FLOAT")] = None
    """Report the simulated time to reach this test error (0.05 means 5%).
    The test error is then measured after every supervised epoch."""
    trace: Annotated[int | None, tyro.conf.arg(metavar="WORKERS")] = None
    """Draw the timeline of the run with this number of workers; 0 draws none.
    Default: the largest run with at most 64 workers."""


A = TypeVar("A", bound=Arguments)


def parse(arguments: Sequence[str], command: str, description: str, kind: type[A], base: Config | None = None) -> A:
    """Parse command-line `arguments` into the options dataclass `kind`.

    `base` replaces the standard defaults. For an unknown option or a value of the wrong type, tyro prints a message and
    exits with code 2.
    """
    arguments = _merge_repeated_option(standardize_arguments(arguments), "--ignore")
    _check_common_mistakes(arguments, kind)
    defaults = _load_defaults(arguments, base or Config())
    default = kind(**{f.name: getattr(defaults, f.name) for f in dataclasses.fields(defaults)})
    # Under mpirun every rank parses the same options, so only rank 0 prints help and errors.
    is_rank_zero = get_launcher_rank() == 0
    return tyro.cli(
        kind, args=arguments, default=default, prog=command, description=description, console_outputs=is_rank_zero
    )


def check_choices(arguments: Sequence[str]) -> None:
    """Raise `UsageError` with the list of valid choices if `--backend` or `--parallelism` has an invalid value.

    The option names and values in `arguments` must already be standardized.

    tyro would list the values as they are stored, which differ from the documented ones.
    """
    for option, field_name, choices in (
        ("--backend", "world", get_args(World)),
        ("--parallelism", "cut", get_args(Cut)),
    ):
        for value in _find_values(arguments, option):
            if value not in choices and not value.startswith("-"):  # tyro reports a missing value
                names = ", ".join(to_standard_value(field_name, choice) for choice in choices)
                hint = " NCCL is not supported: torch uses torch.distributed with Gloo." if value == "nccl" else ""
                raise UsageError(f"Invalid value '{value}' for {option}. Choose one of: {names}.{hint}")


def _check_common_mistakes(arguments: Sequence[str], kind: type[Arguments]) -> None:
    """Raise an error with a specific hint for mistakes that tyro would only report as unrecognized or invalid."""
    if {"-h", "--help"} & set(arguments):
        return
    check_choices(arguments)
    if hasattr(kind, "tasks_per_node") and any(word.partition("=")[0] == "--nodes" for word in arguments):
        raise UsageError(
            "There is no option --nodes. The number of nodes follows from --workers and --tasks-per-node: for 8 nodes "
            "with one worker each, use --workers 8 --tasks-per-node 1."
        )
    option, value = "", None  # the most recent option, and its value once it has one
    for word in arguments:
        if word.startswith("-"):
            option, equals, inline_value = word.partition("=")
            value = inline_value if equals else None
        elif option and value is None:
            value = word
        elif option == "--ignore" or (option == "--strategies" and hasattr(kind, "strategies")):
            example = shlex.quote(f"{value},{word}")
            raise UsageError(f"Unexpected argument '{word}'. Separate the values with commas: {option} {example}.")
        elif not option or (option != "--data" and Path(word).suffix[1:].isalpha()):  # first, or a file name
            raise UsageError(f"Unexpected argument '{word}'. To train on a dataset, use --data {shlex.quote(word)}.")


def _find_values(arguments: Sequence[str], option: str) -> list[str]:
    """Return every value that `arguments` pass to `option`, as `--option value` or as `--option=value`."""
    values = [value for word, value in pairwise(arguments) if word == option]
    return values + [word.partition("=")[2] for word in arguments if word.startswith(f"{option}=")]


def _merge_repeated_option(arguments: Sequence[str], option: str) -> list[str]:
    """Merge the values of a repeated command-line `option` into one comma-separated argument.

    The merged argument is appended to `arguments`, because the parser uses only the last occurrence.
    """
    values = _find_values(arguments, option)
    return [*arguments, *([f"{option}={','.join(values)}"] if len(values) > 1 else [])]


def _load_defaults(arguments: Sequence[str], base: Config) -> Config:
    """Return the `Config` that supplies the default values for parsing the command-line `arguments`.

    It is `base`, updated with the model's defaults and then with --resume, --preset and --config.
    """
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    for name in ("--resume", "--preset", "--config", "--model", "--target"):
        parser.add_argument(name)
    try:
        known, _ = parser.parse_known_args(list(arguments))
    except argparse.ArgumentError:
        return base  # An option lacks its value, which the full parser reports.
    base = base.with_options(model="mlp") if known.target else base
    model = known.model or _apply_config_sources(known, base).model.model
    return _apply_config_sources(known, with_model_defaults(base, model, known.target))


def _apply_config_sources(known: argparse.Namespace, config: Config) -> Config:
    """Apply the options from --resume, --preset and --config to `config`, and return the result.

    `known` holds the parsed values of these three flags.
    """
    if known.resume is not None and (folder := RunDirectory(Path(known.resume))).config.is_file():
        config = load_run_config(folder)  # The command itself reports a missing run.
    if known.preset is not None:
        load_preset(known.preset)  # Rejects an unknown name.
        config = apply_tables(config, PRESETS[known.preset], f"preset {known.preset}")
    return config if known.config is None else read_toml(Path(known.config), config, with_out=False)


def as_config(arguments: Arguments) -> Config:
    """Extract the run's `Config` from parsed arguments, dropping command-line-only options such as --resume."""
    return with_default_scale(Config(**{f.name: getattr(arguments, f.name) for f in dataclasses.fields(Config)}))


def check_inputs_not_overwritten(folder: Path, marker: str, *files: tuple[str, str | None, str]) -> None:
    """Reject an output directory in which a result would overwrite an input file.

    Args:
        folder: Value of --out.
        marker: Name of a file that shows that the command has written to `folder` before. The check is then skipped,
            because the files there are its own results.
        files: Tuples of an input option, the path passed to it, and the name of the result that could overwrite it.
    """
    for option, file, result in () if (folder / marker).exists() else files:
        path = folder / result
        if file is not None and path.exists() and path.resolve() == Path(file).resolve():
            raise UsageError(f"The results would overwrite {path}, which {option} reads. Choose another --out.")
