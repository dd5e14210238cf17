"""Everything that differs between Linux, macOS and Windows: cores, memory, files, locks, processes and command lines.

Other modules use only calls that all three systems have, which `tests/test_architecture.py` checks. The command line
imports this module at start-up, so slow imports are made where they are needed.
"""

import errno
import hashlib
import os
import platform
import re
import shlex
import shutil
import signal
import socket
import stat
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

if TYPE_CHECKING:
    from multiprocessing.context import ForkServerContext, SpawnContext


IS_LINUX, IS_WINDOWS = sys.platform == "linux", sys.platform == "win32"

# Only Linux has these, so their readers must allow for a missing file.
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
CGROUPS = Path("/sys/fs/cgroup")
CPU_INFO = Path("/proc/cpuinfo")
CPU_TIMES = Path("/proc/stat")
DEV_SHM = Path("/dev/shm")
NETWORK_NAMESPACE = Path("/proc/self/ns/net")
OWN_CGROUPS = Path("/proc/self/cgroup")
OWN_DESCRIPTORS = Path("/proc/self/fd")
OWN_MAPPINGS = Path("/proc/self/maps")
PCI_DEVICES = Path("/sys/bus/pci/devices")

# The machine

_BRIDGES = ("docker", "br-", "veth", "virbr", "vEthernet", "vmnet", "lxc", "cni")


def is_wsl() -> bool:
    """Return whether this is Linux inside Windows."""
    return IS_LINUX and "microsoft" in platform.release().lower()


def get_affinity() -> list[int]:
    """Return the indices of the cores that this process may run on: all cores on a system without affinity masks."""
    if hasattr(os, "sched_getaffinity"):
        return sorted(os.sched_getaffinity(0))
    return list(range(os.cpu_count() or 1))


def get_load_average() -> float:
    """Return the number of busy cores: the average of the last minute or, on Windows, of a short sample."""
    if not IS_WINDOWS:
        return os.getloadavg()[0]
    import psutil

    return float(sum(psutil.cpu_percent(0.1, percpu=True))) / 100


def get_physical_memory() -> int:
    """Return the size of the machine's RAM in bytes."""
    import psutil

    return int(psutil.virtual_memory().total)


def release_free_memory() -> None:
    """Return the freed parts of the heap to the system. Only glibc needs this, and can do it."""
    import ctypes

    if IS_LINUX and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):
        trim(0)


def get_boot_id() -> str:
    """Return an ID of the running kernel, or the host name on a system that has none."""
    return BOOT_ID.read_text(encoding="utf-8").strip() if BOOT_ID.exists() else platform.node()


def find_interface_address(name: str) -> str:
    """Return the IPv4 address of the network interface `name`, or "" if it has none."""
    import psutil

    return next(
        (str(each.address) for each in psutil.net_if_addrs().get(name, ()) if each.family == socket.AF_INET), ""
    )


def list_own_addresses() -> list[str]:
    """Return the IP addresses of this machine's active interfaces. Those of bridges for containers come last."""
    import psutil

    active = {name for name, state in psutil.net_if_stats().items() if state.isup}
    interfaces = sorted(psutil.net_if_addrs().items(), key=lambda item: item[0].startswith(_BRIDGES))
    addresses = (each for name, entries in interfaces if name in active for each in entries)
    return [each.address for each in addresses if each.family in (socket.AF_INET, socket.AF_INET6)]


def list_sockets() -> set[tuple[int, int]]:
    """Return the descriptor and the inode of each of this process's sockets, or none on a system other than Linux."""
    sockets = set()
    for path in OWN_DESCRIPTORS.iterdir() if IS_LINUX and OWN_DESCRIPTORS.exists() else ():
        with suppress(OSError):
            if stat.S_ISSOCK((status := os.fstat(int(path.name))).st_mode):
                sockets.add((int(path.name), status.st_ino))
    return sockets


def keep_connection_alive(descriptor: int, host: str, seconds: int) -> None:
    """Have Linux probe a TCP connection of a library every `seconds` while it is idle, if its own address is `host`."""
    if sys.platform != "linux":
        return
    with suppress(OSError):
        # With this type, Python leaves the socket's blocking mode alone.
        connection = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=descriptor)
        try:
            if connection.family in (socket.AF_INET, socket.AF_INET6) and connection.getsockname()[0] == host:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, seconds)
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, seconds)
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 60)
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        finally:
            connection.detach()


def raise_open_file_limit() -> None:
    """Let this process open as many files and sockets as the system allows it."""
    if sys.platform != "win32":
        import resource

        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        # macOS reports no hard limit, but refuses more than 10,240.
        wanted = 10240 if hard == resource.RLIM_INFINITY else hard
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, wanted), hard))


def make_file_private(stream: IO[str]) -> None:
    """Let only its owner read the file to which `stream` writes, if it is a regular file."""
    if sys.platform != "win32":
        with suppress(OSError, ValueError):
            if stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
                os.fchmod(stream.fileno(), 0o600)


def is_private_folder(path: Path) -> bool:
    """Return whether `path` is known to be a folder that only this user can enter. On Windows, it never is."""
    with suppress(OSError):
        status = path.lstat()
        return not IS_WINDOWS and status.st_uid == os.getuid() and status.st_mode & 0o170077 == stat.S_IFDIR
    return False


def listen_at_path(path: Path) -> socket.socket:
    """Return a socket that listens at `path`, or raise an `OSError`."""
    if IS_WINDOWS:
        raise OSError(errno.EAFNOSUPPORT, "Windows has no such sockets.")
    return socket.create_server(str(path), family=socket.AF_UNIX)


def is_root() -> bool:
    """Return whether this process runs as the POSIX user root."""
    return not IS_WINDOWS and os.geteuid() == 0


yield_core: Callable[[], None] = getattr(os, "sched_yield", lambda: time.sleep(0))
"""Offer this thread's core to other threads and processes."""

# Files

FORBIDDEN_IN_FILE_NAMES = re.compile(r'[/\\\0-\x1f<>:"|?*]' if IS_WINDOWS else r"[/\\\0]")

CAN_DELETE_OPEN_FILES = not IS_WINDOWS
"""Whether a file can be deleted or replaced while it is open or memory-mapped."""

_BUSY_FILE_PAUSES = (0.01, 0.03, 0.1, 0.3, 1.0, 3.0)  # seconds between attempts
_CHUNK = 1 << 20
_LOCK_BYTES = 64  # maximum number of shared locks on one file on Windows


def rename(source: Path, target: Path) -> None:
    """Rename a file or directory atomically. A file at `target` is replaced."""
    _retry_while_busy(lambda: source.replace(target))


def delete_file(path: Path, *, missing_ok: bool = False) -> None:
    """Delete a file, like `Path.unlink`."""
    _retry_while_busy(lambda: path.unlink(missing_ok=missing_ok))


def delete_tree(path: Path, *, ignore_errors: bool = False) -> None:
    """Delete a directory with its content, like `shutil.rmtree`."""
    try:
        _retry_while_busy(lambda: shutil.rmtree(path))
    except OSError:
        if not ignore_errors:
            raise
        shutil.rmtree(path, ignore_errors=True)


def _retry_while_busy[T](action: Callable[[], T]) -> T:
    """Call `action`, and repeat it for a few seconds if Windows refuses because a reader or virus scanner is active."""
    for pause in _BUSY_FILE_PAUSES if IS_WINDOWS else ():
        with suppress(PermissionError):
            return action()
        time.sleep(pause)
    return action()


def sync_folder(path: Path) -> None:
    """Flush a directory's entries to disk, so that a rename survives a power failure. Windows has no such call."""
    if IS_WINDOWS:
        return
    handle = os.open(path, os.O_RDONLY)
    try:
        os.fsync(handle)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):  # some file systems cannot sync directories
            raise
    finally:
        os.close(handle)


def reserve_space(descriptor: int, size: int) -> None:
    """Extend an empty file to `size` bytes and allocate all of its blocks.

    A memory-mapped file normally gets its pages on first write. If the file system is full by then, the process dies
    of SIGBUS. Reserving the space raises `OSError` up front instead.
    """
    if hasattr(os, "posix_fallocate"):  # only Linux has it
        try:
            os.posix_fallocate(descriptor, 0, size)
            return
        except OSError as error:
            if error.errno not in (errno.EINVAL, errno.EOPNOTSUPP):
                raise
    written = 0
    while written < size:
        written += os.write(descriptor, bytes(min(_CHUNK, size - written)))
    os.lseek(descriptor, 0, os.SEEK_SET)


@contextmanager
def try_lock(path: Path, *, shared: bool) -> Iterator[bool | None]:
    """Try to lock the existing file at `path`, without waiting. The system releases the lock if this process dies.

    The lock is advisory: the file can still be read, replaced and deleted. A shared lock needs no write permission.

    Yields:
        True on success, False if a conflicting lock is held, and None if the file system has no locks.
    """
    with (_try_windows_lock if IS_WINDOWS else _try_posix_lock)(path, shared) as acquired:
        yield acquired


@contextmanager
def _try_posix_lock(path: Path, shared: bool) -> Iterator[bool | None]:
    import fcntl

    with path.open("rb" if shared else "r+b") as file:
        acquired: bool | None = True
        try:
            fcntl.flock(file, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
        except OSError as error:
            acquired = False if isinstance(error, BlockingIOError) else None
        yield acquired


@contextmanager
def _try_windows_lock(path: Path, shared: bool) -> Iterator[bool | None]:
    """Lock a temporary file that stands for `path`, which could be neither read nor replaced if it were locked itself.

    Python's Windows locks are exclusive, but apply to ranges of bytes. So a reader locks any one byte, and a writer
    locks them all.
    """
    import msvcrt

    calls = vars(msvcrt)  # Type checkers know its members only on Windows.
    digest = hashlib.sha256(os.fsencode(os.path.normcase(path.resolve(strict=True)))).hexdigest()
    stand_in = Path(tempfile.gettempdir(), f"anabranch-{digest[:32]}.lock")
    try:
        with _retry_while_busy(lambda: stand_in.open("ab", buffering=0)) as file, ExitStack() as stack:
            acquired = False
            for start, length in [(byte, 1) for byte in range(_LOCK_BYTES)] if shared else [(0, _LOCK_BYTES)]:
                file.seek(start)
                with suppress(PermissionError):
                    calls["locking"](file.fileno(), calls["LK_NBLCK"], length)
                    stack.callback(calls["locking"], file.fileno(), calls["LK_UNLCK"], length)
                    acquired = True
                    break
            yield acquired
    finally:
        with suppress(OSError):  # Windows refuses while anyone else has it open, so no lock is lost.
            stand_in.unlink()


# Processes and signals

SIGKILL: int = getattr(signal, "SIGKILL", 9)

SIGUSR1: int = getattr(signal, "SIGUSR1", -1)
"""The signal with which launchers ask their ranks to save and stop. On Windows, a number that no signal has."""

SIGHUP: int = getattr(signal, "SIGHUP", -2)
"""The signal of a closed terminal. On Windows, a number that no signal has."""

_CONSOLE_ENDS = (2, 5, 6)  # CTRL_CLOSE_EVENT, CTRL_LOGOFF_EVENT and CTRL_SHUTDOWN_EVENT
_CONSOLE_SECONDS = 5.0  # for which Windows waits before it ends the process

SAVING_SIGNALS = (signal.SIGINT, signal.SIGTERM, *(() if IS_WINDOWS else (SIGUSR1,)))
"""The signals on which a run writes a checkpoint and stops."""

STOP_SIGNALS = (*SAVING_SIGNALS, *(() if IS_WINDOWS else (signal.SIGHUP,)))
"""The signals that a launcher forwards to its ranks."""


def get_process_context(preloaded: str) -> "ForkServerContext | SpawnContext":
    """Return the multiprocessing context that starts subprocesses soonest.

    On Linux, they are forked from a server that has imported the module `preloaded`. It starts now, with the current
    environment. Windows cannot fork, and the system libraries of macOS may crash in a forked process.
    """
    import multiprocessing

    if not IS_LINUX:
        return multiprocessing.get_context("spawn")
    from multiprocessing import forkserver

    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([preloaded])
    forkserver.ensure_running()
    return context


def call_after_fork(function: Callable[[], None]) -> None:
    """Have `function` called in every child that is forked from this process."""
    if not IS_WINDOWS:
        os.register_at_fork(after_in_child=function)


def detach_from_terminal() -> None:
    """Keep the terminal's Ctrl-C from reaching this process."""
    if IS_WINDOWS:
        import ctypes

        getattr(ctypes, "windll").kernel32.SetConsoleCtrlHandler(None, True)  # noqa: B009 - typed only on Windows
    else:
        os.setsid()


@cache  # The handler must stay alive.
def interrupt_on_console_close() -> Callable[[int], bool] | None:
    """On Windows, let a closed console act as Ctrl-C, with the few seconds that the system grants for saving."""
    if not IS_WINDOWS:
        return None
    import ctypes

    def handle(event: int) -> bool:
        if event in _CONSOLE_ENDS:
            signal.raise_signal(signal.SIGINT)
            time.sleep(_CONSOLE_SECONDS)  # The process ends when this returns.
        return event in _CONSOLE_ENDS

    windows: Any = ctypes
    handler: Callable[[int], bool] = windows.WINFUNCTYPE(ctypes.c_int, ctypes.c_uint)(handle)
    windows.windll.kernel32.SetConsoleCtrlHandler(handler, True)
    return handler


def signal_self(number: int) -> None:
    """Send the signal `number` to this process, from any thread."""
    if IS_WINDOWS:
        signal.raise_signal(number)  # `os.kill` would end the process without calling its handler.
    else:
        os.kill(os.getpid(), number)


def signal_group(process: "subprocess.Popen[bytes]", number: int) -> None:
    """Send the signal `number` to `process`, which leads a session, and to its children. On Windows, kill `process`."""
    if IS_WINDOWS:
        process.kill()
    else:
        os.killpg(process.pid, number)


FORWARDED_SIGNALS = (*STOP_SIGNALS, *(() if IS_WINDOWS else (signal.SIGQUIT,)))
"""The signals that `anabranch host` and `join` pass on to their command."""


def signal_tree(pid: int, number: int) -> None:
    """Send the signal `number` to the processes of the session that `pid` has begun.

    On Windows, the console's Ctrl-C has reached them already, and there is no other signal.
    """
    if not IS_WINDOWS:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(pid, number)


def share_suspension(list_pids: Callable[[], list[int]]) -> Callable[[], object]:
    """Let Ctrl-Z also suspend the sessions that `list_pids` returns, and return a function that undoes this."""
    if sys.platform == "win32":
        return lambda: None

    def suspend(*_: object) -> None:
        for pid in list_pids():
            signal_tree(pid, signal.SIGSTOP)
        os.kill(os.getpid(), signal.SIGSTOP)
        for pid in list_pids():
            signal_tree(pid, signal.SIGCONT)

    earlier = signal.signal(signal.SIGTSTP, suspend)
    return lambda: signal.signal(signal.SIGTSTP, earlier)


def find_tree(pid: int, variable: str, value: str) -> list[int]:
    """Return the live processes of the session that `pid` has begun, and those with that environment variable.

    The variable finds those that have begun sessions of their own, as the workers of torchrun do.
    """
    import psutil

    pids = []
    for process in psutil.process_iter():
        with suppress(psutil.Error, OSError):
            is_member = os.getsid(process.pid) == pid or process.environ().get(variable) == value
            if is_member and process.status() != psutil.STATUS_ZOMBIE:
                pids.append(process.pid)
    return pids


def signal_process(pid: int, number: int) -> None:
    """Send the signal `number` to the process `pid`, unless it has ended."""
    with suppress(OSError):
        os.kill(pid, number)


def bind_windows_tree(pid: int) -> Callable[[], object]:
    """Put the process `pid` and its future children into a job object, and return a function that kills them all.

    Windows also kills them if this process dies.
    """
    import ctypes
    from ctypes import wintypes

    kernel = getattr(ctypes, "WinDLL")("kernel32")  # noqa: B009 - typed only on Windows
    for function in (kernel.CreateJobObjectW, kernel.OpenProcess):
        function.restype = wintypes.HANDLE
    job = wintypes.HANDLE(kernel.CreateJobObjectW(None, None))
    limits = (wintypes.DWORD * 36)()  # JOBOBJECT_EXTENDED_LIMIT_INFORMATION, whose LimitFlags are at byte 16
    limits[4] = 0x2000  # JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE
    kernel.SetInformationJobObject(job, 9, limits, ctypes.sizeof(limits))
    process = wintypes.HANDLE(kernel.OpenProcess(0x0101, False, pid))  # PROCESS_SET_QUOTA | PROCESS_TERMINATE
    kernel.AssignProcessToJobObject(job, process)
    kernel.CloseHandle(process)
    return lambda: kernel.TerminateJobObject(job, 1)


def exit_after(seconds: int) -> None:
    """Have the system end this process after `seconds`, even if it hangs in a library. Not available on Windows."""
    signal.alarm(seconds)


def get_process_group() -> int:
    """Return the ID of this process's group. On Windows, that is its own ID."""
    return os.getpid() if IS_WINDOWS else os.getpgrp()


def get_process_name(pid: int) -> str:
    """Return the program name of the process `pid`, or "" if it is unknown."""
    import psutil

    with suppress(psutil.Error):
        return str(psutil.Process(pid).name())
    return ""


def replace_visible_arguments(arguments: list[str], variables: dict[str, str]) -> None:
    """Become Python with these `arguments` and further environment `variables`, if all users can read command lines."""
    if not IS_WINDOWS:  # There, only an administrator can.
        os.execve(sys.executable, [sys.executable, *arguments], os.environ | variables)


def list_child_commands(pid: int) -> dict[int, list[str]]:
    """Return the command line of each running child of the process `pid`, by process ID."""
    import psutil

    commands = {}
    with suppress(psutil.Error):
        for child in psutil.Process(pid).children():
            with suppress(psutil.Error):  # It has exited.
                commands[child.pid] = child.cmdline()
    return commands


def get_tree_cpu_seconds() -> float:
    """Return the CPU time of this process and its running descendants. On Linux, it includes their ended children."""
    import psutil

    seconds, root = 0.0, psutil.Process()
    for process in (root, *root.children(recursive=True)):
        with suppress(psutil.Error):  # It has exited.
            times = process.cpu_times()
            seconds += times.user + times.system + times.children_user + times.children_system
    return seconds


# Command lines


def wait_for_input(seconds: float) -> bool:
    """Return whether the user has typed an answer in the terminal, after up to that many `seconds`."""
    if sys.platform == "win32":
        import msvcrt

        time.sleep(seconds)
        return msvcrt.kbhit()
    import select

    return bool(select.select([sys.stdin], [], [], seconds)[0])


def discard_input() -> None:
    """Forget what the user has typed in the terminal so far."""
    if sys.platform == "win32":
        import msvcrt

        while msvcrt.kbhit():
            msvcrt.getwch()
        return
    import termios

    with suppress(termios.error):  # The terminal has been closed.
        termios.tcflush(sys.stdin, termios.TCIFLUSH)


def quote_argument(text: str) -> str:
    """Quote `text` as one argument for this system's shell."""
    if not IS_WINDOWS:
        return shlex.quote(text)
    if re.fullmatch(r"[\w+=:./\\-]+", text):
        return text
    if "$" in text or "`" in text:  # PowerShell would expand these between double quotes.
        return "'" + text.replace("'", "''") + "'"
    quoted = subprocess.list2cmdline([text])
    return quoted if quoted.startswith('"') else f'"{quoted}"'


def split_arguments(text: str) -> list[str]:
    """Split `text` into arguments, as a shell does. On Windows, a backslash is part of a path and escapes nothing."""
    lexer = shlex.shlex(text, posix=True)
    lexer.whitespace_split, lexer.commenters, lexer.escape = True, "", "" if IS_WINDOWS else "\\"
    return list(lexer)
