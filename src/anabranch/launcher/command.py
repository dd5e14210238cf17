"""A user's command that runs as a site, and the signals and the end of all its processes."""

import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import IO, ClassVar

from anabranch.errors import UsageError
from anabranch.hosted.site import NOT_JOINED, HostedSite
from anabranch.launcher.lines import say
from anabranch.utils.formatting import shell_quote
from anabranch.utils.launch_info import HOSTED, is_hosted
from anabranch.utils.platforms import (
    FORWARDED_SIGNALS,
    IS_WINDOWS,
    SIGHUP,
    SIGKILL,
    bind_windows_tree,
    delete_tree,
    find_tree,
    interrupt_on_console_close,
    share_suspension,
    signal_process,
    signal_tree,
)

TICK_SECONDS = 0.1

PYTHON_NAME = re.compile(r"python[\d.]*|py")

_BOOT = Path(__file__).resolve().parent / "boot"
_SILENT_SECONDS = 60.0
_SAVING_SECONDS = 60.0  # for processes that outlive the command's own after a signal
_LEFT_SECONDS = 5.0
_LAST_SIGNAL = 3
_SHELL_OPERATORS = ("&&", "||")  # A lone | or ; may be a program's delimiter.
# It waits for the end of its input, which also comes if the launcher is killed.
_REAPER = """\
import sys
pid = sys.stdin.read()
from anabranch.launcher.command import kill_tree
kill_tree(int(pid), *sys.argv[1:])
"""


_PARSER = """\
import sys
from anabranch.errors import UsageError
from anabranch.strategies.registry.parser import parse_strategy
try:
    if ":" not in sys.argv[1].partition(" ")[0]:  # Only the command can import a user's class.
        parse_strategy(sys.argv[1]).reject_others()
except UsageError as error:
    print(error)
"""


def format_command(words: Sequence[str]) -> str:
    """Return `words` as a user would type them."""
    return " ".join(map(shell_quote, words))


def check_command(words: Sequence[str], usage: str) -> None:
    """Raise a `UsageError` unless `words` begin with a program. `usage` is what a user types before them."""
    if is_hosted():
        raise UsageError("This command already runs as a site, so it cannot launch another. Remove one launcher.")
    if not words:
        raise UsageError(f"The training command is missing. Write it after two dashes: {usage} -- python train.py")
    if operator := next((word for word in words if word in _SHELL_OPERATORS), None):
        raise UsageError(
            f"No shell runs the command, so its program would get {operator} as an argument. Put the line in a "
            f"script, and write: {usage} -- sh train.sh"
        )
    if shutil.which(words[0]):
        _check_script(words, usage)
        return
    if " " in words[0] and not os.path.isfile(words[0]):  # noqa: PTH113 - it never raises
        remedy = "Remove the quotes around the command."
    elif words[0].endswith(".py"):
        remedy = f"Write: {usage} -- python {format_command(words)}"
    elif words[0].endswith(".ipynb"):
        remedy = "Export the notebook as a script, with `jupyter nbconvert --to script`, and run that with python."
    elif os.path.isfile(words[0]):  # noqa: PTH113 - it never raises
        remedy = f"It is a file, so name its interpreter, as in: {usage} -- sh {format_command(words)}"
    elif words[0] == "train":
        remedy = f"Write: {usage} -- anabranch {format_command(words)}"
    elif "=" in words[0]:
        remedy = "Set environment variables before `anabranch`."
    elif words[0] in ("cd", "source", "export"):
        remedy = "That is a command of the shell, so run it before `anabranch`."
    else:
        remedy = "Check its name, and activate the environment in which it is installed."
    raise UsageError(f"There is no program {shell_quote(words[0])}. {remedy}")


def _check_script(words: Sequence[str], usage: str) -> None:
    """Raise a `UsageError` if `words` run Python without a script, or with one that is missing."""
    if not PYTHON_NAME.fullmatch(Path(words[0]).name.removesuffix(".exe")):
        return
    if len(words) == 1:
        raise UsageError(f"Python has no script to run. Name it, as in: {usage} -- python train.py")
    if words[1] == "-m" and "".join(words[2:3]).endswith(".py") and os.path.isfile(words[2]):  # noqa: PTH113 - it never raises
        raise UsageError(f"python -m takes the name of a module, but {shell_quote(words[2])} is a file. Remove -m.")
    if words[1].endswith(".py") and not words[1].startswith("-") and not os.path.exists(words[1]):  # noqa: PTH110 - it never raises
        other = f" Without a command, `{usage}` fetches the host's files." if "join" in usage else ""
        raise UsageError(f"There is no file {shell_quote(words[1])}. Check its name and the working folder.{other}")


def check_strategy(text: str) -> None:
    """Raise a `UsageError` for a wrong --strategy, before the command loads its model. Only a child imports torch."""
    result = subprocess.run([sys.executable, "-P", "-c", _PARSER, text], capture_output=True, text=True, check=False)
    if result.stdout:
        raise UsageError(result.stdout.strip())


def kill_tree(pid: int, hosted: str, receipts: str = "") -> None:
    """Kill the processes of the command that began as `pid` with that `hosted` text, and delete any `receipts`."""
    deadline = time.monotonic() + _LEFT_SECONDS
    while (pids := find_tree(pid, HOSTED, hosted)) and time.monotonic() < deadline:
        for each in pids:
            signal_process(each, SIGKILL)
        time.sleep(0.01)
    if receipts:
        delete_tree(Path(receipts), ignore_errors=True)


class Command:
    """The command `words`, which starts at once as the site of `hosted`. `close` leaves none of its processes.

    Args:
        words: The program and its arguments.
        hosted: The site, without its receipts.
        environment: The variables to add to the launcher's.
        log: The file for its output. Default: the launcher's own input and output.
        folder: Its working folder. Default: the launcher's.

    Attributes:
        hosted: The site.
        is_stopping: Whether the command has been sent a signal.
    """

    def __init__(
        self,
        words: Sequence[str],
        hosted: HostedSite,
        environment: Mapping[str, str],
        log: IO[bytes] | None = None,
        folder: Path | None = None,
    ) -> None:
        self.hosted = replace(hosted, receipts=tempfile.mkdtemp(prefix="anabranch-receipts-"), started=time.time())
        self._began = time.monotonic()
        self._has_warned = False
        self._deadline: float | None = None
        self.is_stopping = False
        self._undo = ExitStack()
        self._undo.callback(delete_tree, Path(self.hosted.receipts), ignore_errors=True)
        hosted.forget_last_final()
        paths = os.pathsep.join(filter(None, [str(_BOOT), os.environ.get("PYTHONPATH")]))
        if hosted.hash_seed:
            environment = {**environment, "PYTHONHASHSEED": hosted.hash_seed}
        if log:  # For a file, Python would take the locale's encoding, which lacks what a console can show.
            environment = {**environment, "PYTHONIOENCODING": "utf-8:backslashreplace"}
        try:
            self._process = subprocess.Popen(
                [shutil.which(words[0]) or words[0], *words[1:]],
                env={**os.environ, **environment, "PYTHONPATH": paths, HOSTED: self.hosted.text},
                cwd=folder,
                stdin=subprocess.DEVNULL if log else None,
                stdout=log,
                stderr=log,
                start_new_session=True,  # One signal then reaches all its processes, and each only once.
            )
        except OSError as error:
            self._undo.close()
            raise UsageError(
                f"Cannot start {shell_quote(words[0])}: {error.strerror}. Name its interpreter, such as python or sh."
            ) from None
        self._kill = bind_windows_tree(self.pid) if IS_WINDOWS else self._start_reaper()
        self._undo.callback(self._process.wait)
        self._undo.callback(self._kill)

    @property
    def pid(self) -> int:
        """The ID of the command's first process."""
        return self._process.pid

    @property
    def has_joined(self) -> bool:
        """Whether the command has been a site."""
        return self.hosted.has_receipt("joined")

    def has_finished_training(self) -> bool:
        """Return whether the last training of a command with the exit code 0 has finished, and say so if not."""
        if is_unfinished := self.hosted.has_receipt("unfinished"):
            say("The command has ended with the code 0, but its last training has failed or lacks its finish().")
        return not is_unfinished

    def _start_reaper(self) -> Callable[[], object]:
        arguments = (self.hosted.text, self.hosted.receipts)
        command = [sys.executable, "-P", "-c", _REAPER, *arguments]
        quiet = subprocess.DEVNULL
        reaper = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=quiet, stderr=quiet, start_new_session=True)
        assert reaper.stdin is not None
        reaper.stdin.write(str(self.pid).encode())
        reaper.stdin.flush()
        self._undo.enter_context(reaper)
        self._undo.callback(reaper.kill)
        return lambda: kill_tree(self.pid, self.hosted.text)

    def send_signal(self, number: int) -> None:
        """Pass the signal `number` on to all processes of the command."""
        self.is_stopping = True
        if number == SIGKILL or (IS_WINDOWS and number != signal.SIGINT):
            self._kill()
        else:
            signal_tree(self.pid, number)

    def stop(self) -> None:
        """Kill all processes of the command, but keep its receipts."""
        self._kill()
        self._process.wait()

    def poll(self) -> int | None:
        """Return the command's exit code as a shell would, or None while any of its processes runs."""
        code = self._process.poll()
        if code is None:
            self._warn_of_silence()
            return None
        left = [] if IS_WINDOWS else find_tree(self.pid, HOSTED, self.hosted.text)
        if self._deadline is None:
            self._deadline = time.monotonic() + (_SAVING_SECONDS if self.is_stopping else _LEFT_SECONDS)
            for pid in [] if self.is_stopping else left:
                signal_process(pid, signal.SIGTERM)
        if left and time.monotonic() < self._deadline:
            return None
        return code if code >= 0 else 128 - code

    def _warn_of_silence(self) -> None:
        if self._has_warned or time.monotonic() - self._began < _SILENT_SECONDS:
            return
        self._has_warned = True
        if not (self.hosted.has_receipt("python") or self.hosted.has_receipt("joined")):
            say(f"After a minute, this command is still no site. {self._explain_absence()}")

    def _explain_absence(self) -> str:
        if self.hosted.has_receipt("python"):
            return (
                "It has started no Trainer of transformers or Lightning, and has not called spread. If it resets "
                "PYTHONPATH for a child process, keep the old value in that."
            )
        return (
            "No Python process has loaded the launcher's hook. Do not use python -I or -E, keep PYTHONPATH, and run "
            "the launcher inside any container."
        )

    def repeat_reason(self) -> None:
        """Show again why Anabranch has ended an inner process. A program such as torchrun has printed more since."""
        if (reason := self.hosted.read_reason()) and reason[0] != self.pid:
            say(reason[1])
            if reason[2]:
                print(reason[2], file=sys.stderr, flush=True)

    def find_exit_code(self, code: int) -> int:
        """Return the launcher's exit code after the command's `code`, and say why if they differ."""
        if code:
            return code
        if self.hosted.has_receipt("refused"):
            return 2
        if self.has_joined or self.hosted.has_receipt("skipped"):
            return 0
        say(f"The command has ended without joining the job. {self._explain_absence()}")
        return NOT_JOINED

    def close(self) -> None:
        """Kill whatever is left of the command."""
        self._undo.close()


class Signals:
    """The signals that have reached the launcher, which it passes on to its commands.

    Attributes:
        received: Their numbers.
        last: The number of the last that any instance has received, or 0.
    """

    last: ClassVar[int] = 0

    def __init__(self) -> None:
        self.received = list[int]()
        self._commands = list[Command]()

    def add(self, command: Command) -> None:
        """Pass all signals on to `command`, also one that has arrived while it started."""
        self._commands.append(command)
        if self.received:
            command.send_signal(self.received[0])

    @contextmanager
    def forwarding(self) -> Iterator[None]:
        """Pass signals on inside the context. The third kills the commands."""
        with ExitStack() as undo:
            if threading.current_thread() is threading.main_thread():
                for number in FORWARDED_SIGNALS:
                    # What `nohup` ignores stays ignored. But a shell's background jobs ignore SIGINT unasked.
                    if number == signal.SIGINT or signal.getsignal(number) != signal.SIG_IGN:
                        undo.callback(signal.signal, number, signal.signal(number, self._forward))
                undo.callback(share_suspension(lambda: [each.pid for each in self._commands]))
                interrupt_on_console_close()
            yield

    def _forward(self, number: int, _frame: object) -> None:
        if number == SIGHUP:  # A closed terminal and its shell each send one, and a site saves on SIGTERM.
            if self.received:
                return
            number = signal.SIGTERM
        self.received.append(number)
        Signals.last = number
        for command in self._commands:
            command.send_signal(SIGKILL if len(self.received) >= _LAST_SIGNAL else number)
