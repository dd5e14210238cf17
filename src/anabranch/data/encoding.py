"""How a table's words and gaps become numbers: fitted to the training part, and done alike to all later rows."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor, nn

from anabranch.data.examples import CHUNK_ROWS, Examples
from anabranch.utils.formatting import listed
from anabranch.utils.notices import notice

MOST_CATEGORIES = 100

Words = Mapping[int, Sequence[str]]
"""By the number of a column, the words that its values 0, 1, 2, … stand for; "" is a gap."""


@dataclass(frozen=True)
class Column:
    """What is done to one.

    Attributes:
        name: as sentences have it.
        categories: of a column of words: each gets an input that is 1 or 0. Any other word has 0 in all.
        fill: of a column of numbers: what a gap becomes, the median.
        indicator: whether a further input is 1 where there was a gap.
    """

    name: str
    categories: Sequence[str] = ()
    fill: float = 0.0
    indicator: bool = False

    @property
    def groups(self) -> list[int]:
        """Its inputs, as groups of Potts units."""
        return [len(self.categories)] if self.categories else [1] * (1 + self.indicator)


Encoding = tuple[Column, ...]


def fit_encoding(train: Examples, words: Words, names: Sequence[str], *, categorical: bool = False) -> Encoding:
    """For rows in which gaps are NaN, and `words` are numbered; `categorical` whole numbers are words, too."""
    x, columns = (train.features if train.rows is None else train.features[train.rows]).numpy(), []
    for at, values in enumerate(x.T):
        name, gaps = names[at] if names else f"feature {at + 1}", np.isnan(values)
        whole = categorical and (values[~gaps] % 1 == 0).all() and not np.isin(values, (0, 1)).all()
        if at in words or whole:
            own, numbers = _as_words(torch.tensor(values), words.get(at))
            codes, counts = np.unique(numbers.numpy(), return_counts=True)
            frequent = codes[np.argsort(-counts, kind="stable")[:MOST_CATEGORIES]]
            columns.append(Column(name, sorted(own[code] for code in frequent)))
        else:
            columns.append(Column(name, (), 0.0 if gaps.all() else float(np.nanmedian(values)), bool(gaps.any())))
    return tuple(columns)


def described(encoding: Encoding) -> list[str]:
    """In sentences."""
    counts = {one.name: f"{sum(map(bool, one.categories))}{', and gaps' * ('' in one.categories)}" for one in encoding}
    words = listed([f"'{one.name}' ({counts[one.name]})" for one in encoding if one.categories])
    gaps = listed([f"'{one.name}' ({one.fill:.4g})" for one in encoding if one.indicator])
    said = [f"each word becomes an input of its own (one-hot) in {words}."] if words else []
    return said + ([f"gaps get the median, and an input that marks them, in {gaps}."] if gaps else [])


def encoded(examples: Examples, words: Words, encoding: Encoding) -> Examples:
    """With inputs in place of columns; what `encoding` has not foreseen is said."""
    x = (examples.features if examples.rows is None else examples.features[examples.rows]).to(torch.float64, copy=True)
    for at, column in enumerate(encoding):
        if column.categories:
            own, codes = _as_words(x[:, at], words.get(at))
            x[:, at] = torch.tensor(_numbered(own, column.categories))[codes]
            if len(strange := codes[x[:, at] < 0]):
                word = own[int(strange[0])]
                notice(
                    f"'{column.name}' has words that are new or rare, such as '{word}': they count as none of its own."
                )
        elif not column.indicator and bool(x[:, at].isnan().any()):
            notice(f"'{column.name}' has gaps, which training had not: they get its median, {column.fill:.4g}.")
    return replace(examples, features=torch.cat(list(map(Encoder(encoding), torch.split(x, CHUNK_ROWS)))), rows=None)


def _as_words(values: Tensor, words: Sequence[str] | None) -> tuple[Sequence[str], Tensor]:
    """The words of a column, and which each row has; without `words` they are its numbers, written out."""
    if words is not None:
        return words, values.long()
    distinct, codes = np.unique(values.double().numpy(), return_inverse=True)
    return ["" if np.isnan(one) else str(one).removesuffix(".0") for one in distinct.tolist()], torch.from_numpy(codes)


def _numbered(words: Sequence[str], categories: Sequence[str]) -> list[int]:
    """The category of each word, or -1. A spreadsheet makes TRUE of True, and 7 of 07."""
    known = {name.lstrip("0") or "0": number for number, name in enumerate(categories) if name.isdecimal()}
    known |= {name.casefold(): number for number, name in enumerate(categories)}
    known |= {name: number for number, name in enumerate(categories)}
    return [known.get(word, known.get(word.casefold(), -1)) for word in words]


class Encoder(nn.Module):
    """[n, columns] to [n, inputs]. A word is given as the number of its category, and a gap among numbers as NaN."""

    source: Tensor
    category: Tensor
    marks: Tensor
    fill: Tensor

    def __init__(self, encoding: Encoding) -> None:
        super().__init__()
        inputs = [
            (at, category, marks, column.fill)
            for at, column in enumerate(encoding)
            for category in range(len(column.categories)) or [-1]
            for marks in (False, True)[: 1 + column.indicator]
        ]
        kinds = {"source": torch.int64, "category": torch.float64, "marks": torch.bool, "fill": torch.float64}
        for (name, dtype), values in zip(kinds.items(), zip(*inputs, strict=True), strict=True):
            self.register_buffer(name, torch.tensor(values, dtype=dtype))

    def forward(self, x: Tensor) -> Tensor:
        """The inputs."""
        x = x.index_select(1, self.source)
        numbers = torch.where(self.marks, x.isnan().to(x.dtype), torch.where(x.isnan(), self.fill, x))
        return torch.where(self.category >= 0, (x == self.category).to(x.dtype), numbers)
