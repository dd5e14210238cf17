"""The machines of a plan: the cluster as the options change it, and its division into workers."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from os import PathLike
from pathlib import Path
from typing import Any

from anabranch.errors import UsageError, flag
from anabranch.planning.sites import Site, UnequalSites, list_sites, parse_sites
from anabranch.planning.topology import replace_gpu, resize_cluster
from anabranch.planning.workers import Share, check_fit, choose_global_batch, divide_cluster
from anabranch.simulation.cluster import Cluster, customize_cluster
from anabranch.simulation.profiles import MeasuredStep, ModelProfile


@dataclass(frozen=True)
class Machines:
    """The hardware of a job.

    Attributes:
        cluster: The cluster. If `sites` differ from each other, only its name and its link between sites apply.
        sites: The sites, if they were listed or differ in size.
        workers: The number of workers, if the user has set it.
        notes: What was assumed or ignored.
    """

    cluster: Cluster
    sites: tuple[Site, ...]
    workers: int | None
    notes: tuple[str, ...]

    def divide(
        self,
        profile: ModelProfile,
        step_seconds: Sequence[float],
        batch: int | None,
        budget: float | None,
        fixed: Mapping[str, Any],
        *,
        for_train: bool,
    ) -> tuple[tuple[Share, ...], UnequalSites | None]:
        """Return the batch and the step of each worker, and the sites if they are unequal.

        `step_seconds` holds no measured step, the one of `profile`, or one for each site. `budget` is in tokens.
        """
        sites = self._list_measured_sites(step_seconds)
        if len(set(sites)) <= 1 and len(set(step_seconds)) <= 1:
            topology, batch, step = divide_cluster(
                profile, self.cluster, self.workers, batch, fixed, for_train=for_train, budget=budget
            )
            return (Share(profile, topology, batch // topology.workers, step),) * topology.workers, None
        if self.workers not in (None, len(sites)):
            raise UsageError(f"Each of the {len(sites)} unequal sites is one worker. Remove {flag('workers')}.")
        profiles = [profile] * len(sites)
        if profile.measured_step and len(step_seconds) > 1:
            size = profile.measured_step.batch_size
            profiles = [replace(profile, measured_step=MeasuredStep(seconds, size)) for seconds in step_seconds]
        link = self.cluster.network.between_sites
        assert link is not None
        unequal = UnequalSites(sites, tuple(profiles), link, fixed, for_train)
        default = choose_global_batch(profile, sites[0].cluster, sum(site.devices for site in sites), budget)
        shares = unequal.balance(batch or default, is_exact=batch is not None)
        for number, (site, share) in enumerate(zip(sites, shares, strict=True)):
            check_fit(share, fixed, f"site {number}, of {site.devices} x {site.device}", "leave that site out")
        return shares, unequal

    def _list_measured_sites(self, step_seconds: Sequence[float]) -> tuple[Site, ...]:
        """Return the sites, and check that the measured steps match them."""
        sites, nodes = self.sites, self.cluster.nodes
        if len(step_seconds) == 1 and len({site.cluster.nodes.accelerator for site in sites}) > 1:
            raise UsageError(f"The sites have different GPUs. Pass one {flag('step_seconds')} for each site.")
        if len(step_seconds) <= 1:
            return sites
        if len(step_seconds) != (len(sites) or nodes.sites):
            raise UsageError(
                f"{flag('step_seconds')} has {len(step_seconds)} values, but the number of sites is "
                f"{len(sites) or nodes.sites}. Pass one value, or one for each site."
            )
        if sites or nodes.accelerator:
            return sites or tuple(list_sites(self.cluster))
        if nodes.per_site != 1:
            raise UsageError(
                f"A site of CPUs with its own {flag('step_seconds')} has one node. Change {flag('nodes')}."
            )
        return (Site(self.cluster, 1),) * nodes.sites


def describe_machines(
    cluster: str | PathLike[str] | Cluster, sites: int | str | None, size: Mapping[str, Any], link: dict[str, Any]
) -> Machines:
    """Apply the options of a plan to `cluster`. `size` holds `nodes`, `gpus`, `gpu` and `workers`."""
    described = customize_cluster(cluster if isinstance(cluster, Cluster) else str(cluster))
    folder = Path()
    if sites is None and described.sites:
        sites, folder = described.sites, Path() if isinstance(cluster, Cluster) else Path(cluster).parent
    wide = described.network.between_sites
    nodes = replace(described.nodes, per_site=(described.nodes.per_site or 1) if wide else None)
    described = replace(described, nodes=nodes, sites="")
    listed: list[Site] = []
    notes = []
    if isinstance(sites, str):
        if conflicts := [name for name in ("nodes", "gpus", "gpu") if size[name] is not None]:
            raise UsageError(f"The list of sites already gives their GPUs. Remove {flag(conflicts[0])}.")
        listed = parse_sites(sites, described, folder)
        if len(listed) == 1 and set(link.values()) != {None}:
            notes.append("The bandwidth and the latency between sites are ignored, because only one site is listed.")
            link = dict.fromkeys(link)
        hardware = _join_sites(listed, described, link)
    else:
        changed = described if size["gpu"] is None else replace_gpu(described, size["gpu"])
        hardware = resize_cluster(changed, size["nodes"], size["gpus"], sites, link)
        if hardware.nodes.accelerator and hardware.nodes.count % (hardware.nodes.per_site or 1):
            listed = list_sites(hardware)
    if hardware.nodes.sites > 1 and not wide and None in link.values():
        notes.append(f"{hardware.name} has no link between sites, so its defaults are those of h100-sites.")
    if listed and (described.stragglers or described.failures):
        notes.append(
            f"The stragglers and failures of {described.name} are ignored, because its sites are listed or unequal."
        )
    is_one_process = [site.device for site in listed] == ["CPU"]  # A lone node would get a worker for each core.
    workers = size["workers"] or (1 if is_one_process else None)
    return Machines(hardware, tuple(listed), workers, tuple(notes))


def _join_sites(sites: Sequence[Site], cluster: Cluster, link: dict[str, Any]) -> Cluster:
    """Return a cluster of as many sites, all like the first, with the name of `cluster` and its link between sites."""
    wide = cluster.network.between_sites or customize_cluster("h100-sites").network.between_sites
    assert wide is not None
    joined = replace(sites[0].repeat(len(sites), wide).cluster, name=cluster.name)
    return resize_cluster(joined, joined.nodes.count, None, len(sites), link)
