"""Where the data of a stored run are now: folders are moved, and run on other machines."""

from pathlib import Path

from anabranch.data import SOURCES
from anabranch.errors import UsageError, flag
from anabranch.training.config.model import PROGRAM
from anabranch.training.config.schema import Config
from anabranch.utils.notices import notice

_ABOVE = 4  # folders above a run's own, in which relative paths may begin


def is_path(data: str) -> bool:
    """Whether this names a file or folder, and no data set of ours or of a program."""
    return data not in SOURCES and not data.startswith(PROGRAM)


def located(config: Config, folder: Path) -> Config:
    """`config` of the run in `folder`, whose data are no longer where they were, with the path at which they are.

    They are looked for under their old path, seen from the run's folder and those above it, and under their name
    beside the run. Whether they are the same is for others to see: a run notes what tells them.
    """
    data = config.data.data
    if not is_path(data) or _exists(Path(data)):
        return config
    above = [folder, *folder.absolute().parents[:_ABOVE]]
    places = [place / data for place in above if not Path(data).is_absolute()]
    places += [place / Path(data).name for place in above[:2]]
    found = next((place for place in places if _exists(place)), None)
    if found is None:
        return config
    notice(f"{data} is not there: the data of {folder} are read from {found}.")
    return config.changed(data=str(found))


def check_there(config: Config) -> None:
    """Refuse a stored run whose data are no longer there.

    Raises:
        UsageError: they are gone from where they were.
    """
    if is_gone(config):
        raise UsageError(
            f"the run's data are no longer at {config.data.data}: say where they are now, by {flag('data')} PATH."
        )


def is_gone(config: Config) -> bool:
    """Whether the data of a stored run are no longer where they were."""
    return is_path(config.data.data) and not _exists(Path(config.data.data))


def _exists(path: Path) -> bool:
    try:
        return path.expanduser().exists()
    except (OSError, RuntimeError):
        return False
