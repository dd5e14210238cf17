"""Damaged, misfiled and stale entries of Numba's cache are compiled again."""

import numba
import pytest

from anabranch.kernels import cache
from anabranch.kernels.machine import compile_callback, make_dispatcher, memory_fence


def double(x):
    return x + x


@pytest.fixture(autouse=True)
def _private_cache(tmp_path, monkeypatch):
    monkeypatch.setattr(numba.config, "CACHE_DIR", str(tmp_path))


def is_cached(argument=21) -> bool:
    kernel = make_dispatcher(double, [])
    assert kernel(argument) == 2 * argument
    return bool(kernel.stats.cache_hits)


DAMAGE = {
    "empty": lambda content: b"",
    "truncated": lambda content: content[: len(content) // 2],
    "zeroed": lambda content: content[: len(content) // 2] + bytes(64) + content[len(content) // 2 + 64 :],
}


@pytest.mark.parametrize("damage", DAMAGE)
@pytest.mark.parametrize("suffix", ["nbi", "nbc"])
def test_kernel_is_recompiled_when_its_cache_file_is_damaged(suffix, damage, tmp_path):
    assert not is_cached()
    (file,) = tmp_path.rglob(f"*.{suffix}")
    file.write_bytes(DAMAGE[damage](file.read_bytes()))
    assert not is_cached()
    assert is_cached()


def test_compiled_numba_callback_is_rebuilt_when_its_cache_file_is_damaged(tmp_path):
    assert compile_callback(double, "int64(int64)")(4) == 8
    (file,) = tmp_path.rglob("*.nbc")
    file.write_bytes(b"")
    assert compile_callback(double, "int64(int64)")(4) == 8
    assert file.stat().st_size


def test_cached_code_for_a_different_signature_is_not_loaded(tmp_path):
    assert not is_cached(1)
    assert not is_cached(1.5)
    first, second = sorted(tmp_path.rglob("*.nbc"))
    first.write_bytes(second.read_bytes())  # the outcome of two processes that take the same file number
    assert not is_cached(1)
    assert is_cached(1)
    assert is_cached(1.5)


def test_editing_a_helper_source_file_invalidates_cached_kernels(tmp_path, monkeypatch):
    helper = tmp_path / "helper.py"
    monkeypatch.setattr(cache, "SOURCES", tmp_path)
    for source in ("x = 1", "x = 2"):
        helper.write_text(source)
        cache._hash_sources.cache_clear()
        assert not is_cached()
        assert is_cached()


def test_memory_fence_compiles_to_an_llvm_fence_instruction():
    memory_fence()
    uncached = numba.njit(memory_fence.py_func)
    uncached()
    assert "fence seq_cst" in uncached.inspect_llvm(())
