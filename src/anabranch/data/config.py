"""The options for reading, splitting and preprocessing data."""

from collections.abc import Sequence
from dataclasses import dataclass

import torch

from anabranch.data.behavior import CURRENT, Behavior
from anabranch.data.formats.content import Header, Schema
from anabranch.data.labels import Problem
from anabranch.data.scaling import Binary, Scale

_UNKNOWN_COLUMNS = Schema(encoding=None)


@dataclass(frozen=True, kw_only=True)
class DataConfig:
    """Options that turn a source into a `Dataset`. Each public loading function builds one from its arguments.

    Attributes:
        labels: Column or array that holds the labels, if the names in the file do not identify it.
        header: Whether a text table has a header row. Default: detected.
        schema: Known and ignored columns of a table.
        behavior: Settings of the release under which the run started.
        classes: Number of classes. Default: inferred from the labels.
        class_names: Classes of a trained model, by which the labels are numbered.
        problem: Whether the labels are classes or regression targets; see `labels.is_regression`.
        regression: Whether the user's loss takes arbitrary targets, which then keep their values and shape.
        own_module: Whether the data are for a user's module, which gets features and class indices unchanged.
        seed: Seed of the random splits.
        test_fraction: Fraction held out for testing if the source has no test split. None holds nothing out.
        validation_fraction: Fraction of the training examples held out for validation.
        subsample: Fraction of the training examples that is used.
        categorical: Whether integer features are one-hot encoded.
        scale: Scaling of the features; see `scaling.fit`.
        binarise: How scaled features are made binary; see `scaling.Binary`.
        dtype: Type in which scaled features are kept. Bytes stay bytes.
    """

    labels: str | None = None
    header: Header | None = None
    schema: Schema = _UNKNOWN_COLUMNS
    behavior: Behavior = CURRENT

    classes: int | None = None
    class_names: Sequence[str] | None = None
    problem: Problem | None = "classification"
    regression: bool = False
    own_module: bool = False

    seed: int = 0
    test_fraction: float | None = 0.2
    validation_fraction: float = 0.0
    subsample: float = 1.0

    categorical: bool = False
    scale: Scale = "auto"
    binarise: Binary | None = None
    dtype: torch.dtype = torch.float32
