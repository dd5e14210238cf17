"""The one place that assembles a site, for `train`, `fit` and `spread` alike."""

import os
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import NamedTuple

from anabranch.hosted.site import list_former_hosts
from anabranch.sites import (
    Coordinator,
    JobDefinition,
    Membership,
    Position,
    Record,
    Relay,
    SiteHistory,
    SiteProcesses,
    SiteSettings,
    make_token,
)
from anabranch.utils.launch_info import CENTRAL_SITE
from anabranch.utils.notices import forget_shown_notices


class CommonLaunch(NamedTuple):
    """The start of a number of `sites` by one launcher. They hold the same state, and are named "0", "1" and so on.

    All have the same random `token`. `address` is the IP address at which the others reach this process.
    """

    sites: int
    token: str
    address: str


def open_site(
    coordinator: Coordinator | Relay,
    name: str,
    processes: SiteProcesses,
    definition: JobDefinition,
    *,
    min_sites: int | None,
    deadline: float | None,
    needs_equal_sites: bool,
    remedies: Mapping[str, str] | None = None,
    record: Callable[[Record], None] | None = None,
    launch: CommonLaunch | None = None,
    may_start: bool = True,
    start_sites: int | None = None,
    history: SiteHistory | None = None,
    max_share: float | None = None,
) -> Membership:
    """Begin to connect the site `name`, and return its membership. Collective.

    The caller must close the result. `definition` describes the job as this site would start it. `record` is as in
    `Membership`, and `SiteSettings` describes the other arguments.
    """
    forget_shown_notices()
    initial_sites = []
    address = ""
    is_central = False
    if launch:
        token = launch.token
        address = launch.address
        initial_sites = [processes.make_site_id(str(number), token) for number in range(launch.sites)]
    else:
        token = processes.broadcast_text(make_token())
        is_central = processes.any(isinstance(coordinator, Relay) and os.environ.get(CENTRAL_SITE) == "1")
    settings = SiteSettings(
        coordinator,
        processes.make_site_id(name, token, is_central=is_central),
        definition.settings,
        min_sites or 1,
        deadline,
        site_rank=processes.rank,
        needs_equal_sites=needs_equal_sites,
        initial_sites=initial_sites,
        address=address,
        remedies=remedies or {},
        options=definition.options,
        properties=definition.properties,
        preparation=definition.preparation,
        may_start=may_start,
        start_sites=start_sites or 1,
        history=replace(history or SiteHistory(), gone=list_former_hosts()),
        max_share=max_share,
    )
    # If this site starts the job, its token becomes the job's ID.
    membership = Membership(settings, Position(int(token, 16), 0, 0), processes, record)
    if processes.rank == 0:
        membership.wake_lock.acquire()
    return membership
