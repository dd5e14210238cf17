"""The options with which data are loaded."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from anabranch.data.formats.content import Header, Schema
from anabranch.data.holdout.plan import Holdout as Holdout
from anabranch.data.holdout.plan import HoldoutPlan
from anabranch.data.labels import Problem
from anabranch.data.preparation import Preparation
from anabranch.data.scaling import Binary, Scale
from anabranch.data.targets import LogTarget as LogTarget

_UNKNOWN_COLUMNS = Schema(encoding=None)


@dataclass(frozen=True, kw_only=True)
class DataConfig:
    """Options for reading, splitting and scaling data into a `Dataset`. See `sources.build_config`.

    Attributes:
        labels: Column or array that holds the labels, if the names in the file do not identify it.
        header: Whether a text table has a header row. Default: detected.
        schema: Known and ignored columns of a table, and those whose type the user has set.
        read_file: Function that returns the `RawSplits` of a file in place of its reader. Only a migration sets it.
        classes: Number of classes. Default: inferred from the labels.
        class_names: Classes of a trained model, by which the labels are numbered.
        declared_classes: All classes, in their order, if the user or a job lists them. The data may lack some.
        shared: Preparation of a stored run or of a job across sites, which is applied instead of being fitted; see
            `adoption`.
        problem: Whether the labels are classes or regression targets; see `labels.is_regression`.
        regression: Whether the user's loss takes arbitrary targets, which then keep their values and shape.
        own_module: Whether the data are for a user's module, which gets features and class indices unchanged.
        keeps_labels: Whether the labels of arrays are class indices for a built-in model too.
        holdout: How held-out examples are chosen.
        source: Plan of the run whose weights are trained further, with the examples that it has learned.
        seed: Seed of the random splits.
        test_fraction: Fraction held out for testing if the source has no test split. None holds nothing out.
        validation_fraction: Fraction of the training examples held out for validation.
        subsample: Fraction of the training examples that is used.
        categorical: Whether integer features are one-hot encoded.
        scale: Scaling of the features; see `scaling.fit`.
        binarise: How scaled features are made binary; see `scaling.Binary`.
        log_target: Whether a regression on a table is trained on the logarithm of the target.
        generative: Whether the data are for a model of the features themselves, such as a DBN.
        mixed_units: Whether a table is encoded for an RBM whose visible units suit each column.
        dtype: Type in which scaled features are kept. Bytes stay bytes.
    """

    labels: str | None = None
    header: Header | None = None
    schema: Schema = _UNKNOWN_COLUMNS
    read_file: Callable[[Path, "DataConfig"], Any] | None = None

    classes: int | None = None
    class_names: Sequence[str] | None = None
    declared_classes: tuple[str, ...] = ()
    shared: Preparation | None = None
    problem: Problem | None = "classification"
    regression: bool = False
    own_module: bool = False
    keeps_labels: bool = False

    holdout: Holdout = "auto"
    source: HoldoutPlan | None = None
    seed: int = 0
    test_fraction: float | None = 0.2
    validation_fraction: float = 0.0
    subsample: float = 1.0

    categorical: bool = False
    scale: Scale = "auto"
    binarise: Binary | None = None
    log_target: LogTarget = "auto"
    generative: bool = False
    mixed_units: bool = False
    dtype: torch.dtype = torch.float32


Upgrade = Callable[[DataConfig], DataConfig]
