"""The settings with which a process takes part in a job across sites, and how they differ from a job's."""

import hashlib
import json
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from anabranch.errors import UsageError, flag
from anabranch.sites.log.job import SITE_NAME, get_size, is_sharded
from anabranch.sites.system import System
from anabranch.sites.transport.direct.network import Network
from anabranch.sites.transport.direct.store_client import Coordinator
from anabranch.sites.transport.relay.tokens import Relay, find_relay, is_relay_address

_MAX_PUBLISHED = 5000  # A model has a setting for each parameter, and a `TCPStore` refuses a value above 8 MiB.
_MAX_DESCRIBED = 3
_SIZE = "the number of processes per site"
_SIZE_REMEDY = (
    "Sites can differ in size only if each shards all parameters by rows, as fully_shard does, or none. Under tensor "
    "parallelism, allreduce or an outer_optimizer, give all sites the same processes"
)


def find_coordinator(
    address: object, *, token_file: str | None = None, token: str | None = None
) -> Coordinator | Relay:
    """Return the coordinator at `address`, which is "https://HOST:PORT", "HOST:PORT" or a torch.distributed store.

    The first needs a `token`, which may also be in `token_file` or in the environment.
    """
    return find_relay(address, token_file=token_file, token=token) or Coordinator.find(address)


def check_site_options(name: object, min_replicas: object, deadline: object) -> None:
    """Raise a `UsageError` if an option for multi-site training is invalid. None is always valid.

    `name` is the name of this site, `min_replicas` is the number of sites below which training waits, and `deadline` is
    the number of seconds to wait for a slow site.
    """
    if name is not None and not (isinstance(name, str) and SITE_NAME.fullmatch(name)):
        raise UsageError(f"{flag('site')} must be up to 100 letters, digits and the signs . _ - / : @, got {name!r}.")
    if min_replicas is not None and not (type(min_replicas) is int and min_replicas >= 1):
        raise UsageError(f"{flag('min_replicas')} must be an integer of at least 1, got {min_replicas!r}.")
    if deadline is not None and not (isinstance(deadline, int | float) and deadline > 0):
        raise UsageError(f"{flag('deadline')} must be a positive number of seconds, got {deadline!r}.")


def check_fixed_options(min_replicas: int | None, deadline: float | None, address: object = None) -> None:
    """Raise a `UsageError` unless the options suit allreduce, which needs a fixed number of sites and waits for all.

    `min_replicas`, the number of sites, must be set. `deadline`, the time to wait for a slow site, must be None. The
    coordinator's `address` must not be that of a relay.
    """
    if is_relay_address(address):
        raise UsageError(
            "allreduce cannot run through the relay at an https:// address, since each step would cross it. Use "
            "diloco, or a coordinator without keys in a private network."
        )
    if min_replicas is None:
        raise UsageError(f"allreduce needs to know the number of sites, which is fixed. Set {flag('min_replicas')}.")
    if deadline is not None:
        raise UsageError(f"allreduce cannot leave out a slow site. Remove {flag('deadline')}, or use diloco.")


@dataclass(frozen=True)
class SiteSettings:
    """The settings with which one process takes part in a training job across several sites.

    A site is a group of processes that trains one copy of the model. A round is one exchange of the sites' updates.

    Attributes:
        coordinator: The key-value store or the relay through which the sites find each other.
        site: ID of the site, from `make_site_id`.
        shared_settings: Settings that must be equal on all sites, by the name under which an error reports them.
        min_replicas: Number of sites below which the job waits.
        deadline: Seconds that a round waits for a slow site, or None to wait as long as it makes progress.
        is_fixed: Whether the job takes no more than `min_replicas` sites.
        site_rank: Rank of this process within its site.
        needs_equal_sites: Whether all sites must have as many processes as this one, and hold the model alike.
        initial_sites: IDs of the sites that were started together with this one and hold the same state, including it.
        address: IP address at which the other sites reach this process. Default: the one that routes to the store.
        remedies: A sentence of advice for those shared settings that equal options do not make equal, by name.
        system: The clock and the threads.
        network: The sockets and the Gloo groups.
    """

    coordinator: Coordinator | Relay
    site: str
    shared_settings: Mapping[str, str]
    min_replicas: int = 1
    deadline: float | None = None
    is_fixed: bool = False
    site_rank: int = 0
    needs_equal_sites: bool = False
    initial_sites: Sequence[str] = ()
    address: str = ""
    remedies: Mapping[str, str] = field(default_factory=dict)
    system: System = field(default_factory=System)
    network: Network = field(default_factory=Network)

    @property
    def site_size(self) -> int:
        """The number of processes in the site."""
        return get_size(self.site)

    @property
    def max_members(self) -> int:
        """The largest number of sites that the job can take."""
        return self.min_replicas if self.is_fixed else sys.maxsize

    @cached_property
    def published(self) -> str:
        """The shared settings as JSON text, from which another site can tell how its own differ."""
        size = f"{self.site_size}{' (sharded)' if is_sharded(self.site) else ''}" if self.needs_equal_sites else "free"
        entries = [(_SIZE, size), *self.shared_settings.items()]
        if len(entries) > _MAX_PUBLISHED:
            rest = _hash_text(json.dumps(entries[_MAX_PUBLISHED:]))
            entries = [*entries[:_MAX_PUBLISHED], ("the hash of the remaining settings and parameters", rest)]
        return json.dumps(dict(entries))

    @cached_property
    def digest(self) -> str:
        """The hash of the shared settings."""
        return _hash_text(self.published)

    def describe_difference(self, published: str) -> str:
        """Return how the shared settings differ from those that a job has `published`, and what to do about it."""
        own_settings = json.loads(self.published)
        try:
            other = dict(json.loads(published))
        except (ValueError, TypeError, RecursionError):
            return "the job's settings cannot be read. Use the same version of Anabranch"
        names = [name for name in other | own_settings if other.get(name) != own_settings.get(name)]
        parts = [
            f"{name} is {own_settings.get(name, 'unset')} here, but {other.get(name, 'unset')} in the job"
            for name in names
        ]
        more = f" ({len(parts) - _MAX_DESCRIBED} more differences)" if len(parts) > _MAX_DESCRIBED else ""
        general = "Give all sites the same model, strategy and options"
        special = {_SIZE: _SIZE_REMEDY, **self.remedies}
        remedies = dict.fromkeys(special.get(name, general) for name in names[:_MAX_DESCRIBED])
        return ". ".join(["; ".join(parts[:_MAX_DESCRIBED]) + more, *remedies])


def _hash_text(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]
