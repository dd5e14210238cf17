"""Unequal sites: their description, and the batch and the part of the data that each gets."""

import heapq
import math
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

from anabranch.errors import UsageError, flag
from anabranch.planning.layout_search import choose_train_layout
from anabranch.planning.topology import Topology, replace_gpu
from anabranch.planning.workers import Share, find_layout, find_slowest
from anabranch.simulation.cluster import Cluster, Link, load_cluster
from anabranch.simulation.cluster.toml import ENDING, list_builtin_clusters
from anabranch.simulation.profiles import ModelProfile

_NEIGHBORS = 8  # The batches on each side of an estimate whose steps are compared.
_BATCH_FREEDOM = 2  # The factor by which a default batch may change, so that the sites' steps match.
# A batch that is 10% off must gain 1% of the speed, and steps that are 10% apart must gain 5%.
_COST_OF_CHANGE, _COST_OF_WAITING = 0.1, 0.5
_OWN_LOOP_PENALTY = 2  # Only the layouts of `train` have commands.
_MAX_PARTS, _PART_TOLERANCE = 128, 0.03


class Site(NamedTuple):
    """The `devices` GPUs of a site, or its one CPU process, in nodes like those of `cluster`."""

    cluster: Cluster
    devices: int

    @property
    def device(self) -> str:
        """The name of its GPUs, or "CPU"."""
        return gpu.name if (gpu := self.cluster.nodes.accelerator) else "CPU"

    def repeat(self, sites: int, link: Link) -> Topology:
        """Return the topology of `sites` sites like this one, with `link` between them."""
        nodes = self.cluster.nodes
        span = -(-self.devices // nodes.accelerators) if nodes.accelerator else 1
        per_node = self.devices // span if nodes.accelerator else 0
        nodes = replace(nodes, count=sites * span, per_site=span, accelerators=per_node, spread=True)
        network = replace(self.cluster.network, between_sites=link)
        cluster = replace(self.cluster, nodes=nodes, network=network, stragglers=(), failures=(), sites="")
        return Topology(cluster, sites, self.devices)


def parse_sites(text: str, cluster: Cluster, folder: Path) -> list[Site]:
    """Return the sites that a text such as "64xh100,16xa100" lists. The paths of cluster files start at `folder`."""
    sites = []
    for entry in text.split(","):
        if not (match := re.fullmatch(r"\s*0*([1-9]\d{0,6})\s*[xX]\s*(\S.*?)\s*", entry)):
            raise UsageError(
                f"{flag('sites')} must be a number, or list the GPUs of each site as in 64xh100,16xa100, but it has "
                f"{entry.strip()!r}."
            )
        site = Site(_find_machines(match[2], cluster, folder), int(match[1]))
        per_node = site.cluster.nodes.accelerators
        if not per_node and site.devices > 1:
            raise UsageError(f"A plan gives a site of CPUs one process. Write 1x{match[2]} in {flag('sites')}.")
        if per_node and site.devices % -(-site.devices // per_node):
            raise UsageError(
                f"The site {entry.strip()} cannot be divided into equal nodes of up to {per_node} GPUs. Use a multiple "
                "of that, or describe its nodes in a cluster file and give that in place of the GPU's name."
            )
        if site.devices > per_node > 0 and site.cluster.network.between is None:
            raise UsageError(
                f"The site {entry.strip()} needs several nodes, but {site.cluster.name} has no link between nodes. "
                "Describe its machines in a cluster file, and give that in place of the GPU's name."
            )
        sites.append(site)
    if len({site.device == "CPU" for site in sites}) > 1:
        raise UsageError(f"A plan cannot mix sites of GPUs with sites of CPUs. Remove one kind from {flag('sites')}.")
    return sites


def _find_machines(name: str, cluster: Cluster, folder: Path) -> Cluster:
    """Return the cluster whose nodes a site has. `name` is a model of GPU, "cpu", a built-in cluster or a file."""
    if name.lower().endswith(ENDING):
        return load_cluster(str(folder / name))
    cluster_gpu = cluster.nodes.accelerator
    if name.lower() == "cpu":
        return load_cluster("ethernet-1g") if cluster_gpu else cluster
    if name.lower() in list_builtin_clusters():
        preset = load_cluster(name)
        return cluster if cluster_gpu and cluster_gpu == preset.nodes.accelerator else preset
    changed = replace_gpu(cluster, name)
    gpu, network = changed.nodes.accelerator, changed.network
    assert gpu is not None
    if gpu == cluster_gpu:
        return cluster
    supported = gpu.nvlink_bandwidth or gpu.pcie_bandwidth or math.inf
    inside = replace(network.inside, bandwidth=min(supported, network.inside.bandwidth))
    interconnect = network.interconnect if gpu.nvlink_bandwidth else "pcie"
    return replace(changed, network=replace(network, inside=inside, interconnect=interconnect))


def list_sites(cluster: Cluster) -> list[Site]:
    """Return the sites into which `per_site` divides a cluster of GPUs. The last one gets the remaining nodes."""
    nodes = cluster.nodes
    per_site = nodes.per_site or nodes.count
    sizes = (min(per_site, nodes.count - first) for first in range(0, nodes.count, per_site))
    return [Site(cluster, size * nodes.accelerators) for size in sizes]


@dataclass(frozen=True)
class UnequalSites:
    """Sites that differ in their number or kind of devices, or in the measured step of their `profiles`.

    `fixed` holds the fields of the `WorkerLayout` that the user has set for all of them.
    """

    sites: tuple[Site, ...]
    profiles: tuple[ModelProfile, ...]
    link: Link
    fixed: Mapping[str, Any]
    for_train: bool
    _shares: dict[tuple[object, ...], Share] = field(default_factory=dict, init=False, repr=False, compare=False)

    def remove(self, index: int) -> "UnequalSites":
        """Return the other sites."""
        sites, profiles = self.sites, self.profiles
        return replace(
            self, sites=sites[:index] + sites[index + 1 :], profiles=profiles[:index] + profiles[index + 1 :]
        )

    def balance(self, batch: int, reserved: float = 0.0, *, is_exact: bool = True) -> tuple[Share, ...]:
        """Divide the global `batch` so that the steps of all sites take about equally long.

        Each site needs room for `reserved` bytes in all. Without `is_exact`, the batches need only add up to roughly
        `batch`, and each is a multiple of its site's devices.
        """
        microbatch = self.fixed.get("microbatch", 1)
        per_device = microbatch * max(1, round(batch / (microbatch * sum(site.devices for site in self.sites))))
        shares = [self._assign(number, per_device * site.devices, reserved) for number, site in enumerate(self.sites)]
        units = [microbatch * share.step.layout.data for share in shares]
        if is_exact and batch < sum(units):
            raise UsageError(
                f"{flag('global_batch')} {batch} leaves some GPUs of the sites without a microbatch. "
                f"Use {sum(units)} or more."
            )
        sizes = _divide_batch(batch, units, [share.step.seconds / share.batch for share in shares], is_exact=is_exact)
        # A step is only roughly proportional to its batch, since few microbatches divide that evenly.
        choices = []
        for number, (size, unit) in enumerate(zip(sizes, units, strict=True)):
            stride = math.gcd(*units) if is_exact else unit
            near = [size + stride * offset for offset in range(-_NEIGHBORS, _NEIGHBORS + 1)]
            # Only the layouts of `train` are compared, since the search for any other is slow.
            tried = [
                self._assign(number, x, reserved) for x in near if x >= unit and self._can_train(number, x, reserved)
            ]
            choices.append(tried or [self._assign(number, size, reserved)])
        combinations = _combine(choices)
        if is_exact:
            return combinations.get(batch) or tuple(self._assign(*each, reserved) for each in enumerate(sizes))
        return max(combinations.values(), key=lambda each: _rate_shares(each, batch))

    def _can_train(self, number: int, batch: int, reserved: float) -> bool:
        """Return whether a layout of `train` for `batch` examples fits at the site `number`."""
        site = self.sites[number]
        cluster = site.repeat(len(self.sites), self.link).cluster
        step = None
        with suppress(UsageError):  # The user's own microbatch may not divide it.
            step = choose_train_layout(
                self.profiles[number], cluster, site.devices, batch, reserved / site.devices, self.fixed
            )
        return self.for_train and step is not None and step.fits

    def _assign(self, number: int, batch: int, reserved: float) -> Share:
        """Return the fastest step of the site `number` on `batch` examples."""
        site, profile = self.sites[number], self.profiles[number]
        if (key := (site, profile.measured_step, batch, reserved)) not in self._shares:
            topology = site.repeat(len(self.sites), self.link)
            settings = batch * topology.workers, self.fixed, reserved / site.devices
            step = find_layout(profile, topology, *settings, for_train=self.for_train)
            self._shares[key] = Share(profile, topology, batch, step)
        return self._shares[key]


def _combine(choices: Sequence[Sequence[Share]]) -> dict[int, tuple[Share, ...]]:
    """Return the fastest combination of one of each site's `choices`, for every global batch that they add up to."""
    best: dict[int, tuple[tuple[float, float], tuple[Share, ...]]] = {0: ((0.0, 0.0), ())}
    for options in choices:
        earlier, best = best, {}
        for (before, (_, shares)), share in product(earlier.items(), options):
            total = before + share.batch
            combined = (*shares, share)
            # Equal steps only break a tie, because a wasteful microbatch would make them equal too.
            score = (-find_slowest(combined).step.seconds * _get_penalty(combined), _rate_shares(combined, total))
            if total not in best or score > best[total][0]:
                best[total] = score, combined
    return {total: shares for total, (_, shares) in best.items()}


def _rate_shares(shares: Sequence[Share], wanted: int) -> float:
    rate = _rate_step(sum(share.batch for share in shares), [share.step.seconds for share in shares], wanted)
    return rate / _get_penalty(shares)


def _get_penalty(shares: Sequence[Share]) -> float:
    return 1 if all(share.step.layout.autocast for share in shares) else _OWN_LOOP_PENALTY


def _rate_step(examples: int, times: Sequence[float], wanted: int) -> float:
    """Return the examples per second of a step, less a penalty for unequal `times` and for not having `wanted`."""
    change, waiting = abs(math.log(examples / wanted)), math.log(max(times) / min(times))
    return examples / max(times) / (1 + _COST_OF_CHANGE * change + _COST_OF_WAITING * waiting)


def _divide_batch(batch: int, units: Sequence[int], seconds: Sequence[float], *, is_exact: bool) -> list[int]:
    """Hand out `batch` in multiples of each site's unit, always to the site that would then finish first.

    `seconds` holds each site's time for one example.
    """
    batches, limit = list(units), batch if is_exact else _BATCH_FREEDOM * batch
    queue = sorted((2 * unit * each, site) for site, (unit, each) in enumerate(zip(units, seconds, strict=True)))
    candidates = [list(batches)]
    while queue:
        end, site = heapq.heappop(queue)
        if sum(batches) + units[site] <= limit:
            batches[site] += units[site]
            candidates.append(list(batches))
            heapq.heappush(queue, (end + units[site] * seconds[site], site))
    if is_exact:
        first = min(range(len(units)), key=lambda site: (batches[site] + units[site]) * seconds[site])
        batches[first] += batch - sum(batches)
        return batches

    def rate(sizes: list[int]) -> float:
        return _rate_step(sum(sizes), [size * each for size, each in zip(sizes, seconds, strict=True)], batch)

    return max([each for each in candidates if sum(each) * _BATCH_FREEDOM >= batch] or candidates, key=rate)


def name_sites(batches: Sequence[int], *, is_split: bool = False) -> list[str]:
    """Return the `--site` of each site, which gives it a part of the data in proportion to its batch.

    If the sites split their batches (`is_split`), all read all data, so their names select no part.

    Example:
        >>> name_sites([8, 8]), name_sites([96, 32])
        (['0/2', '1/2'], ['0-2/4', '3/4'])
    """
    if is_split:
        return [f"site-{site}" for site in range(len(batches))]
    total = sum(batches)

    def measure_error(counts: list[int]) -> float:
        ratios = (count * total / (batch * sum(counts)) for count, batch in zip(counts, batches, strict=True))
        return max(_PART_TOLERANCE, *(abs(ratio - 1) for ratio in ratios))

    sizes = range(len(batches), max(len(batches), _MAX_PARTS) + 1)
    counts = min(([max(1, round(size * batch / total)) for batch in batches] for size in sizes), key=measure_error)
    names = []
    for site, count in enumerate(counts):
        first = sum(counts[:site])
        numbers = f"{first}-{first + count - 1}" if count > 1 else f"{first}"
        names.append(f"{numbers}/{sum(counts)}")
    return names
