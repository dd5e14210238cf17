"""Processor cores: how many this process may use, and whether other programs are using them."""

import os
import platform
import threading
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from fractions import Fraction
from functools import cache
from pathlib import Path
from typing import NamedTuple

from anabranch.utils.launch_info import local_ranks

WORTH_THREADS = 10_000_000  # parameters times batch size, from where several threads pay
CGROUPS = Path("/sys/fs/cgroup")
_OWN_CGROUPS = Path("/proc/self/cgroup")


def cores() -> int:
    """Those that this process may run on, but no more than its container's quota pays for."""
    return least_share([allotment()])


class Allotment(NamedTuple):
    """The processor time that a process may use.

    Attributes:
        host: name of its machine.
        cores: numbers of the cores that it may run on.
        quotas: limits in cores, by the identity of the control group that sets each.
    """

    host: str
    cores: list[int]
    quotas: Mapping[str, float]


def allotment() -> Allotment:
    """This process's."""
    return Allotment(platform.node(), get_affinity(), _own_quotas())


def get_affinity() -> list[int]:
    """Return the numbers of the cores that this process may run on: all cores on a system without affinity masks."""
    if hasattr(os, "sched_getaffinity"):
        return sorted(os.sched_getaffinity(0))
    return list(range(os.cpu_count() or 1))


def least_share(ranks: Sequence[Allotment]) -> int:
    """Cores for each of `ranks`, bound or not: a core, or a quota, is divided among those that may use it.

    The least of all, for a run's record holds one number of threads, on which its bits depend.
    """
    users = Counter((rank.host, core) for rank in ranks for core in rank.cores)
    members = Counter((rank.host, group) for rank in ranks for group in rank.quotas)
    shares = [share_of_cores([users[rank.host, core] for core in rank.cores]) for rank in ranks]
    shares += [int(quota / members[rank.host, group]) for rank in ranks for group, quota in rank.quotas.items()]
    return max(1, min(shares))


def unjoined_share() -> int:
    """Cores for a process that trains alone, perhaps beside other tasks of its launcher, which it cannot ask."""
    own = allotment()
    bound = len(own.cores) < (os.cpu_count() or 1) and "LOCAL_WORLD_SIZE" not in os.environ  # torchrun binds nothing
    return least_share([own] * (1 if bound else local_ranks()))


def useful_threads(parameters: int, batch: int, cores: int) -> int:
    """Threads for one rank that has so many cores: all of them, or one where a step is too short to be shared.

    A batch of matrix products of 10 million multiplications takes 0.2 ms on one core, about what two threads spend on
    meeting each other when another process wants a core. The result never exceeds OMP_NUM_THREADS.
    """
    return min(cores, _omp_threads() or cores) if parameters * batch >= WORTH_THREADS else 1


def _omp_threads() -> int:
    """Parse OMP_NUM_THREADS, whose first entry is for the outermost level. Return 0 if it is unset or invalid."""
    first = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0].strip()
    return int(first) if first.isdecimal() else 0


def share_of_cores(users: Sequence[int]) -> int:
    """Whole cores, at least one, out of some that have so many users each."""
    return max(1, int(sum(Fraction(1, number) for number in users)))


def read_cpu_quotas(root: Path, own: str) -> dict[str, float]:
    """Return the CPU limit, in cores, of every control group that contains this process.

    The keys are device and inode numbers. Unlike paths, these identify a group across containers.

    Args:
        root: where the control groups are mounted, of either version.
        own: content of /proc/self/cgroup: lines like "0::/user.slice" or "1:cpu,cpuacct:/docker/…".
    """
    quotas = {}
    for folder in _cgroup_folders(root, own, "cpu"):
        version_1 = [_read(folder / "cpu.cfs_quota_us"), _read(folder / "cpu.cfs_period_us")]
        with suppress(OSError, ValueError, ZeroDivisionError):  # no limit is "max", or no file
            quota, period = map(int, _read(folder / "cpu.max").split() or version_1)
            if quota > 0:
                status = folder.stat()
                quotas[f"{status.st_dev}:{status.st_ino}"] = quota / period
    return quotas


def read_memory_limit(root: Path = CGROUPS, own: str | None = None) -> int | None:
    """Return the lowest memory limit, in bytes, of the control groups that contain this process, or None.

    Args:
        root: where the control groups are mounted, of either version.
        own: content of /proc/self/cgroup. Default: that of this process.
    """
    folders = {root, root / "memory", *_cgroup_folders(root, _read(_OWN_CGROUPS) if own is None else own, "memory")}
    limits = [_read(folder / name).strip() for folder in folders for name in ("memory.max", "memory.limit_in_bytes")]
    return min((int(limit) for limit in limits if limit.isdecimal()), default=None)


def _cgroup_folders(root: Path, own: str, controller: str) -> Iterator[Path]:
    """Yield the folders of this process's control group and of its ancestors."""
    for line in own.splitlines():
        controllers, _, path = line.partition(":")[2].partition(":")
        if not controllers or controller in controllers.split(","):
            mount, group = root / controller if controllers else root, Path(path.strip("/"))
            yield from (mount / folder for folder in (group, *group.parents))


@cache
def _own_quotas() -> dict[str, float]:
    return read_cpu_quotas(CGROUPS, _read(_OWN_CGROUPS))


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8")
    except OSError:
        return ""


class _ThreadCounts:
    """Per-thread control of torch's number of intra-op threads.

    `torch.set_num_threads` sets two things: the count of the calling thread, and a process-wide default that every
    other thread adopts when it first uses torch. This class changes the first and preserves the second.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._lock = threading.Lock()
        self._open_scopes = 0
        self._default = 0

    @contextmanager
    def scope(self, threads: int | None) -> Iterator[None]:
        import torch  # which launchers do without

        with self._lock:
            before = torch.get_num_threads()
            if not self._open_scopes:
                self._default = before
            self._open_scopes += 1
        try:
            if threads is not None and threads != before:
                self.set(threads)
            yield
        finally:
            self.set(before)
            with self._lock:
                self._open_scopes = max(0, self._open_scopes - 1)

    def set(self, threads: int) -> None:
        import torch

        with self._lock:
            torch.get_num_threads()  # adopts the default now: later it would overwrite `threads`
            torch.set_num_threads(threads)
            if self._open_scopes and threads != self._default:
                helper = threading.Thread(target=torch.set_num_threads, args=(self._default,))
                with suppress(RuntimeError):  # no thread can start at interpreter shutdown, or at the process limit
                    helper.start()
                    helper.join()


_THREAD_COUNTS = _ThreadCounts()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_THREAD_COUNTS.reset)  # another thread may hold the lock


def using_threads(threads: int | None = None) -> AbstractContextManager[None]:
    """Set torch's number of threads for the calling Python thread, and restore it on exit.

    Other Python threads keep their settings. With None, the count stays as it is until `set_threads` changes it.
    """
    return _THREAD_COUNTS.scope(threads)


def set_threads(threads: int) -> None:
    """Set torch's number of threads: inside `using_threads` for the calling thread only, otherwise for the process."""
    _THREAD_COUNTS.set(threads)


MUCH = 0.1  # part of the cores' time, from which on measurements suffer
_TICKS = 100  # of the kernel's accounts, a second
_BUSY = (0, 1, 2, 5, 6, 7)  # of the columns of /proc/stat: user, nice, system, irq, softirq, steal


class LoadWatch:
    """What others compute, from its making on, beside this process and all that it has started."""

    def __init__(self) -> None:
        self._began = _now()

    def share(self) -> float:
        """The part of the usable cores' time that others had until now; 0 where the system keeps no accounts."""
        (since, all_before, own_before), (now, spent, own) = self._began, _now()
        if not spent or now == since:
            return 0.0
        theirs = (spent - all_before) - (own - own_before)
        return min(max(theirs / (now - since) / len(get_affinity()), 0.0), 1.0)


def disturbance(share: float) -> str:
    """What to say of measurements during which others had so much of the cores' time; nothing where it was little."""
    if share < MUCH:
        return ""
    return (
        f"other programs had {100 * share:.0f} % of the cores' time meanwhile, so that these times are too long: "
        "measure again when nothing else runs"
    )


def _now() -> tuple[float, float, float]:
    """The clock, and the seconds that our cores have computed for anybody, and for us."""
    accounts = Path("/proc/stat")
    if not accounts.exists():
        return time.monotonic(), 0.0, 0.0
    names = {f"cpu{core}" for core in get_affinity()}
    lines = [line.split() for line in accounts.read_text().splitlines()]
    spent = sum(int(line[1 + column]) for line in lines if line[0] in names for column in _BUSY)
    return time.monotonic(), spent / _TICKS, _own() / _TICKS


def _own() -> int:
    """Ticks of this process and its living descendants, with those of their children that have ended."""
    parents, ticks = dict[int, int](), dict[int, int]()
    for path in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = path.read_text(errors="replace").rpartition(")")[2].split()
        except OSError:  # it has ended
            continue
        pid = int(path.parent.name)
        parents[pid], ticks[pid] = int(fields[1]), sum(map(int, fields[11:15]))
    return sum(spent for pid, spent in ticks.items() if _descends(pid, parents))


def _descends(pid: int, parents: dict[int, int]) -> bool:
    while pid and pid != os.getpid():
        pid = parents.get(pid, 0)
    return bool(pid)
