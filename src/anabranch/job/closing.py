"""The round that closes a job, in which the sites compare their whole modules and make them equal."""

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import cast

import safetensors.torch
import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import hash_tensors
from anabranch.job.last_bits import Correction, apply_corrections, exchange_corrections
from anabranch.job.site_state import SiteState
from anabranch.job.site_statistics import SiteStatistics
from anabranch.sites import Arrival, LinkError, Membership, Mesh, Proposal, Route, SiteProcesses, get_name
from anabranch.strategies.sync.equalizing import Entry, Equalized, combine_checksums, equalize
from anabranch.utils.formatting import escape_unprintable, format_name_list
from anabranch.utils.notices import notice
from anabranch.utils.status import announce
from anabranch.utils.tensorfile import serialize_tensors

_MAX_NAMES = 4
_SLACK_BYTES = 16 << 20


class Closing:
    """The end of the job of `membership`, for a site with that `state` and `statistics`. The methods are collective."""

    def __init__(self, membership: Membership, state: SiteState, statistics: SiteStatistics) -> None:
        self._membership = membership
        self._state = state
        self._statistics = statistics
        self._weight = 1.0
        self._reported = set[str]()

    def close(
        self,
        arrival: Arrival,
        sums: Sequence[float],
        weights: Tensor,
        fragments: Sequence[Tensor],
        spans: Sequence[range],
        holders: SiteProcesses,
    ) -> None:
        """Run the closing round.

        Args:
            arrival: The site's message for it.
            sums: The checksums of the common weights.
            weights: This process's flat weights.
            fragments: Its part of the common weights.
            spans: The ranges of those in the whole model.
            holders: The site's processes that have the same buffers as this one.
        """
        membership = self._membership
        flat = self._state.flat
        local_fragments = weights.split_with_sizes([len(x) for x in fragments])
        is_edited = flat and membership.processes.any(hash_tensors(fragments) != hash_tensors(local_fragments))
        entries = self._state.describe(with_trained=bool(is_edited))
        if membership.last:
            self._weight = membership.last.weights.get(membership.settings.site, 0.0)

        def share(mesh: Mesh | None, _weight: float) -> tuple[Equalized, list[Correction]]:
            if mesh is None:
                return Equalized(), []
            corrections = exchange_corrections(mesh, fragments, spans, membership.processes)
            return self._equalize(entries, mesh), corrections

        proposal = Proposal(arrival, 0, sums, share, attachments=self._statistics.attach(holders, self._weight))
        (result, corrections), _ = membership.finish_round(membership.start_round(proposal))
        self._statistics.read(membership.attached)
        apply_corrections(fragments, corrections, membership.processes)
        if fragments[0] is not weights:  # Under allreduce, a second correction would undo the first.
            apply_corrections(local_fragments, corrections, membership.processes)
        if flat:
            flat.push()
        self._apply(result)
        self._statistics.load()
        if flat:
            self._state.note_end()

    def share_late_changes(self) -> None:
        """Make equal what a user's loop has changed after the closing round, such as a moving average."""
        membership = self._membership
        last = membership.last
        if last is None or len(last.weights) == 1:
            return
        entries = self._state.describe_late_changes()
        changed = [name for name, each in entries.items() if each.checksum]
        if not membership.processes.any(bool(changed)):
            return
        answers = membership.board.gather(
            "module", last.step, {"checksum": combine_checksums(entries)}, is_binding=True
        )
        result = None
        if len(answers) == len(last.weights):
            if len({each.get("checksum") for each in answers.values()}) == 1:
                return
            result = membership.exchange_after_end(partial(self._equalize, entries))
            membership.board.gather("module", last.step, {})  # A site that left now could cut off its last message.
        if result:
            self._apply(result)
        else:
            self._report(
                notice,
                "After the last step, this site has changed {}, but not every site was there to compare that. Their "
                "models may differ. Make such a change at all sites, or after finish().",
                changed,
            )

    def fetch_from_first(
        self, rank: Sequence[float], read: Callable[[], Mapping[str, Tensor]]
    ) -> dict[str, Tensor] | None:
        """After the closing round, return what the site with the lowest `rank` can `read`.

        Return {} if this site's rank is as low, and None if a site or a link has failed.
        """
        membership = self._membership
        last = membership.last
        if last is None or len(last.weights) == 1:
            return {}
        local_rank = {str(place): x for place, x in enumerate(rank)}
        answers = membership.board.gather("rank", last.step, local_rank, is_binding=True)
        ranks = {name: [answer.get(place, math.inf) for place in local_rank] for name, answer in answers.items()}
        if len(ranks) < len(last.weights):
            return None if any(each != list(rank) for each in ranks.values()) or not ranks else {}
        first = min(ranks, key=ranks.__getitem__)
        if all(each == ranks[first] for each in ranks.values()):
            return {}
        content = bytearray(serialize_tensors(read()) if first == membership.name else b"")
        received = membership.exchange_after_end(partial(self._broadcast, content, first))
        membership.board.gather("rank", last.step, {})  # A site that left now could cut off its last message.
        if ranks[first] == list(rank):
            return {}
        return None if received is None else safetensors.torch.load(received.numpy().tobytes())

    def _broadcast(self, content: bytearray, sender: str, mesh: Mesh) -> Tensor:
        root = list(map(get_name, mesh.sites)).index(sender)

        def broadcast(route: Route) -> Tensor:
            size = torch.tensor([len(content)], device="cpu")
            route.link.broadcast(size, root)
            if not 0 < size <= 2 * self._state.max_bytes + _SLACK_BYTES:
                raise LinkError(f"{sender} has offered {int(size):,} bytes, which this model cannot have.")
            x = torch.frombuffer(content or bytearray(int(size)), dtype=torch.uint8)
            route.link.broadcast(x, root)
            return x

        return mesh.map(broadcast)[0]

    def _equalize(self, entries: Mapping[str, Entry], mesh: Mesh) -> Equalized:
        return mesh.map(lambda route: equalize(cast(Communicator, route.link), entries, self._weight))[0]

    def _apply(self, result: Equalized) -> None:
        self._state.load(result.values)
        last = self._membership.last
        oldest = get_name(next(iter(last.weights))) if last else ""
        self._report(announce, "All sites now have the mean of their different values of {}.", result.averaged)
        self._report(
            notice,
            f"The sites had different values in the buffers {{}}. All now have those of {oldest}, and the others' are "
            "discarded. To get the mean of a learned buffer, pass its module in averages=[...] to spread.",
            result.replaced,
        )
        self._report(notice, "The sites still differ in {}, since not all have the same shapes.", result.unequal)

    def _report(self, show: Callable[[str], None], template: str, names: Sequence[str]) -> None:
        text = escape_unprintable(template.replace("{}", format_name_list(names, _MAX_NAMES)))
        if names and text not in self._reported and self._membership.processes.rank == 0:
            self._reported.add(text)
            show(text)
