"""The sets of a dataset between its reading and its scaling."""

from collections.abc import Callable
from dataclasses import dataclass, replace

import torch

from anabranch.data.examples import Examples, join_features
from anabranch.data.holdout.columns import SideColumn
from anabranch.data.holdout.plan import HoldoutPlan
from anabranch.data.holdout.ranking import Ranking
from anabranch.data.ranges import Kind
from anabranch.data.scaling import Scaling
from anabranch.data.tables.encoding import CategoryNames, Encoding
from anabranch.data.tables.schema import TableSchema
from anabranch.data.tensors import ImageShape


@dataclass(frozen=True, eq=False)
class DataSplits:
    """The training, test and validation sets of a dataset, with encoded but still unscaled features.

    Only the encoding of a table with column types, as a trained model stores it, also scales the features.

    Attributes:
        name: Name of the dataset.
        train: Training examples, which are all examples if nothing was held out.
        test: Test examples. None if the source has no test set and none was held out.
        validation: Validation examples. None if none were held out.
        classes: Number of classes. 0 for unlabeled data.
        image_shape: (height, width) in pixels if each row is an image.
        class_names: Name of each class in the source.
        kind: Kind of data, from which `fit` chooses the scaling.
        notes: Messages about unused content and about decisions made for the user.
        shape: Shape of one example if it is an image.
        columns: Names of the features, if they have names.
        label_column: Name of the label column, if it has one.
        encoding: Encoding that was applied to categorical and missing values.
        targets: Scaling that was applied to the regression targets.
        table: Column types, if the data are a table that has them.
        pooled: Unencoded training examples from the partitions of all ranks, to which a typed encoding is fitted.
        unlabeled: Rows without a label, on which a DBN is pretrained too.
        holdout: Rule and cuts by which examples were held out.
        ranking: Order in which more of the training examples would be held out.
        holdout_lines: Lines that name that rule.
    """

    name: str
    train: Examples
    test: Examples | None
    validation: Examples | None
    classes: int
    image_shape: ImageShape
    class_names: tuple[str, ...] = ()
    kind: Kind = "given"
    notes: tuple[str, ...] = ()
    shape: tuple[int, ...] | None = None
    columns: tuple[str, ...] = ()
    label_column: str = ""
    encoding: Encoding = ()
    targets: Scaling | None = None
    table: TableSchema | None = None
    pooled: Examples | None = None
    unlabeled: Examples | None = None
    holdout: HoldoutPlan | None = None
    ranking: Ranking | None = None
    holdout_lines: tuple[str, ...] = ()

    @property
    def fitted(self) -> Examples:
        """The examples to which the features' preprocessing is fitted: the training set and any unlabeled rows."""
        return join_features(self.train, self.unlabeled)

    def map_splits(self, change: Callable[[Examples], Examples]) -> "DataSplits":
        """Return a copy with `change` applied to the training, test, validation and unlabeled examples."""
        test, validation, unlabeled = (part and change(part) for part in (self.test, self.validation, self.unlabeled))
        return replace(self, train=change(self.train), test=test, validation=validation, unlabeled=unlabeled)

    def with_targets(self, scaling: Scaling) -> "DataSplits":
        """Return a copy of the splits with their regression targets rescaled by `scaling`.

        `scaling` replaces their current scaling.
        """

        def scaled(part: Examples) -> Examples:
            if part.labels is None:
                return part
            original = self.targets.restore_targets(part.labels) if self.targets else part.labels
            return replace(part, labels=scaling.transform(original))

        return replace(self.map_splits(scaled), targets=scaling)


@dataclass(frozen=True, eq=False)
class RawSplits(DataSplits):
    """The training and test examples as read from their source, before any preprocessing.

    They carry the source metadata that `assemble` needs.

    Before `split_and_encode`, the examples are not validated, `classes` is 0 and `class_names` may be empty.

    Attributes:
        narrowed: Whether integers of a wider type were converted to bytes.
        categories: Categories of the text columns; None if there are neither text columns nor missing values.
        is_regression: Whether the labels are regression targets [n, outputs] that `split_and_encode` must scale.
        stored_dtype: Dtype of the features in their source, if `parts.normalize_dtypes` may have changed it.
        unlabeled_rows: Number of rows at the end of `train` whose labels are only placeholders.
        is_table: Whether the rules of stored runs for tables apply. See `migrations.holdout`.
        is_named: Whether the data are a built-in dataset, which keeps its split.
        side_columns: Columns that are no features, but may name groups or hold dates.
    """

    narrowed: bool = False
    categories: CategoryNames | None = None
    is_regression: bool = False
    stored_dtype: torch.dtype | None = None
    unlabeled_rows: int = 0
    is_table: bool = False
    is_named: bool = False
    side_columns: tuple[SideColumn, ...] = ()
