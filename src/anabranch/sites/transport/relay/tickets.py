"""The exchange of a lasting token for a *ticket*, which has an ordinary token for the present job.

Each job keeps a certificate and tokens of its own. Sites restore a job to any coordinator that admits them, so a
process that is left over from one job must never be admitted to the next, although that has the same port.
"""

import ssl
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

from anabranch.errors import UsageError
from anabranch.sites.transport.relay import messages
from anabranch.sites.transport.relay.dialer import DialError, fetch_json
from anabranch.sites.transport.relay.keys import KeyFolder
from anabranch.sites.transport.relay.tokens import LASTING_NAME, Relay, Token

_ANSWER_SECONDS = 10.0


class Ticket(NamedTuple):
    """The `token` for a job. Its `version` changes with the offer, and with each start of the coordinator."""

    token: Token
    version: str
    is_finished: bool

    def to_json(self) -> dict[str, Any]:
        """Return the coordinator's answer."""
        return {"token": self.token.reveal(), "version": self.version, "is_finished": self.is_finished}


def add_lasting_certificate(context: ssl.SSLContext, lasting: KeyFolder) -> None:
    """Let `context` show the certificate of the `lasting` keys to clients that ask for it, once those keys exist."""

    def choose(connection: Any, name: str | None, _context: object) -> None:
        if name == LASTING_NAME:
            with suppress(UsageError):
                connection.context = lasting.make_context()

    context.sni_callback = choose


async def fetch_ticket(relay: Relay) -> Ticket:
    """Return the ticket for the lasting token of `relay`, with its address and tunnel, or raise a `DialError`."""
    match await fetch_json(relay, messages.TICKET_PATH, _ANSWER_SECONDS):
        case {"token": str(text), "version": str(version), "is_finished": bool(is_finished)}:
            with suppress(UsageError):
                issued = Token.parse(text, "The ticket")
                token = replace(relay.token, fingerprint=issued.fingerprint, secret=issued.secret, is_lasting=False)
                return Ticket(token, version, is_finished)
    raise DialError("busy", "its answer is not that of this release")
