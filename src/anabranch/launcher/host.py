"""`host`: run a coordinator, and a command as the first site of its job."""

import itertools
import os
import secrets
import signal
import socket
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from anabranch.errors import StorageError, UsageError
from anabranch.hosted.check_report import Accesses, CheckReport
from anabranch.hosted.site import DataRule
from anabranch.launcher.check import CheckFailed, run_check
from anabranch.launcher.command import TICK_SECONDS, Command, Signals, check_command, check_strategy
from anabranch.launcher.coordinator import (
    LOOPBACK,
    HostCoordinator,
    check_port,
    describe_reach,
    find_local_address,
)
from anabranch.launcher.folder import LASTING_KEYS, JobFolder, JobRecord, SiteFolder, check_nesting, save_token
from anabranch.launcher.host_options import HostOptions, add_options, check_options, report_misplaced_options
from anabranch.launcher.jobs import change_to_auto, choose_job, find_meant_job
from anabranch.launcher.join import check_coordinator, read_addressed_token
from anabranch.launcher.lasting import adopt_place, count_lasting_sites, share_tunnel
from anabranch.launcher.lines import say, show_last_lines
from anabranch.launcher.offering import change_offer, check_length, check_secrets, offer_job
from anabranch.launcher.resuming import add_progress, ask_to_resume, await_other_sites, describe_resumption
from anabranch.launcher.snapshot import hash_unsent, list_changes, write_snapshot
from anabranch.launcher.succession import ask_to_publish, check_no_stranded_site, take_over
from anabranch.launcher.verdict import find_result, find_step_kind, may_begin, summarize_result
from anabranch.sites import (
    Reports,
    SharedFiles,
    Token,
    choose_address,
    is_hash_seed,
    normalize_relay_address,
)
from anabranch.utils.cores import count_usable_cores
from anabranch.utils.formatting import escape_unprintable, format_count, format_name_list
from anabranch.utils.launch_info import CENTRAL_SITE, HOST, NEW_JOB, OWN_COORDINATOR
from anabranch.utils.output import print_line
from anabranch.utils.platforms import delete_tree

_RECORD_SECONDS = 1.0
_VISIT_SECONDS = 6.0  # after which a launcher that has not called again is gone
_SHARED_FILES = (
    "The sites of --try-sites share the files in this folder, unlike separate machines. If they have collided in a "
    "file that the script writes by itself, save that only where replica.rank is 0."
)
_LEAVING_SECONDS = 10.0  # without traffic, after which the sites of a finished job need no coordinator


def host_job(options: HostOptions, command: Sequence[str]) -> int:
    """Run `command` as the first site of a new or an unfinished job, and return the launcher's exit code."""
    check_options(options)
    changes_offer = options.send or options.withdraw
    is_change = not (command or options.take_over) and (changes_offer or options.strategy)
    if is_change and (job := find_meant_job(options.job)):
        if options.strategy not in (None, "auto"):
            raise UsageError("A job can change only to --strategy auto. For another, pass --new and a command.")
        if changes_offer:
            change_offer(job, options.send or (), options.withdraw or ())
        if options.strategy:
            change_to_auto(job)
        return 0
    if options.strategy not in (None, "auto", "allreduce"):  # The check takes seconds.
        check_strategy(str(options.strategy))
    folder, stored = _find_job(options, list(command))
    record = replace(stored, command=list(command) or stored.command)
    with ExitStack() as undo:
        lock = undo.enter_context(ExitStack())
        lock.enter_context(folder.get_site().locked())
        if record.site_folder:
            lock.enter_context(SiteFolder(Path(record.site_folder)).locked())
        record = _add_seeds(add_options(record, options))
        if not (record.token_file or options.try_sites):
            record = adopt_place(record, may_tunnel=options.internet is not False)
        token = _reach_coordinator(record.token_file) if record.token_file else None
        is_offered = not (record.token_file or options.try_sites)
        if is_offered and not record.sends_nothing:
            check_length(record.command)
        if is_offered and not (options.take_over and not command):
            check_secrets(record.command)
        is_edited = record.state == "begun" and (
            _admit_resume(options, folder, record) or record.command != stored.command
        )
        is_due = (record.state == "new" or is_edited) and record.split_batches and options.check is not False
        code, report = _check_job(options, record) if is_due else (0, None)
        if code:
            return code
        if report:
            record = replace(record, measurements=report.measurements)
        if is_offered:
            offer_job(folder, record, report, options.send or (), options.withdraw or (), is_edited=is_edited)
        record = _add_unsent_files(record, folder.read_shared() if is_offered else None, report, is_edited=is_edited)
        if record.site_folder and options.publish is None:
            options = replace(options, publish=ask_to_publish())
        return _Host(options, folder, record, undo).run(lock, token)


def _admit_resume(options: HostOptions, folder: JobFolder, record: JobRecord) -> bool:
    """Return whether the unfinished job's files or variables have changed. Raise unless it may be resumed so."""
    site = folder.get_own_site(record)
    check_nesting(folder.path)
    check_nesting(site.path)
    changes = list_changes(record, folder.read_shared(), options.withdraw or ())
    names = escape_unprintable(format_name_list(changes)) if changes else ""
    if changes and not options.resume:
        raise UsageError(
            f"This folder has an unfinished job, but this has changed since it began: {names}. Pass --resume to "
            "continue that job with the changes, to which the other sites must then agree, or --new to start another."
        )
    if changes:
        say(f"The job continues with the changes in {names}.")
    if not (options.resume or options.take_over):
        ask_to_resume(record, site)
    return bool(changes)


def _add_unsent_files(
    record: JobRecord, shared: SharedFiles | None, report: CheckReport | None, *, is_edited: bool
) -> JobRecord:
    """Return `record` with the present hashes of the files that its command uses, and that are not `shared`."""
    seen = (report and report.accesses) or Accesses(imported=list(record.files))
    others = [*(each.name for each in shared.offer.files), *shared.withdrawn] if shared else []
    files = hash_unsent(record.command, seen, [*others, *(report.outputs if report else ())])
    if record.state == "begun" and record.files and not is_edited:  # What it has made since is no input.
        files = {name: digest for name, digest in files.items() if name in record.files}
    return replace(record, files=files, is_edited=record.is_edited or is_edited)


def _find_job(options: HostOptions, command: list[str]) -> tuple[JobFolder, JobRecord]:
    if options.take_over:
        folder, record = take_over(options.take_over)
        command = command or record.command
    elif not (options.new or any(job.read().state == "begun" for job in JobFolder.list_all()[-1:])):
        check_no_stranded_site()
    check_command(command, "anabranch host")
    report_misplaced_options(command)
    if options.take_over:
        return folder, record
    return choose_job(command, options.job, is_new=options.new, may_change=options.resume)


def _check_job(options: HostOptions, record: JobRecord) -> tuple[int, CheckReport | None]:
    """Check the job of `record`. Return 0 if it may begin or else the launcher's exit code, and any report."""
    outcome = "The job has not begun." if record.state == "new" else "The job has not been resumed."
    if record.state == "new" and record.listen and not record.token_file:  # The check can take minutes.
        check_port(record.listen)
    say("Checking that several machines would give this job's result. --no-check skips that.")
    settings = record.settings | {"watched": str(Path.cwd().resolve())}
    try:
        report = run_check(
            record.command, times_steps=False, allows_other_steps=options.allow_other_steps, settings=settings
        )
    except CheckFailed as failure:
        if failure.may_be_own:
            say(f"{outcome} If the command fails only in the check, pass --no-check.")
        elif not failure.is_stopped:
            say(outcome)
        return failure.code, None
    say(summarize_result(report, find_step_kind(report.job)))
    if may_begin(report):
        return 0, report
    is_final = find_result(report, "exact") == "refused"
    say(outcome if is_final else f"{outcome} To train all the same, pass --no-check.")
    return 1, report


def _reach_coordinator(token_file: str) -> Token:
    """Return the token in `token_file`, with the address at which its coordinator has accepted it."""
    token = read_addressed_token(token_file)
    token = token.with_address(str(choose_address(token)))
    check_coordinator(token)
    return token


def _add_seeds(record: JobRecord) -> JobRecord:
    """Return `record` with the seeds that a new job gets if it splits its batches, and that it then keeps."""
    user_seed = os.environ.get("PYTHONHASHSEED")
    user_seed = user_seed if is_hash_seed(user_seed) else None
    if record.state != "new":
        if record.hash_seed and user_seed not in (None, record.hash_seed):
            say(f"The job keeps PYTHONHASHSEED={record.hash_seed}, with which it has begun, in place of {user_seed}.")
        return record
    if not record.split_batches:
        return replace(record, seed=None, hash_seed=None)
    seed = secrets.randbits(32) if record.seed is None else record.seed
    return replace(record, seed=seed, hash_seed=user_seed or str(seed))


class _Host:
    """One run of `host` for the job in `folder`, with that `record`. Closing `undo` ends all that it has started."""

    def __init__(self, options: HostOptions, folder: JobFolder, record: JobRecord, undo: ExitStack) -> None:
        self._options = options
        self._folder = folder
        self._record = record
        self._undo = undo
        self._signals = Signals()
        self._command: Command | None = None  # while it runs, and this process keeps the job's record
        self._trials: dict[str, Command] = {}
        self._trial_code = 0  # of another site on this machine that has failed before the job began
        self._local_address = ""
        self._written_at = 0.0
        self._own = folder.get_own_site(record)
        self._coordinator = (
            None if record.token_file else undo.enter_context(closing(HostCoordinator(folder, self._own)))
        )

    def run(self, lock: ExitStack, token: Token | None) -> int:
        """Start the coordinator and the sites, and return the exit code once they have ended.

        Closing `lock` lets another `host` bring the first site back. `token` is that for a coordinator elsewhere.
        """
        if self._record.run_name is None:
            self._begin_sites()
            self._record = replace(self._record, run_name=_choose_run_name(self._folder))
        if self._options.strategy == "auto" and self._own.describe("").read_consent():
            self._own.describe("").write_consent("auto")
        saved = self._own.read_saved_step()
        if self._record.state == "begun":
            progress = describe_resumption(self._record, saved)
            say(f"Resuming the unfinished job in {self._folder.path}.{progress} To start another, pass --new.")
        if self._coordinator:
            self._start_coordinator(self._coordinator)
        elif token:
            save_token(token, self._folder.get_site().token_file)
            self._save()
        with self._signals.forwarding():
            needs_others = not (self._options.try_sites or self._has_result)
            if self._coordinator and saved is not None and needs_others:
                await_other_sites(self._record, saved, self._coordinator.reports.visits, self._follow_unless_stopped)
            code = 128 + self._signals.received[0] if self._signals.received else self._run_sites()
            lock.close()
            self._serve_others()
        if self._folder.read().state == "begun" and self._has_result:
            say("The other sites have finished the training. The same command takes that result, and goes on.")
        elif self._folder.read().state == "begun":
            saved = self._own.read_saved_step()
            start = f" from step {saved:,}" if saved else ""
            remark = " This site has saved nothing, so that needs the state of another." if saved == 0 else ""
            advice = f"The same command{self._resume_flag} resumes it{start}, with the same tokens."
            say(f"The job has not finished here. {advice}{remark}")
        return code

    @property
    def _has_result(self) -> bool:
        """Whether a friend has brought the result of the training that this site has left."""
        return self._own.describe("").has_last_final(of_friend=True)

    @property
    def _resume_flag(self) -> str:
        return " with --resume" if self._own.has_loop_copy() and not self._options.take_over else ""

    def _begin_sites(self) -> None:
        """Let none of the job's sites on this machine resume what another job has saved."""
        names = [HOST, *self._name_other_sites((self._options.try_sites or 1) - 1)]
        for site in {*self._folder.list_sites(), *map(self._folder.get_site, names)}:
            site.forget_job(is_new=self._options.new)

    def _run_sites(self) -> int:
        """Run the command at the sites of this machine, and return the launcher's exit code."""
        command = self._start_site(HOST)
        self._command = command
        for name in self._name_other_sites((self._options.try_sites or 1) - 1):
            self._trials[name] = self._start_site(name)
        while (code := command.poll()) is None:
            self._follow()
            self._collect_trials(command)
        self._follow()
        command.repeat_reason()
        if code and self._trials and not command.is_stopping and command.has_joined:
            say(_SHARED_FILES)
        code = self._trial_code or command.find_exit_code(code)
        is_finished = code == 0 and not self._signals.received and command.has_finished_training()
        self._save(**({"state": "finished"} if is_finished else {}))
        self._command = None
        self._end_trials(command, has_failed=not is_finished)
        if is_finished:
            if self._coordinator:
                self._coordinator.reports.is_finished = True
            for site in (self._own, *self._folder.list_sites()):
                site.delete_copies()
            delete_tree(self._folder.kept, ignore_errors=True)
            if self._record.site_folder:
                self._own.forget_job()
                say(f"The job has finished. Its results are in {Path.cwd()}.")
        return code

    def _name_other_sites(self, count: int) -> list[str]:
        hosts = self._own.read_lineage().hosts if self._record.site_folder else ()  # Nobody waits for a former one.
        taken = {self._record.site_name, *hosts, *(each.name for each in LASTING_KEYS.list_invitations())}
        names = (f"site{number}" for number in itertools.count(2))
        return list(itertools.islice((name for name in names if name not in taken), count))

    def _save(self, **changes: Any) -> None:
        self._record = replace(self._record, **changes)
        self._folder.write(self._record)
        self._written_at = time.monotonic()

    def _start_coordinator(self, coordinator: HostCoordinator) -> None:
        options = self._options
        has_fixed_port = self._record.listen is not None
        share_tunnel(self._folder, self._record)
        self._record = coordinator.start(self._record, is_private=bool(options.try_sites))
        assert self._record.invited_address is not None
        invited = self._record.invited_address
        self._local_address = (
            find_local_address(self._record) if self._record.listen else normalize_relay_address(invited)
        )
        self._save(**({"listen": None} if options.try_sites and not has_fixed_port else {}))
        for name in [HOST, *self._name_other_sites((options.try_sites or 1) - 1)]:
            holder = self._record.site_name if name == HOST else name
            if not coordinator.issue_token(holder, self._local_address, self._folder.get_site(name).token_file):
                raise UsageError(f"The token of the site {name} has been revoked. Start another job with --new.")
        if options.try_sites:
            self._describe_trial(options.try_sites)
            return
        lasting = count_lasting_sites(self._record)
        needed = (options.start_sites or 1) - 1 - lasting
        count = max(0 if lasting else 1, needed) if options.invite is None else options.invite
        for name in self._name_other_sites(count):
            path = self._folder.path / "invited" / f"{name}.token"
            if token := coordinator.issue_token(name, invited, path, self._record.relay):
                say(f"To add a machine as {name}, run this there. Keep the line as secret as a password.")
                print_line(f"  anabranch join {token.reveal()}")
            else:
                say(f"The token of {name} was revoked. `anabranch invite NAME` prints another.")
        if (missing := needed - count) > 0:
            say(
                f"The job waits for {options.start_sites} sites, which needs {format_count(missing, 'more token')}. "
                "`anabranch invite NAME` prints one."
            )
        if count:
            say(describe_reach(self._record))
        token_file = self._folder.get_site().token_file
        if self._record.site_folder:  # The user's terminal is still in the folder of `join`.
            token_file = token_file.resolve()
        say(
            f"`anabranch status` shows the job, and so does a browser at {self._local_address}. Accept its "
            f"certificate, and give the text of {token_file} as the password."
        )

    def _describe_trial(self, sites: int) -> None:
        if sites < 2:
            return
        say(
            f"Trying {sites} sites on this machine, with {format_count(_share_cores(sites), 'core')} each. Other "
            f"machines cannot join. The other sites write to logs such as {self._get_log('site2')}. A Trainer, "
            "Lightning and `anabranch train` get output folders that end in the site's name. All sites share any "
            "other file that the command writes."
        )

    def _get_log(self, name: str) -> Path:
        return self._folder.get_site(name).path / "output.log"

    def _start_site(self, name: str) -> Command:
        options = self._options
        is_first = name == HOST
        site = self._own if is_first else self._folder.get_site(name)
        shared = None if options.try_sites or self._record.token_file else self._folder.read_shared()
        hosted = site.describe(
            str(self._record.run_name),
            is_first=is_first,
            has_host=self._coordinator is not None,
            publishes=is_first and options.publish is not False,
            strategy=self._record.strategy if is_first else None,
            split_batches=self._record.split_batches,
            start_sites=(options.start_sites or options.try_sites) if is_first else None,
            output_name="" if is_first else name,
            allows_other_steps=options.allow_other_steps,
            measurements=self._record.measurements if is_first else None,
            seed=self._record.seed,
            hash_seed=self._record.hash_seed,
            data=self._choose_data_rule(site),
            snapshot=write_snapshot(site, Path(), shared and shared.offer, shared),
            attempt=site.choose_attempt(),
            salt=self._record.salt,
        )
        hosted = replace(hosted, token_file=str(self._folder.get_site(name).token_file.resolve()))
        environment = dict[str, str]()
        if self._coordinator:
            environment = {OWN_COORDINATOR: self._local_address} | self._coordinator.environment
            environment[CENTRAL_SITE] = "" if options.try_sites else "1"  # Sites on one machine share the work.
            environment[NEW_JOB] = self._local_address if self._record.state == "new" else ""
        if options.try_sites:
            environment |= _share_machine(options.try_sites)
        log = None if is_first else self._undo.enter_context(self._get_log(name).open("wb"))
        command = self._undo.enter_context(closing(Command(self._record.command, hosted, environment, log)))
        self._signals.add(command)
        return command

    def _choose_data_rule(self, site: SiteFolder) -> DataRule:
        if self._record.is_edited or site.read_data_rule() == "matched":  # The host's files then define the data.
            return "matched"
        return "own" if self._record.has_own_data else "same"

    def _follow_unless_stopped(self) -> dict[str, Any] | None:
        status, _ = self._follow()
        return None if self._signals.received else status

    def _follow(self) -> tuple[dict[str, Any] | None, list[str]]:
        """Wait a moment, note how far the job has come, and return what `HostCoordinator.follow` does."""
        time.sleep(TICK_SECONDS)
        status, lines = self._coordinator.follow() if self._coordinator else (None, [])
        if self._coordinator and status is None:
            self._coordinator.take_over(self._record)
        if self._coordinator:
            self._coordinator.show_reports()
        if self._command:
            self._note_progress(self._command, status)
        return status, lines

    def _note_progress(self, command: Command, status: dict[str, Any] | None) -> None:
        earlier = self._record
        if status:
            self._record = add_progress(earlier, status, self._list_saved_steps())
        if earlier.state == "new" and (self._own.read_saved_step() or (not status and command.has_joined)):
            self._record = replace(self._record, state="begun")
        is_due = self._record != earlier and time.monotonic() - self._written_at > _RECORD_SECONDS
        if is_due or (self._record.state, self._record.sites) != (earlier.state, earlier.sites):
            with suppress(StorageError):  # A full disk is no reason to end a job.
                self._save()

    def _list_saved_steps(self) -> dict[str, int]:
        visits = self._coordinator.reports.visits.copy() if self._coordinator else {}
        return {name: x.saved for name, x in visits.items()} | {
            self._record.site_name: self._own.read_saved_step() or 0
        }

    def _collect_trials(self, first: Command) -> None:
        """Report each added site of --try-sites that fails, and stop a `first` that would wait for it in vain."""
        for name, trial in list(self._trials.items()):
            if (code := trial.poll()) is None:
                continue
            del self._trials[name]
            if trial.is_stopping or not (code := trial.find_exit_code(code)):
                continue
            say(f"The site {name} has failed with the code {code}. Its log, {self._get_log(name)}, ends with:")
            show_last_lines(self._get_log(name))
            if trial.has_joined:
                say(_SHARED_FILES)
            if self._record.state == "new" and not self._trial_code:
                self._trial_code = code
                first.send_signal(signal.SIGTERM)

    def _end_trials(self, first: Command, *, has_failed: bool) -> None:
        """Wait for the other sites of --try-sites. Stop those that have no job to finish."""
        for trial in self._trials.values():
            if not trial.is_stopping and (has_failed or not trial.has_joined):
                trial.send_signal(signal.SIGTERM)
        while self._trials:
            self._follow()
            self._collect_trials(first)

    def _note_later_progress(self, status: dict[str, Any]) -> None:
        """Keep the record up to date while only the other sites train, unless another `host` has taken it over."""
        is_due = status["state"] == "finished" and self._record.saved
        if self._record.state == "begun" and (is_due or time.monotonic() - self._written_at > _RECORD_SECONDS):
            with suppress(UsageError, StorageError), self._folder.get_site().locked_briefly() as is_free:
                if is_free:
                    self._record = add_progress(self._folder.read(), status, self._list_saved_steps())
                    self._save()

    def _has_pending_site(self, status: dict[str, Any]) -> bool:
        """Return whether a site has yet to learn that the job has finished, or to bring the host its result."""
        reports = self._coordinator.reports if self._coordinator else Reports()
        visits = {name: x for name, x in reports.visits.copy().items() if time.monotonic() - x.time < _VISIT_SECONDS}
        if reports.is_finished:
            return any(not (x.knows_end or name in self._record.sites) for name, x in visits.items())
        return status["state"] == "finished" and not self._has_result and any(x.is_training for x in visits.values())

    def _serve_others(self) -> None:
        """Keep the coordinator until the other sites have finished, or until a signal arrives."""
        own_name = self._record.site_name
        has_announced = False
        relayed = (0, time.monotonic())  # the bytes, and when they last changed
        while True:
            status, lines = self._follow()
            if status is None:
                return
            self._note_later_progress(status)
            others = [site["name"] for site in status["sites"] if site["is_member"] and site["name"] != own_name]
            is_needed = bool(others) and status["state"] == "running" and not self._options.try_sites
            if (
                not status["round"] and LASTING_KEYS.list_invitations()
            ):  # They would wait for this site, and a queue too.
                is_needed = False
            if self._signals.received:
                if is_needed:
                    say(f"Until this coordinator is back, {format_name_list(others)} can only wait.")
                return
            if status["relay"]["relayed_bytes"] != relayed[0]:
                relayed = (status["relay"]["relayed_bytes"], time.monotonic())
            is_leaving = status["state"] == "finished" and status["relay"]["connections"]
            is_leaving = is_leaving and time.monotonic() - relayed[1] < _LEAVING_SECONDS
            if not (is_needed or is_leaving or self._has_pending_site(status)):
                return
            if is_needed and not has_announced:
                has_announced = True
                say(
                    f"This site has ended, but the coordinator stays for {format_name_list(others)}. Ctrl-C ends it. "
                    f"The same command{self._resume_flag} in another terminal brings this site back."
                )
            for line in lines if has_announced else ():
                print_line(line)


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
