"""Random draws that give each example the same numbers in a whole microbatch and in a part of it.

    the whole, examples 0 to 3    draws [a, b, c, d]    which are recorded under the state of the generators
    a part, examples 2 and 3      draws [x, y]          which become [c, d], and the generators continue as in the whole

That state is the key, and not the number of the call, because gradient checkpointing restores it and draws again.
Shapes only suggest which axis has the examples. So a match proves that the noise lines up, and a difference does not
prove the opposite. This would be too little for a job, which never does it.
"""

import math
import random
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from numbers import Number
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from anabranch.check.requests import Draws, Noise
from anabranch.seeding import derive_seed, global_generators, seed_global_generators
from anabranch.utils.torch_compat import TorchDispatchMode

_MAX_BYTES = 1 << 30  # of the recorded numbers, in host memory


class _Draw(NamedTuple):
    """The `values` that a `call` has drawn for a whole microbatch, and the `states` of the generators after it."""

    call: object
    values: Tensor
    states: list[Tensor]


class _Piece(NamedTuple):
    """These `rows` of the microbatch with that `key` and `size`, and the `state` of all generators at their start."""

    key: tuple[int, ...]
    rows: Sequence[int]
    size: int
    state: int


class NoiseAligner(TorchDispatchMode):
    """The source of the random numbers in the compared steps of a model on `device`."""

    supports_higher_order_operators = True

    def __init__(self, device: torch.device) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._device = device
        self._generators = global_generators(device)
        self._noise: Noise | None = None  # outside `aligning`
        self._piece: _Piece | None = None
        self._draws = Draws.NONE
        self._recorded = dict[tuple[int, ...], _Draw]()
        self._axes = dict[tuple[int, ...], int]()  # of the examples in each draw that a part has cut
        self._last_states = dict[tuple[int, ...], int]()  # at the end of each whole microbatch

    def forget(self) -> None:
        """Free the recorded numbers, because other batches follow."""
        self._recorded.clear()
        self._axes.clear()
        self._last_states.clear()

    def take_draws(self) -> Draws:
        """Return what has happened since the last call."""
        draws = self._draws
        self._draws = Draws.NONE
        return draws

    @contextmanager
    def aligning(self, noise: Noise) -> Iterator[None]:
        """Let the pieces that begin within the context get that kind of `noise`."""
        self._noise = noise
        try:
            with self if noise in (Noise.ROWS, Noise.EQUAL) else nullcontext():
                yield
        finally:
            self.end_piece()
            self._noise = None

    def begin_piece(self, key: tuple[int, ...], rows: Sequence[int], size: int) -> None:
        """Note that the next draws are for these `rows` of the microbatch with that `key`, which has `size` rows."""
        self.end_piece()
        if self._noise not in (None, Noise.FREE):
            seed_global_generators(derive_seed(*key), self._device)
        if self._noise is not None:
            self._piece = _Piece(key, rows, size, self._hash_all_states())

    def end_piece(self) -> None:
        """Leave the next draws alone."""
        if (piece := self._piece) is None:
            return
        self._piece = None
        state = self._hash_all_states()
        if state != piece.state:
            self._draws |= Draws.ANY
        if self._is_recording(piece):
            self._last_states[piece.key] = state
        elif state != self._last_states.get(piece.key):  # NumPy and Python may have drawn for each example.
            self._draws |= Draws.DOUBTFUL

    def _is_recording(self, piece: _Piece) -> bool:
        return len(piece.rows) == piece.size and self._noise is not Noise.EQUAL

    def _hash_torch_states(self) -> int:
        return hash(tuple(each.get_state().numpy().tobytes() for each in self._generators))

    def _hash_all_states(self) -> int:
        numpy_state: Any = np.random.get_state(legacy=False)["state"]
        numpy_bytes = tuple(np.asarray(each).tobytes() for each in numpy_state.values())
        return hash((self._hash_torch_states(), numpy_bytes, random.getstate()))

    def __torch_dispatch__(
        self, operator: Any, types: object, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        piece = self._piece
        if args and isinstance(args[0], Number) and torch.Tag.data_dependent_output in getattr(operator, "tags", ()):
            return args[0]  # The value of a number that autograd has saved as a tensor arrives unwrapped.
        if piece is None or torch.Tag.nondeterministic_seeded not in getattr(operator, "tags", ()):
            return operator(*args, **(kwargs or {}))
        # The state of a script's own generator would differ between the whole and its parts.
        args = [_drop_generator(each) for each in args]
        keywords = {name: _drop_generator(value) for name, value in (kwargs or {}).items()}
        state = self._hash_torch_states()
        result = operator(*args, **keywords)
        if self._hash_torch_states() == state:  # Attention has that tag also without dropout.
            return result
        if type(result) is not Tensor or operator.overloadpacket is torch.ops.aten.rrelu_with_noise:
            self._draws |= Draws.DOUBTFUL  # Its backward pass reads the noise from another tensor.
            return result
        call = _describe_call(operator, [*args, *keywords.values()], result)
        if self._is_recording(piece):
            self._record((*piece.key, state), call, result)
        else:
            self._replay((*piece.key, state), call, result, piece)
        return result

    def _record(self, key: tuple[int, ...], call: object, result: Tensor) -> None:
        if sum(each.values.nbytes for each in self._recorded.values()) + result.nbytes <= _MAX_BYTES:
            states = [each.get_state() for each in self._generators]
            self._recorded[key] = _Draw(call, result.to("cpu", copy=True), states)

    def _replay(self, key: tuple[int, ...], call: object, result: Tensor, piece: _Piece) -> None:
        """Overwrite the `result` of a `call` with the rows of `piece` in the recorded one, if there is any."""
        draw = self._recorded.get(key)
        if draw is None or draw.call != call:
            self._draws |= Draws.DOUBTFUL
            return
        if result.shape == draw.values.shape and key not in self._axes:  # All examples share these numbers.
            return
        axes = _list_axes(result.shape, draw.values.shape, len(piece.rows), piece.size)
        if not axes:
            self._draws |= Draws.DOUBTFUL
            return
        axis = self._axes.setdefault(key, axes[0])
        rows = [0] * len(piece.rows) if self._noise is Noise.EQUAL else list(piece.rows)
        by_example = draw.values.unflatten(axis, (piece.size, -1))  # type: ignore[no-untyped-call]
        values = by_example.index_select(axis, torch.tensor(rows, device="cpu")).flatten(axis, axis + 1)
        result.copy_(values[tuple(map(slice, result.shape))])  # A part may have less padding.
        for generator, state in zip(self._generators, draw.states, strict=True):
            generator.set_state(state)
        self._draws |= Draws.CUT
        if draw.values.shape[axis] != piece.size or values.shape != result.shape:
            self._draws |= Draws.DOUBTFUL


def _drop_generator(argument: object) -> object:
    return None if isinstance(argument, torch.Generator) else argument


def _describe_call(operator: object, arguments: Sequence[object], result: Tensor) -> object:
    """Return what two calls must share, so that the values of one are valid in the other, also as indices."""
    numbers = [each for each in arguments if isinstance(each, Number)]
    shapes = [each.shape[1:] for each in arguments if isinstance(each, Tensor) and each.shape != result.shape]
    return operator, numbers, shapes, result.dtype


def _list_axes(shape: Sequence[int], whole_shape: Sequence[int], rows: int, size: int) -> list[int]:
    """Return the axes along which a draw of that `shape` may be for that many `rows` of the `size` in a whole one.

    Example:
        >>> _list_axes((3, 8), (8, 8), 3, 8), _list_axes((5, 6), (5, 16), 3, 8), _list_axes((7,), (20,), 3, 8)
        ([0], [1], [])
    """
    if len(shape) != len(whole_shape) or not math.prod(shape):
        return []
    pairs = list(zip(shape, whole_shape, strict=True))
    if any(length > whole for length, whole in pairs):
        return []
    return [axis for axis, (length, whole) in enumerate(pairs) if whole % size == 0 and length * size == whole * rows]
