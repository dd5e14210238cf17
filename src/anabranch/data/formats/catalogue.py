"""The registry of file formats, and the selection of a reader by file extension or by a file's first bytes."""

import os
from importlib import import_module
from pathlib import Path

from anabranch.data.formats.arrays.matlab import read_hdf5, read_mat
from anabranch.data.formats.arrays.numpy_files import read_npy, read_npz
from anabranch.data.formats.arrays.torch_files import read_safetensors, read_torch
from anabranch.data.formats.content import Content, Header, Reader, Schema, TableReader
from anabranch.data.formats.images.folder import is_cifar, read_cifar_file, read_folder
from anabranch.data.formats.images.idx import is_idx, read_idx_file
from anabranch.errors import UsageError, flag

_PANDAS = "pandas.{reader}({{name!r}}).to_csv('data.csv', index=False)"
_WORKBOOK = "Cannot read the spreadsheet {path}. Export it as CSV, or convert it with: " + _PANDAS.format(
    reader="read_excel"
)
_PICKLE = (
    "Cannot read {path}, because loading a pickle can execute arbitrary code. If you trust the file, load it yourself "
    "and save its arrays with: numpy.savez('data.npz', x=x, y=y)"
)
_R = "Cannot read the R data file {path}. Export the table in R with: write.csv(table, 'data.csv', row.names=FALSE)"
_JSON = "Cannot read the JSON file {path}. Convert it to CSV with: " + _PANDAS.format(reader="read_json")

UNSUPPORTED_FORMATS: dict[str, str] = {
    **dict.fromkeys((".xls", ".xlsx", ".xlsm", ".xlsb", ".ods"), _WORKBOOK),
    **dict.fromkeys((".pkl", ".pickle", ".joblib"), _PICKLE),
    **dict.fromkeys((".rds", ".rdata", ".rda"), _R),
    ".json": _JSON,
    **dict.fromkeys((".jsonl", ".ndjson"), _JSON.replace("{name!r}", "{name!r}, lines=True")),
    ".xpt": "Cannot read the SAS file {path}. Convert it with: " + _PANDAS.format(reader="read_sas"),
    ".sas7bdat": "Cannot read the SAS file {path}. Convert it with: " + _PANDAS.format(reader="read_sas"),
    ".dta": "Cannot read the Stata file {path}. Convert it with: " + _PANDAS.format(reader="read_stata"),
    ".sav": "Cannot read the SPSS file {path}. Convert it with: " + _PANDAS.format(reader="read_spss"),
    "dataset_info.json": ("Cannot read the Hugging Face dataset {path}. Convert it with: "),
}
"""Error messages for unsupported formats, by file extension or, for a folder, by the name of a file in it.

`{path}` stands for the file, and `{name!r}` for its path as a Python string.
"""


def _lazy_reader(module: str, name: str) -> TableReader:
    """Return a table reader that imports its module on first use.

    Importing pandas eagerly would double the start-up time.
    """

    def read(path: Path, labels: str | None = None, schema: Schema | None = None, /) -> Content:
        content: Content = getattr(import_module(f"anabranch.data.tables.{module}"), name)(path, labels, schema)
        return content

    return read


TEXT_SUFFIXES = (".csv", ".tsv", ".tab", ".txt", ".dat", ".data")
_NAMED_READERS = {
    **dict.fromkeys(TEXT_SUFFIXES, _lazy_reader("delimited", "read_table")),
    **dict.fromkeys((".parquet", ".feather", ".arrow"), _lazy_reader("parquet", "read_parquet")),
    ".arff": _lazy_reader("delimited", "read_arff"),
}
TABLE_SUFFIXES = tuple(_NAMED_READERS)  # Extensions of the table formats that can have column names.
_TABLE_READERS = {
    **_NAMED_READERS,
    **dict.fromkeys((".svmlight", ".libsvm", ".svm"), _lazy_reader("svmlight", "read_svmlight")),
}
FORMATS: dict[str, Reader] = {
    **_TABLE_READERS,
    ".npz": read_npz,
    ".npy": read_npy,
    ".mat": read_mat,
    **dict.fromkeys((".h5", ".hdf5", ".hdf"), read_hdf5),
    **dict.fromkeys((".pt", ".pth"), read_torch),
    ".safetensors": read_safetensors,
}
"""The reader for each supported file extension, such as ".csv". Add an entry to support another format."""
DEFAULT_DATASET = "digits"
COMPRESSION_SUFFIXES = (".gz", ".bz2", ".xz", ".zip")  # For text tables. Other readers detect compression themselves.


def read_content(
    path: Path,
    labels: str | None,
    schema: Schema | None = None,
    *,
    header: Header | None = None,
) -> Content:
    """Read a data file or folder with the reader for its format.

    Args:
        path: File or folder to read.
        labels: Column, array or file that contains the labels. Default: detect it.
        schema: Expected columns, if the file is a table.
        header: Whether a text table has a header row. Default: detect it.
    """
    if header is not None:
        if path.is_dir() or (format_suffix(path) in FORMATS and format_suffix(path) not in TEXT_SUFFIXES):
            raise UsageError(f"{flag('header')} applies only to text tables, but {path} is not one. Remove the option.")
        from anabranch.data.tables.delimited import make_reader_with_header  # imports pandas

        return make_reader_with_header(header)(path, labels, schema)
    if path.is_dir():
        if (marker := next((name for name in UNSUPPORTED_FORMATS if (path / name).is_file()), None)) is not None:
            raise UsageError(UNSUPPORTED_FORMATS[marker].format(path=path, name=str(path)))
        return read_folder(path, labels, may_lack_classes=bool(schema and schema.may_lack_classes))
    if not os.access(path, os.R_OK):
        raise UsageError(f"Cannot read {path}. Check its permissions.")
    if schema is not None and format_suffix(path) in _TABLE_READERS:
        return _TABLE_READERS[format_suffix(path)](path, labels, schema)
    reader = FORMATS.get(format_suffix(path)) or _sniff_binary_reader(path)
    if reader is not None:
        return reader(path, labels)
    if format_suffix(path) in UNSUPPORTED_FORMATS:
        raise UsageError(UNSUPPORTED_FORMATS[format_suffix(path)].format(path=path, name=str(path)))
    from anabranch.data.tables.delimited import read_unknown_text  # imports pandas

    if schema is not None and not schema.is_typed:
        schema = Schema()  # Without column types, such a file must be numeric.
    if (content := read_unknown_text(path, labels, schema)) is not None:
        return content
    raise UsageError(
        f"Cannot determine the file type of {path}. Use one of {', '.join(FORMATS)}, or a folder of images. "
        "See docs/reference/data.md."
    )


def format_suffix(path: Path) -> str:
    """Return the lowercase file extension, ignoring a compression suffix: `.csv` for `train.csv.gz`."""
    inner = path.with_suffix("") if path.suffix.lower() in COMPRESSION_SUFFIXES else path
    return inner.suffix.lower() or path.suffix.lower()


def _sniff_binary_reader(path: Path) -> Reader | None:
    if is_cifar(path):
        return read_cifar_file
    return read_idx_file if is_idx(path) else None
