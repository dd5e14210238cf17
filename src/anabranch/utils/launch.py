"""Starting the ranks: this process, a simulated world within it, or mpirun; or joining an MPI job that has begun."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from anabranch.errors import Interrupted, RunLost, UsageError
from anabranch.utils.files import choose_mpi_folder
from anabranch.utils.formatting import quoted
from anabranch.utils.launch_info import REPORT, on_terminal

# What ranks tell the process that has started them: where the run is, and how it has ended.
#
# Both are files in a folder of the run's own, of which `REPORT` names one. On another machine than the launcher's there
# is no such folder, and ranks speak for themselves.


_FOLDER = ".folder"  # of the file beside the report which names the run's folder


@dataclass(frozen=True)
class Report:
    """How a run has ended.

    Attributes:
        code: with which exit code.
        sentence: why; nothing of a run that has ended well.
        lost: who has died, if that has ended it.
    """

    code: int
    sentence: str = ""
    lost: str = ""

    @classmethod
    def read(cls, place: Path) -> "Report | None":
        """That in the file at `place`, if a rank has written it."""
        if not place.exists():
            return None
        first, _, sentence = place.read_text(encoding="utf-8").partition("\n")
        code, _, lost = first.partition(" ")
        return cls(int(code), sentence, lost) if code else None  # a full file system leaves the file empty

    def tell(self) -> None:
        """Tell the launcher if there is one (the first rank that comes is heard), else whoever reads the errors."""
        if (path := os.environ.get(REPORT)) is not None:
            try:
                with Path(path).open("x", encoding="utf-8") as file:
                    file.write(f"{self.code} {self.lost}".rstrip() + f"\n{self.sentence}")
                return
            except FileExistsError:
                return
            except OSError:
                pass
        if self.sentence:
            print(self.sentence, file=sys.stderr, flush=True)


def tell_folder(path: Path) -> None:
    """Tell the launcher, if there is one, where the run is, in case nobody is left to do so later."""
    report = os.environ.get(REPORT)
    if report is not None:
        with contextlib.suppress(OSError):
            Path(report).with_suffix(_FOLDER).write_text(str(path), encoding="utf-8")


def reported_folder(place: Path) -> str | None:
    """Where the run is whose report would be at `place`, if its ranks have come so far."""
    path = place.with_suffix(_FOLDER)
    return (path.read_text(encoding="utf-8") or None) if path.exists() else None


TERMINAL = "ANABRANCH_TERMINAL"
"""Environment variable, set by the launcher: width in columns of the terminal behind mpirun's pipe."""

REPORT_SECONDS = 0.5  # between two looks whether one has

ENDING_SECONDS = 15.0  # for mpirun to end after that

STOPPING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1)
NOTHING_KEPT = "stopped at once; nothing was written."
AT_ONCE = "stopped at once; --resume goes on from the last checkpoint."

MPIRUN = "mpirun"

FAULT_TOLERANT = OF_THE_WHEEL = BY_LINES = 5  # versions of Open MPI

UNBUFFERED = ("--stream-buffering", "0")

Naming = Callable[[int], str]
"""The subject of a sentence about a rank."""


def run_mpirun(
    ranks: int,
    arguments: Sequence[str],
    *,
    surviving: bool = False,
    at_once: str = AT_ONCE,
    naming: Naming = "rank {}".format,
) -> int:
    """Run `python -m anabranch ARGUMENTS` on `ranks` ranks of this machine (or allocation); return the exit code.

    With `surviving` MPI is told to go on after the death of a rank. A Ctrl-C reaches the ranks as SIGUSR1, for mpirun
    would kill them at once; a second one kills them; `at_once` is said where nothing was saved, and `naming` names a
    rank that mpirun has seen die.

    Raises:
        UsageError: no mpirun is found.
        Interrupted: stopped before the ranks could write a checkpoint.
        RunLost: a rank has died, and the run with it.
    """
    mpirun = find_mpirun()

    def command(private: str) -> list[str]:
        found = mpirun_command(mpirun, ranks, private, surviving=surviving)
        if surviving and "--with-ft" not in found:
            print(f"{mpirun} has no fault tolerance (Open MPI 5 has): a rank that dies ends the run", file=sys.stderr)
        return found

    return _run(command, ranks, arguments, at_once, naming=naming)


def run_local(ranks: int, arguments: Sequence[str], *, at_once: str = AT_ONCE) -> int:
    """As `run_mpirun`, but the ranks are plain processes of this machine, for torch.distributed (`ranks.py`).

    Raises:
        Interrupted: stopped before the ranks could write a checkpoint.
        RunLost: a rank has died, and the run with it.
    """
    command = [sys.executable, "-m", "anabranch.utils.ranks", str(ranks)]
    return _run(lambda _: command, ranks, arguments, at_once, "a rank")


def _run(
    launcher: Callable[[str], list[str]],
    ranks: int,
    arguments: Sequence[str],
    at_once: str,
    failing: str = MPIRUN,
    naming: Naming = "rank {}".format,
) -> int:
    """Run Anabranch by the launcher's command, which is given a folder of this run alone; return the exit code."""
    with tempfile.TemporaryDirectory(prefix="anabranch-", dir=_shared_memory(ranks)) as private:
        report = Path(private) / "report"
        environment = os.environ | {
            REPORT: str(report),
            "PYTHONFAULTHANDLER": "1",  # shows where a rank has crashed
            "PRTE_ALLOW_RUN_AS_ROOT": "1",
            "PRTE_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
        }
        if on_terminal(sys.stdout):
            environment[TERMINAL] = str(shutil.get_terminal_size().columns)
        command = [*launcher(private), sys.executable, "-m", "anabranch", *arguments]
        return _reported(report, supervise(command, environment, report, private=private), at_once, failing, naming)


def find_mpirun() -> str:
    """The mpirun of the MPI that mpi4py will load: this environment's own if it has one, else the machine's."""
    own = Path(sys.executable).parent / "mpirun"
    found = str(own) if own.exists() else shutil.which("mpirun") or shutil.which("mpiexec")
    if found is None:
        raise UsageError(
            "no mpirun found: load your cluster's MPI module, or install one with  pip install 'anabranch[mpi]'."
        )
    return found


def has_mpirun() -> bool:
    """Whether `find_mpirun` finds one."""
    try:
        return bool(find_mpirun())
    except UsageError:
        return False


def mpirun_command(mpirun: str, ranks: int, private: str, *, surviving: bool = False) -> list[str]:
    """The command that starts `ranks` ranks; `private` is a folder for the shared memory of this run alone.

    With `surviving` the death of one rank does not end the others, where this MPI has fault tolerance (--with-ft).
    """
    version = _open_mpi(mpirun)
    command = [mpirun, "-n", str(ranks)]
    if not version:
        return command
    command += ["--oversubscribe", "--bind-to", "none"]
    if os.geteuid() == 0:
        command.append("--allow-run-as-root")
    if surviving and version >= FAULT_TOLERANT:
        command += ["--with-ft", "ulfm"]
    if version >= BY_LINES and on_terminal(sys.stdout) and _said(mpirun, *UNBUFFERED).returncode == 0:
        command += UNBUFFERED  # it keeps what has no end of a line yet, as a bar that moves has none
    # Open MPI's handler of crashes needs malloc, and so waits for ever where malloc itself has crashed.
    settings = {"mpi_yield_when_idle": "1", "opal_signal": ""}
    if Path(mpirun).parent == Path(sys.executable).parent and version >= OF_THE_WHEEL:
        # The wheel knows no fast network, and naming its components cuts the start from 1.3 to 0.3 seconds. A site's
        # own MPI chooses for itself, and so does an Open MPI 4 (of conda, or Debian's), which ends at the name `sm`.
        settings |= {"pml": "ob1", "btl": "self,sm,tcp", "osc": "^ucx"}
        settings |= {"btl_sm_backing_directory": private, "osc_sm_backing_directory": private}
    for name, value in settings.items():
        command += ["--mca", name, value]
    return command


def _open_mpi(mpirun: str) -> int:
    """The first number of an Open MPI's version; 0 for another MPI's mpirun."""
    found = re.search(r"\(Open MPI\) (\d+)", _said(mpirun).stdout)
    return int(found[1]) if found else 0


def _said(mpirun: str, *options: str) -> subprocess.CompletedProcess[str]:
    """What mpirun says of its version; it fails where it does not know one of the options."""
    return subprocess.run(
        [mpirun, *options, "--version"],
        capture_output=True,
        text=True,
        check=False,
        env=os.environ | {"PRTE_ALLOW_RUN_AS_ROOT": "1", "PRTE_ALLOW_RUN_AS_ROOT_CONFIRM": "1"},
    )


@dataclass(frozen=True)
class Ending:
    """How mpirun ended: its exit code, its framed remarks, and how many signals to stop this process has had."""

    code: int
    remarks: str
    signals: int


def supervise(
    command: Sequence[str],
    environment: Mapping[str, str],
    report: Path,
    patience: float = ENDING_SECONDS,
    private: str = "",
) -> Ending:
    """Run mpirun by `command`, pass on signals and what it says, and wait until it has ended.

    Once a rank has written `report`, nothing is left to do: an mpirun that then takes more than `patience` seconds
    hangs (Open MPI 5 with fault tolerance sometimes does, after an abort or a death) and is stopped, with its ranks.
    So it is if this process is killed; the folder `private` is deleted then.
    """
    process: subprocess.Popen[bytes] | None = None
    signals = 0

    def pass_on(_number: int, _frame: object) -> None:
        nonlocal signals
        signals += 1
        if process is not None:
            process.send_signal(signal.SIGUSR1 if signals == 1 else signal.SIGTERM)

    # A terminal that closes must not leave the ranks behind; nohup, which ignores that, must keep them.
    caught = [number for number in STOPPING if signal.getsignal(number) is not signal.SIG_IGN]
    before = {number: signal.signal(number, pass_on) for number in caught}
    remarks: list[str] = []
    try:
        # A session of its own: the terminal's Ctrl-C must reach this process alone, which passes it on.
        process = subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, start_new_session=True)
        if signals:  # before there was an mpirun to hear them, or anything to save
            process.terminate()
        reader = threading.Thread(target=_pass_stderr, args=(process.stderr, remarks), daemon=True)
        reader.start()
        with _guarded(process, private):
            tolerant = int(command[command.index("-n") + 1]) if "--with-ft" in command else 0
            code = _wait(process, report, patience, tolerant)
        reader.join(patience)  # ranks that outlive their mpirun would hold its pipe open
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
        if process is not None and process.stderr is not None:
            process.stderr.close()
    return Ending(code, "".join(remarks), signals)


@contextmanager
def _guarded(launcher: subprocess.Popen[bytes], private: str) -> Iterator[None]:
    """Have a shell end `launcher` and clean up if this process is killed, which closes the pipe that it reads."""
    script = 'read _ || { kill -TERM "$1"; sleep 5; kill -KILL "-$1"; rm -rf -- "$2"; }'
    command, nowhere = ["/bin/sh", "-c", script, "sh", str(launcher.pid), private], subprocess.DEVNULL
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=nowhere, stderr=nowhere, start_new_session=True) as sh:
        yield
        sh.communicate(b"\n")


def _wait(process: subprocess.Popen[bytes], report: Path, patience: float, tolerant: int = 0) -> int:
    """The exit code. So many fault `tolerant` ranks would wait for ever for one that dies while MPI starts."""
    seen = set[str]()
    while not report.exists():
        if tolerant and reported_folder(report) is None:
            seen |= (living := _ranks_of(process.pid))
            if len(living) < len(seen) == tolerant and not report.exists():
                process.terminate()
                with suppress(subprocess.TimeoutExpired):
                    process.wait(patience)
                process.kill()
                return process.wait() or 1
        try:
            return process.wait(REPORT_SECONDS)
        except subprocess.TimeoutExpired:
            pass
    for number in (signal.SIGTERM, signal.SIGKILL):
        try:
            return process.wait(patience)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, number)
    return process.wait()


def _ranks_of(mpirun: int) -> set[str]:
    """Its processes on this machine."""
    found = set()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            parent = (process / "stat").read_bytes().rpartition(b")")[2].split()[1:2]
            if parent == [b"%d" % mpirun] and b"\0-m\0anabranch\0" in (process / "cmdline").read_bytes():
                found.add(process.name)
    return found


def _pass_stderr(stream: IO[bytes] | None, remarks: list[str]) -> None:
    """Pass on what the ranks say; keep mpirun's framed remarks about a rank that failed: that rank has said why."""
    framed = False
    for line in stream or ():
        text = line.decode(errors="replace").replace("\0", "")  # mpirun ends its remarks with one
        framed ^= (frame := text.startswith("-" * 20))
        if framed or frame:
            remarks.append(text)
        elif text:
            sys.stderr.write(text)
            sys.stderr.flush()


def _reported(place: Path, ending: Ending, at_once: str, failing: str, naming: Naming) -> int:
    """The exit code, after the sentence of the rank that failed, if one did."""
    report, folder = Report.read(place), reported_folder(place)
    if report and report.lost and not ending.signals:  # a run that was asked to stop must not be started again
        raise RunLost(report.lost, report.sentence.removeprefix("anabranch: "), folder)
    if report:
        if report.sentence:
            print(report.sentence, file=sys.stderr)
        return report.code
    if ending.code and ending.signals:
        raise Interrupted(signal.SIGINT, at_once)
    if ending.code:
        sys.stderr.write(ending.remarks)
        more = f"  anabranch train --resume {quoted(Path(folder))}" if folder else " --resume."
        look = "see mpirun's remarks above, then " if failing == MPIRUN else ""
        dead = re.search(r"process rank (\d+) .*exited\s+on\s+signal", ending.remarks, re.DOTALL)
        who = naming(int(dead[1])) if dead else "a rank"
        cause = (
            f"{who} is lost, and could not say why"
            if dead
            else f"{failing} ended with exit code {ending.code}, and no rank could say why"
        )
        sentence = f"{cause} (one that was killed, by somebody or for want of memory, cannot): {look}go on with{more}"
        raise RunLost(who, sentence, folder)
    return 0


def _shared_memory(ranks: int) -> str:
    return str(choose_mpi_folder(ranks))
