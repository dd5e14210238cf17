"""The settings with which a process takes part in a job across sites, and how they differ from a job's."""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from anabranch.errors import UsageError, flag
from anabranch.sites.definition import (
    SPLIT_BATCHES,
    JobDefinition,
    Property,
    Scalar,
    format_difference,
    hash_text,
    shorten,
)
from anabranch.sites.log.job import SITE_NAME, Job, get_size, is_sharded
from anabranch.sites.system import System
from anabranch.sites.transport.direct.network import Network
from anabranch.sites.transport.direct.store_client import Coordinator
from anabranch.sites.transport.relay.tokens import Relay, find_relay
from anabranch.utils.formatting import format_count
from anabranch.utils.platforms import IS_WINDOWS

_MAX_PUBLISHED = 5000  # A model has a setting for each parameter, and a `TCPStore` refuses a value above 8 MiB.
_MAX_ALIKE = 3  # Another model differs in hundreds of parameters, and a message names only a few.
_PER_PARAMETER = ("the parameter ", "the frozen parameter ")
_MIN_SITES = "min_sites"
_MIN_SITES_REMEDY = "To change that number, stop all sites, and resume them with the new one"
_SIZE = "the number of processes per site"
_FLOAT_TYPE = re.compile(r"\b(b?float\d+) \[")
_PRECISION_REMEDY = "The trained weights need the same precision at all sites, while a frozen base may have any"
_BFLOAT16_REMEDY = "If a card lacks bfloat16, start the job without that, as with bf16=False or --bf16 false"
_SIZE_REMEDY = (
    "Sites can differ in size only if each shards all parameters by rows, as fully_shard does, or none. Under tensor "
    "parallelism or an outer_optimizer, give all sites the same processes"
)


def find_coordinator(
    address: object, *, token_file: str | None = None, token: str | None = None
) -> Coordinator | Relay:
    """Return the coordinator at `address`, which is "https://HOST:PORT", "HOST:PORT" or a torch.distributed store.

    The first needs a `token`, which may also be in `token_file` or in the environment.
    """
    relay = find_relay(address, token_file=token_file, token=token)
    if IS_WINDOWS and not relay:
        raise UsageError(
            "A site on Windows can join only through a relay. Give the coordinator keys, and pass a token from "
            "`anabranch invite`."
        )
    return relay or Coordinator.find(address)


def check_site_options(name: object, min_sites: object, deadline: object, start_sites: object = None) -> None:
    """Raise a `UsageError` if an option for multi-site training is invalid. None is always valid.

    `name` is the name of this site, `min_sites` is the number of sites below which training waits, and `deadline` is
    the number of seconds to wait for a slow site. `start_sites` is a minimum for the start only.
    """
    if name is not None and not (isinstance(name, str) and SITE_NAME.fullmatch(name)):
        raise UsageError(f"{flag('site')} must be up to 100 letters, digits and the signs . _ - / : @, got {name!r}.")
    for option, count in (("min_sites", min_sites), ("start_sites", start_sites)):
        if count is not None and not (type(count) is int and 1 <= count < 1 << 31):
            raise UsageError(f"{flag(option)} must be an integer of at least 1, got {count!r}.")
    if deadline is not None and not (isinstance(deadline, int | float) and deadline > 0):
        raise UsageError(f"{flag('deadline')} must be a positive number of seconds, got {deadline!r}.")


@dataclass(frozen=True)
class SiteHistory:
    """The facts that tell a site's job from an earlier one. `Recovery` uses it.

    Attributes:
        data: The number of the site's training examples and then a few sums of them, or nothing if they are not known.
        sites: The `data` of each site of its checkpoint's last round, by name.
        is_new: Whether the site is sure to load no saved state.
        fresh_start: A phrase that tells a user how to leave a site's saved state behind.
        is_continued: Whether this start changes the plan of the saved state, and so is surely meant to continue it.
        gone: The names of sites that are sure not to return, for which a resumed job does not wait.
    """

    data: Sequence[float] = ()
    sites: Mapping[str, Sequence[float]] = field(default_factory=dict)
    is_new: bool = False
    fresh_start: str = "start in a new directory and without a saved state"
    is_continued: bool = False
    gone: Sequence[str] = ()


@dataclass(frozen=True)
class SiteSettings:
    """The settings with which one process takes part in a training job across several sites.

    A site is a group of processes that trains one copy of the model. A round is one exchange of the sites' updates.

    Attributes:
        coordinator: The key-value store or the relay through which the sites find each other.
        site: ID of the site, from `make_site_id`.
        shared_settings: Settings that must be equal on all sites, by the name under which an error reports them.
        min_sites: Number of sites below which the job waits.
        deadline: Seconds that a round waits for a slow site, or None to wait as long as it makes progress.
        site_rank: Rank of this process within its site.
        needs_equal_sites: Whether all sites must have as many processes as this one, and hold the model alike.
        initial_sites: IDs of the sites that were started together with this one and hold the same state, including it.
        address: IP address at which the other sites reach this process. Default: the one that routes to the store.
        remedies: A sentence of advice for those shared settings that equal options do not make equal, by the start
            of their name.
        system: The clock and the threads.
        network: The sockets and the Gloo groups.
        options: The job's options, as in `JobDefinition`.
        properties: What gives the weights their meaning, as in `JobDefinition`.
        preparation: The preparation of the data, as in `JobDefinition`.
        may_start: Whether the site may start a job from its untrained weights.
        start_sites: Number of sites for which the job waits before its first round.
        history: What tells its job from an earlier one.
        max_share: The largest part of a batch that it takes, or None for all.
    """

    coordinator: Coordinator | Relay
    site: str
    shared_settings: Mapping[str, str]
    min_sites: int = 1
    deadline: float | None = None
    site_rank: int = 0
    needs_equal_sites: bool = False
    initial_sites: Sequence[str] = ()
    address: str = ""
    remedies: Mapping[str, str] = field(default_factory=dict)
    system: System = field(default_factory=System)
    network: Network = field(default_factory=Network)
    options: Mapping[str, Scalar] = field(default_factory=dict)
    properties: Mapping[str, Property] = field(default_factory=dict)
    preparation: Mapping[str, Any] | None = None
    may_start: bool = True
    start_sites: int = 1
    history: SiteHistory = field(default_factory=SiteHistory)
    max_share: float | None = None

    def count_needed(self, job: Job) -> int:
        """Return the number of sites below which `job` waits now."""
        has_begun = job.position.round and job.position.history  # A run that began alone has steps, but no history.
        at_start = max(self.start_sites, job.start_sites) - job.excused
        return self.min_sites if has_begun else max(self.min_sites, at_start)

    @property
    def site_size(self) -> int:
        """The number of processes in the site."""
        return get_size(self.site)

    @cached_property
    def definition(self) -> JobDefinition:
        """The definition of the job, if this site starts it."""
        size = f"{self.site_size}{' (sharded)' if is_sharded(self.site) else ''}" if self.needs_equal_sites else "free"
        entries = [(_SIZE, size), *self.shared_settings.items()]
        if len(entries) > _MAX_PUBLISHED:
            rest = hash_text(json.dumps(entries[_MAX_PUBLISHED:]))
            entries = [*entries[:_MAX_PUBLISHED], ("the hash of the remaining settings and parameters", rest)]
        settings = {shorten(name): shorten(value) for name, value in entries}
        options = {**self.options, "min_sites": self.min_sites}
        return JobDefinition(options, settings, self.properties, self.preparation)

    @property
    def published(self) -> str:
        """The text of the definition."""
        return self.definition.text

    @cached_property
    def digest(self) -> str:
        """The hash of the shared settings."""
        return hash_text(json.dumps(self.definition.settings))

    def describe_difference(self, published: str, *, is_running: bool = True) -> str:
        """Return how this site differs from the definition that a job has `published` and what to do, or "" if it fits.

        Only a job that `is_running` insists on its least number of sites.
        """
        job = JobDefinition.parse(published)
        differences = self.definition.list_differences(job)
        if not differences and list(job.settings) != list(self.definition.settings):
            differences["order"] = "the parameters have another order here than in the job"
        differences |= self.definition.list_batch_differences(job)
        if SPLIT_BATCHES in differences:  # Only a site that splits has some settings, so their lack is a consequence.
            for name in job.settings.keys() ^ self.definition.settings.keys():
                if not name.startswith(_PER_PARAMETER):
                    del differences[name]
        if is_running and job.min_sites != self.min_sites:
            differences[_MIN_SITES] = format_difference(_MIN_SITES, self.min_sites, job.min_sites)
        return explain_differences(differences, {_SIZE: _SIZE_REMEDY, _MIN_SITES: _MIN_SITES_REMEDY, **self.remedies})


def explain_differences(differences: Mapping[str, str], remedies: Mapping[str, str]) -> str:
    """Return the phrases in `differences`, and then the `remedies` whose keys begin their names."""
    omitted = set([name for name in differences if name.startswith(_PER_PARAMETER)][_MAX_ALIKE:])
    phrases = [phrase for name, phrase in differences.items() if name not in omitted]
    if omitted:
        phrases.append(f"the parameters have {format_count(len(omitted), 'more difference')}")
    general = "Give all sites the same model, strategy and options"
    advice = list[str]()
    for name, phrase in differences.items():
        remedy = next((text for start, text in remedies.items() if name.startswith(start)), "")
        advice += [text for text in (_advise_on_precision(phrase), remedy) if text] or [general]
    return ". ".join(["; ".join(phrases), *dict.fromkeys(advice)])


def _advise_on_precision(phrase: str) -> str:
    """Return the remedy for a `phrase` that names two floating-point types, and "" for any other."""
    types = set(_FLOAT_TYPE.findall(phrase))
    if len(types) < 2:
        return ""
    return f"{_PRECISION_REMEDY}. {_BFLOAT16_REMEDY}" if "bfloat16" in types else _PRECISION_REMEDY
