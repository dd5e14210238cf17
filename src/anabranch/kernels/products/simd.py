"""Vectors of float32 for Numba, which has none. LLVM lays each into as many of the processor's registers as it needs.

Memory is addressed by pointers, and nothing checks its bounds.
"""

from typing import Any

from llvmlite import ir
from numba import extending, types
from numba.core import cgutils
from numba.extending import models, register_model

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
