"""Status messages, which are sent through `logging`, and progress bars for slow data loading.

A thread that shows progress prints its own status lines above the progress bars. Every other line goes to the logger
`anabranch` at level INFO, so it appears only if the program has configured logging for that level.
"""

import logging
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager

from anabranch.errors import spell_options
from anabranch.utils.formatting import COLUMNS, escape_unprintable, wrap_lines

# By thread and not by context, because simulated ranks are greenlets of one thread.
_printers: dict[int, Callable[[str], None] | None] = {}
_default_printers: list[Callable[[str], None]] = []


class _Router(logging.Handler):
    def handle(self, record: logging.LogRecord) -> bool:
        parent = logging.getLogger("anabranch")
        if printer := _printers.get(vars(record).get("for_thread") or threading.get_ident()):
            printer(record.getMessage())
        elif _default_printers:
            _default_printers[-1](record.getMessage())
        elif parent.isEnabledFor(record.levelno):
            parent.handle(record)
        return True


class _StatusLogger(logging.Logger):
    def isEnabledFor(self, level: int) -> bool:  # noqa: ARG002, N802
        return True  # `logging.disable` must not hide the progress that a program has asked for


# Created outside the registry, because `logging.config` disables registered loggers that its configuration omits.
logger = _StatusLogger("anabranch")
logger.addHandler(_Router())


def log_wrapped(message: str) -> None:
    """Log `message`, which may name options, in lines that fit a terminal."""
    text = spell_options(message)
    is_whole = _default_printers and threading.get_ident() not in _printers
    for line in [text] if is_whole else wrap_lines(text, COLUMNS):
        logger.info(line)


def announce(message: str) -> None:
    """Like `log_wrapped`, but print to stderr if nothing else would show `message`, as in a user's own loop."""
    parent = logging.getLogger("anabranch")
    if _default_printers or threading.get_ident() in _printers or parent.level or parent.isEnabledFor(logging.INFO):
        log_wrapped(message)
    else:
        print(*wrap_lines(spell_options(message), COLUMNS), sep="\n", file=sys.stderr, flush=True)


def set_default_printer(printer: Callable[[str], None]) -> None:
    """Send the messages of all threads that have no printer of their own to `printer`, which wraps them itself."""
    _default_printers.append(printer)


@contextmanager
def printing_status(printer: Callable[[str], None] | None) -> Iterator[None]:
    """Send this thread's status messages to `printer` inside the block, or to `logging` handlers if it is None."""
    thread = threading.get_ident()
    previous, _printers[thread] = _printers.get(thread), printer
    try:
        yield
    finally:
        if previous:
            _printers[thread] = previous
        else:
            _printers.pop(thread, None)


def hiding_status() -> AbstractContextManager[None]:
    """Return a context manager that suppresses this thread's status messages, for ranks that should stay silent."""
    return printing_status(lambda _: None)


@contextmanager
def logging_after(seconds: float, get_message: Callable[[], str | None]) -> Iterator[None]:
    """Log a status message if the `with` block is still running after `seconds`.

    The message is the result of `get_message()`. An empty message is not logged.
    """
    thread = threading.get_ident()

    def log() -> None:
        if message := get_message():
            logger.info(message, extra={"for_thread": thread})

    timer = threading.Timer(seconds, log)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


_BAR_DELAY = 2.0  # seconds before a progress bar appears


def with_progress[T](items: Iterable[T], total: int, description: str) -> Iterator[T]:
    """Yield `items`, and show a progress bar labeled `description` if iterating takes more than two seconds."""
    from tqdm import tqdm  # imported lazily, because it is slow to import and rarely needed

    class Bar(tqdm):  # type: ignore[misc]
        _lock = threading.RLock()  # tqdm's own has a semaphore, which Python reports as a leak if a rank is aborted.
        monitor_interval = 0  # Each such class would otherwise leave a thread behind.

    # disable=None hides the bar unless stderr is a terminal, so ranks started by mpirun never show it.
    yield from Bar(
        items, desc=escape_unprintable(description), total=total, delay=_BAR_DELAY, leave=False, disable=None
    )
