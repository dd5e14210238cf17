"""Runs that go on by themselves when a process has died."""

import sys
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path

from anabranch.errors import RunLost, UsageError
from anabranch.training.checkpoint import numbered
from anabranch.training.folder import RunFolder
from anabranch.utils.launch_info import launched


def restarting(
    start: Callable[[Sequence[str]], int], words: Sequence[str], most: int, resumed: str | None = None
) -> int:
    """What `start` returns of a command's `words`; a run that has lost a process is resumed, at most so many times.

    Args:
        start: starts the ranks, by the words of a command.
        words: of the first.
        most: restarts.
        resumed: the folder of the run that these words go on with, if they do.

    Raises:
        RunLost: once more, or always the same before the next checkpoint.
    """
    failures = Counter[object]()
    for number in range(1, most + 1):
        try:
            return start(words)
        except RunLost as lost:
            folder = resumed or lost.folder
            saved = folder is not None and numbered(RunFolder(Path(folder)).checkpoints)
            failures[how := (lost.lost, saved[-1] if saved else None)] += 1
            if failures[how] > 2:
                print(
                    f"anabranch: {lost.lost} is lost a third time at the same place: no more restarts", file=sys.stderr
                )
                raise
            begin = "from the last checkpoint" if saved else "from the beginning"
            print(f"anabranch: {lost.lost} is lost: restart {number} of {most}, {begin}", file=sys.stderr)
            if lost.folder is not None and resumed is None:
                # All options are in the folder. Where a run was resumed the command alone may have them, its world too.
                words = ["train", "--resume", lost.folder]
    return start(words)


def check_restarts(most: int, *, starting: bool) -> None:
    """Refuse to restart what this command has not started.

    Args:
        most: restarts that were asked for.
        starting: whether it starts ranks.

    Raises:
        UsageError: it does not, or the number is none.
    """
    if most < 0:
        raise UsageError(f"a run cannot be restarted {most} times: use --max-restarts 0 or more.")
    if most and not starting and not launched():
        raise UsageError(
            "--max-restarts is for ranks that this command starts, as with --workers 4 --world mpi, and here it starts "
            "none: leave it out; a run that was killed goes on with --resume."
        )
