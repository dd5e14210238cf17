"""Plain text that every Python has: the sources of its standard library, as bytes, in windows of one length."""

import sysconfig
from collections.abc import Sequence
from functools import cache
from pathlib import Path

import torch
from torch import Tensor
from torch.utils.data import Dataset

LEFT_OUT = {"test", "tests", "idle_test", "site-packages", "dist-packages"}  # folders
HELD_OUT = 10  # one file of so many is not learnt from
PARTS = ("learnt", "tuning", "judging")


@cache
def sources(part: str) -> Tensor:
    """The bytes [n] uint8 of one of `PARTS`, file after file by their names.

    Of each ten files nine are learnt from; the tenth is for the choice of options and for the final judgement by turns.
    """
    folder = Path(sysconfig.get_paths()["stdlib"])
    files = [path for path in folder.rglob("*.py") if not LEFT_OUT & set(path.relative_to(folder).parts[:-1])]
    names = sorted(files, key=lambda path: path.relative_to(folder).as_posix())
    chosen = [path for number, path in enumerate(names) if _part(number) == part]
    return torch.frombuffer(bytearray(b"".join(path.read_bytes() for path in chosen)), dtype=torch.uint8)


def _part(number: int) -> str:
    if number % HELD_OUT:
        return "learnt"
    return PARTS[1 + number // HELD_OUT % 2]


class Windows(Dataset[tuple[Tensor, Tensor]]):
    """So many windows of `text` [n], each drawn anew whenever it is asked for: its bytes, and for each the next one."""

    def __init__(self, text: Tensor, count: int, length: int) -> None:
        self._text, self._count, self._length = text, count, length

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        if not 0 <= index < self._count:
            raise IndexError(index)
        start = int(torch.randint(len(self._text) - self._length, ()))
        return pair(self._text[start : start + self._length + 1])


def spread(text: Tensor, count: int, length: int) -> tuple[Tensor, Tensor]:
    """So many windows at equal distances: their bytes and the next ones, [count, length] each."""
    starts: Sequence[int] = torch.linspace(0, len(text) - length - 1, count).long().tolist()
    return pair(torch.stack([text[start : start + length + 1] for start in starts]))


def pair(window: Tensor) -> tuple[Tensor, Tensor]:
    """The bytes of windows [..., length + 1] but the last, and but the first, int64 [..., length]."""
    return window[..., :-1].long(), window[..., 1:].long()
