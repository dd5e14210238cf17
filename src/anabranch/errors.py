"""One tree of exceptions. A user meets each as one sentence: what was wrong, and what to do about it."""

import difflib
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from anabranch.utils.formatting import quoted, visible
from anabranch.utils.option_names import to_standard_name, to_standard_value

_OPTION = re.compile("\0([a-z_]+)(?:=([^\0]*))?\0")  # as `flag` marks it: no path and no argument holds a zero byte
_A_FOLDER = "resume"  # the option whose value is one in commands, and True in programs


def flag(name: str, value: object = None) -> str:
    """An option in the sentence of an error, which keeps it as such, for each surface spells options in its own way.

    `name` is that of `config.toml`: "batch_size". A `value` belongs to the option where programs give another one.
    """
    name, value = to_standard_name(name), to_standard_value(name, value)
    return f"\0{name}\0" if value is None else f"\0{name}={value}\0"


class AnabranchError(Exception):
    """Anything that Anabranch says to a user. `exit_code` is what the command line ends with."""

    exit_code = 1
    of_rank: int | None = None
    """Whose failure it tells, where the sentence says so itself."""

    def __str__(self) -> str:
        """As a command says it: `--batch-size`."""
        return visible(_OPTION.sub(_as_flag, self.marked))

    @property
    def marked(self) -> str:
        """The sentence with its options as `flag` marks them, to be part of another error's."""
        return super().__str__()

    def in_python(self) -> str:
        """As a program says it: `batch_size`; a run goes on by `resume=True`, wherever its folder is."""
        return visible(_OPTION.sub(_as_argument, self.marked))


def _as_flag(found: re.Match[str]) -> str:
    name, value = f"--{found[1].replace('_', '-')}", found[2]
    if not value:
        return name
    return f"{name} {quoted(Path(value) if found[1] == _A_FOLDER else value)}"


def _as_argument(found: re.Match[str]) -> str:
    return found[1] + ("" if not found[2] else "=True" if found[1] == _A_FOLDER else f"={found[2]!r}")


class UsageError(AnabranchError):
    """An option, name, size or path is wrong, and nothing has run yet."""

    exit_code = 2


class DataError(AnabranchError):
    """A data set's content is damaged or does not mean what it should."""


class StorageError(AnabranchError):
    """A file could not be written (permissions, full disk)."""


class CheckpointError(AnabranchError):
    """A checkpoint is missing, damaged, or belongs to another run."""


class DivergedError(AnabranchError):
    """The loss or the weights are no longer finite."""

    remedy = "use a lower learning rate"


class CommunicationError(AnabranchError):
    """The ranks do not fit together: operations, shapes or counts differ between them."""


class DeadlockError(CommunicationError):
    """Every rank waits for another one."""


class ReceiveTimeout(CommunicationError):
    """No message came within the time that `recv` was given."""


class PeerLost(CommunicationError):
    """A rank that this operation needs is dead: `who`, which `ranks` are in the communicator that raised."""

    def __init__(self, ranks: Iterable[int], sentence: str = "", who: str = "") -> None:
        self.ranks = frozenset(ranks)
        names = ", ".join(str(rank) for rank in sorted(self.ranks)) or "unknown"
        self.who = who or f"rank {names}"
        usual = f"{self.who} is lost: start again with {flag('resume')}, which continues from the last checkpoint."
        super().__init__(sentence or usual)


class RankFailed(CommunicationError):
    """Another rank has raised an exception, which ends the work of all; their processes live on."""


class RunLost(AnabranchError):
    """A process has died, and the run with it: it can go on from its last checkpoint.

    `lost` says who it was, and `folder` where the run is, if it has come so far.
    """

    def __init__(self, lost: str, sentence: str, folder: str | None = None) -> None:
        super().__init__(sentence)
        self.lost, self.folder = lost, folder


class Unsupported(CommunicationError):
    """This communicator cannot do what was asked; `Communicator.provides` says beforehand."""


class Interrupted(AnabranchError):
    """A signal asked the run to stop; a checkpoint was written first.

    `agreed` says that all ranks end so, by themselves.
    """

    agreed = True

    def __init__(self, signal_number: int, message: str) -> None:
        super().__init__(message)
        self.exit_code = 128 + signal_number


def no_mpi_library() -> UsageError:
    """The error for a machine where mpi4py finds no MPI to load."""
    return UsageError(
        "no MPI library found: load your cluster's MPI module, or install one with  pip install 'anabranch[mpi]'"
    )


def unknown_name(kind: str, name: str, known: Iterable[str]) -> UsageError:
    """The error for a name that is in no catalogue, with the nearest known name, if any is near."""
    names = sorted(known)
    near = difflib.get_close_matches(name, names, n=1, cutoff=0.5)
    hint = f"did you mean '{near[0]}'?" if near else f"choose one of: {', '.join(names)}."
    return UsageError(f"unknown {kind} '{name}': {hint}")


@contextmanager
def speaking_python() -> Iterator[None]:
    """Have sentences name options as `fit` calls them: batch_size, not --batch-size."""
    try:
        yield
    except Interrupted as error:
        again = f"{str(error).rstrip('.')}: go on by the same fit with resume=True."
        raise Interrupted(error.exit_code - 128, again) from error
    except (UsageError, DataError) as error:
        raise type(error)(error.in_python()) from error
