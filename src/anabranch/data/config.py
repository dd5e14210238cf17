"""Data loading options, and compatibility settings for runs started with earlier releases."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import torch

from anabranch.data.formats.content import Header, Schema
from anabranch.data.labels import Problem
from anabranch.data.preparation import Preparation
from anabranch.data.scaling import Binary, Scale
from anabranch.data.targets import LogTarget as LogTarget


@dataclass(frozen=True, kw_only=True)
class Behavior:
    """Flags that reproduce the data loading of earlier releases, so that old runs can be resumed.

    They also preserve the defaults of that release.

    The defaults apply to this release. `anabranch.data.legacy.rules` has the values for earlier releases.

    Attributes:
        line_by_line_tables: Detect the layout of text tables with `legacy.tables`.
        fixed_array_names: Read `.npz`, `.npy` and `.mat` files with `legacy.arrays`, which knows four array names.
        find_sidecars: Look for labels and test data in the files beside a table or an archive with a single array.
        reject_unclear_layout: Reject an unlabeled MATLAB array with three axes that is neither a table nor images.
        matlab_text_arrays: In MATLAB 7.3 files, read a character matrix as one string per row, and do not read other
            cell arrays as text.
        exact_deep_images: Keep 16-bit gray values as floats instead of rounding them to bytes.
        detect_background: Make a transparent background black if everything drawn on it is white.
        use_column_names: Use the column names of a file to decide whether its rows are images.
        raw_labels: Use labels as class indices without renumbering them, and scale features by their stored type.
            Tables with categorical or missing values are rejected.
        scale_wide_integers: When `scale="auto"` scales arrays of integers wider than a byte for a user's module.
        scaling_by_dtype: The scaling follows from the stored type, so floats can be evaluated without the run's data.
        minimum_batch: Give the default batch size a lower bound on small datasets.
        table_layers: Give a DBN smaller default layers if its inputs are not images.
        suited_steps: Allow a default learning rate, momentum and clipping that depend on the model and strategy.
        typed_columns: Infer a type for each column of a table, and preprocess the column according to its type.
        spreadsheet_notation: Recognize a row of totals, a header of years, (5) and 5- for -5, and limits such as <5.
        checked_tables: Check a table's values before a column is dropped or a transformation is kept. Stratify its
            split and keep duplicates together. Use more kinds of dates, and expand many categories per batch.
        checked_token_files: Recognize held-out files, masks and indexes in a folder of token ids, check the type of
            every file, and take the test set from all of them. Read more formats, and refuse other binary files.
        unlabeled_pretraining: Keep a table's rows without a label for the pretraining of a DBN.
        adopted_day_order: Find the order of day and month in a separate test table, if the training table has none.
        allreduce_in_short_runs: Replace the default strategy if it would synchronize only at the end of the run.
        suited_outer_settings: Choose the outer settings of a language model's DiLoCo for the length of the run.
        binary_two_values: For an RBM or a DBN, map a column or an array with only two values to 0 and 1.
        suited_period: Fit DiLoCo's default period to the length of the run, and its outer momentum to the period.
        content_order: Split and order a table's rows by their values, so that a sorted copy is the same data.
        drops_byte_order_mark: Read a text for a language model without the mark that some editors put first.
    """

    line_by_line_tables: bool = False
    fixed_array_names: bool = False
    find_sidecars: bool = True
    reject_unclear_layout: bool = True
    matlab_text_arrays: bool = True
    exact_deep_images: bool = True
    detect_background: bool = True
    use_column_names: bool = True
    raw_labels: bool = False
    scale_wide_integers: Literal["always", "if_images", "never"] = "if_images"
    scaling_by_dtype: bool = False
    minimum_batch: bool = True
    table_layers: bool = True
    suited_steps: bool = True
    typed_columns: bool = True
    spreadsheet_notation: bool = True
    checked_tables: bool = True
    checked_token_files: bool = True
    unlabeled_pretraining: bool = True
    adopted_day_order: bool = True
    allreduce_in_short_runs: bool = True
    suited_outer_settings: bool = True
    binary_two_values: bool = True
    suited_period: bool = True
    content_order: bool = True
    drops_byte_order_mark: bool = True


CURRENT = Behavior()


_UNKNOWN_COLUMNS = Schema(encoding=None)


@dataclass(frozen=True, kw_only=True)
class DataConfig:
    """Options for reading, splitting and scaling data into a `Dataset`. See `sources.build_config`.

    Attributes:
        labels: Column or array that holds the labels, if the names in the file do not identify it.
        header: Whether a text table has a header row. Default: detected.
        schema: Known and ignored columns of a table, and those whose type the user has set.
        behavior: Settings of the release under which the run started.
        classes: Number of classes. Default: inferred from the labels.
        class_names: Classes of a trained model, by which the labels are numbered.
        declared_classes: All classes, in their order, if the user or a job lists them. The data may lack some.
        shared: Preparation of a job across sites, which is applied instead of being fitted; see `adoption`.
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
        log_target: Whether a regression on a table is trained on the logarithm of the target.
        generative: Whether the data are for a model of the features themselves, such as a DBN.
        mixed_units: Whether a table is encoded for an RBM whose visible units suit each column.
        dtype: Type in which scaled features are kept. Bytes stay bytes.
    """

    labels: str | None = None
    header: Header | None = None
    schema: Schema = _UNKNOWN_COLUMNS
    behavior: Behavior = CURRENT

    classes: int | None = None
    class_names: Sequence[str] | None = None
    declared_classes: tuple[str, ...] = ()
    shared: Preparation | None = None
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
    log_target: LogTarget = "auto"
    generative: bool = False
    mixed_units: bool = False
    dtype: torch.dtype = torch.float32
