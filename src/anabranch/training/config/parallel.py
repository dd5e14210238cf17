"""How to spread the work: the options of every run, and those that the strategies of the catalogue declare."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, fields, make_dataclass
from functools import reduce
from operator import or_
from typing import TYPE_CHECKING, Annotated, Any, Literal, get_args, get_type_hints

import tyro

from anabranch.comm.compression import NONE
from anabranch.errors import UsageError, flag
from anabranch.models.parallel.plan import Cut
from anabranch.strategies.catalogue import CATALOGUE
from anabranch.strategies.declaration import Capabilities
from anabranch.strategies.parameter_server.hosting import Hosting
from anabranch.strategies.parameter_server.partition import Placing
from anabranch.strategies.parameter_server.vectors import GRADIENTS
from anabranch.utils.fields import Option, option, options_of
from anabranch.utils.option_names import (
    STANDARD_NAMES,
    STANDARD_VALUES,
    STRATEGY_ALIASES,
    to_standard_name,
    to_standard_value,
)

World = Literal["auto", "single", "simulated", "mpi", "torch"]
CutArgument = Annotated[
    Cut, tyro.conf.arg(name="parallelism", metavar="{tensor,pipeline,hybrid}", help_behavior_hint="(default: tensor)")
]

_METAVARS: dict[Any, str] = {int | None: "INT", float | None: "FLOAT", str | None: "STR"}
_OWN_STRATEGY = "module:Class: a strategy of your own (docs/extending.md)."


def strategy_fields() -> list[tuple[str, Any, Any]]:
    """Name, type and default of every option that strategies declare; those that share a flag have it in common.

    What is left open is None, or False of a switch: then the strategy's own default holds.
    """
    declared: dict[str, dict[str, tuple[Option, Any]]] = {}  # by flag and strategy; with its type
    for name, entry in CATALOGUE.items():
        if entry.kind is not None:
            types = get_type_hints(entry.kind)
            for one in options_of(entry.kind):
                if one.flag is not None:
                    declared.setdefault(one.flag, {})[name] = one, types[one.name]
    return [_field(flag, those) for flag, those in declared.items()]


def _field(flag: str, declared: Mapping[str, tuple[Option, Any]]) -> tuple[str, Any, Any]:
    options = {name: one for name, (one, _) in declared.items()}
    said, types = flag_help(options), list(dict.fromkeys(kind for _, kind in declared.values()))
    if types == [bool] and not any(one.default for one in options.values()):
        return flag, Annotated[bool, tyro.conf.arg(help=said)], field(default=False)
    kind = reduce(or_, types) | None
    metavar = next((one.metavar for one in options.values() if one.metavar), _METAVARS.get(kind))
    if flag in STANDARD_VALUES:
        metavar = f"{{{','.join(to_standard_value(flag, value) for value in get_args(types[0]))}}}"
    if flag in STANDARD_NAMES:
        said += f" Alias: --{flag.replace('_', '-')}."
    argument = tyro.conf.arg(name=to_standard_name(flag), help=said, metavar=metavar)
    return flag, Annotated[kind, argument], field(default=None)


def flag_help(options: Mapping[str, Option]) -> str:
    """What `--help` says of one flag, whose declarations are given by the names of their strategies.

    Strategies that mean the same by it share a line: "bmuf, diloco: momentum; 0 for bmuf, 0.9 for diloco unless given."
    """
    lines = []
    for meaning in dict.fromkeys(one.help for one in options.values()):
        those = {name: one for name, one in options.items() if one.help == meaning}
        usual: dict[str, list[str]] = {}
        for name, one in those.items():
            usual.setdefault(one.usual, []).append(name)
        defaults = ", ".join(f"{text} for {' and '.join(names)}" for text, names in usual.items())
        default = next(iter(usual)) if len(usual) == 1 else defaults
        is_switch = all(one.default is False for one in those.values())
        lines.append(f"{', '.join(those)}: {meaning}{'' if is_switch else f'; {default} unless given'}.")
    return "\n".join(lines)


def _strategies() -> str:
    lines = []
    for name, entry in CATALOGUE.items():
        aliases = [alias for alias, target in STRATEGY_ALIASES.items() if target == name]
        lines.append(f"{', '.join([name, *aliases])}: {entry.summary}.")
    return "\n".join([*lines, _OWN_STRATEGY])


def plain_strategies() -> str:
    """Those under which momentum is 0 unless given, as a sentence names them."""
    *names, last = [name for name, entry in CATALOGUE.items() if entry.plain and entry.ruled]
    return f"{', '.join(names)} and {last}"


@dataclass(frozen=True)
class _Workers:
    strategy: Annotated[str, tyro.conf.arg(help=_strategies())] = "averaging"
    every: int | None = None  # its place in `config.toml`; strategies declare the rest of it
    workers: Annotated[int, tyro.conf.arg(help="Number of workers.")] = option(
        1, least=1, reason="training needs at least one worker"
    )
    server: Annotated[
        str,
        tyro.conf.arg(
            help="Where asynchronous strategies keep the parameters.\n"
            "window: in MPI windows of the workers, on one node.\n"
            "ranks:S: on S ranks more, which serve them; a worker may die.\n"
            "auto: window, where a trial shows that it works; else ranks:1."
        ),
    ] = option("auto", needs=["parameter server"])
    shards: Annotated[
        Placing,
        tyro.conf.arg(
            help="How to shard parameters. contiguous: one shard an owner. hashed: shards of 1 MB, dealt out by their "
            "hashes, as in Project Adam."
        ),
    ] = option("contiguous", needs=["parameter server"])
    reassign: Annotated[
        bool,
        tyro.conf.arg(help="Let the others take over the examples of a worker that died; with server ranks."),
    ] = option(False, needs=["parameter server"])
    data_servers: Annotated[
        int,
        tyro.conf.arg(
            metavar="N",
            help="N ranks more, which read and augment pictures for the workers, and send them ahead.\n"
            "They pay with --world mpi or torch. Workers get the same pictures as without.",
        ),
    ] = option(0, least=0, timing=True)
    copies: Annotated[
        int,
        tyro.conf.arg(
            help="Copies of every shard, each on another server rank. With 2 or more any rank may die.\n"
            "Project Adam has 3."
        ),
    ] = option(1, needs=["parameter server"])
    dirichlet_prior: Annotated[
        Literal["frequencies", "uniform"] | None,
        tyro.conf.arg(
            metavar="{frequencies,uniform}",
            help="Mean of the class shares under --deal dirichlet. Default: the class frequencies.",
        ),
    ] = None


if TYPE_CHECKING:

    class StrategyOptions:
        """What strategies declare, which no type checker can know."""

else:
    StrategyOptions = make_dataclass("StrategyOptions", strategy_fields(), frozen=True)


@dataclass(frozen=True)
class _Processes:
    world: Annotated[World, tyro.conf.arg(name="backend")] = option("auto", resumable=True)
    """single: one process. simulated: all workers in this process, in virtual time. mpi: real processes.
    torch: real processes without MPI, by torch.distributed (Gloo, on CPUs).
    auto: mpi under mpirun or srun, torch under torchrun, else single for one worker, else simulated. Alias: --world."""
    processes: Annotated[int | None, tyro.conf.arg(metavar="INT")] = option(None, least=1, resumable=True)
    """Processes that carry the workers, with one thread each unless --threads says more. Their number changes no result
    of a strategy in step, and may differ on --resume. By default one a worker, or those that a launcher has started."""
    survive: bool = option(False, resumable=True)
    """When a process dies or freezes, the others take over its workers from the last checkpoint. Needs Open MPI 5."""
    threads: Annotated[int | None, tyro.conf.arg(metavar="INT")] = option(
        None, least=1, reason="a process needs at least one thread", local=True
    )
    """Threads of each process; the machine's cores shared out unless given."""
    split: Annotated[int | Literal["auto"], tyro.conf.arg(name="model_parallel", metavar="RANKS|auto")] = option(
        1, needs=["no parts"], least=1, timing=True
    )
    """Ranks of each worker, which share out its network: for one that is too large, or too slow, for one process.
    auto: the cheapest way for --workers processes with --batch-size examples each, by a cluster's prices.
    It decides --workers, --cut and --microbatches; the examples of an update stay as many. Alias: --split."""
    cut: CutArgument = option("units", needs=["no parts", "split"], timing=True)
    """How --split cuts the network. units: within every layer; convolutional and local layers by image area.
    layers: the lower ones and the upper ones, a pipeline for --microbatches.
    examples: convolutional layers by examples, fully connected ones by units (Krizhevsky 2014).
    Alias: --cut, with the values units, layers and examples."""
    microbatches: int = option(1, needs=["no parts", "split"], least=1, timing=True)
    """Number of pieces in which a minibatch passes through a pipeline of layers."""
    recompute: bool = option(False, needs=["no parts", "split"], timing=True)
    """Spare memory with --microbatches: compute layers again on the way back, and do not keep what they found."""

    @property
    def span(self) -> int:
        """Ranks of each worker, once `split` is decided."""
        if self.split == "auto":
            raise UsageError(
                f"{flag('split')} auto is decided by the commands train and simulate alone: give a number of ranks."
            )
        return self.split


@dataclass(frozen=True)
class ParallelOptions(_Processes, StrategyOptions, _Workers):  # the last one's fields come first
    """How to spread the work."""

    def of_strategy(self) -> dict[str, Any]:
        """What is said to the strategy, by the names of the flags, without what is left open."""
        declared = fields(StrategyOptions)  # type: ignore[arg-type] # a dataclass, once it is made
        return {f.name: value for f in declared if (value := getattr(self, f.name)) != f.default}


@dataclass(frozen=True)
class RankLayout:
    """A run's ranks, in their order: parameter servers, workers, data servers.

    Attributes:
        workers: how many learn.
        hosting: where the parameters are; None where every worker has its own.
        data_servers: ranks that make minibatches.
        span: ranks of each worker, and of each server.
        parts: of a network, each of which a strategy trains by itself; None without such a strategy.
        workers_per_replica: the most that train one copy of the parameters, in memory that they share.
        needs_server: whether windows do not do: somebody must coordinate, decompress, multiply or wait.
        carriers: the processes that were asked for, if any were.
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
        """Return the layout of a run whose strategies have these capabilities."""
        said, copies = options.of_strategy(), options.copies
        parts = next((said.get("parts", entry.parts) for entry in entries if entry.parts is not None), None)
        span = parts or options.span
        usual = max(entry.defaults.get("workers_per_replica", 1) for entry in entries)
        sharing = said.get("workers_per_replica", usual)
        encoded = said.get("compress", NONE) != NONE or said.get("push", GRADIENTS) != GRADIENTS
        served = any(entry.served for entry in entries) or encoded or max(sharing, copies, span) > 1 or "quorum" in said
        served = served or 1 < (options.processes or 1) < options.workers
        hosting = None
        if any(entry.hosted for entry in entries):
            if copies > 1 and span > 1:
                raise UsageError(
                    f"{flag('copies')} {copies} is for servers of one rank each, and here they have {span}: leave "
                    f"out {flag('copies')}, or what shares out the network."
                )
            chosen = f"ranks:{max(copies, 1)}" if served else "window"
            server = chosen if options.server == "auto" else options.server
            hosting = Hosting.parse(server, options.shards, reassign=options.reassign, copies=copies)
        return cls(options.workers, hosting, options.data_servers, span, parts, sharing, served, options.processes)

    @property
    def servers(self) -> int:
        """How many serve parameters."""
        return self.hosting.servers if self.hosting else 0

    @property
    def ranks(self) -> int:
        """All."""
        return (self.servers + self.workers) * self.span + self.data_servers

    @property
    def processes(self) -> int:
        """Of a world of processes."""
        return self.carriers or self.ranks

    def workers_among(self, started: int) -> int:
        """How many workers so many ranks make, which a launcher has `started`."""
        idle = self.servers * self.span + self.data_servers
        if (started - idle) % self.span:
            raise UsageError(
                f"{flag('split')} {self.span} has {self.span} ranks in each worker, but {started} ranks were started: "
                f"start {-(-started // self.span) * self.span}."
            )
        if self.workers != 1 and self.ranks != started:
            more = f" and {flag('server')} ranks:{self.servers}" if self.servers else ""
            more += f" and {flag('data_servers')} {self.data_servers}" if self.data_servers else ""
            more += f", {flag('split')} {self.span}" if self.span > 1 else ""
            raise UsageError(
                f"{flag('workers')} {self.workers}{more}, but {started} ranks were started: leave {flag('workers')} "
                f"out, or start {self.ranks}."
            )
        if started <= idle:
            raise UsageError(
                f"{started} ranks were started, of which {idle} would serve and none work: start {idle + self.span} or "
                "more."
            )
        return (started - idle) // self.span
