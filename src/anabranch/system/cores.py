"""How many processor cores a process has, and how many threads are worth their while."""

import os
import platform
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from fractions import Fraction
from functools import cache
from pathlib import Path
from typing import NamedTuple

from anabranch.system.started import local_ranks

WORTH_THREADS = 10_000_000  # parameters times batch size, from where several threads pay
CGROUPS = Path("/sys/fs/cgroup")


def cores() -> int:
    """Those that this process may run on, but no more than its container's quota pays for."""
    return least_share([allotment()])


class Allotment(NamedTuple):
    """What a process may compute on: its host, the numbers of its cores there, and its container's quota in cores."""

    host: str
    cores: list[int]
    quota: float | None


def allotment() -> Allotment:
    """This process's."""
    return Allotment(platform.node(), sorted(os.sched_getaffinity(0)), _quota())


def least_share(ranks: Sequence[Allotment]) -> int:
    """Cores for each of `ranks`, bound or not: a core, or a quota, is divided among those that may use it.

    The least of all, for a run's record holds one number of threads, on which its bits depend.
    """
    users = Counter((rank.host, core) for rank in ranks for core in rank.cores)
    neighbours = Counter(rank.host for rank in ranks)
    shares = [share_of_cores([users[rank.host, core] for core in rank.cores]) for rank in ranks]
    return max(1, min(shares + [int(rank.quota / neighbours[rank.host]) for rank in ranks if rank.quota]))


def unjoined_share() -> int:
    """Cores for a process that trains alone, perhaps beside other tasks of its launcher, which it cannot ask."""
    own = allotment()
    bound = len(own.cores) < (os.cpu_count() or 1) and "LOCAL_WORLD_SIZE" not in os.environ  # torchrun binds nothing
    return least_share([own] * (1 if bound else local_ranks()))


def useful_threads(parameters: int, batch: int, cores: int) -> int:
    """Threads for one rank that has so many cores: all of them, or one where a step is too short to be shared.

    A batch of matrix products of 10 million multiplications takes 0.2 ms on one core, about what two threads spend on
    meeting each other when another process wants a core.
    """
    return cores if parameters * batch >= WORTH_THREADS else 1


def share_of_cores(users: Sequence[int]) -> int:
    """Whole cores, at least one, out of some that have so many users each."""
    return max(1, int(sum(Fraction(1, number) for number in users)))


def core_limit(root: Path, own: str) -> float | None:
    """The least time, in cores, that a control group above this process allows; None without a limit.

    Args:
        root: where the control groups are mounted, of either version.
        own: content of /proc/self/cgroup: lines like "0::/user.slice" or "1:cpu,cpuacct:/docker/…".
    """
    limits: list[float] = []
    for line in own.splitlines():
        _, _, rest = line.partition(":")
        controllers, _, place = rest.partition(":")
        here = Path(place.strip("/"))
        for folder in (here, *here.parents):
            if not controllers:
                quota, _, period = _read(root / folder / "cpu.max").partition(" ")
            elif "cpu" in controllers.split(","):
                quota = _read(root / "cpu" / folder / "cpu.cfs_quota_us")
                period = _read(root / "cpu" / folder / "cpu.cfs_period_us")
            else:
                break
            if quota.strip().isdigit() and period.strip().isdigit() and int(period):
                limits.append(int(quota) / int(period))
    return min(limits, default=None)


@cache
def _quota() -> float | None:
    return core_limit(CGROUPS, _read(Path("/proc/self/cgroup")))


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8")
    except OSError:
        return ""


@contextmanager
def using_threads(threads: int) -> Iterator[None]:
    """Give torch so many threads for a while."""
    import torch  # which launchers do without

    before = torch.get_num_threads()
    torch.set_num_threads(threads)
    try:
        yield
    finally:
        torch.set_num_threads(before)
