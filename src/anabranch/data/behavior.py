"""Named settings for everything that has changed between releases."""

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, kw_only=True)
class Behavior:
    """Settings that a stored run needs in order to get the data and defaults that it started with.

    The defaults are those of this release. `anabranch.data.legacy.rules` has the values of earlier ones.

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
        minimum_batch: Give the default batch size a lower bound on small data sets.
        table_layers: Give a DBN smaller default layers if its inputs are not images.
        suited_steps: Allow a default learning rate, momentum and clipping that depend on the model and strategy.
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


CURRENT = Behavior()
