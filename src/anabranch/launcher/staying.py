"""`join` with a lasting token: wait for each job of the host's folder, and join it with that job's own token."""

import asyncio
import signal
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import replace

from anabranch.errors import AnabranchError, UsageError
from anabranch.launcher.command import Signals
from anabranch.launcher.folder import SiteFolder
from anabranch.launcher.following import HostGone
from anabranch.launcher.join import JoinOptions
from anabranch.launcher.lines import ProgressLine, say
from anabranch.launcher.questions import has_terminal
from anabranch.sites import (
    DialError,
    NoAddressAnswers,
    Relay,
    Ticket,
    Token,
    fetch_ticket,
    parse_relay_address,
    race_addresses,
    report_absence,
)
from anabranch.utils.awake import WakeLock
from anabranch.utils.formatting import format_time_span

_POLL_SECONDS = 1.0
_HINT_SECONDS = 120.0

Join = Callable[[Token, JoinOptions], int]
"""A function that joins one job, with a token that has the one address at which its host has just answered."""


def join_all_jobs(token: Token, options: JoinOptions, join: Join, *, runs_offer: bool) -> int:
    """Let `join` run for each job of the lasting `token`, until a signal or a revocation. Return the exit code.

    The site `runs_offer` unless the user has typed its command.
    """
    series = SiteFolder.of_token(token)
    token = token.with_address(options.join) if options.join else token
    Signals.last = 0
    with ExitStack() as undo:
        undo.enter_context(series.locked())
        # A shell's background jobs ignore SIGINT unasked.
        undo.callback(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, signal.default_int_handler))
        (awake := WakeLock()).acquire()  # A machine that sleeps between two jobs would miss the rest.
        undo.callback(awake.release)
        _explain(options, runs_offer=runs_offer)
        jobs = _Jobs(token, series)
        try:
            while not Signals.last:
                jobs.join_next(join, options)
                options = replace(options, new=False)
        except KeyboardInterrupt:
            Signals.last = signal.SIGINT
    say("Stopped. The same command waits for the host's jobs again.")
    return 128 + Signals.last


def _explain(options: JoinOptions, *, runs_offer: bool) -> None:
    say("This token is a lasting one, so this site joins each job of its host, until you press Ctrl-C.")
    if runs_offer and options.yes:
        say("With --yes, every command that this host starts from now on runs here unasked, with all your rights.")
    elif runs_offer and not has_terminal():
        say("There is no terminal in which to ask, so this site will refuse each new command. --yes would run them.")
    if options.install:
        say("With --install, any package that those jobs name is installed unasked, outside your own environment.")


class _Jobs:
    """The jobs of the lasting `token`, whose own folder is `series`."""

    def __init__(self, token: Token, series: SiteFolder) -> None:
        self._token = token
        self._series = series
        self._tried = ""  # the version of the last ticket
        self._finished = b""  # the fingerprint of the last job that this site has finished
        self._has_answered = False

    def join_next(self, join: Join, options: JoinOptions) -> None:
        """Wait for a job that is new, or has changed since this site has failed in it or refused it, and join it."""
        ticket = self._await_ticket()
        token = ticket.token
        say("The host has a job.")
        self._tried = ticket.version
        try:
            (site := SiteFolder.of_token(token)).write_series(self._series)
            if join(token, options) == 0 and not site.read_run():
                self._finished = token.fingerprint
                return
        except HostGone as error:
            say(str(error))
            self._tried = ""
            return
        except (AnabranchError, OSError) as error:
            say(str(error))
        try:
            asyncio.run(report_absence(Relay(*parse_relay_address(str(token.address)), token)))
        except DialError:  # The link may be the cause, so the same job is worth another try.
            self._tried = ""

    def _await_ticket(self) -> Ticket:
        say("Waiting for the host's next job. Ctrl-C ends this.")
        has_hinted = False
        with closing(ProgressLine(is_logged=False)) as line:
            while True:
                try:
                    ticket = self._fetch_ticket()
                    is_done = ticket.is_finished or ticket.token.fingerprint == self._finished
                    if not is_done and ticket.version != self._tried:
                        return ticket
                except (NoAddressAnswers, DialError) as error:
                    if not (has_hinted or self._has_answered) and line.seconds > _HINT_SECONDS:
                        has_hinted = True
                        line.close()
                        say(
                            f"This site has not met its host yet, which is normal while no job runs. Otherwise: {error}"
                        )
                line.show(f"Waiting for {format_time_span(line.seconds)}")
                time.sleep(_POLL_SECONDS)

    def _fetch_ticket(self) -> Ticket:
        address = asyncio.run(race_addresses(self._token))
        self._has_answered = True
        try:
            return asyncio.run(fetch_ticket(Relay(*parse_relay_address(address), self._token.with_address(address))))
        except DialError as error:
            if error.cause == "token":
                raise UsageError(f"The host refuses this site: {error}. Ask it for another token.") from None
            raise
