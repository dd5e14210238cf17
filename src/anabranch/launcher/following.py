"""The questions of a friend's launcher to the host: the job's seeds, and whether the job is still the same."""

import asyncio
import math
import shutil
import signal
import threading
import time
from contextlib import suppress
from pathlib import Path

from anabranch.errors import CommunicationError
from anabranch.hosted.site import HostedSite
from anabranch.launcher.command import Command, Signals
from anabranch.launcher.folder import SiteFolder
from anabranch.launcher.lines import say
from anabranch.launcher.questions import ANSWER_SECONDS
from anabranch.sites import (
    FINISHED,
    DialError,
    NoAddressAnswers,
    Offer,
    Relay,
    Token,
    fetch_offer,
    parse_relay_address,
    reach_coordinator,
    report_absence,
    visit_host,
)
from anabranch.utils.launch_info import JOIN_SECONDS, read_join_seconds

_POLL_SECONDS = 2.0  # The host's own program takes longer to start.
_RETRY_SECONDS = 1.0
_ADVICE_SECONDS = 5.0
_GONE_SECONDS = 60.0  # after which a site that stays frees its GPU. It joins again if the job returns.
_STOPPING_SECONDS = 120.0
_LEAST_FREE_BYTES = 100_000_000  # A site may not have saved yet.


class HostGone(CommunicationError):
    """The news that a site that stays has left a job, because its coordinator no longer serves it."""


def find_offer(token: Token) -> Offer | None:
    """Return the offer of the host of `token`, if that answers."""
    with suppress(DialError):
        return asyncio.run(fetch_offer(Relay(*parse_relay_address(str(token.address)), token)))
    return None


def await_host(site: SiteFolder, token: Token, signals: Signals) -> str:
    """Return the address at which the host of `token` answers. A `site` with an unfinished job waits for that.

    Raises:
        NoAddressAnswers: No address answers, and the site has nothing to wait with.
        CommunicationError: The wait was in vain.
        SystemExit: One of the `signals` has arrived.
    """
    limit = read_join_seconds()
    deadline = None
    while True:
        try:
            return reach_coordinator(token)
        except NoAddressAnswers as error:
            if not site.read_run():
                raise
            if deadline is None:
                deadline = time.monotonic() + limit
                say(str(error))
                say(
                    f"This site has an unfinished job, so it waits up to {limit:,.0f} s for the host. Ctrl-C ends that."
                )
        if time.monotonic() > deadline:
            raise CommunicationError(
                f"The host has not returned within {limit:,.0f} s. Ask whether its job has finished, or set "
                f"{JOIN_SECONDS} to wait longer."
            )
        time.sleep(_RETRY_SECONDS)
        if signals.received:
            raise SystemExit(128 + signals.received[0])


class HostWatch:
    """A thread that tells the host at `relay` what `site` has saved, and notes the answers, until it is closed.

    Attributes:
        relay: The coordinator.
        offer: What the site runs, if that is the host's.
        command: The site's command, once that runs.
        is_finished: Whether the host has finished the job.
        is_away: Whether the host has missed the last call.
        has_stopped_site: Whether `stop_if_needed` has stopped a command of an outdated offer.
        stays: Whether the site has a lasting token.
        has_left: Whether `stop_if_needed` has stopped the command of such a site, because the job is gone.
    """

    def __init__(self, relay: Relay, site: SiteFolder, offer: Offer | None) -> None:
        self.offer = offer
        self.command: Command | None = None
        self.is_finished = False
        self.is_away = False
        self.has_stopped_site = False
        self.has_left = False
        self.stays = site.is_staying()
        self.relay = relay
        self._began = time.monotonic()
        self._gone_at = self._began + _GONE_SECONDS
        self._kill_at = math.inf
        self._is_excused = False
        self._site = site
        self._is_outdated = False
        self._away_since = time.monotonic()
        self._closed = threading.Event()
        threading.Thread(target=self._follow, daemon=True, name="anabranch host watch").start()

    def stop_if_needed(self, command: Command) -> None:
        """Ask `command` to stop if it is too late for the job, or runs a version that the host no longer offers."""
        self.command = command
        if self.stays:
            self._leave_if_gone(command)
        else:
            self._advise_wait(command)
        if not command.is_stopping and (self._is_outdated or (self.is_finished and not command.has_joined)):
            self.has_stopped_site = self._is_outdated
            command.send_signal(signal.SIGTERM)

    def is_question_open(self) -> bool:
        """Return whether the site could still join. After a while, this tells the host not to wait for an answer."""
        if not self._is_excused and time.monotonic() - self._began > ANSWER_SECONDS:
            with suppress(DialError):
                asyncio.run(report_absence(self.relay))
                self._is_excused = True
        return not (self.is_finished or self._is_outdated or time.monotonic() > self._gone_at)

    def _leave_if_gone(self, command: Command) -> None:
        # After its training, the command may take long to save and to evaluate, and needs no host for that.
        needs_host = command.hosted.has_receipt("unfinished") or not command.has_joined
        if needs_host and not command.is_stopping and time.monotonic() > self._gone_at:
            self.has_left = True
            command.send_signal(signal.SIGTERM)
        if command.is_stopping:  # A program that ignores the signal must not cost the site all later jobs.
            self._kill_at = min(self._kill_at, time.monotonic() + _STOPPING_SECONDS)
        if time.monotonic() > self._kill_at:
            command.stop()

    def _advise_wait(self, command: Command) -> None:
        """Say once in each absence of the host how a site that has trained can do without it."""
        if not self.is_away:
            self._away_since = time.monotonic()
        elif time.monotonic() - self._away_since > _ADVICE_SECONDS and command.hosted.has_receipt("unfinished"):
            self._away_since = math.inf
            advice = (
                "If the host is gone for good, press Ctrl-C. This site then saves, and prints the command that "
                "continues the job here."
            )
            if command.hosted.has_receipt("unsaved") or not _has_room(command.hosted):
                advice = "Its disk may be too full for a checkpoint, so free some space before you stop it."
            say(f"The host does not answer, so this site waits for up to {read_join_seconds():,.0f} s. {advice}")

    def close(self) -> None:
        """End the thread."""
        self._closed.set()

    def visit(self) -> None:
        """Call the host once."""
        is_training = bool(self.command and self.command.hosted.has_receipt("unfinished"))
        # A site restores no training that it has finished.
        saved = 0 if self.command and self.command.hosted.has_last_final() else self._site.read_saved_step() or 0
        try:
            answer = asyncio.run(visit_host(self.relay, saved, is_training=is_training))
        except DialError as error:  # The site itself reports a coordinator that is away.
            self.is_away = True
            if error.cause in ("certificate", "token"):  # Another job has the port, or the token was revoked.
                self._gone_at = -math.inf
            return
        self._gone_at = time.monotonic() + _GONE_SECONDS
        self.is_away = False
        self.is_finished |= answer == FINISHED
        if self.offer and self.offer.seed is not None:
            self._is_outdated |= answer not in ("", FINISHED, self.offer.edition or self.offer.digest)

    def _follow(self) -> None:
        self.visit()
        while (self.stays or not (self._is_outdated or self.is_finished)) and not self._closed.wait(_POLL_SECONDS):
            self.visit()


def _has_room(site: HostedSite) -> bool:
    """Return whether the disk of the `site` has space for another checkpoint like its last."""
    saved = site.read_saved()
    path = Path(saved.path if saved and saved.step else site.folder)
    with suppress(OSError):
        size = sum(x.stat().st_size for x in (path, *path.rglob("*")) if x.is_file())
        return shutil.disk_usage(path).free > max(size, _LEAST_FREE_BYTES)
    return True
