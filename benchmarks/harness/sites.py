"""Sites and a coordinator as forked processes on the hosts of a `Rig`, or on loopback. Forking saves the imports."""

import ctypes
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path

import torch
import torch._dynamo  # Creating an optimizer imports it, which takes seconds.
import torch.distributed.fsdp

from anabranch.cli import coordinator
from anabranch.sites.transport.relay import link, server  # noqa: F401
from anabranch.sites.transport.relay.keys import KeyFolder
from anabranch.sites.transport.relay.tokens import TOKEN
from harness.rig import Rig

_NETWORK_NAMESPACE, _HOST_NAME_NAMESPACE = 0x40000000, 0x04000000


class Hosts:
    """The hosts on which processes run, the last for the coordinator. `folder` receives their output.

    With `is_relayed`, the coordinator has keys and relays all traffic.
    """

    def __init__(self, count: int, folder: Path, *, on_rig: bool, is_relayed: bool = False) -> None:
        self.count, self.folder, self.on_rig, self._running = count, folder, on_rig, set[int]()
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self._listen = f"{self.get_address(count - 1)}:{probe.getsockname()[1]}"
        self.keys = KeyFolder(folder / "keys") if is_relayed else None
        self.coordinator = f"https://{self._listen}" if is_relayed else self._listen
        if self.keys:
            self.keys.prepare()

    def invite(self, site: str) -> None:
        """Give this process the token of `site`, if the coordinator needs one."""
        if self.keys:
            os.environ[TOKEN] = self.keys.invite(site).reveal()
            os.environ["no_proxy"] = "*"

    def get_address(self, host: int) -> str:
        return f"10.77.0.{10 + host}" if self.on_rig else "127.0.0.1"

    def start(self, host: int, name: str, work: Callable[[], object]) -> int:
        """Run `work` in a new process on `host`, and return its ID. Its output is appended to the file `name`.log."""
        sys.stdout.flush()
        if process := os.fork():
            self._running.add(process)
            return process
        code = 1
        try:
            log = os.open(self.folder / f"{name}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
            for stream in (1, 2):
                os.dup2(log, stream)
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            if self.on_rig:
                libc = ctypes.CDLL(None)
                if libc.setns(os.open(f"/run/netns/mph{host}", os.O_RDONLY), _NETWORK_NAMESPACE):
                    raise OSError(f"Cannot enter the host mph{host}.")
                if libc.unshare(_HOST_NAME_NAMESPACE) == 0:
                    socket.sethostname(self.get_address(host))
            os.environ["GLOO_SOCKET_IFNAME"] = f"ve{host}" if self.on_rig else "lo"
            torch.set_num_threads(1)
            work()
            code = 0
        except BaseException:
            traceback.print_exc()
        finally:
            sys.stdout.flush()
            os._exit(code)

    def start_coordinator(self) -> int:
        options = ["--listen", self._listen, *(["--keys", str(self.keys.path)] if self.keys else ["--no-keys"])]
        return self.start(self.count - 1, "coordinator", lambda: coordinator.main(options))

    def poll(self, process: int) -> int | None:
        """Return the exit code of `process` if it has just ended."""
        ended, status = os.waitpid(process, os.WNOHANG)
        self._running.discard(ended)
        return os.waitstatus_to_exitcode(status) if ended else None

    def kill(self, *processes: int) -> None:
        for process in self._running & set(processes):
            os.kill(process, signal.SIGKILL)
            os.waitpid(process, 0)
            self._running.remove(process)

    def kill_all(self) -> None:
        self.kill(*self._running)

    def send_signal(self, process: int, number: int) -> None:
        if process in self._running:
            os.kill(process, number)

    def set_link(self, host: int, other: int, *, is_up: bool) -> None:
        """Cut or restore the way from `host` to `other`. Open connections get no notice of it."""
        route = ["route", "del" if is_up else "add", "blackhole", self.get_address(other)]
        subprocess.run(["ip", "-n", f"mph{host}", *route], check=False, capture_output=True)


@contextmanager
def open_hosts(
    count: int,
    rig: Path | None,
    mbit: float,
    delay_ms: float,
    out: Path | None = None,
    *,
    is_relayed: bool = False,
    last_mbit: float = 0,
) -> Iterator[Hosts]:
    """Yield `count` hosts, and end all of their processes on exit. Their files are kept only in `out`."""
    with tempfile.TemporaryDirectory(prefix="sites-") as private:
        (folder := out or Path(private)).mkdir(parents=True, exist_ok=True)
        network = {"delay_ms": delay_ms, "hosts": count, "last_mbit": last_mbit}
        with Rig(rig, mbit, Path(private), **network).up() if rig else nullcontext():
            hosts = Hosts(count, folder, on_rig=rig is not None, is_relayed=is_relayed)
            try:
                yield hosts
            finally:
                with suppress(OSError):
                    hosts.kill_all()


def wait_until(condition: Callable[[], object], seconds: float) -> bool:
    """Return whether `condition` becomes true within `seconds`."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.005)
    return True
