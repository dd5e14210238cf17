"""What a further site's launcher asks of the host: the job's seeds, and whether its offer has changed."""

import asyncio
import signal
import threading
from contextlib import suppress

from anabranch.launcher.command import Command
from anabranch.launcher.folder import SiteFolder
from anabranch.sites import DialError, Offer, Relay, Token, fetch_digest, fetch_offer, parse_relay_address

_POLL_SECONDS = 2.0  # The host's own program takes longer to start.


def store_seeds(site: SiteFolder, token: Token) -> None:
    """Let `site` store the seeds of the job of a `token` from `host`, if that answers. It then starts only once."""
    with suppress(DialError):
        offer = asyncio.run(fetch_offer(Relay(*parse_relay_address(str(token.address)), token)))
        site.write_seeds(offer.seed, offer.hash_seed)


class OfferWatch:
    """A thread that notices when the host at `relay` replaces the `offer` of a job with a seed, until it is closed.

    Attributes:
        offer: That offer.
        has_stopped_site: Whether `stop_if_outdated` has stopped a command.
    """

    def __init__(self, relay: Relay, offer: Offer) -> None:
        self.offer = offer
        self.has_stopped_site = False
        self._relay = relay
        self._is_outdated = False
        self._closed = threading.Event()
        if offer.seed is not None:
            threading.Thread(target=self._follow, daemon=True, name="anabranch offer").start()

    def stop_if_outdated(self, command: Command) -> None:
        """Ask `command` to save and stop, if it runs a version that the host no longer offers."""
        if self._is_outdated and not command.is_stopping:
            self.has_stopped_site = True
            command.send_signal(signal.SIGTERM)

    def close(self) -> None:
        """End the thread."""
        self._closed.set()

    def _follow(self) -> None:
        digest = self.offer.digest
        while not (self._is_outdated or self._closed.wait(_POLL_SECONDS)):
            with suppress(DialError):  # The site itself reports a coordinator that is away.
                self._is_outdated = asyncio.run(fetch_digest(self._relay)) not in ("", digest)
