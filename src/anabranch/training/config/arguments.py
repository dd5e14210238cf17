"""Parsing of command-line arguments into a `Config`, on top of the defaults, a preset and a config file."""

import argparse
import dataclasses
import os
import shlex
from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import reduce
from itertools import pairwise
from operator import or_
from pathlib import Path
from typing import Annotated, Any, Literal, get_type_hints

import tyro

from anabranch.data.sources import SOURCES
from anabranch.errors import AnabranchError, UsageError, flag, unknown_name
from anabranch.strategies.registry.catalogue import UserStrategy, find, inspect_strategy
from anabranch.strategies.registry.declaration import FIELD_PREFIX, NONE_TEXT, CustomField
from anabranch.strategies.registry.parser import (
    SERVER_OPTIONS,
    ParsedStrategy,
    parse_strategy,
    to_option_arguments,
)
from anabranch.training.config.model import PYTHON_OBJECT_PREFIX
from anabranch.training.config.parallel import StrategyOptions
from anabranch.training.config.resolution import with_default_scale
from anabranch.training.config.schema import GROUP_OF, Config
from anabranch.training.config.tables import (
    CUSTOM_TABLE,
    PRESETS,
    apply_tables,
    list_file_options,
    load_preset,
    read_toml,
    with_model_defaults,
)
from anabranch.training.remote_runs import is_backup, open_run
from anabranch.training.resume import load_run_config, relocate_backups
from anabranch.training.run_directory import RunDirectory, split_run_step
from anabranch.utils.command_line import NOT_NEGATABLE, list_options, parse_options
from anabranch.utils.command_options import CommandOption, Word, check_arguments
from anabranch.utils.files import check_local_path
from anabranch.utils.imports import is_import_path
from anabranch.utils.notices import notice
from anabranch.utils.option_names import resolve_aliases
from anabranch.utils.type_hints import split_type


@dataclasses.dataclass(frozen=True)
class Arguments(Config):
    """Options of the training commands. Precedence, lowest first: defaults, --preset, --config, the command line."""

    preset: Annotated[str | None, tyro.conf.arg(metavar="NAME")] = None
    """Start from predefined options.
    degrazia: the DBN of De Grazia et al., 784-500-500-2000.
    melchior, melchior-plain, mnist-rbm: RBMs, evaluated by log-likelihood."""
    config: Annotated[str | None, tyro.conf.arg(metavar="FILE.toml")] = None
    """Read options from a TOML file in the format of a run's config.toml."""
    resume: Annotated[str | None, tyro.conf.arg(metavar="DIR[:STEP]")] = None
    """Resume the run in this directory from its last checkpoint, or return to the one at STEP.
    With a synchronous strategy, the result is bitwise identical to an uninterrupted run.
    It may then also get other --max-steps, --epochs, --learning-rate, --batch-size, --accumulate or --seed."""
    cluster: Annotated[str | None, tyro.conf.arg(metavar="NAME|FILE.toml")] = None
    """Cluster that --model-parallel auto plans for.
    Pass a file written by `anabranch calibrate`, or a built-in name (see `anabranch simulate --help cluster`).
    Default: the example cluster laptop, with this machine's number of cores."""


@dataclasses.dataclass(frozen=True)
class TrainArguments(Arguments):
    """Options of `anabranch train`. Precedence, lowest first: defaults, --preset, --config, the command line."""

    max_restarts: int = 0
    """Maximum number of automatic restarts from the last checkpoint after a process fails.
    This command must launch the ranks itself, with --backend mpi or torch."""
    auto_resume: Annotated[bool, NOT_NEGATABLE] = False
    """Resume the run in --out if there is one, otherwise start it.
    Use this for jobs that are requeued with the same command.
    It is implied when torchrun or Slurm restarts the command."""
    overwrite: Annotated[bool, NOT_NEGATABLE] = False
    """Replace the run in --out. Other files in that directory are kept."""
    wait_for_job: Annotated[bool, NOT_NEGATABLE] = False
    """As a site, wait until another has defined the job, and never start one. `anabranch join` implies it."""


@dataclasses.dataclass(frozen=True)
class ClusterArguments(Arguments):
    """The training options and the simulated cluster, which `anabranch simulate` and `anabranch compare` share."""

    cluster: Annotated[str, tyro.conf.arg(metavar="NAME|FILE.toml")] = "ethernet-25g"
    """Cluster to simulate: a file such as `anabranch calibrate` writes, or a built-in name.
    CPUs: laptop, ethernet-1g, ethernet-10g, ethernet-25g, infiniband-hdr, mixed-speeds, distant-1g, sites-1g.
    GPUs: v100, a100, h100, h100-sites, pcie-workstation.
    From papers: padova-2012, ccr-2014, distbelief-2012, cots-2013."""
    tasks_per_node: Annotated[int | None, tyro.conf.arg(metavar="INT")] = None
    """Number of workers per node. Default: one per core or GPU."""
    nodes: Annotated[int | None, tyro.conf.arg(metavar="INT")] = None
    """Number of nodes, over which the workers are spread evenly. Default: the cluster's, filled one by one."""
    bandwidth: Annotated[str | None, tyro.conf.arg(metavar="RATE")] = None
    """Bandwidth between sites, or between nodes if there are no sites, such as 10Gbit/s. Default: the cluster's."""
    latency: Annotated[str | None, tyro.conf.arg(metavar="TIME")] = None
    """One-way latency of the same link, such as 50ms. Default: the cluster's."""
    threads_per_worker: Annotated[int | None, tyro.conf.arg(metavar="INT")] = None
    """Number of simulated cores per worker. --threads only affects this machine. Default: the cluster's, usually 1."""

    @property
    def cluster_changes(self) -> dict[str, Any]:
        """The options that were set to change the cluster, as keyword arguments of `customize_cluster`."""
        return {name: value for name in CLUSTER_CHANGES if (value := getattr(self, name)) is not None}


CLUSTER_CHANGES = ("nodes", "bandwidth", "latency", "threads_per_worker")


@dataclasses.dataclass(frozen=True)
class SimulateArguments(ClusterArguments):
    """Options of `anabranch simulate`: the training options and the simulated cluster."""

    timing_only: bool = False
    """Predict times without training. This scales to thousands of workers, but measures no test error."""
    target_error: Annotated[float | None, tyro.conf.arg(metavar="FLOAT")] = None
    """Report the simulated time to reach this test error (0.05 means 5%).
    The test error is then measured after every supervised epoch."""
    trace: Annotated[int | None, tyro.conf.arg(metavar="WORKERS")] = None
    """Draw the timeline of the run with this number of workers; 0 draws none.
    Default: the largest run with at most 64 workers."""


_COLUMN_OPTIONS = ("--ignore", "--categorical", "--numeric")
_FLAG_HINTS = {
    **dict.fromkeys(
        ("--nodes", "--tasks-per-node", "--bandwidth", "--latency", "--timing-only", "--target-error"),
        "It belongs to `anabranch simulate` and `anabranch compare`, which use a simulated cluster.",
    ),
    **dict.fromkeys(("--zero", "--tokens"), "It belongs to `anabranch plan`."),
    "--sites": "It belongs to `anabranch plan` and `anabranch compare`.",
    **dict.fromkeys(("--num-clients", "--clients", "--world-size"), "Set the number of workers with --workers."),
    "--gpus": "Set the number of workers with --workers. To train on GPUs, add --device cuda.",
    "--strategies": "Pass one strategy with --strategy, or several to `anabranch compare`.",
}
"""Advice for flags that users try in a training command that does not have them."""
_STRATEGY_FIRST_FLAGS = frozenset({"bandwidth", "latency"})  # Users' strategies had these before clusters did.
_RESERVED_FLAGS = (
    frozenset(
        {*GROUP_OF, "help", "lr", "nodes"}
        | {f.name for kind in (TrainArguments, SimulateArguments) for f in dataclasses.fields(kind)}
    )
    - _STRATEGY_FIRST_FLAGS
)
"""The names under which a run cannot store a field of a user's strategy. They are the same in every command."""
TRAINING_FLAGS = _RESERVED_FLAGS - {*get_type_hints(StrategyOptions)}
"""The options that may follow the name of a user's strategy, where `fit` and `compare` allow them."""


_INHERITED_WITH_WEIGHTS = ("model", "activation", "tokenizer")


def parse[A: Arguments](
    arguments: Sequence[str],
    command: str,
    description: str,
    kind: type[A],
    base: Config | None = None,
    *,
    takes_data: bool = True,
    strategy_class: type | None = None,
) -> A:
    """Parse command-line `arguments` into the options dataclass `kind`, as `parse_options` does.

    `base` replaces the standard defaults. The fields of a strategy `module:Class`, or of `strategy_class`, are options
    too. If `takes_data` is true, a positional argument is the value of --data.
    """
    arguments = _expand_strategy(arguments)
    defaults = _load_defaults(arguments, base or Config())
    strategies = _find_custom_strategies(arguments, defaults)
    taken = {f.name for f in dataclasses.fields(kind)} - _STRATEGY_FIRST_FLAGS  # such as --budget of compare
    owners: list[str | UserStrategy] = [*strategies, *([strategy_class] if strategy_class else [])]
    fields = {name: field for each in owners for name, field in _name_fields(each).items()}
    flags = {name: field for name, field in fields.items() if name not in GROUP_OF and name not in taken}
    arguments = resolve_aliases(arguments)
    # A run has stored a field under another name, if the option of that name did not exist then.
    spellings = {old: name for name, field in fields.items() for old in (field.flag, FIELD_PREFIX + field.flag)}
    names = {old: name for old, name in spellings.items() if old not in flags}
    defaults = dataclasses.replace(defaults, parallel=defaults.parallel.rename_custom_options(names))
    extended = _add_custom_flags(kind, flags) if flags else kind
    default = extended(**{f.name: getattr(defaults, f.name) for f in dataclasses.fields(defaults)})
    if "--help" not in arguments:
        words = check_arguments(arguments, list_options(extended), command, _FLAG_HINTS)
        if words and not takes_data:
            raise words[0].make_error(command)
        arguments = reduce(_merge_repeated_option, _COLUMN_OPTIONS, _add_data_flag(arguments, words, command))
    parsed: Any = parse_options(extended, arguments, command, description, default)
    passed = {word[2:].partition("=")[0].replace("-", "_") for word in arguments if word.startswith("--")}
    values = {name: getattr(parsed.strategy_options, name) for name in flags if passed & {name, f"no_{name}"}}
    parallel = parsed.parallel.with_custom_options({k: NONE_TEXT if v is None else v for k, v in values.items()})
    options = kind(**{f.name: getattr(parsed, f.name) for f in dataclasses.fields(kind)} | {"parallel": parallel})
    if options.run.backup is not None and not isinstance(options, TrainArguments):
        raise UsageError(f"`{command}` makes no backups. Remove {flag('backup')}.")
    if strategy_class is None:  # The options of a class have been parsed before.
        _check_custom_options(options, strategies, passed)
    return options


def _expand_strategy(arguments: Sequence[str]) -> list[str]:
    """Return `arguments` with the options in a value such as --strategy "diloco --every 4" as separate flags."""
    texts = find_values(arguments, "--strategy")
    texts = [text for text in texts if " " in text and not text.startswith(PYTHON_OBJECT_PREFIX)]
    expanded: list[str] = []
    for previous, word in pairwise(["", *arguments]):
        prefix = "" if previous == "--strategy" else "--strategy="
        if not word.startswith(prefix) or (text := word.removeprefix(prefix)) not in texts:
            expanded.append(word)
            continue
        parsed = parse_strategy(text)
        parsed.reject_others()
        expanded.append(prefix + parsed.name)
        passed = {x[2:].partition("=")[0].replace("-", "_") for x in arguments if x.startswith("--")}
        for name, value in to_run_options(parsed).items():
            if passed & {name, f"no_{name}"}:
                raise UsageError(f"{flag(name)} is set both as an argument and in '{text}'. Remove one of them.")
            expanded += to_option_arguments(name, value)
    return expanded


def to_run_options(parsed: ParsedStrategy) -> dict[str, Any]:
    """Return the strategy's own options by their names in a run, where a user's field may need a prefix."""
    capabilities = parsed.capabilities
    fields = _name_fields(parsed.name if parsed.user_strategy is None else parsed.user_strategy)
    names = {field.option.name: name for name, field in fields.items()}
    options = {}
    for key, value in parsed.options.items():
        is_server_option = capabilities.hosted and key in SERVER_OPTIONS
        name = key if is_server_option else names.get(capabilities.takes[key], key)
        if name in options:
            raise UsageError(f"'{parsed.label}' sets {flag(name)} twice. Remove one of them.")
        options[name] = NONE_TEXT if value is None and name not in GROUP_OF else value
    return options


def find_custom_flags(strategy: str | UserStrategy) -> dict[str, CustomField]:
    """Return the fields of `strategy` that get a flag of their own, by the name of that flag.

    A field shares the flag of a built-in strategy, such as --every, if that flag accepts all of its values. If its name
    is taken in any other way, its flag gets a prefix, as in --strategy-momentum.
    """
    return {name: field for name, field in _name_fields(strategy).items() if name not in GROUP_OF}


def _name_fields(strategy: str | UserStrategy) -> dict[str, CustomField]:
    named = {}
    for field in (find(strategy) if isinstance(strategy, str) else inspect_strategy(strategy)).custom_fields:
        is_taken = {field.flag, field.flag.removeprefix("no_")} & {*_RESERVED_FLAGS, "hosting"}
        named[FIELD_PREFIX + field.flag if is_taken and not _fits_built_in_flag(field) else field.flag] = field
    return named


def _fits_built_in_flag(field: CustomField) -> bool:
    hint = get_type_hints(StrategyOptions).get(field.flag)
    if hint is None:
        return False
    # The flag's default, None or False, means that it is not set. So it cannot replace another default.
    unset, members = getattr(StrategyOptions, field.flag), split_type(hint)
    if (None if unset is None else bool) in field.members and (field.required or field.option.default != unset):
        return False
    return all(member in members or type(member) in members for member in field.members if member is not None)


def _find_custom_strategies(arguments: Sequence[str], defaults: Config) -> list[str]:
    """Return the import paths among the strategies for training and fine-tuning, before `arguments` are parsed."""
    names = (
        [defaults.parallel.strategy, *find_values(arguments, "--strategy")][-1],
        [
            defaults.finetuning.finetune_strategy or "",
            *find_values(arguments, "--finetune_strategy"),
            *find_values(arguments, "--finetune-strategy"),
        ][-1],
    )
    return [name for name in dict.fromkeys(names) if is_import_path(name) and not name.startswith(PYTHON_OBJECT_PREFIX)]


def list_custom_options(strategy: str) -> tuple[CommandOption, ...]:
    """Return the options that set the fields of the user's `strategy`, including those with a built-in flag."""
    return list_options(_make_group(_name_fields(strategy)))


def _make_group(flags: Mapping[str, CustomField]) -> type:
    return dataclasses.make_dataclass("Custom", [_declare_flag(*item) for item in flags.items()], frozen=True)


def _add_custom_flags[A: Arguments](kind: type[A], flags: Mapping[str, CustomField]) -> type[A]:
    """Return a subclass of `kind` whose additional group `strategy_options` has a field for each of the `flags`."""
    group = _make_group(flags)
    member = (CUSTOM_TABLE, Annotated[group, tyro.conf.OmitArgPrefixes], dataclasses.field(default_factory=group))
    suppressed: Any = Annotated[Any, tyro.conf.Suppress]
    hidden = [(f.name, suppressed, f.default) for f in dataclasses.fields(kind) if f.name in flags]
    return dataclasses.make_dataclass(kind.__name__, [*hidden, member], bases=(kind,), frozen=True)


def _declare_flag(name: str, field: CustomField) -> tuple[str, Any, Any]:
    """Return the dataclass field specification (name, type, default) from which tyro parses the flag `name`."""
    option, is_switch = field.option, field.members == (bool,)
    words = [member.__name__.upper() if isinstance(member, type) else str(member) for member in field.members]
    sentences = [option.help, f"must be {option.range}" if str(option.range) else ""]
    sentences.append(f"sets the field {option.name}" if name != field.flag else "")
    default = "" if option.default_text == "None" else f"(default: {option.default_text})"
    argument = tyro.conf.arg(
        help=" ".join(f"{text[0].upper()}{text[1:].removesuffix('.')}." for text in sentences if text),
        metavar=None if is_switch else option.metavar or "|".join(words).replace("BOOL", "True|False"),
        help_behavior_hint="(required)" if field.required else default,
    )
    if is_switch:
        return name, Annotated[bool, argument], False
    types = [member if isinstance(member, type) else Literal[member] for member in field.members if member is not None]
    return name, Annotated[reduce(or_, types) | None, argument], None


def _check_custom_options(config: Config, strategies: Sequence[str], passed: set[str]) -> None:
    """Reject unknown, invalid and missing options of the user's `strategies`, and point out ambiguous flags.

    `passed` holds the names of the flags on the command line.
    """
    if config.parallel.strategy.startswith(PYTHON_OBJECT_PREFIX):
        return  # Only Python can resume such a run, which the command reports.
    known = [name for strategy in strategies for name in find_custom_flags(strategy)]
    for name, value in config.parallel.custom_options or ():
        if not known:
            raise UsageError(
                f"[{CUSTOM_TABLE}] sets {name} = {value!r}, but {flag('strategy')} {config.parallel.strategy} has no "
                "options of its own there. Remove the table, or use the strategy that it was written for."
            )
        if name not in known:
            raise unknown_name(f"option of {' and '.join(strategies)} in [{CUSTOM_TABLE}]:", name, known)
    values = config.parallel.explicit_strategy_options()
    for strategy in strategies:
        for name, field in _name_fields(strategy).items():
            if name in values:
                field.convert(values[name], name)
            elif field.flag in values:
                continue  # A built-in strategy's flag also sets the field of its name.
            elif field.required:
                raise UsageError(f"The field '{field.option.name}' of {strategy} has no default. Add {flag(name)}.")
            elif name != field.flag and passed & {field.flag, f"no_{field.flag}"}:
                notice(
                    f"--{field.flag.replace('_', '-')} is an option of Anabranch, and does not set the field "
                    f"'{field.option.name}' of {strategy}. For that, use --{name.replace('_', '-')}."
                )


def _add_data_flag(arguments: list[str], words: Sequence[Word], command: str) -> list[str]:
    """Return `arguments` with their only positional word, if there is one, as the value of --data."""
    for word in words:
        if word.text in SOURCES or Path(word.text).suffix[1:].isalpha() or os.path.lexists(word.text):
            continue
        if word.flag in (*_COLUMN_OPTIONS, "--strategies"):
            example = shlex.quote(f"{word.value},{word.text}")
            raise UsageError(
                f"Unexpected argument '{word.text}'. Separate the values with commas: {word.flag} {example}."
            )
        if word.text.isdigit() and command.endswith("simulate"):  # It has removed --workers and its first value.
            raise UsageError(f"Unexpected argument '{word.text}'. Write a list with commas, as in --workers 1,2,4.")
        if word.flag and (word.value is not None or word.text.lower() in ("true", "false", "yes", "no", "0", "1")):
            raise word.make_error(command)
    if not words:
        return arguments
    word = words[0]
    if others := [other.text for other in words[1:]] or [f"--data {x}" for x in find_values(arguments, "--data")]:
        raise UsageError(
            f"Got two datasets, '{word.text}' and '{others[-1]}'. Remove one of them, or pass a test set with "
            "--test-data."
        )
    return [*(x for x in arguments[: word.index] if x != "--"), f"--data={word.text}", *arguments[word.index + 1 :]]


def list_flags(arguments: Sequence[str]) -> set[str]:
    """Return the names of the options in the command-line `arguments`."""
    words = [word for word in _expand_strategy(arguments) if word.startswith("--")]
    return {word[2:].partition("=")[0].replace("-", "_").removeprefix("no_") for word in words}


def list_named_options(arguments: Sequence[str], options: Arguments) -> set[str]:
    """Return the options of a run that the `arguments` set, or their --config file. `options` is their parsed form."""
    in_file = list_file_options(Path(options.config)) if options.config else set()
    return (list_flags(arguments) | in_file) & GROUP_OF.keys()


def find_values(arguments: Sequence[str], option: str) -> list[str]:
    """Return every value that `arguments` pass to `option`, as `--option value` or as `--option=value`."""
    values = [value for word, value in pairwise(arguments) if word == option]
    return values + [word.partition("=")[2] for word in arguments if word.startswith(f"{option}=")]


def _merge_repeated_option(arguments: Sequence[str], option: str) -> list[str]:
    """Merge the values of a repeated command-line `option` into one comma-separated argument.

    The merged argument is appended to `arguments`, because the parser uses only the last occurrence.
    """
    values = find_values(arguments, option)
    return [*arguments, *([f"{option}={','.join(values)}"] if len(values) > 1 else [])]


def _load_defaults(arguments: Sequence[str], base: Config) -> Config:
    """Return the `Config` that supplies the default values for parsing the command-line `arguments`.

    It is `base`, updated with the model's defaults and then with --init-from, --resume, --preset and --config.
    """
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    for name in ("--resume", "--init-from", "--preset", "--config", "--model", "--target"):
        parser.add_argument(name, type=lambda text: None if text == NONE_TEXT else text)  # as the full parser does
    try:
        known, _ = parser.parse_known_args(list(arguments))
    except argparse.ArgumentError:
        return base  # An option lacks its value, which the full parser reports.
    for name in ("--target", "--labels"):
        if len(values := list(dict.fromkeys(find_values(arguments, name)))) > 1:
            raise UsageError(
                f"{name} takes one column, but got {' and '.join(map(repr, values))}. Train one model for each, and "
                "exclude the others with --ignore."
            )
    base = base.with_options(model="mlp") if known.target else base
    sources = _apply_config_sources(known, base)
    defaults = with_model_defaults(base, known.model or sources.model.model, known.target)
    return _apply_config_sources(known, defaults)


def _apply_config_sources(known: argparse.Namespace, config: Config) -> Config:
    """Apply the options from --init-from, --resume, --preset and --config to `config`, and return the result.

    `known` holds the parsed values of these flags.
    """
    for name in ("resume", "config"):  # They are read before the full parser checks them.
        check_local_path(getattr(known, name) or "", flag(name))
    if known.init_from is not None and known.resume is None:
        # A run that resumes by itself needs the backup no longer, and any other reports the error later.
        with suppress(AnabranchError) if is_backup(known.init_from) else nullcontext():
            if (source := open_run(known.init_from, needs_weights=False)[0]).is_run():
                earlier = source.read_config()
                config = config.with_options(**{name: earlier[name] for name in _INHERITED_WITH_WEIGHTS})
                config = config.with_options(tokenizer=source.find_tokenizer(earlier.data.tokenizer))
    if known.resume is not None and (folder := RunDirectory(split_run_step(known.resume)[0])).config.is_file():
        config = relocate_backups(load_run_config(folder), folder)  # The command itself reports a missing run.
    if known.preset is not None:
        load_preset(known.preset)  # Rejects an unknown name.
        config = apply_tables(config, PRESETS[known.preset.lower()], f"preset {known.preset}")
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
