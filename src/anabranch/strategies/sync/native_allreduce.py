"""Whether a strategy can use the allreduce of MPI, Gloo or NCCL."""

from anabranch.comm.compression import NONE
from anabranch.comm.compression.codec import parse_powersgd_rank
from anabranch.errors import flag
from anabranch.strategies.base import Strategy
from anabranch.strategies.registry import catalogue
from anabranch.strategies.registry.declaration import capabilities_of, declares_exchange
from anabranch.utils.notices import notice


def explain_strategy(strategy: Strategy, *, on_gpu: bool = False) -> str | None:
    """Return why `strategy` has no use for the library, or None if it may have. NCCL also carries messages."""
    name, capabilities = catalogue.name_of(strategy), capabilities_of(strategy)
    if capabilities.asynchronous:
        return f"{name or 'an asynchronous strategy'} exchanges its updates without an allreduce"
    if on_gpu or not declares_exchange(strategy):  # a subclass may communicate in other ways
        return None
    exchange = capabilities.exchange
    if exchange.content and not exchange.by_allreduce:
        return f"{name or type(strategy).__name__} exchanges its updates without an allreduce"
    if exchange.codec != NONE and not parse_powersgd_rank(exchange.codec):
        return f"the library cannot add messages that are compressed with {exchange.codec}"
    return None


def report_unused(reason: str) -> None:
    """Warn that the native allreduce, which the user has asked for, is not used."""
    notice(f"{flag('allreduce', 'native')} has no effect, because {reason}.")
