"""Which reader reads what: by a file's ending, or where that says nothing, by its first bytes.

Formats that are not read, each with the sentence that leads to one that is.

`{path}` stands for the file, and `{name!r}` for the same in Python.
"""

import os
from importlib import import_module
from pathlib import Path

from anabranch.data.formats.arrays.hdf5 import read_hdf5
from anabranch.data.formats.arrays.matlab import read_mat
from anabranch.data.formats.arrays.numpy_files import read_npy, read_npz
from anabranch.data.formats.arrays.torch_files import read_safetensors, read_torch
from anabranch.data.formats.content import Content, Header, Reader, Schema, TableReader
from anabranch.data.formats.pictures.cifar import is_cifar, read_cifar_file
from anabranch.data.formats.pictures.folder import read_folder
from anabranch.data.formats.pictures.idx import read_idx_file
from anabranch.data.formats.pictures.idx_names import is_idx
from anabranch.errors import UsageError, flag

_PANDAS = "pandas.{reader}({{name!r}}).to_csv('data.csv', index=False)"
_WORKBOOK = "{path} is a spreadsheet: save it as CSV there, or with  " + _PANDAS.format(reader="read_excel")
_PICKLE = (
    "{path} may run any program when it is opened, and is not read: open it yourself if you trust it, and save its "
    "arrays with  numpy.savez('data.npz', x=x, y=y)"
)
_R = "{path} is a file of R: save its table there with  write.csv(table, 'data.csv', row.names=FALSE)"
_JSON = "{path} is JSON, which has no rows of its own: save them with  " + _PANDAS.format(reader="read_json")

REFUSED: dict[str, str] = {
    **dict.fromkeys((".xls", ".xlsx", ".xlsm", ".xlsb", ".ods"), _WORKBOOK),
    **dict.fromkeys((".pkl", ".pickle", ".joblib"), _PICKLE),
    **dict.fromkeys((".rds", ".rdata", ".rda"), _R),
    ".json": _JSON,
    ".jsonl": _JSON.replace("{name!r}", "{name!r}, lines=True"),
    ".xpt": "{path} is a file of SAS: save it with  " + _PANDAS.format(reader="read_sas"),
    ".sas7bdat": "{path} is a file of SAS: save it with  " + _PANDAS.format(reader="read_sas"),
    ".dta": "{path} is a file of Stata: save it with  " + _PANDAS.format(reader="read_stata"),
    ".sav": "{path} is a file of SPSS: save it with  " + _PANDAS.format(reader="read_spss"),
    "dataset_info.json": (
        "{path} is a data set of Hugging Face: save it with  "
        "datasets.load_from_disk({name!r}).to_parquet('data.parquet')"
    ),
}
"""By the ending of a file's name, or, for a folder, by the name of a file in it."""


def _table(module: str, name: str) -> TableReader:
    """A reader of tables, imported with its first use: pandas takes as long as all else together."""

    def read(path: Path, labels: str | None = None, schema: Schema | None = None, /) -> Content:
        reader = getattr(import_module(f"anabranch.data.formats.tables.{module}"), name)
        found: Content = reader(path, labels) if schema is None else reader(path, labels, schema)
        return found

    return read


OF_TEXT = (".csv", ".tsv", ".tab", ".txt", ".dat", ".data")
NAMED: dict[str, TableReader] = {  # tables whose columns may have names
    **dict.fromkeys(OF_TEXT, _table("delimited", "read_table")),
    **dict.fromkeys((".parquet", ".feather", ".arrow"), _table("parquet", "read_parquet")),
    ".arff": _table("arff", "read_arff"),
}
FORMATS: dict[str, Reader] = {
    **NAMED,
    **dict.fromkeys((".svmlight", ".libsvm", ".svm"), _table("svmlight", "read_svmlight")),
    ".npz": read_npz,
    ".npy": read_npy,
    ".mat": read_mat,
    **dict.fromkeys((".h5", ".hdf5", ".hdf"), read_hdf5),
    **dict.fromkeys((".pt", ".pth"), read_torch),
    ".safetensors": read_safetensors,
}
PACKED = (".gz", ".bz2", ".xz", ".zip")  # of text; what else is compressed, its reader knows


def content_of(
    path: Path, labels: str | None, schema: Schema | None = None, *, former: bool = False, header: Header | None = None
) -> Content:
    """What a file or folder holds; `labels` as of `Reader`, `schema` as of `TableReader`.

    A `former` run has its tables of text read as then. `header` says whether such a table has names.

    Raises:
        UsageError: it is of no known kind, cannot be read, or has no such labels.
        DataError: it is damaged, or holds no features.
    """
    if header is not None:
        if path.is_dir() or (ending(path) in FORMATS and ending(path) not in OF_TEXT):
            raise UsageError(f"{flag('header')} is for tables of text, which {path} is not: leave it out.")
        told: TableReader = import_module("anabranch.data.formats.tables.delimited").with_header(header)
        return told(path, labels, schema)
    if path.is_dir():
        if (marker := next((name for name in REFUSED if (path / name).is_file()), None)) is not None:
            raise UsageError(REFUSED[marker].format(path=path, name=str(path)))
        return read_folder(path, labels)
    if not os.access(path, os.R_OK):
        raise UsageError(f"{path} cannot be read: check its permissions.")
    if former and ending(path) in OF_TEXT:
        return _table("former", "read_table")(path, labels, schema)
    if schema is not None and ending(path) in NAMED:
        return NAMED[ending(path)](path, labels, schema)
    reader = FORMATS.get(ending(path)) or _by_content(path)
    if reader is not None:
        return reader(path, labels)
    if ending(path) in REFUSED:
        raise UsageError(REFUSED[ending(path)].format(path=path, name=str(path)))
    found: Content | None = import_module("anabranch.data.formats.tables.unnamed").read_unnamed(path, labels)
    if found is not None:
        return found
    raise UsageError(
        f"{path} has no known file type: use {', '.join(FORMATS)}, or a folder of pictures (docs/data.md says more)."
    )


def ending(path: Path) -> str:
    """What tells a file's format: of `train.csv.gz` it is `.csv`."""
    inner = path.with_suffix("") if path.suffix.lower() in PACKED else path
    return inner.suffix.lower() or path.suffix.lower()


def _by_content(path: Path) -> Reader | None:
    if is_cifar(path):
        return read_cifar_file
    return read_idx_file if is_idx(path) else None
