"""What the commands that work on a finished run share."""

from pathlib import Path

import torch

from anabranch.api.loading import Trained
from anabranch.errors import UsageError
from anabranch.training.config.schema import Config
from anabranch.training.resume import is_data_path
from anabranch.utils.cores import cores
from anabranch.utils.formatting import quoted
from anabranch.utils.launch_info import started_ranks

_NOT_IN_FOLDERS = {".csv", ".json", ".safetensors", ".onnx"}  # which no data set in a folder has


def alone(command: str) -> None:
    """Refuse to run several times at once."""
    if (ranks := started_ranks()) > 1:
        raise UsageError(
            f"anabranch {command} runs in one process, but {ranks} ranks were started: start it without mpirun or srun."
        )


def use_threads(config: Config) -> None:
    """Compute with as many threads as the run did, on which the last bits depend, or with those that there are."""
    torch.set_num_threads(min(config.parallel.threads or 1, cores()))


def checked_out(asked: str | None, trained: Trained, default: str, *beside: str, data: str | None = None) -> Path:
    """The file to write: `asked`, which must end like `default`, or that in the run's folder.

    Args:
        asked: the value of --out.
        trained: the run.
        default: name of the file.
        beside: endings of other files that are written beside it.
        data: as of `check_spared`.
    """
    path, suffix = Path(asked) if asked is not None else trained.folder.path / default, Path(default).suffix
    check_named("--out", path)
    if path.suffix != suffix:
        raise UsageError(
            f"the file ends in {suffix}, which {path} does not: use --out {quoted(path.with_suffix(suffix))}."
        )
    check_spared(trained, "--out", path, *beside, data=data)
    return path


def check_named(option: str, path: Path) -> None:
    """Refuse what names no file."""
    if not path.name or path.is_dir():
        raise UsageError(f"{option} '{path}' names no file: name one to write.")


def check_spared(trained: Trained, option: str, path: Path, *beside: str, data: str | None = None) -> None:
    """Refuse to replace a file of the run itself, or of the data that it has learnt from, or that are read now.

    Args:
        trained: the run.
        option: that names the file to write.
        path: of that file.
        beside: endings of other files that are written beside it.
        data: the value of --data, if it was given.
    """
    check_named(option, path)
    own = {file.resolve() for file in trained.folder.own_paths}
    for written in (path, *map(path.with_suffix, beside)):
        place, what = written.resolve(), ""
        if own & {place, *place.parents}:
            what = "a file of the run itself"
        elif data is not None and _is_of(data, place):
            what = "read now, by --data"
        elif trained.folder.path.resolve() not in place.parents and _is_of(trained.config.data.data, place):
            what = "what the run has learnt from"
        if what:
            raise UsageError(f"{written} is {what}, which {option} {path} would replace: choose another.")


def _is_of(data: str, file: Path) -> bool:
    """Whether `file` is the data set, or one of the files that are read where that is a folder."""
    if not is_data_path(data):
        return False
    source = Path(data).expanduser().resolve()
    return file == source or (source in file.parents and file.is_file() and file.suffix.lower() not in _NOT_IN_FOLDERS)
