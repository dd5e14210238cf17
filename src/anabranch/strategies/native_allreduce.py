"""Whether a strategy can use the allreduce of MPI, Gloo or NCCL."""

from anabranch.comm.compression import NONE
from anabranch.comm.compression.codec import parse_powersgd_rank
from anabranch.errors import flag
from anabranch.strategies import catalogue
from anabranch.strategies.base import Strategy
from anabranch.strategies.declaration import capabilities_of
from anabranch.utils.notices import notice

_WITHOUT_ALLREDUCE = frozenset({"gossip", "signsgd", "demo"})  # the synchronous strategies that exchange no sums


def explain_strategy(strategy: Strategy) -> str | None:
    """Return why `strategy` exchanges its updates without an allreduce, or None if it may use one."""
    name = catalogue.name_of(strategy)
    if capabilities_of(strategy).asynchronous or name in _WITHOUT_ALLREDUCE:
        return f"{name or 'an asynchronous strategy'} exchanges its updates without an allreduce"
    codec = getattr(strategy, "compress", NONE) if name else NONE
    if codec != NONE and not parse_powersgd_rank(codec):
        return f"the library cannot add messages that are compressed with {codec}"
    return None


def report_unused(reason: str) -> None:
    """Warn that the native allreduce, which the user has asked for, is not used."""
    notice(f"{flag('allreduce', 'native')} has no effect, because {reason}.")
