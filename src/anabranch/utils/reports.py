"""What ranks tell the process that has started them: where the run is, and how it has ended.

Both are files in a folder of the run's own, of which `REPORT` names one. On another machine than the launcher's there
is no such folder, and ranks speak for themselves.
"""

import contextlib
import os
import sys
from dataclasses import dataclass
from pathlib import Path

from anabranch.utils.launch_info import REPORT

_FOLDER = ".folder"  # of the file beside the report which names the run's folder


@dataclass(frozen=True)
class Report:
    """How a run has ended.

    Attributes:
        code: with which exit code.
        sentence: why; nothing of a run that has ended well.
        lost: who has died, if that has ended it.
    """

    code: int
    sentence: str = ""
    lost: str = ""

    @classmethod
    def read(cls, place: Path) -> "Report | None":
        """That in the file at `place`, if a rank has written it."""
        if not place.exists():
            return None
        first, _, sentence = place.read_text(encoding="utf-8").partition("\n")
        code, _, lost = first.partition(" ")
        return cls(int(code), sentence, lost) if code else None  # a full file system leaves the file empty

    def tell(self) -> None:
        """Tell the launcher if there is one (the first rank that comes is heard), else whoever reads the errors."""
        if (path := os.environ.get(REPORT)) is not None:
            try:
                with Path(path).open("x", encoding="utf-8") as file:
                    file.write(f"{self.code} {self.lost}".rstrip() + f"\n{self.sentence}")
                return
            except FileExistsError:
                return
            except OSError:
                pass
        if self.sentence:
            print(self.sentence, file=sys.stderr, flush=True)


def tell_folder(path: Path) -> None:
    """Tell the launcher, if there is one, where the run is, in case nobody is left to do so later."""
    report = os.environ.get(REPORT)
    if report is not None:
        with contextlib.suppress(OSError):
            Path(report).with_suffix(_FOLDER).write_text(str(path), encoding="utf-8")


def reported_folder(place: Path) -> str | None:
    """Where the run is whose report would be at `place`, if its ranks have come so far."""
    path = place.with_suffix(_FOLDER)
    return (path.read_text(encoding="utf-8") or None) if path.exists() else None
