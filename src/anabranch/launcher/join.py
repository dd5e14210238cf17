"""`join TOKEN`: run the user's command or the host's as a further site of a job."""

import asyncio
import os
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from anabranch.errors import ANY_TOKEN_PREFIX, UsageError
from anabranch.launcher.check import CheckFailed
from anabranch.launcher.command import TICK_SECONDS, Command, Signals, check_command
from anabranch.launcher.fetching import fetch_command, fetch_data, is_only_data, read_offer
from anabranch.launcher.folder import SiteFolder, save_token
from anabranch.launcher.following import OfferWatch, store_seeds
from anabranch.launcher.lines import say
from anabranch.launcher.matching import match_program
from anabranch.sites import (
    DialError,
    NoAddressAnswers,
    Offer,
    Relay,
    Token,
    choose_address,
    fetch_status,
    parse_relay_address,
    reach_coordinator,
    read_token,
    strip_invitation,
)
from anabranch.utils.command_options import plain_option

_ANSWER_SECONDS = 5.0


@dataclass(frozen=True)
class SiteOptions:
    """The options of both `host` and `join`."""

    new: bool = False
    """Start afresh, and do not resume the unfinished job of this folder. Its checkpoints are not deleted."""
    allow_other_steps: bool = False
    """Let optimizers step outside the job, as in an evaluation that fits a probe. Sites do not share those steps."""


@dataclass(frozen=True)
class JoinOptions(SiteOptions):
    """Options of `anabranch join TOKEN`, with or without a command."""

    join: str | None = plain_option("HOST:PORT")
    """Address of the coordinator, in place of that in the token."""
    yes: bool = False
    """Without COMMAND, run the host's command without asking."""


def join_job(token_argument: str, options: JoinOptions, command: Sequence[str]) -> int:
    """Run `command` as the site of a token or of its file, and return the launcher's exit code."""
    check_command(command, "anabranch join TOKEN")
    token = read_addressed_token(token_argument, options.join)
    is_hosted = read_hosted_token(token_argument) is not None
    site = SiteFolder.of_token(token)
    try:
        token = token.with_address(str(choose_address(token)))
    except NoAddressAnswers:
        if not site.token_file.exists():
            raise
        token = token.with_address(str(read_addressed_token(str(site.token_file)).address))  # It may return there.
    check_coordinator(token)
    with site.locked():
        if is_hosted and site.read_seeds() is None:
            store_seeds(site, token)
        return _run_site(site, token, options, command)


def join_offered_job(token: Token, options: JoinOptions, train: Callable[[list[str]], int], *, needs_data: bool) -> int:
    """Fetch the job of a `token` from `anabranch host`, run it as a site, and return the launcher's exit code.

    A job that needs only data goes to `train`, with the token's file and the arguments that name those. With
    `needs_data`, any other is an error.
    """
    token = token.with_address(options.join or reach_coordinator(token))
    relay, offer = read_offer(token)
    site = SiteFolder.of_token(token)
    with site.locked():
        if is_only_data(offer):
            arguments = fetch_data(relay, site, offer)
            save_token(token, site.token_file)
            return train([str(site.token_file), *arguments])
        if needs_data:
            raise UsageError(
                "Those options are for a job of `anabranch train` that needs only data, but this job runs a command. "
                "Remove them, or type a command of your own after two dashes."
            )
        while (code := _run_offer(relay, site, offer, options)) is None:
            say("The host has changed the job's files, command or variables, so this site has stopped training.")
            relay, offer = read_offer(token)
            options = replace(options, new=False)
        return code


def _run_offer(relay: Relay, site: SiteFolder, offer: Offer, options: JoinOptions) -> int | None:
    """Run the command of `offer` as a site. Return the launcher's exit code, or None if the offer has changed."""
    command, folder = fetch_command(relay, site, offer, is_agreed=options.yes)
    site.write_seeds(offer.seed, offer.hash_seed)
    try:
        match_program(relay, site, offer, command, folder, allows_other_steps=options.allow_other_steps)
    except CheckFailed as failure:
        if not failure.is_stopped:
            _advise_files(site, folder)
        return failure.code
    with closing(OfferWatch(relay, offer)) as watch:
        code = _run_site(site, relay.token, options, command, folder, watch)
        return None if watch.has_stopped_site else code


def _run_site(
    site: SiteFolder,
    token: Token,
    options: JoinOptions,
    command: Sequence[str],
    fetched: Path | None = None,
    watch: OfferWatch | None = None,
) -> int:
    """Run `command` as the `site` of `token`, in the folder of its files if it has been `fetched`.

    It gets the variables of the offer that has a `watch`, and stops if that changes.
    """
    signals = Signals()
    with signals.forwarding():
        save_token(token, site.token_file)
        if options.new:
            site.forget_job()
        hosted = site.describe(site.path.name, allows_other_steps=options.allow_other_steps, **site.read_seeds() or {})
        with closing(Command(command, hosted, watch.offer.variables if watch else {}, folder=fetched)) as running:
            signals.add(running)
            while (code := running.poll()) is None and not running.hosted.has_receipt("lacks seeds"):
                if watch and not signals.received:
                    watch.stop_if_outdated(running)
                time.sleep(TICK_SECONDS)
            if watch and watch.has_stopped_site:
                watch.has_stopped_site = not signals.received
                return code or 1
            lacks_seeds = running.hosted.has_receipt("lacks seeds")
            code = running.find_exit_code(1 if code is None else code)
            has_joined = running.hosted.has_receipt("joined")
    if lacks_seeds and not signals.received:
        say("The job has a seed, which this site has only now learned. The command starts again with that.")
        return _run_site(site, token, options, command, fetched, watch)
    if code == 0 and not signals.received:
        site.forget_job()
        if fetched == site.files:
            say(f"The job has finished. Its results are in {fetched}.")
        return code
    if has_joined:
        say("The job has not finished here. The same command brings this site back.")
    if fetched and not signals.received:
        _advise_files(site, fetched)
    return code


def _advise_files(site: SiteFolder, fetched: Path) -> None:
    say(
        "If the command has failed for a missing file or module, the host can add that with --send PATH."
        if fetched == site.files
        else "The host sends no files, so the command needs your own copies of its script and data in this folder."
    )


def is_token(argument: str) -> bool:
    """Return whether `argument` is a token itself, and not the name of its file."""
    return bool(ANY_TOKEN_PREFIX.match(strip_invitation(argument))) and not os.path.isfile(argument)  # noqa: PTH113 - it never raises


def keep_token(argument: str) -> str:
    """Return the name of a file with the token that `argument` is or names. A token itself is saved privately."""
    if not is_token(argument):
        return argument
    token = Token.parse(argument, "The first argument")
    save_token(token, path := SiteFolder.of_token(token).token_file)
    return str(path)


def read_hosted_token(argument: str) -> Token | None:
    """Return the token that `argument` is or names, if it is valid and from `anabranch host`."""
    with suppress(UsageError):
        if (token := read_addressed_token(argument)).hosts:
            return token
    return None


def read_addressed_token(argument: str, address: str | None = None) -> Token:
    """Return the token that `argument` is or names, with `address` in place of its own."""
    token = Token.parse(argument, "The argument") if is_token(argument) else read_token(token_file=argument)
    assert token is not None
    if address:
        return token.with_address(address)
    if token.address is None:
        raise UsageError("The token has no address. Ask for one from `anabranch invite` with --address HOST:PORT.")
    return token


def check_coordinator(token: Token) -> None:
    """Refuse a `token` that cannot work before the command loads its model, and say if the site will have to wait."""
    relay = Relay(*parse_relay_address(str(token.address)), token)
    try:
        status = asyncio.run(fetch_status(relay, _ANSWER_SECONDS))
    except DialError as error:
        if error.cause in ("token", "certificate"):
            raise UsageError(
                f"The coordinator at {relay} does not fit this token: {error}. Each job of `anabranch host` has tokens "
                "of its own, so ask for the line that it has printed."
            ) from None
        say(
            f"The coordinator at {relay} does not answer: {error}. The site will wait for it. Check that the host "
            "runs, and that its firewall opens that port."
        )
        return
    if status.get("state") == "finished":
        say("The last job of this coordinator has finished, so this site takes part in its next one.")
