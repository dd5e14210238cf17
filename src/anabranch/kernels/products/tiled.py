"""A float32 matmul, C ← β C + A B, that saves time by skipping zero entries, such as blank pixels.

The inner dimension is split into slices, and each slice of B into panels that fit the L1 cache (Goto & van de Geijn
2008). If A's slice is sparse, a row of C accumulates only the panel rows at A's nonzeros (Gustavson 1978). If B's slice
is sparse, the transposed product is computed in the same way.

Every element of C is one chain of fused multiply-adds in the order of the inner dimension. So for finite inputs, the
result does not depend on tiles, threads, register width or skipped zeros. For non-finite inputs, C is non-finite in the
same positions as a dense product, but may have NaN where the dense product has an infinity.
"""

import ctypes
from collections.abc import Callable
from functools import cache
from typing import Any

import numpy as np
import torch
from numba import types
from numba.extending import register_jitable
from torch import Tensor

from anabranch.kernels.kernel import Array
from anabranch.kernels.machine import compile_callback
from anabranch.kernels.products.counter import record_multiply_adds
from anabranch.kernels.products.vectors import (
    HAS_AVX512,
    SQUARE,
    append_nonzeros,
    fetch_add,
    floats,
    fma,
    load,
    pointer_to,
    prefetch,
    store,
    times,
    transpose,
)
from anabranch.utils.torch_compat import get_extension_path

Matrix = tuple[Any, int, int]
"""A raw matrix: the address of its first element, its row stride and its column stride."""

PANEL, DEPTH = 64, 128  # columns and rows of a panel: 32 KiB
# Columns of a dense tile. Its six rows take 24 of 32 registers, or 12 of 16.
TILE = 64 if HAS_AVX512 else 16
_BLOCK = 1024  # maximum rows and columns of C that a thread takes at a time
_MAX_SPARSE_DENSITY = 0.6  # density below which skipping zeros is faster
_TRANSPOSE_COST = 0.15  # cost of transposing C, expressed as extra density
_WORK_PER_THREAD = 2_000_000  # multiply-adds that justify one more thread
_SAMPLES = 128
_ZERO = np.float32(0)

jitable = register_jitable(error_model="numpy")


def multiply(a: Tensor, b: Tensor, out: Tensor, beta: float = 0.0) -> None:
    """Compute out = beta · out + a @ b for float32 CPU matrices on torch's threads. If beta is 0, `out` is not read."""
    run_blocks(_compute_blocks, torch.float32, a, b, out, beta)


def run_blocks(
    worker: Callable[[Any], None], dtype: torch.dtype, a: Tensor, b: Tensor, out: Tensor, beta: float
) -> None:
    """Run the matmul kernel `worker` for matrices of `dtype` on torch's threads, and count its multiply-adds."""
    (m, depth), n = a.shape, b.shape[1]
    if not (a.dtype is b.dtype is out.dtype is dtype and a.is_cpu and b.is_cpu and out.is_cpu):
        raise TypeError(
            f"The tiled matmul needs only float32 or only bfloat16 CPU tensors, but got {a.dtype} on {a.device}, "
            f"{b.dtype} on {b.device} and {out.dtype} on {out.device}."
        )
    if b.shape[0] != depth or out.shape != (m, n) or not out.is_contiguous() or not m * depth * n:
        out.addmm_(a, b, beta=beta)  # torch raises the error for mismatched shapes
        return
    threads = max(1, min(torch.get_num_threads(), m * depth * n // _WORK_PER_THREAD)) if _find_openmp() else 1
    factors = a.data_ptr(), *a.stride(), b.data_ptr(), *b.stride()
    scale = ctypes.c_float(beta)
    job = _Job(0, *factors, out.data_ptr(), m, depth, n, *_choose_block_shape(m, n, threads), ctypes.addressof(scale))
    if threads > 1:
        _find_openmp()(compile_worker(worker), job, threads, 0)
    else:
        compile_worker(worker)(job)
    record_multiply_adds(job[DONE], m * depth * n)


_Job = ctypes.c_int64 * 15
NEXT_BLOCK, DONE = 0, 14  # the counters of a job: blocks claimed, and multiply-adds done


@cache
def _choose_block_shape(m: int, n: int, threads: int) -> tuple[int, int]:
    """Return the block height and width for splitting an m × n matmul result among `threads` threads."""
    panels = -(-n // PANEL)
    across = max(min(threads, panels), -(-n // _BLOCK))
    down = max(threads // across, -(-m // _BLOCK))
    return -(-m // down), -(-panels // across) * PANEL


@cache
def _find_openmp() -> Any:
    """Return the `GOMP_parallel` function of torch's OpenMP runtime, or None if torch has none.

    The matmul runs on torch's threads, because a separate thread pool would compete with them.
    """
    return getattr(ctypes.CDLL(get_extension_path()), "GOMP_parallel", None)


@cache
def compile_worker(worker: Callable[[Any], None]) -> Any:
    """Compile `worker`, which takes a pointer to int64 arguments, and return its ctypes function pointer."""
    return compile_callback(worker, types.void(types.CPointer(types.int64)))


def _compute_blocks(job: Any) -> None:
    """Claim and compute blocks of the matmul described by `job` until none is left. Every thread runs this."""
    m, depth, n, rows, columns = job[8], job[9], job[10], job[11], job[12]
    a, b, c, beta = (job[1], job[2], job[3]), (job[4], job[5], job[6]), (job[7], n, 1), floats(job[13])[0]
    across, step, longest = -(-n // columns), -(-depth // -(-depth // DEPTH)), max(rows, columns)
    scratch = np.empty((DEPTH + columns + 1) * PANEL, np.uint32)
    for at in range((DEPTH + 1) * PANEL):
        scratch[at] = 0  # leftover subnormal values beside a narrow panel would be slow
    lists = np.empty(longest * (2 * step + 1) + 2, np.uint32)
    blocks = across * -(-m // rows)
    for _ in range(blocks):
        block = fetch_add(job, NEXT_BLOCK, 1)
        if block >= blocks:
            break
        i, j = block // across * rows, block % across * columns
        for k in range(0, depth, step):
            sizes = min(rows, m - i), min(step, depth - k), min(columns, n - j)
            slice_beta = np.float32(1) if k else beta
            done = _multiply_slice(
                submatrix(a, i, k), submatrix(b, k, j), submatrix(c, i, j), sizes, slice_beta, scratch, lists
            )
            fetch_add(job, DONE, done)


@jitable
def _multiply_slice(
    a: Matrix, b: Matrix, c: Matrix, sizes: tuple[int, int, int], beta: Any, scratch: Array, lists: Array
) -> int:
    """Compute c = beta · c + a @ b for one slice of the inner dimension, with the dense or the sparse kernel.

    The slice is at most `DEPTH` deep. Return the number of multiply-adds done.
    """
    m, depth, n = sizes
    panel = (np.int64(scratch.ctypes.data) + 63) & -64, PANEL, 1
    c_buffer = submatrix(panel, DEPTH, 0)
    a_density = estimate_density(a, m, depth, _ZERO) if 2 * n > PANEL else 1.0
    b_density = estimate_density(b, depth, n, _ZERO) + _TRANSPOSE_COST * DEPTH / depth if 2 * m > PANEL else 1.0
    sparse, is_transposed = (
        min(a_density, b_density) < _MAX_SPARSE_DENSITY,
        b_density < min(a_density, _MAX_SPARSE_DENSITY),
    )
    if is_transposed:
        a, b, c, m, n = transposed(b), transposed(a), transposed(c), n, m
    factors = m * depth
    if sparse:
        factors = pack_nonzeros(a, m, depth, lists, _ZERO)
    elif a[2] != 1 and n > PANEL:  # a tile would read a cache line for each step
        rows = np.int64(lists.ctypes.data), depth, 1
        copy_block(a, rows, m, depth)
        a = rows
    for j in range(0, n, PANEL):
        columns, out = min(PANEL, n - j), submatrix(c, 0, j)
        copy_block(submatrix(b, 0, j), panel, depth, columns)
        if is_transposed and beta:
            copy_block(out, c_buffer, m, columns)
        if sparse:
            multiply_sparse(lists, panel, c_buffer if is_transposed else out, m, depth, columns, beta, _ZERO)
        else:
            multiply_dense(a, panel, out, m, depth, columns, beta, _ZERO)
        if is_transposed:
            copy_block(transposed(c_buffer), transposed(out), columns, m)
    return factors * n


@jitable
def multiply_dense(a: Matrix, b: Matrix, c: Matrix, m: int, depth: int, columns: int, beta: Any, zero: Any) -> None:
    """Compute c = beta · c + a @ b for a dense `a` and a panel `b`.

    It works in tiles of six rows that stay in registers. An incomplete last tile repeats its final row. Here and
    below, the type of `zero` is that of the factors' elements: float32, or uint32 for pairs of bfloat16 values.
    """
    x, panel, y, xs, ys = pointer_to(a[0], zero), floats(b[0]), floats(c[0]), a[1], c[1]
    for i0 in range(0, m, 6):
        i1, i2, i3 = min(i0 + 1, m - 1), min(i0 + 2, m - 1), min(i0 + 3, m - 1)
        i4, i5 = min(i0 + 4, m - 1), min(i0 + 5, m - 1)
        for next_row in range(i0 + 6, i0 + 12):
            prefetch(y, next_row * ys)
        for j in range(0, columns, TILE):
            old = columns - j if beta else 0
            y0, y1 = times(beta, load(y, i0 * ys + j, old, TILE)), times(beta, load(y, i1 * ys + j, old, TILE))
            y2, y3 = times(beta, load(y, i2 * ys + j, old, TILE)), times(beta, load(y, i3 * ys + j, old, TILE))
            y4, y5 = times(beta, load(y, i4 * ys + j, old, TILE)), times(beta, load(y, i5 * ys + j, old, TILE))
            for k in range(depth):
                row, at = load(panel, k * PANEL + j, TILE, TILE), k * a[2]
                y0, y1 = fma(x[i0 * xs + at], row, y0), fma(x[i1 * xs + at], row, y1)
                y2, y3 = fma(x[i2 * xs + at], row, y2), fma(x[i3 * xs + at], row, y3)
                y4, y5 = fma(x[i4 * xs + at], row, y4), fma(x[i5 * xs + at], row, y5)
            store(y, i0 * ys + j, columns - j, y0)
            store(y, i1 * ys + j, columns - j, y1)
            store(y, i2 * ys + j, columns - j, y2)
            store(y, i3 * ys + j, columns - j, y3)
            store(y, i4 * ys + j, columns - j, y4)
            store(y, i5 * ys + j, columns - j, y5)


@jitable
def pack_nonzeros(a: Matrix, m: int, depth: int, lists: Array, zero: Any) -> int:
    """Pack the nonzeros of the matrix `a` into the buffer `lists`, in a CSR-like layout, and count them.

    The first `m` entries are the end offsets of the rows. Pairs of (offset in the panel, value) follow.
    """
    x, values, end = pointer_to(a[0], zero), pointer_to(lists.ctypes.data, zero), m
    vectorized = depth - depth % SQUARE if HAS_AVX512 and a[2] == 1 else 0
    for i in range(m):
        for k in range(0, vectorized, SQUARE):
            end += 2 * append_nonzeros(x, i * a[1] + k, k * PANEL, PANEL, values, end)
        for k in range(vectorized, depth):
            value = x[i * a[1] + k * a[2]]
            lists[np.uint64(end)], values[end + 1] = k * PANEL, value
            end += 2 * (value != 0)
        lists[i] = end
    return (end - m) // 2


@jitable
def multiply_sparse(lists: Array, b: Matrix, c: Matrix, m: int, depth: int, columns: int, beta: Any, zero: Any) -> None:
    """Compute c = beta · c + a @ b for a panel `b`, given the nonzeros of `a` in `lists`."""
    panel, y, values, at = floats(b[0]), floats(c[0]), pointer_to(lists.ctypes.data, zero), m
    # The product of a row of zeros: NaN in the panel's non-finite columns, which skipping would hide, and +0 elsewhere.
    skipped = load(panel, 0, 0, PANEL)
    for k in range(depth):
        skipped = fma(zero, load(panel, k * PANEL, PANEL, PANEL), skipped)
    for i in range(m):
        prefetch(y, (i + 3) * c[1])
        row = times(beta, load(y, i * c[1], columns if beta else 0, PANEL))
        row = fma(np.float32(-1), skipped, row)  # adding -0 changes no bit
        while at < lists[i]:
            row = fma(values[at + 1], load(panel, lists[np.uint64(at)], PANEL, PANEL), row)
            at += 2
        store(y, i * c[1], columns, row)


@jitable
def copy_block(source: Matrix, target: Matrix, rows: int, columns: int) -> None:
    """Copy a [rows, columns] block from `source` to `target`, whose rows must be contiguous."""
    x, y = floats(source[0]), floats(target[0])
    if source[2] == 1 and columns <= PANEL:
        for i in range(rows):
            store(y, i * target[1], columns, load(x, i * source[1], columns, PANEL))
    elif source[1] == 1 and min(rows, columns) >= SQUARE:
        for column in range(0, columns, SQUARE):
            for row in range(0, rows, SQUARE):
                i, j = min(row, rows - SQUARE), min(column, columns - SQUARE)  # the last squares overlap
                transpose(x, i + j * source[2], source[2], y, i * target[1] + j, target[1])
    else:
        for at in range(rows * columns):
            i, j = at // columns, at % columns
            y[i * target[1] + j] = x[i * source[1] + j * source[2]]


@jitable
def estimate_density(a: Matrix, rows: int, columns: int, zero: Any) -> float:
    """Estimate the fraction of nonzeros in `a` by sampling a golden-ratio lattice of elements."""
    x, nonzeros = pointer_to(a[0], zero), 0
    for n in range(_SAMPLES):
        nonzeros += x[n * rows // _SAMPLES * a[1] + (n * 79 % _SAMPLES) * columns // _SAMPLES * a[2]] != 0
    return nonzeros / _SAMPLES


@jitable
def submatrix(a: Matrix, row: int, column: int) -> Matrix:
    return a[0] + 4 * (row * a[1] + column * a[2]), a[1], a[2]


@jitable
def transposed(a: Matrix) -> Matrix:
    return a[0], a[2], a[1]
