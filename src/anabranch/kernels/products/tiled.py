"""A float32 matmul, C ← β C + A B, that saves time by skipping zero entries, such as blank pixels.

The inner dimension is split into slices, and each slice of B into panels that fit the L1 cache (Goto & van de Geijn
2008). If A's slice is sparse, a row of C accumulates only the panel rows at A's nonzeros (Gustavson 1978). If B's slice
is sparse, the transposed product is computed in the same way.

Every element of C is one chain of fused multiply-adds in the order of the inner dimension. So for finite inputs, the
result does not depend on tiles, threads, register width or skipped zeros. For non-finite inputs, C is non-finite in the
same positions as a dense product, but may have NaN where the dense product has an infinity.
"""

import ctypes
from functools import cache
from typing import Any

import numpy as np
import torch
from llvmlite import ir
from numba import extending, types
from numba.core import cgutils
from numba.core.registry import cpu_target
from numba.extending import models, register_jitable, register_model
from torch import Tensor

from anabranch.kernels.kernel import Array
from anabranch.kernels.machine import compile_callback

# Vector intrinsics. They address memory through raw pointers, without bounds checks.

intrinsic: Any = extending.intrinsic  # Numba's annotation keeps the typing-context parameter, which callers omit

SQUARE = 8  # side length of the blocks that `transpose` handles
_FLOAT, _INT = ir.FloatType(), ir.IntType(32)


class Vector(types.Type):
    """A Numba type for a SIMD vector of `width` float32 values. LLVM maps it to as many registers as it needs."""

    def __init__(self, width: int) -> None:
        self.llvm = ir.VectorType(_FLOAT, width)
        super().__init__(f"Vector({width})")


@register_model(Vector)
class _Model(models.PrimitiveModel):
    def __init__(self, manager: Any, kind: Vector) -> None:
        super().__init__(manager, kind, kind.llvm)


@intrinsic
def floats(_typing: Any, address: Any) -> Any:
    """Cast an integer address to a float32 pointer."""
    return types.CPointer(types.float32)(address), lambda _c, b, _s, args: b.inttoptr(args[0], _FLOAT.as_pointer())


@intrinsic(prefer_literal=True)
def load(_typing: Any, memory: Any, _at: Any, _count: Any, width: Any) -> Any:
    """Load a vector of `width` floats from memory[at:]. Read at most `count` of them, and fill the rest with zeros."""
    kind = Vector(width.literal_value)

    def code(_context: Any, b: Any, _signature: Any, args: Any) -> Any:
        pointer, count, result = _pointer_at(b, args[0], args[1], kind.llvm), args[2], cgutils.alloca_once(b, kind.llvm)
        with b.if_else(b.icmp_signed(">=", count, count.type(kind.llvm.count)), likely=True) as (full, masked):
            with full:
                b.store(b.load(pointer, align=4), result)
            with masked:
                operands = pointer, _INT(4), _prefix_mask(b, count, kind.llvm.count), kind.llvm(None)
                b.store(_call(b, f"masked.load.v{kind.llvm.count}f32.p0", kind.llvm, *operands), result)
        return b.load(result)

    return kind(memory, types.intp, types.intp, width), code


@intrinsic
def store(_typing: Any, memory: Any, _at: Any, _count: Any, x: Any) -> Any:
    """Store at most `count` elements of the vector `x` to memory[at:]."""

    def code(_context: Any, b: Any, _signature: Any, args: Any) -> None:
        pointer, count = _pointer_at(b, args[0], args[1], x.llvm), args[2]
        with b.if_else(b.icmp_signed(">=", count, count.type(x.llvm.count)), likely=True) as (full, masked):
            with full:
                b.store(args[3], pointer, align=4)
            with masked:
                operands = args[3], pointer, _INT(4), _prefix_mask(b, count, x.llvm.count)
                _call(b, f"masked.store.v{x.llvm.count}f32.p0", ir.VoidType(), *operands)

    return types.void(memory, types.intp, types.intp, x), code


@intrinsic
def times(_typing: Any, _factor: Any, x: Any) -> Any:
    """Multiply the vector `x` by a scalar."""
    return x(types.float32, x), lambda _c, b, _s, args: b.fmul(_broadcast(b, args[0], x.llvm.count), args[1])


@intrinsic
def fma(_typing: Any, _factor: Any, x: Any, _y: Any) -> Any:
    """Return the fused multiply-add factor · x + y of a scalar and two vectors, rounded once."""

    def code(_context: Any, b: Any, _signature: Any, args: Any) -> Any:
        return _call(b, f"fma.v{x.llvm.count}f32", x.llvm, _broadcast(b, args[0], x.llvm.count), *args[1:])

    return x(types.float32, x, x), code


@intrinsic
def transpose(_typing: Any, source: Any, _at: Any, _step: Any, target: Any, _to: Any, _stride: Any) -> Any:
    """Transpose an 8 × 8 block: target[to + i · stride + j] = source[at + j · step + i]."""

    def code(_context: Any, b: Any, _signature: Any, args: Any) -> None:
        def line(matrix: Any, row: int, column: int, width: int) -> Any:
            memory, at, step = matrix
            start = b.add(b.add(at, b.mul(step, step.type(row))), at.type(column))
            return _pointer_at(b, memory, start, ir.VectorType(_FLOAT, width))

        low, high = (0, 8, 1, 9, 4, 12, 5, 13), (2, 10, 3, 11, 6, 14, 7, 15)  # interleave within halves of a register
        for half in (0, 4):
            parts = [b.load(line(args[:3], row, half, 4), align=4) for row in range(SQUARE)]
            rows = [b.shuffle_vector(parts[row], parts[row + 4], _int_vector(range(8))) for row in range(4)]
            for _ in range(2):
                rows = [b.shuffle_vector(rows[i], rows[i + 2], _int_vector(how)) for i in (0, 1) for how in (low, high)]
            for number, row in enumerate(rows):
                b.store(row, line(args[3:], half + number, 0, SQUARE), align=4)

    return types.void(source, types.intp, types.intp, target, types.intp, types.intp), code


@intrinsic
def prefetch(_typing: Any, memory: Any, _at: Any) -> Any:
    """Prefetch the 64 floats at memory[at:] into the cache. The addresses need not be valid."""

    def code(_context: Any, b: Any, _signature: Any, args: Any) -> None:
        for line in range(0, 64, 16):
            pointer = _pointer_at(b, args[0], b.add(args[1], args[1].type(line)), ir.IntType(8))
            _call(b, "prefetch.p0", ir.VoidType(), pointer, _INT(0), _INT(3), _INT(1))

    return types.void(memory, types.intp), code


@intrinsic
def claim(_typing: Any, counter: Any) -> Any:
    """Claim the next block of work for this thread: atomically increment counter[0] and return its previous value."""
    return types.int64(counter), lambda _c, b, _s, args: b.atomic_rmw("add", args[0], ir.IntType(64)(1), "monotonic")


def _pointer_at(b: Any, memory: Any, at: Any, vector: Any) -> Any:
    return b.bitcast(b.gep(memory, [at]), vector.as_pointer())


def _int_vector(values: Any) -> Any:
    return ir.VectorType(_INT, len(values))(list(values))


def _broadcast(b: Any, x: Any, width: int) -> Any:
    first = b.insert_element(ir.VectorType(x.type, width)(None), x, _INT(0))
    return b.shuffle_vector(first, first, _int_vector([0] * width))


def _prefix_mask(b: Any, count: Any, width: int) -> Any:
    return b.icmp_signed("<", _int_vector(range(width)), _broadcast(b, b.trunc(count, _INT), width))


def _call(b: Any, name: str, result: Any, *args: Any) -> Any:
    kind = ir.FunctionType(result, [arg.type for arg in args])
    return b.call(cgutils.get_or_insert_function(b.module, kind, f"llvm.{name}"), args)


Matrix = tuple[Any, int, int]
"""A raw matrix: the address of its first element, its row stride and its column stride."""

_PANEL, _DEPTH = 64, 128  # columns and rows of a panel: 32 KiB
# Columns of a dense tile. Its six rows take 24 of 32 registers, or 12 of 16.
_TILE = 64 if "+avx512f" in cpu_target.target_context.codegen().magic_tuple()[2] else 16
_BLOCK = 1024  # maximum rows and columns of C that a thread takes at a time
_MAX_SPARSE_DENSITY = 0.6  # density below which skipping zeros is faster
_TRANSPOSE_COST = 0.15  # cost of transposing C, expressed as extra density
_WORK_PER_THREAD = 2_000_000  # multiply-adds that justify one more thread
_SAMPLES = 128

_jitable = register_jitable(error_model="numpy")


def multiply(a: Tensor, b: Tensor, out: Tensor, beta: float = 0.0) -> None:
    """Compute out = beta · out + a @ b for float32 CPU matrices on torch's threads. If beta is 0, `out` is not read."""
    (m, depth), n = a.shape, b.shape[1]
    if not (a.dtype is b.dtype is out.dtype is torch.float32 and a.is_cpu and b.is_cpu and out.is_cpu):
        raise TypeError("The tiled matmul supports only float32 tensors on the CPU.")
    if b.shape[0] != depth or out.shape != (m, n) or not out.is_contiguous() or not m * depth * n:
        out.addmm_(a, b, beta=beta)  # torch raises the error for mismatched shapes
        return
    threads = max(1, min(torch.get_num_threads(), m * depth * n // _WORK_PER_THREAD)) if _find_openmp() else 1
    factors = a.data_ptr(), *a.stride(), b.data_ptr(), *b.stride()
    scale = ctypes.c_float(beta)
    job = _Job(0, *factors, out.data_ptr(), m, depth, n, *_choose_block_shape(m, n, threads), ctypes.addressof(scale))
    if threads > 1:
        _find_openmp()(_compile_worker(), job, threads, 0)
    else:
        _compile_worker()(job)


_Job = ctypes.c_int64 * 14


@cache
def _choose_block_shape(m: int, n: int, threads: int) -> tuple[int, int]:
    """Return the block height and width for splitting an m × n matmul result among `threads` threads."""
    panels = -(-n // _PANEL)
    across = max(min(threads, panels), -(-n // _BLOCK))
    down = max(threads // across, -(-m // _BLOCK))
    return -(-m // down), -(-panels // across) * _PANEL


@cache
def _find_openmp() -> Any:
    """Return the `GOMP_parallel` function of torch's OpenMP runtime, or None if torch has none.

    The matmul runs on torch's threads, because a separate thread pool would compete with them.
    """
    return getattr(ctypes.CDLL(torch._C.__file__), "GOMP_parallel", None)


@cache
def _compile_worker() -> Any:
    return compile_callback(_compute_blocks, types.void(types.CPointer(types.int64)))


def _compute_blocks(job: Any) -> None:
    """Claim and compute blocks of the matmul described by `job` until none is left. Every thread runs this."""
    m, depth, n, rows, columns = job[8], job[9], job[10], job[11], job[12]
    a, b, c, beta = (job[1], job[2], job[3]), (job[4], job[5], job[6]), (job[7], n, 1), floats(job[13])[0]
    across, step, longest = -(-n // columns), -(-depth // -(-depth // _DEPTH)), max(rows, columns)
    scratch = np.empty((_DEPTH + columns + 1) * _PANEL, np.uint32)
    for at in range((_DEPTH + 1) * _PANEL):
        scratch[at] = 0  # leftover subnormal values beside a narrow panel would be slow
    lists = np.empty(longest * (2 * step + 1) + 2, np.uint32)
    blocks = across * -(-m // rows)
    for _ in range(blocks):
        block = claim(job)
        if block >= blocks:
            break
        i, j = block // across * rows, block % across * columns
        for k in range(0, depth, step):
            sizes = min(rows, m - i), min(step, depth - k), min(columns, n - j)
            slice_beta = np.float32(1) if k else beta
            _multiply_slice(
                _submatrix(a, i, k), _submatrix(b, k, j), _submatrix(c, i, j), sizes, slice_beta, scratch, lists
            )


@_jitable
def _multiply_slice(
    a: Matrix, b: Matrix, c: Matrix, sizes: tuple[int, int, int], beta: Any, scratch: Array, lists: Array
) -> None:
    """Compute c = beta · c + a @ b for one slice of the inner dimension, with the dense or the sparse kernel.

    The slice is at most `_DEPTH` deep.
    """
    m, depth, n = sizes
    panel = (np.int64(scratch.ctypes.data) + 63) & -64, _PANEL, 1
    c_buffer = _submatrix(panel, _DEPTH, 0)
    a_density = _estimate_density(a, m, depth) if 2 * n > _PANEL else 1.0
    b_density = _estimate_density(b, depth, n) + _TRANSPOSE_COST * _DEPTH / depth if 2 * m > _PANEL else 1.0
    sparse, is_transposed = (
        min(a_density, b_density) < _MAX_SPARSE_DENSITY,
        b_density < min(a_density, _MAX_SPARSE_DENSITY),
    )
    if is_transposed:
        a, b, c, m, n = _transposed(b), _transposed(a), _transposed(c), n, m
    if sparse:
        _pack_nonzeros(a, m, depth, lists)
    elif a[2] != 1 and n > _PANEL:  # a tile would read a cache line for each step
        rows = np.int64(lists.ctypes.data), depth, 1
        _copy(a, rows, m, depth)
        a = rows
    for j in range(0, n, _PANEL):
        columns, out = min(_PANEL, n - j), _submatrix(c, 0, j)
        _copy(_submatrix(b, 0, j), panel, depth, columns)
        if is_transposed and beta:
            _copy(out, c_buffer, m, columns)
        if sparse:
            _multiply_sparse(lists, floats(panel[0]), c_buffer if is_transposed else out, m, depth, columns, beta)
        else:
            _multiply_dense(a, floats(panel[0]), out, m, depth, columns, beta)
        if is_transposed:
            _copy(_transposed(c_buffer), _transposed(out), columns, m)


@_jitable
def _multiply_dense(a: Matrix, panel: Any, c: Matrix, m: int, depth: int, columns: int, beta: Any) -> None:
    """Compute c = beta · c + a @ panel for a dense `a`, where `panel` is a block of the right-hand matrix.

    It works in tiles of six rows that stay in registers. An incomplete last tile repeats its final row.
    """
    x, y, xs, ys = floats(a[0]), floats(c[0]), a[1], c[1]
    for i0 in range(0, m, 6):
        i1, i2, i3 = min(i0 + 1, m - 1), min(i0 + 2, m - 1), min(i0 + 3, m - 1)
        i4, i5 = min(i0 + 4, m - 1), min(i0 + 5, m - 1)
        for next_row in range(i0 + 6, i0 + 12):
            prefetch(y, next_row * ys)
        for j in range(0, columns, _TILE):
            old = columns - j if beta else 0
            y0, y1 = times(beta, load(y, i0 * ys + j, old, _TILE)), times(beta, load(y, i1 * ys + j, old, _TILE))
            y2, y3 = times(beta, load(y, i2 * ys + j, old, _TILE)), times(beta, load(y, i3 * ys + j, old, _TILE))
            y4, y5 = times(beta, load(y, i4 * ys + j, old, _TILE)), times(beta, load(y, i5 * ys + j, old, _TILE))
            for k in range(depth):
                row, at = load(panel, k * _PANEL + j, _TILE, _TILE), k * a[2]
                y0, y1 = fma(x[i0 * xs + at], row, y0), fma(x[i1 * xs + at], row, y1)
                y2, y3 = fma(x[i2 * xs + at], row, y2), fma(x[i3 * xs + at], row, y3)
                y4, y5 = fma(x[i4 * xs + at], row, y4), fma(x[i5 * xs + at], row, y5)
            store(y, i0 * ys + j, columns - j, y0)
            store(y, i1 * ys + j, columns - j, y1)
            store(y, i2 * ys + j, columns - j, y2)
            store(y, i3 * ys + j, columns - j, y3)
            store(y, i4 * ys + j, columns - j, y4)
            store(y, i5 * ys + j, columns - j, y5)


@_jitable
def _pack_nonzeros(a: Matrix, m: int, depth: int, lists: Array) -> None:
    """Pack the nonzeros of the matrix `a` into the buffer `lists`, in a CSR-like layout.

    The first `m` entries are the end offsets of the rows. Pairs of (offset in the panel, value) follow.
    """
    x, values, end = floats(a[0]), floats(lists.ctypes.data), m
    for i in range(m):
        for k in range(depth):
            value = x[i * a[1] + k * a[2]]
            lists[np.uint64(end)], values[end + 1] = k * _PANEL, value
            end += 2 * (value != 0)
        lists[i] = end


@_jitable
def _multiply_sparse(lists: Array, panel: Any, c: Matrix, m: int, depth: int, columns: int, beta: Any) -> None:
    y, values, at = floats(c[0]), floats(lists.ctypes.data), m
    # The product of a row of zeros: NaN in the panel's non-finite columns, which skipping would hide, and +0 elsewhere.
    skipped = load(panel, 0, 0, _PANEL)
    for k in range(depth):
        skipped = fma(np.float32(0), load(panel, k * _PANEL, _PANEL, _PANEL), skipped)
    for i in range(m):
        prefetch(y, (i + 3) * c[1])
        row = times(beta, load(y, i * c[1], columns if beta else 0, _PANEL))
        row = fma(np.float32(-1), skipped, row)  # adding -0 changes no bit
        while at < lists[i]:
            row = fma(values[at + 1], load(panel, lists[np.uint64(at)], _PANEL, _PANEL), row)
            at += 2
        store(y, i * c[1], columns, row)


@_jitable
def _copy(source: Matrix, target: Matrix, rows: int, columns: int) -> None:
    """Copy a [rows, columns] block from `source` to `target`, whose rows must be contiguous."""
    x, y = floats(source[0]), floats(target[0])
    if source[2] == 1 and columns <= _PANEL:
        for i in range(rows):
            store(y, i * target[1], columns, load(x, i * source[1], columns, _PANEL))
    elif source[1] == 1 and min(rows, columns) >= SQUARE:
        for column in range(0, columns, SQUARE):
            for row in range(0, rows, SQUARE):
                i, j = min(row, rows - SQUARE), min(column, columns - SQUARE)  # the last squares overlap
                transpose(x, i + j * source[2], source[2], y, i * target[1] + j, target[1])
    else:
        for at in range(rows * columns):
            i, j = at // columns, at % columns
            y[i * target[1] + j] = x[i * source[1] + j * source[2]]


@_jitable
def _estimate_density(a: Matrix, rows: int, columns: int) -> float:
    """Estimate the fraction of nonzeros in `a` by sampling a golden-ratio lattice of elements."""
    x, nonzeros = floats(a[0]), 0
    for n in range(_SAMPLES):
        nonzeros += x[n * rows // _SAMPLES * a[1] + (n * 79 % _SAMPLES) * columns // _SAMPLES * a[2]] != 0
    return nonzeros / _SAMPLES


@_jitable
def _submatrix(a: Matrix, row: int, column: int) -> Matrix:
    return a[0] + 4 * (row * a[1] + column * a[2]), a[1], a[2]


@_jitable
def _transposed(a: Matrix) -> Matrix:
    return a[0], a[2], a[1]
