"""The options that make a loop a site. The keywords of `spread` give one record, and the launcher another."""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any

from anabranch.errors import UsageError


@dataclass(frozen=True)
class SiteOptions:
    """The arguments of `anabranch.spread` that let workers fail and join. It documents all but the last ones.

    Attributes:
        strategy: The strategy that the user has given to the launcher.
        job: The options of the job that a hosted site is about to join, as far as it knows those.
        has_waited: Whether it has just had those from the job itself, and so needs no turn in the lobby.
    """

    survive: bool = False
    store: Any = None
    token: str | None = field(default=None, repr=False)
    token_file: str | os.PathLike[str] | None = None
    site: str | None = None
    min_sites: int | None = None
    start_sites: int | None = None
    deadline: float | None = None
    examples_per_step: int | None = None
    split_batches: bool | None = None
    max_share: float | None = None
    strategy: str | None = None
    job: Mapping[str, Any] = field(default_factory=dict)
    has_waited: bool = False

    @classmethod
    def from_keywords(cls, keywords: Mapping[str, Any]) -> "SiteOptions":
        """Return the options among the `keywords` of a call of `spread`."""
        if keywords.get("store") is not None and keywords.get("join") is not None:
            raise UsageError("join and store are two names of one argument. Remove one of them.")
        values = {name: keywords[name] for name in _KEYWORDS if keywords.get(name) is not None}
        return cls(**{"store": keywords.get("join"), **values})

    @property
    def has_sites(self) -> bool:
        """Whether the loop is one of several sites that may fail and join."""
        return self.survive or self.store is not None

    @property
    def is_empty(self) -> bool:
        """Whether no option is set that only a site can use."""
        others = (self.token, self.site, self.start_sites, self.min_sites, self.deadline, self.examples_per_step)
        return not self.has_sites and all(value is None for value in others)

    def complete(self, launcher: "SiteOptions") -> "SiteOptions":
        """Return these options, with those of the `launcher` for what the script has left out."""
        own = {name: value for name in _KEYWORDS if (value := getattr(self, name)) is not None}
        if self.token is not None:
            own["token_file"] = self.token_file
        if self.examples_per_step is not None:  # It counts the batch that each site adds.
            own["split_batches"] = self.split_batches
        return replace(launcher, **own)


_KEYWORDS = [each.name for each in fields(SiteOptions) if each.name not in ("strategy", "job", "has_waited")]
