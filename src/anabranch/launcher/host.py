"""`host`: run a coordinator, and a command as the first site of its job."""

import difflib
import itertools
import os
import secrets
import signal
import socket
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from anabranch.errors import UsageError
from anabranch.launcher.check import CheckFailed, run_check
from anabranch.launcher.command import TICK_SECONDS, Command, Signals, check_command, check_strategy, format_command
from anabranch.launcher.coordinator import (
    LOOPBACK,
    HostCoordinator,
    check_port,
    find_everywhere,
    find_listening_address,
    find_local_address,
    is_loopback,
)
from anabranch.launcher.folder import JobFolder, JobRecord, save_token
from anabranch.launcher.join import SiteOptions, check_coordinator, read_addressed_token
from anabranch.launcher.lines import say, show_last_lines
from anabranch.launcher.matching import describe_mismatch
from anabranch.launcher.offering import check_variables, offer_job
from anabranch.launcher.sending import check_sent
from anabranch.launcher.verdict import describe_result, find_step_kind
from anabranch.sites import Token, check_address, choose_address, is_hash_seed, normalize_relay_address
from anabranch.utils.check_report import CheckReport
from anabranch.utils.command_options import plain_option
from anabranch.utils.cores import count_usable_cores
from anabranch.utils.formatting import format_count, format_name_list
from anabranch.utils.launch_info import HOST, NEW_JOB, OWN_COORDINATOR
from anabranch.utils.output import print_line

_MAX_SITES = 256
_DISTINCT_FLAGS = ("--try-sites", "--invite", "--send", "--send-nothing", "--no-check", "--allow-other-steps")
_KEPT_BY_NEW_JOB = ("address", "listen", "invited_address", "sends_nothing", "seed")
_LEAVING_SECONDS = 10.0  # without traffic, after which the sites of a finished job need no coordinator


@dataclass(frozen=True)
class HostOptions(SiteOptions):
    """Options of `anabranch host`."""

    try_sites: int | None = plain_option("N")
    """Try the job with N sites on this machine, which share its cores. Other machines cannot join."""
    invite: int | None = plain_option("N")
    """Number of tokens to print, one for each further site. Default: 1, or what --start-sites needs."""
    start_sites: int | None = plain_option("N")
    """Number of sites for which the job waits at its start. Default: 1, so that training begins at once."""
    address: str | None = plain_option("HOST:PORT")
    """Address at which the other sites reach this machine, which goes into their tokens. The job remembers it.
    Default: this machine's own addresses, with port 29400 or the next free one."""
    listen: str | None = plain_option("[HOST:]PORT")
    """Where to listen, if a router or a tunnel forwards --address to another port. The job remembers it."""
    send: tuple[str, ...] | None = plain_option("PATH")
    """A file or folder to send to the other sites, beside those that the command names. It may be repeated."""
    send_nothing: bool = False
    """Send the other sites only the command, as for private data. The job remembers it."""
    env: tuple[str, ...] | None = plain_option("NAME")
    """An environment variable whose value the other sites get too. It may be repeated. The job remembers it."""
    token_file: str | None = plain_option("FILE")
    """This site's token for a coordinator that runs elsewhere, so that the job outlives this machine."""
    strategy: str | None = plain_option("NAME")
    """Strategy with any options, such as allreduce for exact steps on every link. Default: auto."""
    split_batches: bool | None = None
    """Let the sites divide each batch, so that the same steps end sooner. Otherwise each adds its own. Default: on."""
    check: bool | None = None
    """First run a new job's command for a few steps, and stop if the result would differ. Default: on."""
    resume: bool = False
    """Resume the unfinished job of this folder, although its command or its files have changed."""


def host_job(options: HostOptions, command: Sequence[str]) -> int:
    """Run `command` as the first site of a new or an unfinished job, and return the launcher's exit code."""
    _check_options(options)
    check_command(command, "anabranch host")
    _report_misplaced_options(command)
    if options.strategy not in (None, "auto", "allreduce"):  # The check takes seconds.
        check_strategy(str(options.strategy))
    folder, record = _choose_job(options, list(command))
    with ExitStack() as undo:
        lock = undo.enter_context(ExitStack())
        lock.enter_context(folder.get_site().locked())
        record = _add_seeds(_add_options(record, options))
        token = _reach_coordinator(record.token_file) if record.token_file else None
        is_due = record.state == "new" and record.split_batches and options.check is not False
        code, report = _check_new_job(options, record) if is_due else (0, None)
        if code:
            return code
        if report:
            record = replace(record, measurements=report.measurements)
        if not (record.token_file or options.try_sites):
            try:
                offer_job(
                    folder,
                    record,
                    report,
                    options.send or (),
                    may_change=options.resume,
                    may_check=options.check is not False,
                    allows_other_steps=options.allow_other_steps,
                )
            except CheckFailed as failure:
                return failure.code
        return _Host(options, folder, record, undo).run(lock, token)


def _check_new_job(options: HostOptions, record: JobRecord) -> tuple[int, CheckReport | None]:
    """Check the job of `record`. Return 0 if it may begin or else the launcher's exit code, and any report."""
    if record.listen and not record.token_file:  # The check can take minutes, and a taken port shows at once.
        check_port(record.listen)
    say("Checking that several machines would give this job's result. --no-check skips that.")
    try:
        report = run_check(
            record.command, times_steps=False, allows_other_steps=options.allow_other_steps, settings=record.settings
        )
    except CheckFailed as failure:
        if failure.may_be_own:
            say("The job has not begun. If the command fails only in the check, pass --no-check.")
        elif not failure.is_stopped:
            say("The job has not begun.")
        return failure.code, None
    say(" ".join(describe_result(report, find_step_kind(report.job))))
    if report.verdict == "different":
        say("The job has not begun. To train all the same, pass --no-check.")
    return int(report.verdict == "different"), report


def _reach_coordinator(token_file: str) -> Token:
    """Return the token in `token_file`, with the address at which its coordinator has accepted it."""
    token = read_addressed_token(token_file)
    token = token.with_address(str(choose_address(token)))
    check_coordinator(token)
    return token


def _add_seeds(record: JobRecord) -> JobRecord:
    """Return `record` with the seeds that a new job gets if it splits its batches, and that it then keeps."""
    own = os.environ.get("PYTHONHASHSEED")
    own = own if is_hash_seed(own) else None
    if record.state != "new":
        if record.hash_seed and own not in (None, record.hash_seed):
            say(f"The job keeps PYTHONHASHSEED={record.hash_seed}, with which it has begun, in place of {own}.")
        return record
    if not record.split_batches:
        return replace(record, seed=None, hash_seed=None)
    seed = secrets.randbits(32) if record.seed is None else record.seed
    return replace(record, seed=seed, hash_seed=own or str(seed))


def _check_options(options: HostOptions) -> None:
    for name, least in (("try_sites", 1), ("invite", 0), ("start_sites", 1)):
        if (value := getattr(options, name)) is not None and not least <= value <= _MAX_SITES:
            raise UsageError(f"--{name.replace('_', '-')} must be from {least} to {_MAX_SITES}, but is {value}.")
    conflicts = {
        "new": ("resume",),
        "token_file": ("address", "listen", "invite", "try_sites", "send", "env"),
        "try_sites": ("invite", "send", "env"),
        "send_nothing": ("send",),
    }
    for name, others in conflicts.items():
        for other in others:
            if getattr(options, name) and getattr(options, other):
                flags = [f"--{each.replace('_', '-')}" for each in (name, other)]
                raise UsageError(f"{flags[0]} cannot be combined with {flags[1]}. Remove one of them.")
    check_sent(options.send or ())
    check_variables(options.env or ())
    if options.try_sites and (options.start_sites or 0) > options.try_sites:
        raise UsageError(f"--start-sites waits for more than the {options.try_sites} sites of --try-sites. Lower it.")


def _report_misplaced_options(command: Sequence[str]) -> None:
    for flag in (word.partition("=")[0] for word in command):
        if flag in _DISTINCT_FLAGS:
            say(f"{flag} comes after the two dashes, so it goes to the command. If it is for `host`, move it forward.")


def _choose_job(options: HostOptions, command: list[str]) -> tuple[JobFolder, JobRecord]:
    """Return the folder's unfinished job, or else a new one."""
    newest = JobFolder.find_newest()
    record = newest.read() if newest and not options.new else None
    if not (newest and record) or record.state == "finished":
        if options.resume:
            raise UsageError("This folder has no unfinished job. Remove --resume, or change to the job's folder.")
        return JobFolder(newest.number + 1 if newest else 1), JobRecord(command)
    if record.state == "new":  # Nothing has been trained, and a friend may already have its token.
        earlier = {name: getattr(record, name) for name in _KEPT_BY_NEW_JOB}
        return newest, JobRecord(command, run_name=record.run_name if record.command == command else None, **earlier)
    if record.command != command and not options.resume:
        raise UsageError(
            f"This folder has an unfinished job with another command: {_describe_changes(record.command, command)}. "
            "Pass --resume to continue that job with this command, or --new to start another."
        )
    return newest, replace(record, command=command)


def _describe_changes(old: Sequence[str], new: Sequence[str]) -> str:
    phrases = []
    for kind, start, stop, new_start, new_stop in difflib.SequenceMatcher(None, old, new).get_opcodes():
        if kind == "replace" and start and old[start - 1].startswith("-"):  # A value means little without its flag.
            start -= 1
            new_start -= 1
        before = format_command(old[start:stop])
        after = format_command(new[new_start:new_stop])
        wordings = {
            "replace": f"`{before}` is now `{after}`",
            "delete": f"`{before}` is gone",
            "insert": f"`{after}` is new",
        }
        if kind in wordings:
            phrases.append(wordings[kind])
    return ", and ".join(phrases)


def _add_options(record: JobRecord, options: HostOptions) -> JobRecord:
    """Return `record` with the `options` that were passed. It keeps those of an earlier start for the others."""
    if options.address:
        address = check_address(options.address)
        if address != record.address:
            record = replace(record, address=address, listen=find_listening_address(address))
    if options.listen:
        host = LOOPBACK if options.try_sites else find_everywhere()
        record = replace(record, listen=f"{host}:{options.listen}" if options.listen.isdecimal() else options.listen)
    if options.try_sites and record.listen and not is_loopback(record.listen.rpartition(":")[0] or record.listen):
        if options.listen or options.address:
            raise UsageError(f"--try-sites serves only this machine. Use {LOOPBACK} as the address, or remove that.")
        record = replace(record, address=None, listen=None)
    if options.token_file:
        record = replace(record, token_file=str(Path(options.token_file).resolve()))
    elif options.address or options.listen or options.invite or options.try_sites:  # They ask for a coordinator here.
        record = replace(record, token_file=None)
    if options.send or options.send_nothing:
        record = replace(record, sends_nothing=options.send_nothing)
    record = replace(record, variables=sorted({*record.variables, *(options.env or ())}))
    splits = record.split_batches if options.split_batches is None else options.split_batches
    return replace(record, strategy=options.strategy or record.strategy, split_batches=splits)


class _Host:
    """One run of `host` for the job in `folder`, with that `record`. Closing `undo` ends all that it has started."""

    def __init__(self, options: HostOptions, folder: JobFolder, record: JobRecord, undo: ExitStack) -> None:
        self._options = options
        self._folder = folder
        self._record = record
        self._undo = undo
        self._signals = Signals()
        self._trials: dict[str, Command] = {}
        self._trial_code = 0  # of a further site on this machine that has failed before the job began
        self._local_address = ""
        self._coordinator = None if record.token_file else undo.enter_context(closing(HostCoordinator(folder)))

    def run(self, lock: ExitStack, token: Token | None) -> int:
        """Start the coordinator and the sites, and return the exit code once they have ended.

        Closing `lock` lets another `host` bring the first site back. `token` is that for a coordinator elsewhere.
        """
        if self._record.run_name is None:
            self._folder.forget_sites()
            self._record = replace(self._record, run_name=_choose_run_name(self._folder))
        if self._record.state == "begun":
            say(f"Resuming the unfinished job in {self._folder.path}. To start another, pass --new.")
        if self._coordinator:
            self._start_coordinator(self._coordinator)
        elif token:
            save_token(token, self._folder.get_site().token_file)
            self._save()
        with self._signals.forwarding():
            command = self._start_site(HOST)
            for name in _name_further_sites((self._options.try_sites or 1) - 1):
                self._trials[name] = self._start_site(name)
            while (code := command.poll()) is None:
                self._follow(command)
                self._collect_trials(command)
            self._follow(command)
            code = self._trial_code or command.find_exit_code(code)
            if code == 0 and not self._signals.received:
                self._save(state="finished")
            self._end_trials(command, has_failed=bool(code))
            lock.close()
            self._serve_others(command)
        if self._folder.read().state == "begun":
            say("The job has not finished here. The same command resumes it, with the same tokens.")
        return code

    def _save(self, **changes: Any) -> None:
        self._record = replace(self._record, **changes)
        self._folder.write(self._record)

    def _start_coordinator(self, coordinator: HostCoordinator) -> None:
        options = self._options
        has_fixed_port = self._record.listen is not None
        self._record = coordinator.start(self._record, is_private=bool(options.try_sites))
        assert self._record.invited_address is not None
        invited = self._record.invited_address
        self._local_address = (
            find_local_address(self._record) if self._record.listen else normalize_relay_address(invited)
        )
        self._save(**({"listen": None} if options.try_sites and not has_fixed_port else {}))
        for name in [HOST, *_name_further_sites((options.try_sites or 1) - 1)]:
            if not coordinator.issue_token(name, self._local_address, self._folder.get_site(name).token_file):
                raise UsageError(f"The token of the site {name} has been revoked. Start another job with --new.")
        if options.try_sites:
            self._describe_trial(options.try_sites)
            return
        count = max(1, (options.start_sites or 1) - 1) if options.invite is None else options.invite
        for name in _name_further_sites(count):
            if token := coordinator.issue_token(name, invited, self._folder.path / "invited" / f"{name}.token"):
                say(f"To add a machine as {name}, run this there. Keep the line as secret as a password.")
                print_line(f"  anabranch join {token.reveal()}")
            else:
                say(f"The token of {name} was revoked. `anabranch invite NAME` prints another.")
        if (missing := (options.start_sites or 1) - 1 - count) > 0:
            say(
                f"The job waits for {options.start_sites} sites, which needs {format_count(missing, 'more token')}. "
                "`anabranch invite NAME` prints one."
            )
        names, _, port = invited.removeprefix("https://").rpartition(":")
        hosts = names.split(",")
        if count and all(map(is_loopback, hosts)):
            say(f"Only this machine can reach {names}. For others, pass --address HOST:{port}, or forward that port.")
        elif count and not self._record.address:
            say(
                f"The token leads to port {port} of {format_name_list(hosts)}. From another network, sites need "
                "--address HOST:PORT, a VPN or a tunnel."
            )

    def _describe_trial(self, sites: int) -> None:
        if sites < 2:
            return
        say(
            f"Trying {sites} sites on this machine, with {format_count(_share_cores(sites), 'core')} each. Other "
            f"machines cannot join. The further sites write to logs such as {self._get_log('site2')}. A Trainer, "
            "Lightning and `anabranch train` get output folders that end in the site's name. All sites share any "
            "other file that the command writes."
        )

    def _get_log(self, name: str) -> Path:
        return self._folder.get_site(name).path / "output.log"

    def _start_site(self, name: str) -> Command:
        options = self._options
        is_first = name == HOST
        hosted = self._folder.get_site(name).describe(
            str(self._record.run_name),
            is_first=is_first,
            strategy=self._record.strategy if is_first else None,
            split_batches=self._record.split_batches,
            start_sites=(options.start_sites or options.try_sites) if is_first else None,
            output_name="" if is_first else name,
            allows_other_steps=options.allow_other_steps,
            measurements=self._record.measurements if is_first else None,
            seed=self._record.seed,
            hash_seed=self._record.hash_seed,
        )
        environment = dict[str, str]()
        if self._coordinator:
            environment = {OWN_COORDINATOR: self._local_address} | self._coordinator.environment
            environment[NEW_JOB] = self._local_address if self._record.state == "new" else ""
        if options.try_sites:
            environment |= _share_machine(options.try_sites)
        log = None if is_first else self._undo.enter_context(self._get_log(name).open("wb"))
        command = self._undo.enter_context(closing(Command(self._record.command, hosted, environment, log)))
        self._signals.add(command)
        return command

    def _follow(self, command: Command) -> tuple[dict[str, Any] | None, list[str]]:
        """Wait a moment, note whether the job has begun, and return what `HostCoordinator.follow` does."""
        time.sleep(TICK_SECONDS)
        status, lines = self._coordinator.follow() if self._coordinator else (None, [])
        if self._coordinator and status is None:
            self._coordinator.take_over(self._record)
        for name, words in self._coordinator.take_mismatches() if self._coordinator else ():
            say(describe_mismatch(name, words))
        has_begun = status["round"] > 0 if status else command.hosted.has_receipt("joined")
        if has_begun and self._record.state == "new":
            self._save(state="begun")
        return status, lines

    def _collect_trials(self, first: Command) -> None:
        """Report each further site of --try-sites that fails, and stop a `first` that would wait for it in vain."""
        for name, trial in list(self._trials.items()):
            if (code := trial.poll()) is None:
                continue
            del self._trials[name]
            if trial.is_stopping or not (code := trial.find_exit_code(code)):
                continue
            say(f"The site {name} has failed with the code {code}. Its log, {self._get_log(name)}, ends with:")
            show_last_lines(self._get_log(name))
            if self._record.state == "new" and not self._trial_code:
                self._trial_code = code
                first.send_signal(signal.SIGTERM)

    def _end_trials(self, first: Command, *, has_failed: bool) -> None:
        """Wait for the further sites of --try-sites. Stop those that have no job to finish."""
        for trial in self._trials.values():
            if not trial.is_stopping and (has_failed or not trial.hosted.has_receipt("joined")):
                trial.send_signal(signal.SIGTERM)
        while self._trials:
            self._follow(first)
            self._collect_trials(first)

    def _serve_others(self, command: Command) -> None:
        """Keep the coordinator until the other sites have finished, or until a signal arrives."""
        has_announced = False
        relayed = (0, time.monotonic())  # the bytes, and when they last changed
        while True:
            status, lines = self._follow(command)
            if status is None:
                return
            others = [site["name"] for site in status["sites"] if site["is_member"] and site["name"] != HOST]
            is_needed = bool(others) and status["state"] == "running" and not self._options.try_sites
            if self._signals.received:
                if is_needed:
                    say(f"Until this coordinator is back, {format_name_list(others)} can only wait.")
                return
            if status["relay"]["relayed_bytes"] != relayed[0]:
                relayed = (status["relay"]["relayed_bytes"], time.monotonic())
            is_leaving = status["state"] == "finished" and status["relay"]["connections"]
            if not (is_needed or (is_leaving and time.monotonic() - relayed[1] < _LEAVING_SECONDS)):
                return
            if is_needed and not has_announced:
                has_announced = True
                say(
                    f"This site has ended, but the coordinator stays for {format_name_list(others)}. Ctrl-C ends it. "
                    "The same command in another terminal brings this site back."
                )
            for line in lines if has_announced else ():
                print_line(line)


def _name_further_sites(count: int) -> list[str]:
    return [f"site{number}" for number in range(2, count + 2)]


def _choose_run_name(folder: JobFolder) -> str:
    """Return a name in `runs` that no earlier run has."""
    names = (f"job-{folder.number}" + (f".{attempt}" if attempt else "") for attempt in itertools.count())
    return next(name for name in names if not Path("runs", name).exists())


def _share_cores(sites: int) -> int:
    return max(1, count_usable_cores() // sites)


def _share_machine(sites: int) -> dict[str, str]:
    """Return the environment variables of one of that many `sites` on this machine."""
    threads = os.environ.get("OMP_NUM_THREADS", "")
    cores = min(_share_cores(sites), int(threads)) if threads.isdecimal() and int(threads) else _share_cores(sites)
    with socket.create_server((LOOPBACK, 0)) as probe:  # Each torchrun needs a port of its own.
        port = probe.getsockname()[1]
    return {"OMP_NUM_THREADS": str(cores), "MKL_NUM_THREADS": str(cores), "PET_MASTER_PORT": str(port)}
