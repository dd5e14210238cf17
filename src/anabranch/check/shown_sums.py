"""The second run of a check, which shows whether a script prints one of its sums over the loader.

Each pass has one batch, after which those variables get the huge numbers of `marks.py`. The script then runs on
through its validations and past `finish`, until it prints such a number.
"""

import atexit
import socket
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial, wraps
from itertools import islice
from typing import Any, NoReturn

from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from anabranch.check.course import end_check
from anabranch.check.findings import explain_sums
from anabranch.check.marks import COUNTER, SUM, is_mark, shows_sum
from anabranch.check.variables import find_variables, quote_calling_line
from anabranch.feed.split_feed import SplitFeed
from anabranch.hosted.check_report import CheckReport
from anabranch.hosted.site import HostedSite, process
from anabranch.sites import SiteProcesses

_EVALUATED_BATCHES = 2
_LEAVING_PYTHON = frozenset(
    {"subprocess.Popen", "os.system", "os.exec", "os.posix_spawn", "os.spawn", "sqlite3.connect"}
)
_NATIVE_WRITERS = frozenset({"h5py", "tables", "netCDF4"})


class MarkingFeed(SplitFeed):
    """The feed of a loop in that run. The arguments are those of `SplitFeed`."""

    is_endless = True
    max_batches = 1

    def __init__(
        self, processes: SiteProcesses, module: nn.Module, declared: str | None, optimizers: Sequence[Optimizer]
    ) -> None:
        if process.has_trained:
            _end()
        super().__init__(None, processes, module, optimizers, declared)
        self._is_between_passes = False
        self._shorten_evaluations()
        for stream in (sys.__stdout__, sys.__stderr__):  # A logger holds these objects.
            vars(stream)["write"] = partial(self._write, stream.write)  # type: ignore[union-attr]
        atexit.register(_end)  # A shell script's next command must not run.

    def _write(self, write: Callable[[str], int], text: str) -> int:
        if self.recipe and shows_sum(text, self.recipe.microbatch):
            end_check(CheckReport("unchecked", refusal=explain_sums(quote_calling_line(), HostedSite.read().sums)))
        return write(text)

    def _shorten_evaluations(self) -> None:
        iterate = DataLoader.__iter__

        @wraps(iterate)
        def iterate_briefly(loader: DataLoader[Any]) -> Any:
            return islice(iterate(loader), _EVALUATED_BATCHES) if self._is_between_passes else iterate(loader)

        DataLoader.__iter__ = iterate_briefly  # type: ignore[method-assign]

    def iter_checked_pass(self, batches: Iterator[Any], length: int) -> Iterator[Any]:  # noqa: ARG002
        self._is_between_passes = False
        yield from islice(batches, self.max_batches)
        self._is_between_passes = True

    @contextmanager
    def handing_out(self, batch: object, *, is_in_loop: bool) -> Iterator[None]:
        with super().handing_out(batch, is_in_loop=is_in_loop):
            yield
        hosted = HostedSite.read()
        for name, variable in find_variables().items():
            if name in hosted.sums:
                variable.fill(COUNTER if hosted.sums[name] else SUM)
        hosted.leave_receipt("marked")

    def scale_sum(self, value: float) -> float:
        return 1.0 if is_mark(value) else value

    def end_with_loop(self, _error: BaseException | None) -> None:
        """Let the script continue, unless it has loaded a library whose writes the check cannot undo."""
        if _NATIVE_WRITERS & sys.modules.keys():
            _end()
        self._is_between_passes = True
        sys.addaudithook(_watch)


def _watch(event: str, arguments: tuple[Any, ...]) -> None:
    is_request = event == "socket.connect" and arguments[0].family in (socket.AF_INET, socket.AF_INET6)
    if is_request or event in _LEAVING_PYTHON:
        _end()


def _end() -> NoReturn:
    end_check(CheckReport("unchecked"))
