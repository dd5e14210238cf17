"""`anabranch COMMAND`: finds the command, and turns every error into one sentence and an exit code."""

import atexit
import contextlib
import errno
import gc
import importlib
import os
import re
import signal
import sys
import time
import traceback
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from typing import TextIO

from anabranch import __version__
from anabranch.errors import AnabranchError, Interrupted, PeerLost, RunLost, UsageError, unknown_name
from anabranch.experiments.failure import record_failure
from anabranch.utils.launch import AT_ONCE, NOTHING_KEPT, Report
from anabranch.utils.launch_info import IN_ONE_PROCESS, leave_step, on_its_own, own_rank, started_ranks, torch_ranks
from anabranch.utils.notices import Notice
from anabranch.utils.option_names import standardize_arguments
from anabranch.utils.output import print_line, silence_stdout, spell_strange_letters

REPEAT_SECONDS = 0.5
COMMANDS = (
    "train",
    "simulate",
    "split",
    "compare",
    "reproduce",
    "runs",
    "report",
    "predict",
    "evaluate",
    "sample",
    "export",
    "calibrate",
    "doctor",
)
KEEPING_NOTHING = (
    "predict",
    "evaluate",
    "sample",
    "export",
    "calibrate",
    "doctor",
    "report",
    "split",
    "runs",
)  # where they are stopped half-way
BY_ITSELF = "stopped at once; what was finished is kept: go on with the same command and --out."
GOING_ON_BY_THEMSELVES = ("simulate", "compare", "reproduce")
USAGE = """\
Distributed neural-network training: the algorithms of the literature, simulated and on MPI, with the same code.

  anabranch train        train a model: on one process, on simulated workers, or on MPI
  anabranch simulate     the same training on 1, 2, 4, … simulated workers, as one table
  anabranch split        what a large network gains on several ranks
  anabranch compare      strategies on equal terms: which is best for your network and cluster
  anabranch reproduce    a paper's tables and figures, with ours beside them
  anabranch runs         the runs in a folder; --clean deletes what they no longer need
  anabranch report       a page with charts about what is in a folder, or about several runs

  anabranch predict      classes or numbers for new data
  anabranch evaluate     a trained model's error, class by class, on its test part or on other data
  anabranch sample       pictures that a trained deep belief network dreams up, of one class if you like
  anabranch export       a trained model for plain PyTorch, or as ONNX

  anabranch doctor       what Anabranch finds on this machine, what is wrong, and what to do about it
  anabranch calibrate    measure this machine's computing and MPI, as a cluster file

  anabranch COMMAND --help     all options of a command; train -h has the usual ones
  anabranch --version

Begin with:  anabranch train                                a deep belief network on small digits, in seconds
             anabranch train --data my.csv --target price   learn a column of your table
             anabranch train --data mnist --preset degrazia     the experiment of De Filippo De Grazia et al. 2012
"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run a command; return the exit code: 0, 2 for wrong usage, 1 for a failure, 130 after Ctrl-C."""
    arguments = list(sys.argv[1:] if argv is None else argv)
    # NumPy multiplies nothing large here, and the threads of its library have been seen to wait for torch's at the end.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    if argv is None:  # the process is ours. Collecting among the objects of torch and Numba would take a second.
        gc.set_threshold(50_000)
        atexit.register(gc.freeze)
    leave_step()
    spell_strange_letters()
    if os.environ.get("MPLBACKEND", "").startswith("module://"):  # a notebook's, which this environment may not have
        del os.environ["MPLBACKEND"]
    with on_its_own(_value_of("--backend", standardize_arguments(arguments)) in IN_ONE_PROCESS):
        return _exit_code(arguments)


def _exit_code(arguments: list[str]) -> int:
    try:
        with notices_as_lines():
            return _command(arguments)
    except AnabranchError as error:
        return _fail(error)
    except KeyboardInterrupt:
        return _fail(Interrupted(signal.SIGINT, _at_once(arguments[0] if arguments else "")), agreed=False)
    except SystemExit as ending:  # of tyro, which has shown help, or said what is wrong
        return _leave(ending)
    except BrokenPipeError:
        silence_stdout()
        return 1
    except Exception as error:  # A bug of ours, or of a user's own module: the ranks must not hang, whatever it was.
        if isinstance(error, OSError) and error.filename is None:
            silence_stdout()  # a full disk behind it must not fail once more at the end
        return _fail(refusal(error) or _unforeseen(error))


def _at_once(command: str) -> str:
    """What there is after a stop at once, and how to go on."""
    if command == "runs":
        return "stopped."
    if command in KEEPING_NOTHING:
        return NOTHING_KEPT
    return BY_ITSELF if command in GOING_ON_BY_THEMSELVES else AT_ONCE


def _command(arguments: list[str]) -> int:
    if not arguments or arguments[0] in ("-h", "--help", "help"):
        print(USAGE, end="")
        return 0
    if arguments[0] == "--version":
        print(f"anabranch {__version__}")
        return 0
    name, *rest = arguments
    if name not in COMMANDS:
        raise unknown_name("command", name, COMMANDS)
    if name not in KEEPING_NOTHING and (strange := next((word for word in rest if not _is_unicode(word)), None)):
        raise UsageError(f"{strange} is not in UTF-8, as a run notes all names: rename that file or folder.")
    # Imported when needed: neither `--help` nor `report` should wait for torch, nor `train` for what others draw with,
    # nor `doctor` for what may be broken.
    main: Callable[[list[str]], int] = importlib.import_module(f"anabranch.cli.{name}").main
    from anabranch.utils.status import hiding_status, printing_status

    with hiding_status() if own_rank() else printing_status(print_line):
        return main([re.sub("^--lr(?==|$)", "--learning-rate", word) for word in rest])


def _is_unicode(word: str) -> bool:
    """Whether no byte of an argument is left that the system's encoding does not know."""
    return not any("\ud800" <= letter <= "\udfff" for letter in word)


def _unforeseen(error: Exception) -> AnabranchError:
    if os.environ.get("ANABRANCH_TRACEBACK"):
        traceback.print_exception(error)
    frame = traceback.extract_tb(error.__traceback__)[-1]
    return AnabranchError(
        f"unforeseen {type(error).__name__} in {frame.filename}, line {frame.lineno}: {error} "
        "(set ANABRANCH_TRACEBACK=1 to see all of it)"
    )


def _fail(error: AnabranchError, *, agreed: bool = True) -> int:
    """Say what is wrong, once, and end all ranks unless they have `agreed` on this interruption."""
    record_failure(error)
    rank = own_rank()
    agreed = agreed and isinstance(error, Interrupted) and error.agreed
    if rank > 0 and agreed:
        return error.exit_code  # rank 0 says so
    if torch_ranks() and not agreed:
        return _end_processes(error)
    if rank > 0:
        _let_rank_0_speak()
    _report(error, rank)
    if started_ranks() and not agreed:
        _end_all(error.exit_code)
    return error.exit_code


def _report(error: AnabranchError, rank: int) -> None:
    """Say why `rank` fails; its number is in the sentence, unless the error names whose it is."""
    sentence = f"anabranch: {error}" + ("" if rank == 0 or error.of_rank is not None else f" (rank {rank})")
    lost = error.lost if isinstance(error, RunLost) else error.who if isinstance(error, PeerLost) else ""
    Report(error.exit_code, sentence, lost).tell()


def _end_processes(error: AnabranchError) -> int:
    """End as one of the ranks of torch.distributed, whose launcher ends the others; the first to fail says why."""
    from anabranch.comm.processes import processes

    ranks, rank = processes("torch"), own_rank()
    if ranks.speaks():
        _report(error, rank)
    ranks.end_all(error.exit_code)
    return error.exit_code


def _let_rank_0_speak() -> None:
    """Wait a little: where all ranks fail alike, rank 0 says so and ends the others before they repeat it."""
    # Joining MPI waits for rank 0, which joins after it has spoken where it failed before: then its end is near.
    with contextlib.suppress(UsageError):
        importlib.import_module("anabranch.comm.mpi.world")
    time.sleep(REPEAT_SECONDS)


def _leave(ending: SystemExit) -> int:
    if isinstance(ending.code, str):
        print(ending.code, file=sys.stderr)
    code = ending.code if isinstance(ending.code, int) else int(ending.code is not None)
    if code and started_ranks():
        _end_all(code)
    return code


def _end_all(code: int) -> None:
    try:
        from anabranch.comm.mpi import world as mpi_world
    except UsageError:
        return  # no MPI library: there is nobody to end
    mpi_world.end_all(code)


_OF_A_PLACE = frozenset({errno.EACCES, errno.EPERM, errno.EROFS, errno.ENAMETOOLONG, errno.ENOTDIR, errno.ELOOP})
_OF_MEMORY = ("alloc_cpu", "not enough memory", "Storage size calculation overflowed")  # in torch's words


def refusal(error: Exception) -> AnabranchError | None:
    """The sentence for `error`, if it is such a refusal.

    A path is looked at in many places, any of which may meet a folder that this user must not enter.
    """
    if isinstance(error, OSError) and error.filename is not None and error.errno in _OF_A_PLACE:
        return UsageError(f"{error.filename}: {error.strerror}; name another place, or change its permissions.")
    if isinstance(error, OSError) and error.errno == errno.ENOSPC:
        return AnabranchError("no space left for what is to be written: free some, then start again.")
    if isinstance(error, MemoryError) or any(words in str(error) for words in _OF_MEMORY):
        return AnabranchError("there is not enough memory: use a smaller model, smaller batches or fewer workers.")
    return None


@contextmanager
def notices_as_lines() -> Iterator[None]:
    """Print each notice once, on the first rank alone; other warnings are left as they are."""
    said: set[str] = set()
    with warnings.catch_warnings():
        usual = warnings.showwarning

        def show(
            message: Warning | str,
            category: type[Warning],
            filename: str,
            lineno: int,
            file: TextIO | None = None,
            line: str | None = None,
        ) -> None:
            if not issubclass(category, Notice):
                usual(message, category, filename, lineno, file, line)
            elif str(message) not in said and own_rank() == 0:
                said.add(str(message))
                print(f"anabranch: note: {message}", file=sys.stderr, flush=True)

        warnings.showwarning = show
        warnings.simplefilter("always", Notice)
        yield


def _value_of(option: str, arguments: Sequence[str]) -> str | None:
    """What `option` is given last, for those who must know before all are parsed."""
    words = [part for word in arguments for part in (word.split("=", 1) if word.startswith("--") else [word])]
    return dict(pairwise(words)).get(option)
