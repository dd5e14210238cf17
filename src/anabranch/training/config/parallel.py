"""The distributed training options, and the assignment of ranks to workers, parameter servers and data servers.

The options include those that the built-in strategies declare.
"""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, fields, make_dataclass, replace
from functools import reduce
from operator import or_
from typing import TYPE_CHECKING, Annotated, Any, Literal, get_type_hints

import tyro

from anabranch.comm.launchers import BackendName
from anabranch.comm.native import AllreduceMode
from anabranch.errors import UsageError, flag
from anabranch.models.parallel.plan import Parallelism
from anabranch.strategies.parameter_server.hosting import Hosting
from anabranch.strategies.parameter_server.partition import Placing
from anabranch.strategies.registry.catalogue import CATALOGUE, find
from anabranch.strategies.registry.declaration import AUTO, Capabilities
from anabranch.strategies.registry.parser import choose_hosting, needs_server_ranks
from anabranch.utils.fields import DefaultStr, Option, is_unset_switch, option, options_of
from anabranch.utils.launch_info import SINGLE_PROCESS_BACKENDS
from anabranch.utils.option_names import (
    STRATEGY_ALIASES,
)

_METAVARS: dict[Any, str] = {int | None: "INT", float | None: "FLOAT", str | None: "STR"}
_STRATEGY_HELP = (
    "Distributed training algorithm, such as allreduce (DDP), averaging (local SGD), diloco or module:Class. "
    "Sites default to auto. `--help strategies` describes them all."
)
_CUSTOM_STRATEGY_HELP = "module:Class: your own strategy (see docs/extending.md)."


def strategy_fields() -> list[tuple[str, Any, Any]]:
    """Return a dataclass field specification (name, type, default) for each option of the built-in strategies.

    Strategies that declare the same flag share one field. It defaults to None, or False for a switch, which means that
    each strategy uses its own default.
    """
    declared: dict[str, dict[str, tuple[Option, Any]]] = {}  # flag -> strategy -> (declaration, type)
    for name, entry in CATALOGUE.items():
        if entry.kind is not None:
            types = get_type_hints(entry.kind)
            for declaration in options_of(entry.kind):
                if declaration.flag is not None:
                    declared.setdefault(declaration.flag, {})[name] = declaration, types[declaration.name]
    return [_make_field(flag, declarations) for flag, declarations in declared.items()]


def _make_field(flag: str, declared: Mapping[str, tuple[Option, Any]]) -> tuple[str, Any, Any]:
    options = {name: declaration for name, (declaration, _) in declared.items()}
    help_text, types = flag_help(options), list(dict.fromkeys(kind for _, kind in declared.values()))
    if types == [bool] and not any(declaration.default for declaration in options.values()):
        default = next((declaration.default for declaration in options.values() if declaration.is_automatic), False)
        return flag, Annotated[bool, tyro.conf.arg(help=help_text)], field(default=default)
    kind = reduce(or_, types) | None
    metavar = next(
        (declaration.metavar for declaration in options.values() if declaration.metavar), _METAVARS.get(kind)
    )
    argument = tyro.conf.arg(help=help_text, metavar=metavar)
    return flag, Annotated[kind, argument], field(default=None)


def flag_help(options: Mapping[str, Option]) -> str:
    """Return the `--help` text for a command-line flag that one or more strategies share.

    `options` maps each strategy's name to its declaration of the flag.

    Strategies with the same description share a line: "bmuf, diloco: momentum. Default: 0 for bmuf, 0.9 for diloco."
    """
    lines = []
    for description in dict.fromkeys(declaration.help for declaration in options.values()):
        group = {name: declaration for name, declaration in options.items() if declaration.help == description}
        names_by_default: dict[str, list[str]] = {}
        for name, declaration in group.items():
            names_by_default.setdefault(declaration.default_text, []).append(name)
        # The most common default comes last and without names, if more than two strategies have it.
        common = max(names_by_default, key=lambda text: len(names_by_default[text]))
        is_shared = len(names_by_default) == 1 or len(names_by_default[common]) > 2
        named = [
            f"{text} for {' and '.join(x)}" for text, x in names_by_default.items() if text != common or not is_shared
        ]
        default = ", ".join([*named, *([f"otherwise {common}" if named else common] if is_shared else [])])
        is_switch = all(declaration.default is False for declaration in group.values())
        lines.append(f"{', '.join(group)}: {description}{'' if is_switch else f'. Default: {default}'}.")
    return "\n".join(lines)


def describe_strategies() -> list[str]:
    """Return a line with the names and the summary of each strategy."""
    lines = []
    for name, entry in CATALOGUE.items():
        aliases = [alias for alias, target in STRATEGY_ALIASES.items() if target == name]
        lines.append(f"{', '.join([name, *aliases])}: {entry.summary}.")
    return [*lines, f"{AUTO}: {find(AUTO).summary}.", _CUSTOM_STRATEGY_HELP]


def format_momentum_free_strategies() -> str:
    """Return the strategies whose default momentum is 0, as text in the form "a, b and c"."""
    *names, last = [name for name, entry in CATALOGUE.items() if entry.plain and entry.ruled]
    return f"{', '.join(names)} and {last}"


DEFAULT_STRATEGY = DefaultStr("averaging")
"""The default strategy. Unlike an explicit "averaging", it yields to allreduce in a run that ends within an epoch."""


@dataclass(frozen=True)
class _Workers:
    strategy: Annotated[str, tyro.conf.arg(metavar="NAME", help=_STRATEGY_HELP)] = DEFAULT_STRATEGY
    every: int | None = None  # Only fixes the position in `config.toml`. The strategies declare the option.
    workers: Annotated[int, tyro.conf.arg(help="Number of workers.")] = option(
        1, least=1, reason="training needs at least one worker"
    )
    server: Annotated[
        str,
        tyro.conf.arg(
            help="Where asynchronous strategies keep the parameters.\n"
            "window: in the workers' MPI windows, on one node.\n"
            "ranks:S: on S additional server ranks, which tolerates worker failures.\n"
            "auto: window if a quick test shows that it works, otherwise ranks:1."
        ),
    ] = option("auto", needs=["parameter server"])
    shards: Annotated[
        Placing,
        tyro.conf.arg(
            help="How to shard the parameters of asynchronous strategies.\n"
            "contiguous: one shard per owning rank.\n"
            "hashed: shards of 1 MB, assigned by hash, as in Project Adam."
        ),
    ] = option("contiguous", needs=["parameter server"])
    reassign: Annotated[
        bool,
        tyro.conf.arg(help="Reassign a failed worker's examples to the surviving workers. Requires server ranks."),
    ] = option(False, needs=["parameter server"])
    data_servers: Annotated[
        int,
        tyro.conf.arg(
            metavar="N",
            help="Number of additional ranks that load and augment images ahead of the workers.\n"
            "They only speed up --backend mpi or torch, and do not change the images that the workers get.",
        ),
    ] = option(0, least=0, timing=True)
    copies: Annotated[
        int,
        tyro.conf.arg(
            help="Replication factor: number of server ranks that hold each parameter shard.\n"
            "With 2 or more, the run tolerates the failure of any rank. Project Adam uses 3."
        ),
    ] = option(1, needs=["parameter server"])
    dirichlet_prior: Annotated[
        Literal["frequencies", "uniform"] | None,
        tyro.conf.arg(
            metavar="{frequencies,uniform}",
            help="Mean of the class proportions for --partition dirichlet. Default: the class frequencies.",
        ),
    ] = None


if TYPE_CHECKING:

    class StrategyOptions:
        """A placeholder for type checkers. The real dataclass of strategy options is generated at import time."""

else:
    StrategyOptions = make_dataclass("StrategyOptions", strategy_fields(), frozen=True)


@dataclass(frozen=True)
class _Processes:
    backend: BackendName = option("auto", resumable=True)
    """How the workers run and communicate: simulated in one process, or on MPI or torch.distributed.
    single: one worker in one process.
    simulated: all workers in this process, in simulated time.
    mpi: separate processes that use MPI.
    torch (or gloo): separate processes that use torch.distributed (Gloo, on CPUs).
    auto: mpi under mpirun or srun, torch under torchrun, otherwise single for one worker and simulated for more."""
    processes: Annotated[int | None, tyro.conf.arg(metavar="INT")] = option(None, least=1, resumable=True)
    """Number of processes that the workers are multiplexed on, each with one thread unless --threads is set.
    It does not affect the result of a synchronous strategy, and may change on --resume.
    Default: one per worker, or the number that the launcher started."""
    survive: bool = option(False, resumable=True)
    """If a process fails or hangs, let the surviving processes take over its workers from the last checkpoint.
    Requires Open MPI 5."""
    join: Annotated[str | None, tyro.conf.arg(metavar="ADDRESS")] = option(None, resumable=True)
    """Train as one site of a job whose sites start separately, and may fail and join.
    The address is that of `anabranch coordinator`: https://HOST:PORT, or HOST:PORT for one without keys.
    A site is one worker, which --parallelism fsdp can shard. It adopts the job's options that it is not given.
    Default: the address in the token of --token-file."""
    token_file: Annotated[str | None, tyro.conf.arg(metavar="FILE")] = option(None, resumable=True, local=True)
    """File with the token from `anabranch invite`, for a coordinator with keys. Default: $ANABRANCH_TOKEN."""
    site: Annotated[str | None, tyro.conf.arg(metavar="NAME")] = None
    """Name of this site, for --join. It selects the order in which the site reads its data. Default: the token's.
    A name K/N, such as 0/3, reads only part K of N parts, so that sites with the same data repeat no example.
    A name K-L/N, such as 0-1/3, reads the parts K to L."""
    min_sites: Annotated[int | None, tyro.conf.arg(metavar="N")] = option(None, least=1, resumable=True)
    """Number of sites below which the job saves and waits, for --join. Default: 1. Direct allreduce takes no more."""
    start_sites: Annotated[int | None, tyro.conf.arg(metavar="N")] = option(None, least=1, resumable=True)
    """Number of sites for which the job waits at its start, for --join. It then continues with --min-sites."""
    split_batches: bool | None = None
    """Let the sites or workers divide each batch by their speeds, instead of adding one each.
    The first site's batch is the job's. At a later site, --batch-size only limits what it computes at once.
    Default: on for a job with auto or without a strategy, unless its first site has a name like 1/2."""
    keeps_exact: tyro.conf.Suppress[bool | None] = option(None, resumable=True)
    """Whether such a job has named no strategy, so that its `auto` keeps exact steps until the user consents."""
    order_site: tyro.conf.Suppress[str | None] = None
    """In a job that splits its batches, the first site."""
    lone_order: tyro.conf.Suppress[bool | None] = None
    """Whether such a job draws the batches of a run without sites. One that 0.8 has begun draws its first site's."""
    microbatch_size: tyro.conf.Suppress[int | None] = option(None, least=1, resumable=True)
    """In such a job, the `batch_size` that this site was given in place of the job's."""
    deadline: Annotated[float | None, tyro.conf.arg(metavar="SECONDS")] = option(None, least=0, resumable=True)
    """Seconds after which a slow site ends its round with the steps taken so far, for --join. Default: no limit."""
    allreduce: AllreduceMode = option("auto", timing=True)
    """How processes add their gradients or weights.
    ordered: in rank order, so that results are bitwise identical on every backend and number of processes.
    native: with the allreduce of MPI or Gloo, or of NCCL on GPUs, whose rounding depends on the process count.
    auto: native if each process has its own GPU, otherwise ordered. A simulation follows its cluster file."""
    threads: Annotated[int | None, tyro.conf.arg(metavar="INT")] = option(
        None, least=1, reason="a process needs at least one thread", local=True
    )
    """Number of threads per process. Default: the machine's cores divided among the processes."""
    model_parallel: Annotated[int | Literal["auto"], tyro.conf.arg(metavar="RANKS|auto")] = option(
        1, needs=["no parts"], least=1, timing=True
    )
    """Number of ranks that each worker's model is sharded across, if it is too large or slow for one process.
    auto: find the fastest plan on --cluster for --workers processes with --batch-size examples each.
    This sets --workers, --parallelism and --microbatches, and keeps the global batch size."""
    parallelism: Literal[Parallelism, "fsdp"] = option("tensor", needs=["no parts", "model_parallel"], timing=True)
    """How --model-parallel shards the model.
    tensor: within every layer; convolutional and locally connected layers by image region.
    pipeline: into stages of consecutive layers (see --microbatches).
    hybrid: convolutional layers by examples, fully connected layers by units (Krizhevsky 2014).
    fsdp: each process holds a part of every parameter and takes a part of the batch, as with torch's FSDP."""
    microbatches: int = option(1, needs=["no parts", "model_parallel"], least=1, timing=True)
    """Number of microbatches per minibatch, for --parallelism pipeline."""
    recompute: bool = option(False, needs=["no parts"], timing=True)
    """Recompute activations in the backward pass instead of storing them, to save memory."""
    compile: bool = option(False, resumable=True)
    """Compile each repeated block of the model with torch.compile. It needs a C++ compiler, and a slow first step."""

    @property
    def model_parallel_size(self) -> int:
        """The number of ranks across which each worker's model is sharded.

        The `model_parallel` option must already be resolved from "auto".
        """
        if self.model_parallel == "auto":
            raise UsageError(
                f"{flag('model_parallel')} auto is only supported by `anabranch train` and `anabranch simulate`. Pass "
                "a number of ranks."
            )
        return self.model_parallel


@dataclass(frozen=True)
class ParallelOptions(_Processes, StrategyOptions, _Workers):  # The fields of the last base class come first.
    """Distributed training: strategy, workers and backend."""

    custom_options: tyro.conf.Suppress[tuple[tuple[str, Any], ...] | None] = None
    """The options that only a user's strategy has, as sorted pairs of flag and value. None if none is set.
    They are plain values, so a stored run can be opened without importing its strategy."""
    unused_accumulate: tyro.conf.Suppress[int | None] = option(None, least=1, resumable=True)
    """In a job that splits its batches, the `accumulate` that this site was given in place of the job's.
    Repeating it at a resume is no wish to change the job's batch."""

    def with_custom_options(self, options: Mapping[str, Any]) -> "ParallelOptions":
        """Return a copy in which `options`, by flag, are added to the options of the user's strategy."""
        merged = {**dict(self.custom_options or ()), **options}
        return replace(self, custom_options=tuple(sorted(merged.items())) or None)

    @property
    def batches_per_step(self) -> int:
        """The number of batches that the workers draw in a step, which is 1 if they divide it."""
        return 1 if self.split_batches else self.workers

    def rename_custom_options(self, names: Mapping[str, str]) -> "ParallelOptions":
        """Return a copy in which the options of the user's strategy have new `names`, which may be built-in flags."""
        declared = {f.name for f in fields(StrategyOptions)}  # type: ignore[arg-type] # It is a dataclass at run time.
        custom = {names.get(name, name): value for name, value in self.custom_options or ()}
        built_in = {name: custom.pop(name) for name in set(names.values()) & custom.keys() & declared}
        return replace(self, custom_options=None, **built_in).with_custom_options(custom)

    def explicit_strategy_options(self) -> dict[str, Any]:
        """Return the strategy options that have been set, by option name."""
        declared = fields(StrategyOptions)  # type: ignore[arg-type] # It is a dataclass at run time.
        built_in = {f.name: value for f in declared if (value := getattr(self, f.name)) != f.default}
        return built_in | dict(self.custom_options or ())


AUTOMATIC_SWITCHES = frozenset(name for name, _, each in strategy_fields() if is_unset_switch(each.default))
"""The strategy options for which False differs from the default, although both are equal."""


def expand_custom_options(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the option `values`, by name, with `custom_options` replaced by the options that it holds."""
    expanded = dict(values)
    custom = expanded.pop("custom_options", None)
    return expanded | dict(custom or ())


@dataclass(frozen=True)
class RankLayout:
    """The assignment of a run's ranks to roles: parameter servers first, then workers, then data servers.

    Attributes:
        workers: Number of workers.
        hosting: Placement of the shared parameters. None if every worker has its own copy.
        data_servers: Number of ranks that prepare minibatches.
        span: Number of ranks per worker and per parameter server (the model-parallel size).
        parts: Number of network parts, for a strategy that trains them separately. Otherwise None.
        workers_per_replica: Maximum number of workers that train one copy of the parameters in shared memory.
        needs_server: Whether MPI windows are not enough, because a server must coordinate the workers, decode their
            updates or wait for a quorum.
        carriers: Requested number of processes to multiplex the ranks on, or None for one process per rank.
    """

    workers: int
    hosting: Hosting | None
    data_servers: int
    span: int
    parts: int | None
    workers_per_replica: int
    needs_server: bool
    carriers: int | None = None

    @classmethod
    def of(cls, options: ParallelOptions, entries: Collection[Capabilities]) -> "RankLayout":
        """Compute which ranks are workers and which are servers, from the distributed training `options`.

        `entries` are the capabilities of the run's strategies.
        """
        strategy_options, copies = options.explicit_strategy_options(), options.copies
        parts = next((strategy_options.get("parts", entry.parts) for entry in entries if entry.parts is not None), None)
        span = parts or options.model_parallel_size
        if options.parallelism == "fsdp" and options.backend in SINGLE_PROCESS_BACKENDS:
            span = parts or 1  # Sharding changes only the rounding, and saves no memory within one process.
        default_per_replica = max(entry.defaults.get("workers_per_replica", 1) for entry in entries)
        per_replica = strategy_options.get("workers_per_replica", default_per_replica)
        needs_server = needs_server_ranks(entries, strategy_options | {"copies": copies}) or span > 1
        needs_server = needs_server or 1 < (options.processes or 1) < options.workers
        hosting = None
        if any(entry.hosted for entry in entries):
            if copies > 1 and span > 1:
                raise UsageError(
                    f"{flag('copies')} {copies} requires one rank per parameter server, but model parallelism gives "
                    f"each server {span} ranks. Remove {flag('copies')}, or disable model parallelism."
                )
            hosting = choose_hosting(
                options.server, options.shards, reassign=options.reassign, copies=copies, needs_server=needs_server
            )
        return cls(
            options.workers, hosting, options.data_servers, span, parts, per_replica, needs_server, options.processes
        )

    @property
    def servers(self) -> int:
        """The number of dedicated parameter servers."""
        return self.hosting.servers if self.hosting else 0

    @property
    def ranks(self) -> int:
        """The total number of ranks: workers, parameter servers and data servers."""
        return (self.servers + self.workers) * self.span + self.data_servers

    @property
    def processes(self) -> int:
        """The number of processes that the MPI or torch backend runs."""
        return self.carriers or self.ranks

    def count_workers(self, started: int) -> int:
        """Return how many workers a run has if it is launched on `started` ranks, some of which may be servers.

        Raise if the options require a different number of ranks.
        """
        server_ranks = self.servers * self.span + self.data_servers
        if (started - server_ranks) % self.span:
            raise UsageError(
                f"{flag('model_parallel')} {self.span} needs {self.span} ranks per worker, but {started} ranks were "
                f"started. Start {-(-started // self.span) * self.span} ranks."
            )
        if self.workers != 1 and self.ranks != started:
            other_options = f" and {flag('server')} ranks:{self.servers}" if self.servers else ""
            other_options += f" and {flag('data_servers')} {self.data_servers}" if self.data_servers else ""
            other_options += f" and {flag('model_parallel')} {self.span}" if self.span > 1 else ""
            raise UsageError(
                f"{started} ranks were started, but a run with {flag('workers')} {self.workers}{other_options} needs "
                f"{self.ranks}. Remove {flag('workers')}, or start {self.ranks} ranks."
            )
        if started <= server_ranks:
            raise UsageError(
                f"{started} ranks were started, but the servers need {server_ranks} ranks, which leaves none for "
                f"workers. Start at least {server_ranks + self.span} ranks."
            )
        return (started - server_ranks) // self.span


def parse_site_part(name: str) -> tuple[range, int] | None:
    """Return the parts of the data that a site named "K/N" or "K-L/N" reads, and N, which is the number of all."""
    if not (match := re.fullmatch(r"([0-9]+)(?:-([0-9]+))?/([0-9]+)", name)):
        return None
    parts = range(int(match[1]), int(match[2] or match[1]) + 1)
    if not parts or parts.stop > int(match[3]):
        raise UsageError(
            f"{flag('site')} {name} names a part of the data, counted from 0. Use K/N with K below N, or K-L/N for the "
            "parts from K to L."
        )
    return parts, int(match[3])
