"""Thread counts, cgroup limits and processor names."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from time_limits import scale_timeout

import anabranch
from anabranch.data.augmentation.rows import prefetch_map
from anabranch.utils.cores import (
    choose_thread_count,
    get_affinity,
    read_cpu_quotas,
    read_memory_limit,
    set_threads,
    using_threads,
)
from anabranch.utils.environment import get_processor_name


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def threads_of_new_thread() -> int:
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(torch.get_num_threads).result()


@pytest.mark.parametrize(("value", "expected"), [("1", 1), ("3,2", 3), ("64", 8), ("0", 8), ("", 8), ("many", 8)])
def test_omp_num_threads_caps_the_default_thread_count(value, expected, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", value)
    assert choose_thread_count(parameters=10**7, batch=100, cores=8) == expected
    assert choose_thread_count(parameters=10, batch=100, cores=8) == 1


def test_torch_thread_limits_set_in_concurrent_threads_do_not_interfere():
    torch.set_num_threads(4)
    first_entered, second_entered, first_left = (threading.Event() for _ in range(3))

    def first():
        with using_threads(1):
            first_entered.set()
            assert second_entered.wait(scale_timeout(60))
            inside = torch.get_num_threads()
        first_left.set()
        return inside, torch.get_num_threads()

    def second():
        assert first_entered.wait(scale_timeout(60))
        with using_threads():
            inherited = torch.get_num_threads()
            set_threads(2)
            bystander = threads_of_new_thread()
            second_entered.set()
            assert first_left.wait(scale_timeout(60))
            inside = torch.get_num_threads()
        return inherited, bystander, inside, torch.get_num_threads()

    with ThreadPoolExecutor(2) as pool:
        futures = pool.submit(first), pool.submit(second)
    assert [future.result() for future in futures] == [(1, 4), (4, 4, 2, 4)]
    assert torch.get_num_threads() == threads_of_new_thread() == 4


def test_all_cores_are_usable_without_affinity_masks(monkeypatch):
    monkeypatch.delattr(os, "sched_getaffinity", raising=False)
    assert len(get_affinity()) == os.cpu_count()


def test_cgroup_cpu_quota_is_the_same_inside_and_outside_a_container(tmp_path):
    for name in ("a", "b"):
        write(tmp_path / name / "cpu.max", "200000 100000\n")
    inside_container = read_cpu_quotas(tmp_path / "a", "0::/\n")
    assert inside_container == read_cpu_quotas(tmp_path, "0::/a\n")
    assert inside_container != read_cpu_quotas(tmp_path / "b", "0::/\n")


@pytest.mark.parametrize(
    ("membership", "mount", "name", "unlimited"),
    [
        ("0::/slurm/job/step\n", "", "memory.max", "max"),
        ("4:cpu:/other\n5:memory:/slurm/job/step\n", "memory", "memory.limit_in_bytes", str(2**63 - 4096)),
    ],
)
def test_memory_limit_is_the_smallest_among_parent_cgroups(membership, mount, name, unlimited, tmp_path):
    assert read_memory_limit(tmp_path, membership) is None
    for group, limit in {"slurm": "9000", "slurm/job": "5000", "slurm/job/step": unlimited, "other": "1"}.items():
        write(tmp_path / mount / group / name, f"{limit}\n")
    assert read_memory_limit(tmp_path, membership) == 5000


@pytest.mark.parametrize(
    ("cpuinfo", "expected"),
    [
        ("processor\t: 0\nmodel name\t: Xeon: fast\n", "Xeon: fast"),
        ("CPU implementer\t: 0x41\nCPU part\t: 0xd0c\n\n" * 2, "ARM implementer 0x41 part 0xd0c"),
        ("model name : ARMv8\nCPU implementer : 0x41\nCPU part : 0xd40\n", "ARM implementer 0x41 part 0xd40"),
        ("processor\t: 0\ncpu\t\t: POWER9\n", "POWER9"),
    ],
)
def test_processor_name_is_parsed_from_cpuinfo(cpuinfo, expected, tmp_path):
    write(tmp_path / "cpuinfo", cpuinfo)
    assert get_processor_name(tmp_path / "cpuinfo") == expected


def test_fit_does_not_change_the_torch_thread_count_of_other_threads():
    torch.set_num_threads(3)
    seen = []

    def on_epoch(*_):
        (helper,) = prefetch_map(lambda _: torch.get_num_threads(), [0])
        seen.append((torch.get_num_threads(), helper, threads_of_new_thread()))

    anabranch.fit(torch.nn.Linear(64, 10), "digits", epochs=1, threads=1, progress=False, on_epoch=on_epoch)
    assert seen == [(1, 1, 3)]
