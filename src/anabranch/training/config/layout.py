"""What follows from options alone: which ranks a run has, and where its parameters are."""

from collections.abc import Collection
from dataclasses import dataclass

from anabranch.comm.compression import NONE
from anabranch.errors import UsageError, flag
from anabranch.strategies.catalogue import find
from anabranch.strategies.parameter_server.hosting import Hosting
from anabranch.strategies.parameter_server.vectors import GRADIENTS
from anabranch.training.config.parallel import ParallelOptions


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
    def of(cls, options: ParallelOptions, strategies: Collection[str]) -> "RankLayout":
        """That of a run whose phases have these `strategies`.

        Raises:
            UsageError: there is no such strategy or server, or they do not go with the split.
        """
        entries, said, copies = [find(name) for name in strategies], options.of_strategy(), options.copies
        parts = next((said.get("parts", entry.parts) for entry in entries if entry.parts is not None), None)
        span = parts or options.span
        usual = max(getattr(entry.kind, "workers_per_replica", 1) for entry in entries)  # a field's default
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
        """How many workers so many ranks make, which a launcher has `started`.

        Raises:
            UsageError: none, or not as many as were asked for.
        """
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
