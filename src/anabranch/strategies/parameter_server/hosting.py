"""Where the parameters of an asynchronous strategy are."""

from dataclasses import dataclass, fields
from typing import Literal

from anabranch.comm.compression import NONE, codec
from anabranch.errors import UsageError, flag
from anabranch.strategies.parameter_server.onesided import check_one_sided
from anabranch.strategies.parameter_server.partition import Placing
from anabranch.strategies.parameter_server.update import Update
from anabranch.strategies.parameter_server.vectors import GRADIENTS, Push, check_push


@dataclass(frozen=True)
class Hosting:
    """Where the parameters are.

    Attributes:
        kind: "window": in windows of the workers themselves; "ranks": on ranks that serve and do nothing else;
            "shared": in memory that all workers share.
        servers: ranks that serve, before all workers.
        placing: how shards find their owners.
        reassign: whether the other workers take over the examples of one that died (with servers alone).
        copies: of each shard, on as many servers, so that one of these may die.
    """

    kind: Literal["window", "ranks", "shared"] = "window"
    servers: int = 0
    placing: Placing = "contiguous"
    reassign: bool = False
    copies: int = 1

    def __post_init__(self) -> None:
        if (self.kind == "ranks") != (self.servers > 0):
            raise UsageError(f"{self.servers} server ranks do not go with {flag('server')} {self.kind}: try ranks:1.")
        if self.reassign and self.kind != "ranks":
            raise UsageError(
                f"{flag('reassign')} goes with {flag('server')} ranks:1 or more: without server ranks no run goes on "
                "after a death."
            )

        if self.copies < 1:
            raise UsageError(f"{flag('copies')} {self.copies} would leave nothing of the parameters: use 1 or more.")
        if self.copies > max(1, self.servers):
            raise UsageError(
                f"{flag('copies')} {self.copies} needs as many ranks that serve, and {flag('server')} {self} has "
                f"{self.servers}: use {flag('server')} ranks:{self.copies}."
            )

    def __repr__(self) -> str:
        """By this text a stored run is known whose strategy a program gave: one copy is not mentioned."""
        told = {field.name: getattr(self, field.name) for field in fields(self)}
        if self.copies == 1:
            del told["copies"]
        return f"Hosting({', '.join(f'{name}={value!r}' for name, value in told.items())})"

    def __str__(self) -> str:
        return f"ranks:{self.servers}" if self.kind == "ranks" else self.kind

    @classmethod
    def parse(cls, text: str, placing: Placing = "contiguous", *, reassign: bool = False, copies: int = 1) -> "Hosting":
        """From "window" or "ranks:S".

        Raises:
            UsageError: it is neither.
        """
        kind, _, count = text.partition(":")
        if kind == "window" and not count:
            return cls("window", 0, placing, reassign, copies)
        if kind == "ranks" and count.isascii() and count.isdigit() and int(count) > 0:
            return cls("ranks", int(count), placing, reassign, copies)
        raise UsageError(f"{flag('server')} {text} is neither window nor ranks:S with S servers, as in ranks:1.")

    def check(self, update: Update, compress: str = NONE, push: Push = GRADIENTS) -> None:
        """Refuse an update that cannot be done there, or that cannot come compressed, or as vectors.

        Raises:
            UsageError: naming what to use instead.
        """
        codec(compress)
        check_push(push, compress)
        if self.kind != "ranks":
            check_one_sided(update)
            if compress != NONE:
                raise UsageError(
                    f"{flag('compress')} {compress} needs a rank that decompresses, which {flag('server')} {self} has "
                    f"not: use {flag('server')} ranks:1."
                )
            if push != GRADIENTS:
                raise UsageError(
                    f"{flag('push')} {push} needs a rank that multiplies vectors, which {flag('server')} {self} has "
                    f"not: use {flag('server')} ranks:1."
                )


WINDOW = Hosting()
