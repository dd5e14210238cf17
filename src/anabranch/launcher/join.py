"""`join TOKEN`: run the user's command or the host's as another site of a job."""

import asyncio
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from anabranch.errors import ANY_TOKEN_PREFIX, AnabranchError, CommunicationError, Interrupted, UsageError
from anabranch.hosted.site import Lineage
from anabranch.launcher.check import CheckFailed
from anabranch.launcher.command import TICK_SECONDS, Command, Signals
from anabranch.launcher.download import download
from anabranch.launcher.environment import Environment, JobPackages, using_environment
from anabranch.launcher.failures import Failure, KnownRefusal, advise_site
from anabranch.launcher.fetching import ask_to_run, fetch_data, find_command, is_only_data, read_offer
from anabranch.launcher.folder import SiteFolder, SiteRun, check_nesting, save_token
from anabranch.launcher.following import HostGone, HostWatch, await_host, find_offer
from anabranch.launcher.lines import say
from anabranch.launcher.matching import match_program, report_other_data
from anabranch.launcher.questions import confirm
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

TRAIN = ("-m", "anabranch", "train")
"""The arguments with which Python runs `anabranch train`."""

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
    """Without COMMAND, run the host's command without asking. With a lasting token, that holds for all its jobs."""
    install: bool = False
    """Install the packages that the job needs without asking, in an environment of its own."""


def join_job(token_argument: str, options: JoinOptions, command: Sequence[str]) -> int:
    """Run `command` as the site of a token or of its file, and return the launcher's exit code."""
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
    return join_with_command(token, options, command, is_hosted=is_hosted)


def join_with_command(token: Token, options: JoinOptions, command: Sequence[str], *, is_hosted: bool = True) -> int:
    """Like `join_job`, for a `token` with one address. It `is_hosted` if that is of `anabranch host`."""
    offer = find_offer(token) if is_hosted else None
    site = _choose_site(SiteFolder.of_token(token), token, offer, options)
    with site.locked():
        _begin_site(site, token, offer, options)
        if not is_hosted:
            return _run_site(site, token, options, command)
        if offer and site.read_seeds() is None:  # The command then starts only once.
            site.write_seeds(offer.seed, offer.hash_seed)
        environment = None
        # The packages of a program from elsewhere may not be those of this Python.
        if offer and Path(shutil.which(command[0]) or "").parent == Path(sys.executable).parent:
            (packages := JobPackages(offer)).describe()
            environment = packages.prepare(is_agreed=options.install, is_attended=False)
        relay = Relay(*parse_relay_address(str(token.address)), token)
        with closing(HostWatch(relay, site, None)) as watch, _using_packages(site, environment):
            return _run_site(site, token, options, command, watch=watch)


def _using_packages(site: SiteFolder, environment: Environment | None) -> AbstractContextManager[None]:
    site.describe("").write_note("environment", environment and str(environment.path))  # A take-over needs it.
    return using_environment(environment)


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
    site = (find_earlier_site(token, offer) if offer and is_new else None) or own
    if series := own.read_series():
        site.write_series(series)
    return site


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


def join_offered_job(
    token: Token, options: JoinOptions, train: Callable[[list[str]], int], own_arguments: Sequence[str]
) -> int:
    """Fetch the job of a `token` from `anabranch host`, run it as a site, and return the launcher's exit code.

    A job that needs only data goes to `train`, with the token's file and the arguments that name those. If the user has
    `own_arguments` for `anabranch train`, any other job is an error.
    """
    site = SiteFolder.of_token(token)
    if not site.is_staying():
        token = token.with_address(options.join) if options.join else token
        token = token.with_address(options.join if options.join and not site.read_run() else _await_host(site, token))
    relay, offer = read_offer(token)
    site = _choose_site(site, token, offer, options)
    with site.locked(), _reporting_errors(relay):
        _begin_site(site, token, offer, options)
        if is_only_data(offer):
            return _run_data(relay, site, offer, options, train, own_arguments)
        if own_arguments:
            raise KnownRefusal(
                "Those options are for a job of `anabranch train` that needs only data, but this job runs a command. "
                "Remove them, or type a command of your own after two dashes."
            )
        while (result := _run_offer(relay, site, offer, options)) is None:
            say("The host has changed the job's files, command or variables, so this site has stopped training.")
            relay, offer = read_offer(token)
        return result


@contextmanager
def _reporting_errors(relay: Relay) -> Iterator[None]:
    """Tell the host at `relay` of an error in the launcher's own process, such as a full disk."""
    try:
        yield
    except (KnownRefusal, HostGone, Interrupted):
        raise
    except Exception as error:
        Failure(str(error) if isinstance(error, AnabranchError) else f"{type(error).__name__}: {error}").report(relay)
        raise


def _run_data(
    relay: Relay,
    site: SiteFolder,
    offer: Offer,
    options: JoinOptions,
    train: Callable[[list[str]], int],
    own_arguments: Sequence[str],
) -> int:
    """Train on the data of an `offer` that has nothing else, and return the launcher's exit code."""
    needs_consent = site.has_other_coordinator(relay.token) and site.has_state() and not options.yes
    if needs_consent and not confirm("Give it to the new host?", "give that state to the new host"):
        raise KnownRefusal("Nothing was sent. To join without that state, pass --new.")
    (packages := JobPackages(offer)).describe()
    environment = packages.prepare(is_agreed=options.install, is_attended=False)
    arguments = fetch_data(relay, site, offer)
    if environment or site.is_staying():  # Only a process of its own gets other packages, and frees the GPU by ending.
        command = [str(environment.python) if environment else sys.executable, *TRAIN, *arguments, *own_arguments]
        site.write_seeds(offer.seed, offer.hash_seed)
        with closing(HostWatch(relay, site, None)) as watch, _using_packages(site, environment):
            return _run_site(site, relay.token, options, command, watch=watch)
    save_token(relay.token, site.token_file)
    site.write_run(SiteRun(list(offer.command), ".", offer))
    if (code := train([str(site.token_file), *arguments])) == 0:
        site.forget_job()
    return code


def _run_offer(relay: Relay, site: SiteFolder, offer: Offer, options: JoinOptions) -> int | None:
    """Run the command of `offer` as a site. Return the launcher's exit code, or None if the offer has changed."""
    folder = site.files if offer.files else Path()
    with closing(HostWatch(relay, site, offer)) as watch:
        try:
            (packages := JobPackages(offer)).describe()
            if not (packages.wanted or "/" in offer.command[0]):
                find_command(offer, folder, None)  # A missing program needs no question.
            is_open = watch.is_question_open if watch.stays else None
            ask_to_run(relay.token, site, offer, is_agreed=options.yes, is_open=is_open)
            environment = packages.prepare(is_agreed=options.install, is_attended=not (options.yes or watch.stays))
            download(relay, site, offer.files, offer.folders)
        except AnabranchError:
            if watch.is_finished:
                return _report_missed_job(site)
            raise
        site.write_seeds(offer.seed, offer.hash_seed)
        with _using_packages(site, environment):
            code = _run_site(site, relay.token, options, find_command(offer, folder, environment), folder, watch)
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
    if watch and (code_of_check := _match_site(site, watch, options, command, fetched)):
        return code_of_check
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
            if watch and watch.has_left and not signals.received:
                advise_take_over(site)
                raise HostGone("The job no longer answers this site, which has therefore stopped its command.")
            if watch and watch.has_stopped_site:
                watch.has_stopped_site = not signals.received
                return code or 1
            if watch and watch.is_finished and not running.has_joined:
                return _report_missed_job(site)
            lacks_seeds = running.hosted.has_receipt("lacks seeds")
            is_late = running.hosted.has_receipt("late")
            running.repeat_reason()
            code = running.find_exit_code(1 if code is None else code)
            has_joined = running.has_joined
            has_other_data = running.hosted.has_receipt("other data")
            failure = Failure.of_command(running.hosted, code)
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
    if has_joined and not (watch and watch.stays):
        say("The job has not finished here. The same command brings this site back.")
    if watch:
        watch.visit()  # The host's record then has the last checkpoint.
    if watch and watch.is_away and site.has_state():
        advise_take_over(site)
    elif watch and code and not signals.received:
        _report_failure(site, watch, failure, fetched)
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
    except CheckFailed as error:
        if error.failure:
            _report_failure(site, watch, error.failure, fetched)
        return error.code
    site.write_data_rule(rule)
    return 0


def _report_failure(site: SiteFolder, watch: HostWatch, failure: Failure, fetched: Path | None) -> None:
    failure.report(watch.relay)
    if fetched and (advice := advise_site(failure, has_files=fetched == site.files)):
        say(advice)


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
