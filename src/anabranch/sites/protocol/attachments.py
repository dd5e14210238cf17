"""The small messages that travel beside the updates of a round, in the same round trip."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from torch import Tensor

from anabranch.comm.base import Request, RequestGroup
from anabranch.sites.protocol.mesh import Mesh, Route
from anabranch.sites.protocol.transfer import Mean


class Attachment(NamedTuple):
    """A flat tensor that each site sends to all others.

    Attributes:
        tag: The tag of its messages.
        make_message: Function that returns the tensor, given the site's weight in the mean.
        is_forwarded: Whether a newcomer that follows the round gets the messages too.
    """

    tag: int
    make_message: Callable[[float], Tensor]
    is_forwarded: bool = True


def start_attachments(
    mesh: Mesh | None, attachments: Mapping[str, Attachment], weight: float
) -> tuple[dict[str, Tensor], Request]:
    """Begin to exchange the `attachments`. Return the rows [sites, n] of each, and the request that fills them."""
    rows = dict[str, Tensor]()
    requests = list[Request]()
    for name, attachment in attachments.items():
        message = attachment.make_message(weight)
        gatherings = mesh.map(partial(_start_gathering, message=message, tag=attachment.tag)) if mesh else []
        rows[name] = gatherings[0][0] if gatherings else message[None]
        requests += [request for _, request in gatherings]
    return rows, RequestGroup(requests)


def forward_attachments(mean: Mean, attachments: Mapping[str, Attachment], rows: Mapping[str, Tensor]) -> Mean:
    """Return `mean` with the `rows` of those `attachments` that a newcomer needs."""
    forwarded = {name: x for name, x in rows.items() if attachments[name].is_forwarded}

    def pack(slices: Sequence[slice]) -> Mapping[str, Tensor]:
        return {**mean.pack(slices), **forwarded}

    return mean._replace(pack=pack)


def _start_gathering(route: Route, message: Tensor, tag: int) -> tuple[Tensor, Request]:
    link = route.link
    rows = message.repeat(link.size, 1)
    peers = [peer for peer in range(link.size) if peer != link.rank]
    requests = [link.irecv(rows[peer], peer, tag) for peer in peers]
    return rows, RequestGroup([*requests, *(link.isend(message, peer, tag) for peer in peers)])
