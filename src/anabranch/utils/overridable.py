"""Keys of a dict of keyword arguments that a caller may pass again beside that dict.

`fit(dtype=..., **result.fit_arguments())` was correct in release 0.2, whose result had no key "dtype". Programs of 0.3
read that key. Python rejects a repeated keyword before it calls the function, so only the key itself can serve both.
"""

import codecs
import dis
import inspect
from collections.abc import Mapping
from types import FrameType
from typing import Any, SupportsIndex

from anabranch.utils.plain_values import represent_in_yaml

_TORCH_SAVE_PROTOCOL = 2


class OverridableKeyword(str):
    """A string that differs from an equal one only while Python collects both as the keywords of a call.

    The function thus receives both, and `drop_overridden` keeps the caller's.
    """

    __slots__ = ("_was_repeated",)
    __hash__ = str.__hash__

    def __eq__(self, other: object) -> bool:
        if (is_equal := super().__eq__(other)) is not True:
            return is_equal
        frame = inspect.currentframe()
        instruction = _get_instruction(frame and frame.f_back)
        if instruction == "DICT_MERGE":  # This instruction looks for repeated keywords in `f(x=1, **keywords)`.
            self._was_repeated = True
            return False
        # The call itself would let the later of the two replace the earlier.
        return not (instruction == "CALL_FUNCTION_EX" and hasattr(self, "_was_repeated"))

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[Any, ...]:
        """Let `torch.save` store a plain string. Copies, and pickles with Python's default protocol, keep the class."""
        if int(protocol) > _TORCH_SAVE_PROTOCOL:
            return super().__reduce_ex__(protocol)
        # `torch.load` refuses to call `str`. Among the functions that it allows, only this one can return a string.
        return codecs.encode, (codecs.encode(str(self), "rot13"), "rot13")


def register_with_yaml() -> None:
    """Make PyYAML write an `OverridableKeyword` as a plain string, if it is installed."""
    represent_in_yaml(OverridableKeyword, str, "SafeRepresenter", "Representer", "SafeDumper", "Dumper")


def _get_instruction(frame: FrameType | None) -> str:
    return dis.opname[frame.f_code.co_code[frame.f_lasti]] if frame else ""


def drop_overridden(keywords: Mapping[str, Any]) -> dict[str, Any]:
    """Return `keywords` with plain names, and without the overridable ones that the caller has repeated."""
    overridable = {str(name): value for name, value in keywords.items() if isinstance(name, OverridableKeyword)}
    return overridable | {name: value for name, value in keywords.items() if not isinstance(name, OverridableKeyword)}
