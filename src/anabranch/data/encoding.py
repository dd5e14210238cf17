"""One-hot encoding of categorical columns and imputation of missing values, fitted to the training set."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor, nn

from anabranch.data.examples import CHUNK_ROWS, Examples
from anabranch.utils.formatting import format_name_list
from anabranch.utils.notices import notice

MAX_CATEGORIES = 100

CategoryNames = Mapping[int, Sequence[str]]
"""Category names by column index. A column's values 0, 1, 2, … index its names, and "" marks a missing value."""


@dataclass(frozen=True)
class Column:
    """The encoding of one table column: its one-hot categories, or the value that fills its missing entries.

    Attributes:
        name: Name of the column in messages.
        categories: Categories of a categorical column, each with a one-hot input. Other values give all zeros.
        fill: Value that replaces missing values in a numeric column: the training median.
        indicator: Whether an extra input is 1 where the value was missing.
    """

    name: str
    categories: Sequence[str] = ()
    fill: float = 0.0
    indicator: bool = False

    @property
    def groups(self) -> list[int]:
        """The sizes of the unit groups that this column becomes: [k] for k one-hot categories, otherwise all 1.

        A categorical column is one group of Potts (softmax) units. Any other column has groups of size 1.
        """
        return [len(self.categories)] if self.categories else [1] * (1 + self.indicator)


Encoding = tuple[Column, ...]


def fit_encoding(
    train: Examples, category_names: CategoryNames, names: Sequence[str], *, categorical: bool = False
) -> Encoding:
    """Learn from the training examples how to one-hot encode or impute each column.

    Missing values must be NaN, and text columns must hold indices into their category names. With `categorical`,
    integer columns are also one-hot encoded, unless they hold only 0 and 1.
    """
    x, columns = (train.features if train.rows is None else train.features[train.rows]).numpy(), []
    for index, values in enumerate(x.T):
        name, missing = names[index] if names else f"feature {index + 1}", np.isnan(values)
        is_integer = categorical and (values[~missing] % 1 == 0).all() and not np.isin(values, (0, 1)).all()
        if index in category_names or is_integer:
            categories, row_codes = _factorize(torch.tensor(values), category_names.get(index))
            codes, counts = np.unique(row_codes.numpy(), return_counts=True)
            frequent = codes[np.argsort(-counts, kind="stable")[:MAX_CATEGORIES]]
            columns.append(Column(name, sorted(categories[code] for code in frequent)))
        else:
            columns.append(Column(name, (), 0.0 if missing.all() else float(np.nanmedian(values)), bool(missing.any())))
    return tuple(columns)


def describe_encoding(encoding: Encoding) -> list[str]:
    """Return messages that list the one-hot encoded columns and the imputed columns."""
    counts = {
        column.name: f"{sum(map(bool, column.categories))} categories{' and missing' * ('' in column.categories)}"
        for column in encoding
    }
    one_hot = format_name_list([f"'{column.name}' ({counts[column.name]})" for column in encoding if column.categories])
    imputed = format_name_list([f"'{column.name}' ({column.fill:.4g})" for column in encoding if column.indicator])
    messages = [f"Categorical columns are one-hot encoded: {one_hot}."] if one_hot else []
    if imputed:
        messages.append(f"Missing values are replaced by the median and marked by an indicator input: {imputed}.")
    return messages


def encode_examples(examples: Examples, category_names: CategoryNames, encoding: Encoding) -> Examples:
    """Return `examples` with categorical features one-hot encoded and missing values imputed.

    Unknown categories and unexpected missing values cause a warning.
    """
    x = (examples.features if examples.rows is None else examples.features[examples.rows]).to(torch.float64, copy=True)
    for index, column in enumerate(encoding):
        if column.categories:
            categories, codes = _factorize(x[:, index], category_names.get(index))
            x[:, index] = torch.tensor(_match_categories(categories, column.categories))[codes]
            if len(unknown := codes[x[:, index] < 0]):
                example = categories[int(unknown[0])]
                notice(
                    f"Column '{column.name}' has new or rare categories, such as '{example}'. "
                    "They are encoded as zeros."
                )
        elif not column.indicator and bool(x[:, index].isnan().any()):
            notice(
                f"Column '{column.name}' has missing values, but had none in training. They are replaced by the "
                f"training median, {column.fill:.4g}."
            )
    return replace(examples, features=torch.cat(list(map(Encoder(encoding), torch.split(x, CHUNK_ROWS)))), rows=None)


def _factorize(values: Tensor, names: Sequence[str] | None) -> tuple[Sequence[str], Tensor]:
    """Return a column's category names and the category index of each row.

    If `names` is not given, each distinct number is a category.
    """
    if names is not None:
        return names, values.long()
    distinct, codes = np.unique(values.double().numpy(), return_inverse=True)
    return ["" if np.isnan(value) else str(value).removesuffix(".0") for value in distinct.tolist()], torch.from_numpy(
        codes
    )


def _match_categories(names: Sequence[str], categories: Sequence[str]) -> list[int]:
    """Return the index in `categories` of each name in `names`, or -1 if it is unknown.

    Differences in case and leading zeros are tolerated, because spreadsheets turn True into TRUE and 07 into 7.
    """
    known = {name.lstrip("0") or "0": number for number, name in enumerate(categories) if name.isdecimal()}
    known |= {name.casefold(): number for number, name in enumerate(categories)}
    known |= {name: number for number, name in enumerate(categories)}
    return [known.get(text, known.get(text.casefold(), -1)) for text in names]


class Encoder(nn.Module):
    """A module that converts raw table rows to model inputs by one-hot encoding and imputing missing values.

    Categorical values are passed as category indices, and missing numeric values as NaN.
    """

    source: Tensor
    category: Tensor
    marks: Tensor
    fill: Tensor

    def __init__(self, encoding: Encoding) -> None:
        super().__init__()
        inputs = [
            (index, category, marks, column.fill)
            for index, column in enumerate(encoding)
            for category in range(len(column.categories)) or [-1]
            for marks in (False, True)[: 1 + column.indicator]
        ]
        kinds = {"source": torch.int64, "category": torch.float64, "marks": torch.bool, "fill": torch.float64}
        for (name, dtype), values in zip(kinds.items(), zip(*inputs, strict=True), strict=True):
            self.register_buffer(name, torch.tensor(values, dtype=dtype))

    def forward(self, x: Tensor) -> Tensor:
        """Encode table rows of shape [n, columns] as model inputs of shape [n, inputs]."""
        x = x.index_select(1, self.source)
        numbers = torch.where(self.marks, x.isnan().to(x.dtype), torch.where(x.isnan(), self.fill, x))
        return torch.where(self.category >= 0, (x == self.category).to(x.dtype), numbers)
