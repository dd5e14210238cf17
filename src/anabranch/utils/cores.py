"""CPU and memory limits of this process, torch's thread count, and the CPU load from other programs."""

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

from anabranch.utils.launch_info import count_local_ranks
from anabranch.utils.platforms import (
    CGROUPS,
    CPU_TIMES,
    OWN_CGROUPS,
    call_after_fork,
    get_affinity,
    get_physical_memory,
    get_tree_cpu_seconds,
)

MIN_WORK_FOR_THREADS = 10_000_000  # parameters times batch size from which several threads are faster than one


def count_usable_cores() -> int:
    """Return the number of cores that this process may use, given its affinity mask and its cgroup CPU quota."""
    return compute_cores_per_rank([get_cpu_limits()])


class CpuLimits(NamedTuple):
    """The CPU cores and quotas available to one process.

    Attributes:
        host: Host name of the process's machine.
        cores: Indices of the cores that the process may run on.
        quotas: CPU limits in cores, keyed by the identity of the control group that sets each limit.
    """

    host: str
    cores: list[int]
    quotas: Mapping[str, float]


def get_cpu_limits() -> CpuLimits:
    """Return the host name, affinity mask and cgroup CPU quotas of this process."""
    return CpuLimits(platform.node(), get_affinity(), _own_quotas())


def compute_cores_per_rank(ranks: Sequence[CpuLimits]) -> int:
    """Return the number of CPU cores per rank, after dividing shared cores and CPU quotas evenly among the ranks.

    The ranks may or may not be bound to cores. The result is the minimum over the ranks, because a run records a single
    thread count and its results depend bitwise on that count.
    """
    users = Counter((rank.host, core) for rank in ranks for core in rank.cores)
    members = Counter((rank.host, group) for rank in ranks for group in rank.quotas)
    shares = [compute_core_share([users[rank.host, core] for core in rank.cores]) for rank in ranks]
    shares += [int(quota / members[rank.host, group]) for rank in ranks for group, quota in rank.quotas.items()]
    return max(1, min(shares))


def estimate_standalone_cores() -> int:
    """Estimate this process's share of the CPU cores when a launcher runs several independent processes.

    The launcher's other tasks may be on the same machine. The process does not communicate with them, so its share is
    estimated from the environment.
    """
    limits = get_cpu_limits()
    bound = len(limits.cores) < (os.cpu_count() or 1) and "LOCAL_WORLD_SIZE" not in os.environ  # torchrun binds nothing
    return compute_cores_per_rank([limits] * (1 if bound else count_local_ranks()))


def choose_thread_count(parameters: int, batch: int, cores: int) -> int:
    """Return how many torch threads a rank should use: one per core, or just 1 for a small model and batch.

    Matmuls with 10 million multiplications take 0.2 ms on one core, which is about the cost of synchronizing two
    threads when another process competes for a core. The result never exceeds OMP_NUM_THREADS.
    """
    return min(cores, _omp_threads() or cores) if parameters * batch >= MIN_WORK_FOR_THREADS else 1


def _omp_threads() -> int:
    """Return the first number in OMP_NUM_THREADS, or 0 if the variable is unset or invalid.

    The first number applies to the outermost level of nested parallelism.
    """
    first = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0].strip()
    return int(first) if first.isdecimal() else 0


def compute_core_share(users: Sequence[int]) -> int:
    """Return a process's fair share of CPU cores, where `users[i]` processes compete for its i-th core.

    The result is rounded down, but is at least 1.
    """
    return max(1, int(sum(Fraction(1, number) for number in users)))


def read_cpu_quotas(root: Path, membership: str) -> dict[str, float]:
    """Return the CPU limit, in cores, of every control group that contains this process.

    The keys are device and inode numbers. Unlike paths, these identify a group across containers.

    Args:
        root: Mount point of the control groups (cgroup v1 or v2).
        membership: Content of /proc/self/cgroup, with lines like "0::/user.slice" or "1:cpu,cpuacct:/docker/…".
    """
    quotas = {}
    for folder in _cgroup_folders(root, membership, "cpu"):
        version_1 = [_read(folder / "cpu.cfs_quota_us"), _read(folder / "cpu.cfs_period_us")]
        with suppress(OSError, ValueError, ZeroDivisionError):  # without a limit, the file says "max" or is missing
            quota, period = map(int, _read(folder / "cpu.max").split() or version_1)
            if quota > 0:
                status = folder.stat()
                quotas[f"{status.st_dev}:{status.st_ino}"] = quota / period
    return quotas


def read_memory_limit(root: Path = CGROUPS, membership: str | None = None) -> int | None:
    """Return the lowest memory limit, in bytes, of the control groups that contain this process, or None.

    Args:
        root: Mount point of the control groups (cgroup v1 or v2).
        membership: Content of /proc/self/cgroup. Default: read from that file.
    """
    folders = {
        root,
        root / "memory",
        *_cgroup_folders(root, _read(OWN_CGROUPS) if membership is None else membership, "memory"),
    }
    limits = [_read(folder / name).strip() for folder in folders for name in ("memory.max", "memory.limit_in_bytes")]
    return min((int(limit) for limit in limits if limit.isdecimal()), default=None)


def get_machine_memory(groups: Path = CGROUPS) -> int:
    """Return this process's memory limit in bytes: the machine's RAM, or the limit of its container or batch job.

    Args:
        groups: Mount point of the cgroup file system.
    """
    physical = get_physical_memory()
    return min(physical, read_memory_limit(groups) or physical)


def _cgroup_folders(root: Path, membership: str, controller: str) -> Iterator[Path]:
    """Yield the folders of this process's control group and of its ancestors."""
    for line in membership.splitlines():
        controllers, _, path = line.partition(":")[2].partition(":")
        if not controllers or controller in controllers.split(","):
            mount, group = root / controller if controllers else root, Path(path.strip("/"))
            yield from (mount / folder for folder in (group, *group.parents))


@cache
def _own_quotas() -> dict[str, float]:
    return read_cpu_quotas(CGROUPS, _read(OWN_CGROUPS))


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
        import torch  # imported lazily, because launchers do not need it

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
call_after_fork(_THREAD_COUNTS.reset)  # another thread may hold the lock


def using_threads(threads: int | None = None) -> AbstractContextManager[None]:
    """Set torch's number of threads for the calling Python thread, and restore it on exit.

    Other Python threads keep their settings. With None, the count stays as it is until `set_threads` changes it.
    """
    return _THREAD_COUNTS.scope(threads)


def set_threads(threads: int) -> None:
    """Set torch's number of threads for the process or, inside a `using_threads` block, for the calling thread."""
    _THREAD_COUNTS.set(threads)


MIN_DISTURBING_LOAD = 0.1  # fraction of CPU time used by other programs from which timings are unreliable
_TICKS_PER_SECOND = 100  # clock ticks per second in /proc
_BUSY_COLUMNS = (0, 1, 2, 5, 6, 7)  # columns of /proc/stat: user, nice, system, irq, softirq, steal


class LoadMonitor:
    """A monitor of the CPU time used by all processes other than this one and its descendants."""

    def __init__(self) -> None:
        self._start = _read_cpu_times()

    def measure_other_load(self) -> float:
        """Return the fraction of the available CPU time that other programs used since this monitor was created.

        Return 0 on systems without /proc/stat.
        """
        (start, busy_before, tree_time_before), (now, busy, tree_time) = self._start, _read_cpu_times()
        if not busy or now == start:
            return 0.0
        other_time = (busy - busy_before) - (tree_time - tree_time_before)
        return min(max(other_time / (now - start) / len(get_affinity()), 0.0), 1.0)


def format_load_warning(share: float) -> str:
    """Return a warning that other programs loaded the CPU during a benchmark, or "" if the load was low.

    `share` is the fraction of the CPU time that they used.
    """
    if share < MIN_DISTURBING_LOAD:
        return ""
    return (
        f"other programs used {share:.0%} of the CPU time, so the measured times are too long. "
        "Measure again on an idle machine"
    )


def _read_cpu_times() -> tuple[float, float, float]:
    """Sample the wall-clock and CPU times, in seconds, from which the load of other programs is computed.

    They are the current time, the busy time of the usable cores, and the CPU time of this process and its descendants.
    """
    if not CPU_TIMES.exists():
        return time.monotonic(), 0.0, 0.0
    names = {f"cpu{core}" for core in get_affinity()}
    lines = [line.split() for line in CPU_TIMES.read_text(encoding="utf-8").splitlines()]
    busy = sum(int(line[1 + column]) for line in lines if line[0] in names for column in _BUSY_COLUMNS)
    return time.monotonic(), busy / _TICKS_PER_SECOND, get_tree_cpu_seconds()
