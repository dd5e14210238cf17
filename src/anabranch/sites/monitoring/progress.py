"""The loss and the speed that a site publishes in its heartbeat, for those who watch the job."""

import math
from collections import deque
from typing import NamedTuple

from anabranch.comm.long_link import LinkMeter
from anabranch.sites.log.gain import Gain
from anabranch.sites.transport.client import JobClient

_PUBLISH_SECONDS = 1.0
_WINDOW_SECONDS = 60.0  # over which the speed is averaged


class _Totals(NamedTuple):
    """The sums over all steps that were counted until `time`."""

    time: float
    examples: float = 0.0
    tokens: float = 0.0


class _Mean:
    """The mean of the finite losses since it was last taken."""

    def __init__(self) -> None:
        self._sum = 0.0
        self._count = 0

    def add(self, loss: float) -> None:
        if math.isfinite(loss):
            self._sum += loss
            self._count += 1

    def take(self) -> float | None:
        mean = self._sum / self._count if self._count else None
        self._sum = 0.0
        self._count = 0
        return mean


class ProgressMeter:
    """A meter of a site's training, which adds its figures to the heartbeat of `client`. `link` counts its traffic."""

    def __init__(self, client: JobClient, link: LinkMeter) -> None:
        self._client = client
        self._link = link
        self._usage = link.read()
        self._recent_loss = _Mean()
        self._round_loss = _Mean()
        self._totals = _Totals(0.0)
        self._window = deque[_Totals]()

    def report_length(self, total_steps: int | None, epoch_steps: int = 0, *, is_offer: bool = False) -> None:
        """Publish the step at which training will end, if that is known, or one that the site only offers."""
        self._client.update_status(
            total_steps=total_steps, epoch_steps=epoch_steps or None, may_lengthen=is_offer or None
        )

    def count(self, loss: float, examples: int = 0, tokens: int = 0) -> None:
        """Count one or more steps, with their mean `loss` and their numbers of examples and tokens."""
        self._recent_loss.add(loss)
        self._round_loss.add(loss)
        now = self._client.system.now()
        totals = _Totals(now, self._totals.examples + examples, self._totals.tokens + tokens)
        self._totals = totals
        window = self._window
        if window and now - window[-1].time < _PUBLISH_SECONDS:
            return
        window.append(totals)
        while len(window) > 2 and now - window[1].time > _WINDOW_SECONDS:
            window.popleft()
        self._client.update_status(loss=self._recent_loss.take())
        if seconds := now - window[0].time:
            self._client.update_status(
                examples_per_second=(totals.examples - window[0].examples) / seconds or None,
                tokens_per_second=(totals.tokens - window[0].tokens) / seconds or None,
                speed_expires=now + max(_WINDOW_SECONDS, 3 * (now - window[-2].time)),
            )

    def report_gain(self, gain: Gain) -> None:
        """Publish what the sites have gained by dividing their batches."""
        self._client.update_status(gain=(round(gain.seconds, 1), round(gain.saved, 2), gain.fastest, gain.is_bound))

    def end_round(self, number: int) -> None:
        """Publish the mean loss in the round with that `number`, and the rate at which it has used the link."""
        if (loss := self._round_loss.take()) is not None:
            self._client.update_status(round_loss=(number, loss), round_task=self._client.status.task)
        earlier = self._usage
        self._usage = self._link.read()
        sent = self._usage.sent - earlier.sent
        seconds = self._usage.seconds - earlier.seconds
        if sent and seconds > 0:
            self._client.update_status(link_bytes_per_second=sent / seconds)
