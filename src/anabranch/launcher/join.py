"""`join TOKEN`: run the user's command or the host's as another site of a job."""

import asyncio
import os
import time
from collections.abc import Callable, Sequence
from contextlib import closing, nullcontext, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from anabranch.errors import ANY_TOKEN_PREFIX, AnabranchError, CommunicationError, UsageError
from anabranch.hosted.site import Lineage
from anabranch.launcher.check import CheckFailed
from anabranch.launcher.command import TICK_SECONDS, Command, Signals, check_command
from anabranch.launcher.fetching import confirm, fetch_command, fetch_data, is_only_data, read_offer
from anabranch.launcher.folder import SiteFolder, SiteRun, check_nesting, save_token
from anabranch.launcher.following import HostWatch, await_host, find_offer
from anabranch.launcher.lines import say
from anabranch.launcher.matching import match_program, report_other_data
from anabranch.launcher.missing import report_lack
from anabranch.launcher.snapshot import write_snapshot
from anabranch.launcher.succession import advise_take_over, find_earlier_site
from anabranch.sites import (
    DialError,
    NoAddressAnswers,
    Offer,
    Relay,
    Token,
    choose_address,
    describe_path,
    fetch_status,
    find_site_tunnel,
    parse_relay_address,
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
        token = token.with_address(
            str(_await_host(site, token) if is_hosted and site.read_run() else choose_address(token))
        )
    except NoAddressAnswers:
        if not site.token_file.exists():
            raise
        tunnel = find_site_tunnel(token)  # The host may return there, or else where it was.
        token = token.with_address(
            tunnel.address if tunnel else str(read_addressed_token(str(site.token_file)).address)
        )
    check_coordinator(token)
    offer = find_offer(token) if is_hosted else None
    site = _choose_site(site, token, offer, options)
    with site.locked():
        _begin_site(site, token, offer, options)
        if not is_hosted:
            return _run_site(site, token, options, command)
        if offer and site.read_seeds() is None:  # The command then starts only once.
            site.write_seeds(offer.seed, offer.hash_seed)
        with closing(HostWatch(Relay(*parse_relay_address(str(token.address)), token), site, None)) as watch:
            return _run_site(site, token, options, command, watch=watch)


def _await_host(site: SiteFolder, token: Token) -> str:
    """Call `await_host`, and say how the site can continue if that wait fails or is interrupted."""
    signals = Signals()
    try:
        with signals.forwarding() if site.read_run() else nullcontext():
            return await_host(site, token, signals)
    except (CommunicationError, SystemExit):
        advise_take_over(site)
        raise


def _choose_site(own: SiteFolder, token: Token, offer: Offer | None, options: JoinOptions) -> SiteFolder:
    """Return the `own` site of `token`, unless that is new and another here has saved its job under an earlier host."""
    is_new = not (options.new or own.has_state() or own.is_running())
    return (find_earlier_site(token, offer) if offer and is_new else None) or own


def _begin_site(site: SiteFolder, token: Token, offer: Offer | None, options: JoinOptions) -> None:
    if options.new or not site.token_file.exists():
        site.forget_job(is_new=options.new)
    check_nesting(site.path)
    hosted = site.describe("")
    if token.tunnel:  # A take-over needs it.
        hosted.write_note("relay", token.tunnel.relay)
    if (tunnel := find_site_tunnel(token)) and tunnel.address == token.address:
        tunnel.follow_path(lambda path: say(describe_path("the host", path, tunnel.state.relay)))
    if offer and (offer.origin or hosted.read_lineage()):
        hosted.write_lineage(Lineage(offer.origin, offer.hosts, site.read_lineage().first_name or token.name))


def join_offered_job(token: Token, options: JoinOptions, train: Callable[[list[str]], int], *, needs_data: bool) -> int:
    """Fetch the job of a `token` from `anabranch host`, run it as a site, and return the launcher's exit code.

    A job that needs only data goes to `train`, with the token's file and the arguments that name those. With
    `needs_data`, any other is an error.
    """
    site = SiteFolder.of_token(token)
    token = token.with_address(options.join) if options.join else token
    token = token.with_address(options.join if options.join and not site.read_run() else _await_host(site, token))
    relay, offer = read_offer(token)
    site = _choose_site(site, token, offer, options)
    with site.locked():
        _begin_site(site, token, offer, options)
        if is_only_data(offer):
            needs_consent = site.has_other_coordinator(token) and site.has_state() and not options.yes
            if needs_consent and not confirm("Give it to the new host?", "give that state to the new host"):
                raise UsageError("Nothing was sent. To join without that state, pass --new.")
            arguments = fetch_data(relay, site, offer)
            save_token(token, site.token_file)
            site.write_run(SiteRun(list(offer.command), ".", offer))
            if (code := train([str(site.token_file), *arguments])) == 0:
                site.forget_job()
            return code
        if needs_data:
            raise UsageError(
                "Those options are for a job of `anabranch train` that needs only data, but this job runs a command. "
                "Remove them, or type a command of your own after two dashes."
            )
        while (result := _run_offer(relay, site, offer, options)) is None:
            say("The host has changed the job's files, command or variables, so this site has stopped training.")
            relay, offer = read_offer(token)
        return result


def _run_offer(relay: Relay, site: SiteFolder, offer: Offer, options: JoinOptions) -> int | None:
    """Run the command of `offer` as a site. Return the launcher's exit code, or None if the offer has changed."""
    with closing(HostWatch(relay, site, offer)) as watch:
        try:
            command, folder = fetch_command(relay, site, offer, is_agreed=options.yes)
        except AnabranchError:
            if watch.is_finished:
                return _report_missed_job(site)
            raise
        site.write_seeds(offer.seed, offer.hash_seed)
        code = _run_site(site, relay.token, options, command, folder, watch)
        return None if watch.has_stopped_site else code


def _report_missed_job(site: SiteFolder) -> int:
    say("The job has finished without this site. The host has its result.")
    site.delete_copies()
    site.forget_job()
    return 1


def _run_site(
    site: SiteFolder,
    token: Token,
    options: JoinOptions,
    command: Sequence[str],
    fetched: Path | None = None,
    watch: HostWatch | None = None,
) -> int:
    """Run `command` as the `site` of `token`, in the folder of its files if it has been `fetched`.

    It gets the variables of any offer in `watch`, and stops if that changes.
    """
    signals = Signals()
    offer = watch.offer if watch else None
    if watch and (failure := _match_site(site, watch, options, command, fetched)):
        return failure
    with signals.forwarding():
        save_token(token, site.token_file)
        if watch:
            site.write_run(SiteRun(list(command), str(fetched or "."), offer))
        hosted = site.describe(site.path.name, allows_other_steps=options.allow_other_steps, **site.read_seeds() or {})
        snapshot = write_snapshot(site, fetched or Path(), offer)
        hosted = replace(hosted, data=site.read_data_rule(), snapshot=snapshot, attempt=site.choose_attempt())
        hosted = replace(hosted, has_host=watch is not None)
        with closing(Command(command, hosted, offer.variables if offer else {}, folder=fetched)) as running:
            signals.add(running)
            while (code := running.poll()) is None and not running.hosted.has_receipt("lacks seeds"):
                if watch and not signals.received:
                    watch.stop_if_needed(running)
                time.sleep(TICK_SECONDS)
            if watch and watch.has_stopped_site:
                watch.has_stopped_site = not signals.received
                return code or 1
            if watch and watch.is_finished and not running.has_joined:
                return _report_missed_job(site)
            lacks_seeds = running.hosted.has_receipt("lacks seeds")
            is_late = running.hosted.has_receipt("late")
            is_refused = running.hosted.has_receipt("refused")
            running.repeat_reason()
            code = running.find_exit_code(1 if code is None else code)
            has_joined = running.has_joined
            has_other_data = running.hosted.has_receipt("other data")
            missing = running.hosted.list_missing()
            is_finished = code == 0 and not signals.received and running.has_finished_training()
    if lacks_seeds and not signals.received:
        say("The job has a seed, which this site has only now learned. The command starts again with that.")
        return _run_site(site, token, options, command, fetched, watch)
    if is_late and not signals.received:
        say("That training has ended before this site could enter it. The command starts again, to join a later one.")
        return _run_site(site, token, options, command, fetched, watch)
    if is_finished:
        site.delete_copies()
        site.forget_job()
        if fetched == site.files:
            say(f"The job has finished. Its results are in {fetched}.")
        return code
    if has_other_data:
        if watch:
            report_other_data(watch.relay)
        return code
    if has_joined:
        say("The job has not finished here. The same command brings this site back.")
    if watch:
        watch.visit()  # The host's record then has the last checkpoint.
    if watch and watch.is_away and site.has_state():
        advise_take_over(site)
    elif fetched and code and not (signals.received or is_refused):
        if watch and (missing or not has_joined):
            report_lack(watch.relay, "!failed", missing)
        _advise_files(site, fetched)
    return code


def _match_site(
    site: SiteFolder, watch: HostWatch, options: JoinOptions, command: Sequence[str], fetched: Path | None
) -> int:
    """Compare `command` with the host's if that answers. Return 0 if it may run, or else the launcher's exit code."""
    offer = watch.offer or find_offer(watch.relay.token)
    if offer is None:
        return 0
    try:
        rule = match_program(watch.relay, site, offer, command, fetched, allows_other_steps=options.allow_other_steps)
    except CheckFailed as failure:
        if fetched and not failure.is_stopped:
            report_lack(watch.relay, "!failed", failure.missing)
            _advise_files(site, fetched)
        return failure.code
    site.write_data_rule(rule)
    return 0


def _advise_files(site: SiteFolder, fetched: Path) -> None:
    say(
        "If the command has failed for a missing file or module, the host can add that with --send PATH while "
        "the job runs. Then join again."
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
