"""Users' whole commands on `Hosts`: alone, or as the sites of `anabranch host` and `anabranch join`."""

import os
import re
import sys
import time
from collections.abc import Iterable, Sequence

from harness.sites import Hosts, wait_until

ANABRANCH = (sys.executable, "-m", "anabranch")


def start_command(hosts: Hosts, host: int, command: Sequence[str]) -> int:
    """Start `command` in a new folder on `host`, and return its process. All commands write to sites.log."""

    def execute() -> None:
        (hosts.folder / str(host)).mkdir()
        os.chdir(hosts.folder / str(host))
        os.execve(command[0], list(command), os.environ | {"no_proxy": "*"})

    return hosts.start(host, "sites", execute)


def start_hosted(
    hosts: Hosts, commands: Sequence[Sequence[str]], options: Sequence[str], checks: list[float] | None = None
) -> list[int]:
    """Start the first of the `commands` under `anabranch host` on the last host, and let the others join it.

    With a list of `checks`, the host checks its job, and the seconds of that are added to the list.
    """
    friends = len(commands) - 1
    size = ["--invite", str(friends), "--start-sites", str(len(commands))]
    check = "--no-check" if checks is None else "--check"
    host = [*ANABRANCH, "host", check, *size, "--address", hosts.coordinator, *options, "--", *commands[0]]
    first = start_command(hosts, hosts.count - 1, host)
    if checks is not None:
        checks.append(_time_check(hosts))
    log = hosts.folder / "sites.log"

    def find_tokens() -> list[str]:
        return re.findall(r"anabranch join (\S+)\n", log.read_text(encoding="utf-8") if log.exists() else "")

    if not wait_until(lambda: len(find_tokens()) >= friends, 120):
        raise SystemExit(f"The host has printed too few tokens:\n{log.read_text(encoding='utf-8')}")
    joins = [[*ANABRANCH, "join", token, "--", *x] for token, x in zip(find_tokens(), commands[1:], strict=False)]
    return [first, *(start_command(hosts, number, join) for number, join in enumerate(joins))]


def _time_check(hosts: Hosts) -> float:
    """Return the seconds between the lines with which a host begins and ends its check."""
    log = hosts.folder / "sites.log"
    times = []
    for line in ("Checking that several machines", "The result would"):
        if not wait_until(lambda line=line: log.exists() and line in log.read_text(encoding="utf-8"), 600):
            raise SystemExit(f"The host's check has not passed:\n{log.read_text(encoding='utf-8')}")
        times.append(time.monotonic())
    return times[1] - times[0]


def wait_for_commands(hosts: Hosts, processes: Iterable[int]) -> None:
    """Wait until all `processes` have ended or one has failed, but for no more than an hour."""
    running = set(processes)

    def has_ended() -> bool:
        time.sleep(0.1)
        codes = {process: hosts.poll(process) for process in running}
        running.difference_update(process for process, code in codes.items() if code is not None)
        return not running or any(codes.values())

    wait_until(has_ended, 3600)
