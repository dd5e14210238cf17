"""The entry point of `anabranch COMMAND`: dispatches the command and turns errors into a message and an exit code."""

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
from itertools import pairwise, takewhile
from typing import TextIO

from anabranch import __version__
from anabranch.cli.command_split import has_command, split_command
from anabranch.cli.help.summaries import OVERVIEW, SUMMARIES
from anabranch.errors import AnabranchError, Interrupted, PeerLost, RunLost, UsageError, flag, unknown_name
from anabranch.experiments.failure import record_failure
from anabranch.utils.launch import ABORTED_RESUMABLE, ABORTED_WITHOUT_OUTPUT, ExitReport
from anabranch.utils.launch_info import (
    SINGLE_PROCESS_BACKENDS,
    count_mpi_ranks,
    count_torchrun_ranks,
    detach_from_slurm_step,
    get_launcher_rank,
    ignoring_launcher,
    is_hosted,
)
from anabranch.utils.memory import is_out_of_memory
from anabranch.utils.notices import Notice
from anabranch.utils.output import escape_unencodable_output, get_timestamp, print_line, silence_stdout, wrap_for_stream
from anabranch.utils.packages import check_version
from anabranch.utils.platforms import replace_visible_arguments

REPEAT_SECONDS = 0.5
COMMANDS = tuple(SUMMARIES)
# Commands that save no progress when they are interrupted.
STATELESS_COMMANDS = (
    "predict",
    "evaluate",
    "sample",
    "export",
    "calibrate",
    "doctor",
    "report",
    "split",
    "plan",
    "runs",
    "invite",
    "revoke",
    "status",
)
RERUN_HINT = "Stopped immediately. Finished runs are kept. To resume, run the same command with the same --out."
DATA_COMMANDS = ("train", "simulate", "compare")  # They take a dataset as a positional argument.
CURRENT_TYRO_COMMANDS = ("plan",)  # Their options use annotations that tyro 0.8 lacks.
SELF_RESUMING_COMMANDS = ("simulate", "compare", "reproduce")
_HIDDEN_TOKEN = "ANABRANCH_HIDDEN_TOKEN"
_TOKEN = re.compile(r"anabranch\d+\.[\w.-]{40}")
_COMMAND_HINTS = dict.fromkeys(
    ("stop", "pause", "cancel", "kill"),
    "Press Ctrl-C in the job's terminal. It saves, and the same command resumes it.",
)


def main(argv: Sequence[str] | None = None) -> int:
    """Run a command and return its exit code: 0 on success, 1 on failure, 2 for a usage error, 130 after Ctrl-C."""
    arguments = list(sys.argv[1:] if argv is None else argv)
    if argv is None and arguments[:1] in (["join"], ["status"]):
        arguments = _hide_token(arguments)
    escape_unencodable_output()
    if arguments and has_command(arguments[0], arguments[1:]):  # It must get the user's own environment.
        with ignoring_launcher():
            return _run_and_handle_errors(arguments)
    # NumPy does no large matmuls here, and its OpenBLAS threads have been seen to block on torch's threads at exit.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    if argv is None:  # In a standalone process, garbage-collecting torch's and Numba's objects would take a second.
        gc.set_threshold(50_000)
        atexit.register(lambda: None if "triton" in sys.modules else gc.freeze())  # Triton would report leaks.
    detach_from_slurm_step()
    if os.environ.get("MPLBACKEND", "").startswith("module://"):  # A notebook's backend may not be installed here.
        del os.environ["MPLBACKEND"]
    with ignoring_launcher(_last_value_of("--backend", arguments) in SINGLE_PROCESS_BACKENDS):
        return _run_and_handle_errors(arguments)


def _hide_token(arguments: list[str]) -> list[str]:
    """Start this program again if a token is among its `arguments`, which all users can read. Then return those."""
    if token := os.environ.pop(_HIDDEN_TOKEN, None):
        return [token if word == _HIDDEN_TOKEN else word for word in arguments]
    token = next(filter(_TOKEN.search, takewhile(lambda word: word != "--", arguments)), None)
    if token and token in sys.orig_argv:
        words = [_HIDDEN_TOKEN if word == token else word for word in sys.orig_argv[1:]]
        replace_visible_arguments(words, {_HIDDEN_TOKEN: token})
    return arguments


def _run_and_handle_errors(arguments: list[str]) -> int:
    try:
        with notices_as_lines():
            return _run_command(arguments)
    except AnabranchError as error:
        return _fail(_name_target_option(error, arguments))
    except KeyboardInterrupt:
        return _fail(Interrupted(signal.SIGINT, _interrupt_message(arguments[0] if arguments else "")), agreed=False)
    except SystemExit as system_exit:  # tyro exits after it has printed a usage error.
        return _handle_system_exit(system_exit)
    except BrokenPipeError:
        silence_stdout()
        return 1
    except Exception as error:  # A bug in Anabranch or in a user's module must not leave the other ranks hanging.
        if isinstance(error, OSError) and error.filename is None:
            silence_stdout()  # If stdout is on a full disk, flushing it at exit would fail again.
        return _fail(translate_system_error(error) or _wrap_unexpected_error(error))


def _name_target_option(error: AnabranchError, arguments: Sequence[str]) -> AnabranchError:
    """Replace "--labels" with "--target" in the message of `error` if the user passed --target, or only DATA.

    The data readers receive both options as `labels`, so their messages always name --labels.
    """
    labels, target = (flag(name).rstrip("\0") for name in ("labels", "target"))  # Also matches a flag with a value.
    passed = {word.partition("=")[0] for word in arguments}
    is_bare = arguments[0] in DATA_COMMANDS and not passed & {"--data", "--labels", "--config", "--resume"}
    if ("--target" in passed or is_bare) and labels in error.marked and target not in error.marked:
        error.args = (error.marked.replace(labels, target),)
    return error


def _interrupt_message(command: str) -> str:
    """Return the message to print when Ctrl-C aborts `command`, saying what was saved and how to resume."""
    if command in ("runs", "host", "check"):
        return "Stopped."
    if command in STATELESS_COMMANDS:
        return ABORTED_WITHOUT_OUTPUT
    return RERUN_HINT if command in SELF_RESUMING_COMMANDS else ABORTED_RESUMABLE


def _run_command(arguments: list[str]) -> int:
    if arguments[:1] == ["help"]:  # `help train diloco` is `train --help diloco`
        arguments = [*arguments[1:2], "--help", *arguments[2:]]
    if not arguments or arguments[0] in ("-h", "--help"):
        _print_help(OVERVIEW)
        return 0
    if arguments[0] == "--version":
        print(f"anabranch {__version__}")
        return 0
    name, *rest = arguments
    if name.startswith("-") and (later := next((word for word in rest if word in COMMANDS), None)):
        raise UsageError(f"Options follow their command. Begin with `anabranch {later}`, and put {name} after that.")
    if name in _COMMAND_HINTS:
        raise UsageError(f"Unknown command '{name}'. {_COMMAND_HINTS[name]}")
    if name not in COMMANDS:
        raise unknown_name("command", name, COMMANDS)
    flags = split_command(rest)[0] if has_command(name, rest) else rest
    launched = rest[len(flags) :]  # The user's command is none of our business.
    rest = flags
    if "-h" in rest:
        _print_help(SUMMARIES[name])
        return 0
    if name not in STATELESS_COMMANDS and (undecodable := next((word for word in rest if not _is_unicode(word)), None)):
        raise UsageError(f"{undecodable} is not valid UTF-8, so it cannot be stored with the run. Rename that path.")
    if name in CURRENT_TYRO_COMMANDS:
        check_version("tyro", f"`anabranch {name}`")
    # Commands are imported lazily: `-h` and `report` should not wait for torch, `train` should not wait for the
    # plotting libraries, and `doctor` must start even if a dependency is broken.
    main: Callable[[list[str]], int] = importlib.import_module(f"anabranch.cli.{name}").main
    from anabranch.utils.command_options import HelpRequest
    from anabranch.utils.status import hiding_status, printing_status

    rest = [re.sub("^--lr(?==|$)", "--learning-rate", word) for word in rest]
    rest = [part for word in rest for part in (word.split("=", 1) if word.startswith("--help=") else [word])]
    try:
        with hiding_status() if get_launcher_rank() else printing_status(print_line):
            return main([*rest, *launched])
    except HelpRequest as request:
        from anabranch.cli.help.page import format_help

        _print_help(format_help(name, rest, request))
        return 0


def _print_help(text: str) -> None:
    if get_launcher_rank() == 0:
        print(text.rstrip("\n"))


def _is_unicode(word: str) -> bool:
    """Return whether a command-line argument was decoded completely, without surrogate escapes for invalid bytes."""
    return not any("\ud800" <= letter <= "\udfff" for letter in word)


def _wrap_unexpected_error(error: Exception) -> AnabranchError:
    if os.environ.get("ANABRANCH_TRACEBACK"):
        traceback.print_exception(error)
    frame = traceback.extract_tb(error.__traceback__)[-1]
    return AnabranchError(
        f"Unexpected {type(error).__name__} in {frame.filename}, line {frame.lineno}: {error} "
        "(set ANABRANCH_TRACEBACK=1 for the full traceback)"
    )


def _fail(error: AnabranchError, *, agreed: bool = True) -> int:
    """Print `error` once per job instead of on every rank, and return the error's exit code.

    The other ranks are aborted, unless all of them are already stopping.
    """
    record_failure(error)
    if is_hosted():
        from anabranch.hosted.site import HostedSite

        HostedSite.read().leave_error(str(error))
    rank = get_launcher_rank()
    agreed = agreed and isinstance(error, Interrupted) and error.agreed
    if rank > 0 and agreed:
        return error.exit_code  # Rank 0 prints the message.
    if count_torchrun_ranks() and not agreed:
        return _abort_torch_ranks(error)
    if rank > 0:
        _wait_for_rank_0()
    _report(error, rank)
    if count_mpi_ranks() and not agreed:
        _abort_mpi_ranks(error.exit_code)
    return error.exit_code


def _report(error: AnabranchError, rank: int) -> None:
    """Print `error`, or pass it to the launcher process to print.

    The message gets the number `rank`, unless that is 0 or the message already names a rank.
    """
    stamp = get_timestamp(sys.exception())  # `error` may only describe the exception that is being handled.
    message = f"{stamp}anabranch: {error}" + ("" if rank == 0 or error.of_rank is not None else f" (rank {rank})")
    lost = error.lost if isinstance(error, RunLost) else error.who if isinstance(error, PeerLost) else ""
    ExitReport(error.exit_code, message, lost).send()


def _abort_torch_ranks(error: AnabranchError) -> int:
    """Abort a torch.distributed rank. The first rank to fail reports its error, and the launcher stops the others."""
    from anabranch.comm.processes import load_backend

    ranks, rank = load_backend("torch"), get_launcher_rank()
    if ranks.speaks():
        _report(error, rank)
    ranks.end_all(error.exit_code)
    return error.exit_code


def _wait_for_rank_0() -> None:
    """Give rank 0 time to report an error and abort the job, so that other ranks do not print the same error."""
    # Initializing MPI blocks until rank 0 joins. A failed rank 0 joins after reporting, just before it aborts.
    with contextlib.suppress(UsageError):
        importlib.import_module("anabranch.comm.mpi.world")
    time.sleep(REPEAT_SECONDS)


def _handle_system_exit(system_exit: SystemExit) -> int:
    if isinstance(system_exit.code, str):
        print(system_exit.code, file=sys.stderr)
    code = system_exit.code if isinstance(system_exit.code, int) else int(system_exit.code is not None)
    if code and count_mpi_ranks():
        _abort_mpi_ranks(code)
    return code


def _abort_mpi_ranks(code: int) -> None:
    try:
        from anabranch.comm.mpi import world as mpi_world
    except UsageError:
        return  # Without an MPI library there are no other ranks to abort.
    mpi_world.end_all(code)


_PATH_ERRNOS = frozenset({errno.EACCES, errno.EPERM, errno.EROFS, errno.ENAMETOOLONG, errno.ENOTDIR, errno.ELOOP})
_TOO_LARGE = "Storage size calculation overflowed"  # from torch's error message


def translate_system_error(error: Exception) -> AnabranchError | None:
    """Return a user-facing error if `error` is a path, disk space or out-of-memory error, otherwise None.

    These errors are translated centrally because almost any file access or allocation can raise them.
    """
    if isinstance(error, OSError) and error.filename is not None and error.errno in _PATH_ERRNOS:
        return UsageError(f"{error.filename}: {error.strerror}. Choose another path, or change its permissions.")
    if isinstance(error, OSError) and error.errno == errno.ENOSPC:
        return AnabranchError("No space left on the device. Free some disk space and try again.")
    if is_out_of_memory(error) or _TOO_LARGE in str(error):
        return AnabranchError("Not enough memory. Use a smaller model, a smaller batch size or fewer workers.")
    return None


@contextmanager
def notices_as_lines() -> Iterator[None]:
    """Print each `Notice` warning once, on rank 0. Other warnings are shown as usual."""
    printed: set[str] = set()
    with warnings.catch_warnings():
        default_showwarning = warnings.showwarning

        def show(
            message: Warning | str,
            category: type[Warning],
            filename: str,
            lineno: int,
            file: TextIO | None = None,
            line: str | None = None,
        ) -> None:
            if not issubclass(category, Notice):
                default_showwarning(message, category, filename, lineno, file, line)
            elif str(message) not in printed and get_launcher_rank() == 0:
                printed.add(str(message))
                print(
                    *wrap_for_stream(f"anabranch: note: {message}", sys.stderr), sep="\n", file=sys.stderr, flush=True
                )

        warnings.showwarning = show
        warnings.simplefilter("always", Notice)
        yield


def _last_value_of(option: str, arguments: Sequence[str]) -> str | None:
    """Return the last value passed to `option`, or None, without parsing the full command line."""
    words = [part for word in arguments for part in (word.split("=", 1) if word.startswith("--") else [word])]
    return dict(pairwise(words)).get(option)
