"""Our own product of float32 matrices, C ← β C + A B, which skips zeros: blank pixels, units that are off.

The inner dimension is cut into slices, and a slice of B into panels that fit the first cache (Goto & van de Geijn
2008). Where A's slice is sparse, a row of C adds only the panel's rows at A's nonzeros (Gustavson 1978). Where B's is,
the transposed product is taken so.

Every number of C is one chain of fused multiply-adds in the order of the inner dimension. So the result does not depend
on tiles, threads or the width of registers, nor on what is skipped, as long as all numbers are finite. Otherwise C is
non-finite in the same places as a dense product, but may have NaN where that has an infinity.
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
from anabranch.kernels.machine import callback

# Vectors of float32 for Numba, which has none. LLVM lays each into as many of the processor's registers as it needs.
#
# Memory is addressed by pointers, and nothing checks its bounds.


intrinsic: Any = extending.intrinsic  # whose annotation keeps the first parameter, which callers do not give

SQUARE = 8  # side of what `transpose` takes
_FLOAT, _INT = ir.FloatType(), ir.IntType(32)


class Vector(types.Type):
    """So many float32."""

    def __init__(self, width: int) -> None:
        self.llvm = ir.VectorType(_FLOAT, width)
        super().__init__(f"Vector({width})")


@register_model(Vector)
class _Model(models.PrimitiveModel):
    def __init__(self, manager: Any, kind: Vector) -> None:
        super().__init__(manager, kind, kind.llvm)


@intrinsic
def floats(_typing: Any, address: Any) -> Any:
    """The float32 from an address on."""
    return types.CPointer(types.float32)(address), lambda _c, b, _s, args: b.inttoptr(args[0], _FLOAT.as_pointer())


@intrinsic(prefer_literal=True)
def load(_typing: Any, memory: Any, _at: Any, _count: Any, width: Any) -> Any:
    """A vector of `width`: up to `count` numbers from memory[at] on, then zeros."""
    kind = Vector(width.literal_value)

    def code(_context: Any, b: Any, _signature: Any, args: Any) -> Any:
        place, count, found = _place(b, args[0], args[1], kind.llvm), args[2], cgutils.alloca_once(b, kind.llvm)
        with b.if_else(b.icmp_signed(">=", count, count.type(kind.llvm.count)), likely=True) as (whole, part):
            with whole:
                b.store(b.load(place, align=4), found)
            with part:
                given = place, _INT(4), _first(b, count, kind.llvm.count), kind.llvm(None)
                b.store(_call(b, f"masked.load.v{kind.llvm.count}f32.p0", kind.llvm, *given), found)
        return b.load(found)

    return kind(memory, types.intp, types.intp, width), code


@intrinsic
def store(_typing: Any, memory: Any, _at: Any, _count: Any, x: Any) -> Any:
    """Write up to `count` numbers of `x` from memory[at] on."""

    def code(_context: Any, b: Any, _signature: Any, args: Any) -> None:
        place, count = _place(b, args[0], args[1], x.llvm), args[2]
        with b.if_else(b.icmp_signed(">=", count, count.type(x.llvm.count)), likely=True) as (whole, part):
            with whole:
                b.store(args[3], place, align=4)
            with part:
                given = args[3], place, _INT(4), _first(b, count, x.llvm.count)
                _call(b, f"masked.store.v{x.llvm.count}f32.p0", ir.VoidType(), *given)

    return types.void(memory, types.intp, types.intp, x), code


@intrinsic
def times(_typing: Any, _factor: Any, x: Any) -> Any:
    """The product of a number and a vector."""
    return x(types.float32, x), lambda _c, b, _s, args: b.fmul(_spread(b, args[0], x.llvm.count), args[1])


@intrinsic
def fma(_typing: Any, _factor: Any, x: Any, _y: Any) -> Any:
    """The sum factor · x + y, rounded once."""

    def code(_context: Any, b: Any, _signature: Any, args: Any) -> Any:
        return _call(b, f"fma.v{x.llvm.count}f32", x.llvm, _spread(b, args[0], x.llvm.count), *args[1:])

    return x(types.float32, x, x), code


@intrinsic
def transpose(_typing: Any, source: Any, _at: Any, _step: Any, target: Any, _to: Any, _stride: Any) -> Any:
    """target[to + i · stride + j] = source[at + j · step + i], for i and j below `SQUARE`."""

    def code(_context: Any, b: Any, _signature: Any, args: Any) -> None:
        def line(matrix: Any, row: int, column: int, width: int) -> Any:
            memory, at, step = matrix
            start = b.add(b.add(at, b.mul(step, step.type(row))), at.type(column))
            return _place(b, memory, start, ir.VectorType(_FLOAT, width))

        low, high = (0, 8, 1, 9, 4, 12, 5, 13), (2, 10, 3, 11, 6, 14, 7, 15)  # interleave within halves of a register
        for half in (0, 4):
            parts = [b.load(line(args[:3], row, half, 4), align=4) for row in range(SQUARE)]
            rows = [b.shuffle_vector(parts[row], parts[row + 4], _numbers(range(8))) for row in range(4)]
            for _ in range(2):
                rows = [b.shuffle_vector(rows[i], rows[i + 2], _numbers(how)) for i in (0, 1) for how in (low, high)]
            for number, row in enumerate(rows):
                b.store(row, line(args[3:], half + number, 0, SQUARE), align=4)

    return types.void(source, types.intp, types.intp, target, types.intp, types.intp), code


@intrinsic
def prefetch(_typing: Any, memory: Any, _at: Any) -> Any:
    """Ask for the 64 numbers from memory[at] on, which need not exist."""

    def code(_context: Any, b: Any, _signature: Any, args: Any) -> None:
        for line in range(0, 64, 16):
            place = _place(b, args[0], b.add(args[1], args[1].type(line)), ir.IntType(8))
            _call(b, "prefetch.p0", ir.VoidType(), place, _INT(0), _INT(3), _INT(1))

    return types.void(memory, types.intp), code


@intrinsic
def claim(_typing: Any, counter: Any) -> Any:
    """counter[0], which is raised by 1 before another thread can read it."""
    return types.int64(counter), lambda _c, b, _s, args: b.atomic_rmw("add", args[0], ir.IntType(64)(1), "monotonic")


def _place(b: Any, memory: Any, at: Any, vector: Any) -> Any:
    return b.bitcast(b.gep(memory, [at]), vector.as_pointer())


def _numbers(values: Any) -> Any:
    return ir.VectorType(_INT, len(values))(list(values))


def _spread(b: Any, x: Any, width: int) -> Any:
    first = b.insert_element(ir.VectorType(x.type, width)(None), x, _INT(0))
    return b.shuffle_vector(first, first, _numbers([0] * width))


def _first(b: Any, count: Any, width: int) -> Any:
    return b.icmp_signed("<", _numbers(range(width)), _spread(b, b.trunc(count, _INT), width))


def _call(b: Any, name: str, result: Any, *args: Any) -> Any:
    kind = ir.FunctionType(result, [one.type for one in args])
    return b.call(cgutils.get_or_insert_function(b.module, kind, f"llvm.{name}"), args)


Matrix = tuple[Any, int, int]
"""The address of its first number, and the strides of its rows and columns."""

_PANEL, _DEPTH = 64, 128  # columns and rows of a panel: 32 KiB
# Columns of a dense tile. Its six rows take 24 of 32 registers, or 12 of 16.
_TILE = 64 if "+avx512f" in cpu_target.target_context.codegen().magic_tuple()[2] else 16
_BLOCK = 1024  # most rows and columns of C that a thread takes at a time
_SPARSE = 0.6  # share of nonzeros below which skipping pays
_TURNING = 0.15  # what transposing C costs, as such a share
_SHARE = 2_000_000  # multiply-adds that are worth a thread
_SAMPLES = 128

_part = register_jitable(error_model="numpy")


def multiply(a: Tensor, b: Tensor, out: Tensor, beta: float = 0.0) -> None:
    """See `backends.Multiply`; on torch's threads."""
    (m, depth), n = a.shape, b.shape[1]
    if not (a.dtype is b.dtype is out.dtype is torch.float32 and a.is_cpu and b.is_cpu and out.is_cpu):
        raise TypeError("tiled products are of float32 on the CPU")
    if b.shape[0] != depth or out.shape != (m, n) or not out.is_contiguous() or not m * depth * n:
        out.addmm_(a, b, beta=beta)  # which refuses what does not fit
        return
    threads = max(1, min(torch.get_num_threads(), m * depth * n // _SHARE)) if _team() else 1
    factors = a.data_ptr(), *a.stride(), b.data_ptr(), *b.stride()
    scale = ctypes.c_float(beta)
    job = _Job(0, *factors, out.data_ptr(), m, depth, n, *_block(m, n, threads), ctypes.addressof(scale))
    if threads > 1:
        _team()(_compiled(), job, threads, 0)
    else:
        _compiled()(job)


_Job = ctypes.c_int64 * 14


@cache
def _block(m: int, n: int, threads: int) -> tuple[int, int]:
    """Rows and columns of the blocks of C, so that each thread has one."""
    panels = -(-n // _PANEL)
    across = max(min(threads, panels), -(-n // _BLOCK))
    down = max(threads // across, -(-m // _BLOCK))
    return -(-m // down), -(-panels // across) * _PANEL


@cache
def _team() -> Any:
    """What runs a function on the OpenMP threads of torch, if it has such; threads of our own would fight with them."""
    return getattr(ctypes.CDLL(torch._C.__file__), "GOMP_parallel", None)


@cache
def _compiled() -> Any:
    return callback(_work, types.void(types.CPointer(types.int64)))


def _work(job: Any) -> None:
    """Compute blocks of C until none is left."""
    m, depth, n, rows, columns = job[8], job[9], job[10], job[11], job[12]
    a, b, c, beta = (job[1], job[2], job[3]), (job[4], job[5], job[6]), (job[7], n, 1), floats(job[13])[0]
    across, step, longest = -(-n // columns), -(-depth // -(-depth // _DEPTH)), max(rows, columns)
    room = np.empty((_DEPTH + columns + 1) * _PANEL, np.uint32)
    for at in range((_DEPTH + 1) * _PANEL):
        room[at] = 0  # beside a narrow panel: subnormal leftovers would be slow
    lists = np.empty(longest * (2 * step + 1) + 2, np.uint32)
    blocks = across * -(-m // rows)
    for _ in range(blocks):
        block = claim(job)
        if block >= blocks:
            break
        i, j = block // across * rows, block % across * columns
        for k in range(0, depth, step):
            sizes = min(rows, m - i), min(step, depth - k), min(columns, n - j)
            kept = np.float32(1) if k else beta
            _slice(_at(a, i, k), _at(b, k, j), _at(c, i, j), sizes, kept, room, lists)


@_part
def _slice(a: Matrix, b: Matrix, c: Matrix, sizes: tuple[int, int, int], beta: Any, room: Array, lists: Array) -> None:
    """The product where the inner dimension is at most `_DEPTH`."""
    m, depth, n = sizes
    panel = (np.int64(room.ctypes.data) + 63) & -64, _PANEL, 1
    turned = _at(panel, _DEPTH, 0)
    left = _density(a, m, depth) if 2 * n > _PANEL else 1.0
    right = _density(b, depth, n) + _TURNING * _DEPTH / depth if 2 * m > _PANEL else 1.0
    sparse, turning = min(left, right) < _SPARSE, right < min(left, _SPARSE)
    if turning:
        a, b, c, m, n = _transposed(b), _transposed(a), _transposed(c), n, m
    if sparse:
        _list(a, m, depth, lists)
    elif a[2] != 1 and n > _PANEL:  # a tile would read a cache line for each step
        rows = np.int64(lists.ctypes.data), depth, 1
        _copy(a, rows, m, depth)
        a = rows
    for j in range(0, n, _PANEL):
        columns, out = min(_PANEL, n - j), _at(c, 0, j)
        _copy(_at(b, 0, j), panel, depth, columns)
        if turning and beta:
            _copy(out, turned, m, columns)
        if sparse:
            _sparse(lists, floats(panel[0]), turned if turning else out, m, depth, columns, beta)
        else:
            _dense(a, floats(panel[0]), out, m, depth, columns, beta)
        if turning:
            _copy(_transposed(turned), _transposed(out), columns, m)


@_part
def _dense(a: Matrix, panel: Any, c: Matrix, m: int, depth: int, columns: int, beta: Any) -> None:
    """By tiles of six rows, which stay in registers; the last row stands in for those that are missing."""
    x, y, xs, ys = floats(a[0]), floats(c[0]), a[1], c[1]
    for i0 in range(0, m, 6):
        i1, i2, i3 = min(i0 + 1, m - 1), min(i0 + 2, m - 1), min(i0 + 3, m - 1)
        i4, i5 = min(i0 + 4, m - 1), min(i0 + 5, m - 1)
        for coming in range(i0 + 6, i0 + 12):
            prefetch(y, coming * ys)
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


@_part
def _list(a: Matrix, m: int, depth: int, lists: Array) -> None:
    """Write where each row's nonzeros end, and behind that pairs: the place in a panel, the value."""
    x, values, end = floats(a[0]), floats(lists.ctypes.data), m
    for i in range(m):
        for k in range(depth):
            value = x[i * a[1] + k * a[2]]
            lists[np.uint64(end)], values[end + 1] = k * _PANEL, value
            end += 2 * (value != 0)
        lists[i] = end


@_part
def _sparse(lists: Array, panel: Any, c: Matrix, m: int, depth: int, columns: int, beta: Any) -> None:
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


@_part
def _copy(source: Matrix, target: Matrix, rows: int, columns: int) -> None:
    """Into a matrix whose rows are contiguous."""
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


@_part
def _density(a: Matrix, rows: int, columns: int) -> float:
    """The share of nonzeros on a lattice of the golden ratio."""
    x, found = floats(a[0]), 0
    for n in range(_SAMPLES):
        found += x[n * rows // _SAMPLES * a[1] + (n * 79 % _SAMPLES) * columns // _SAMPLES * a[2]] != 0
    return found / _SAMPLES


@_part
def _at(a: Matrix, row: int, column: int) -> Matrix:
    return a[0] + 4 * (row * a[1] + column * a[2]), a[1], a[2]


@_part
def _transposed(a: Matrix) -> Matrix:
    return a[0], a[2], a[1]
