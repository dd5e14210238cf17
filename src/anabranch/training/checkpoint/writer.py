"""Writing one rank's files of a checkpoint, in a thread that neither communicates nor waits for another rank.

A rank that has synced its files leaves a receipt with their checksums beside them. The rank that finds the receipts of
all ranks publishes the checkpoint. A rank that fails removes the unpublished directory.
"""

import json
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TypedDict

import torch
from torch import Tensor

from anabranch.errors import StorageError
from anabranch.training.checkpoint.format import compute_checksum, publish
from anabranch.utils.files import make_folder, storage_error
from anabranch.utils.platforms import delete_file, delete_tree, rename
from anabranch.utils.tensorfile import write_tensors

Files = dict[str, dict[str, Tensor]]
"""The tensors of each file, by its name."""


class Outcome(TypedDict):
    """The result of one rank's write.

    Attributes:
        files: Checksums of the files that it has written.
        published: Whether this rank has published the checkpoint.
        problem: Message of its error, or "".
        is_cause: Whether it has an error that did not follow from the failure of another rank.
    """

    files: dict[str, str]
    published: bool
    problem: str
    is_cause: bool


class _WriterThread(threading.Thread):
    folder: Path


class Write:
    """One rank's share in writing a checkpoint.

    Args:
        final: Directory of the checkpoint once it is published.
        rank: Number of this rank among those that write.
        ranks: Number of ranks that write.

    Attributes:
        content: The content of `state.json` without the checksums. Rank 0 sets it before it writes.
        metadata: The texts for the header of a file, by its name.
        seconds: Duration of the write, once it has ended in the background.
        began_at: The time since 1970 of the state.
    """

    def __init__(self, final: Path, rank: int, ranks: int) -> None:
        self.final, self._rank, self._ranks = final, rank, ranks
        self._partial = final.with_name(f".{final.name}.partial")
        self.content: dict[str, Any] = {}
        self.metadata: dict[str, dict[str, str]] = {}
        self.seconds = 0.0
        self.began_at = time.time()
        self._outcome = Outcome(files={}, published=False, problem="", is_cause=False)
        self._thread: _WriterThread | None = None

    @contextmanager
    def recording_failure(self) -> Iterator[None]:
        """Return a context that keeps a storage error for `wait`, so that all ranks can raise it together."""
        try:
            yield
        except OSError as error:
            self._fail(storage_error(self._partial, error), error)
        except StorageError as error:
            self._fail(error, error.__cause__)

    def _fail(self, error: StorageError, reason: BaseException | None = None) -> None:
        is_cause = not isinstance(reason, FileNotFoundError)  # Another rank has failed, and removed the directory.
        self._outcome.update({"problem": error.args[0], "is_cause": is_cause})
        delete_tree(self._partial, ignore_errors=True)

    def run(self, files: Files) -> None:
        """Write and sync `files` now. Each is removed from the dict once it is written, which frees a staged copy."""
        with self.recording_failure():
            if not self._outcome["problem"]:
                make_folder(self._partial)
            while files and not self._outcome["problem"]:
                name = next(iter(files))
                write_tensors(self._partial / name, files.pop(name), self.metadata.get(name) or None)
                self._outcome["files"][name] = compute_checksum(self._partial / name)

    def start(self, files: Files) -> None:
        """Copy `files` to the CPU, and write them in the background. Without memory for the copy, write them now."""
        try:
            staged = {name: _stage(tensors) for name, tensors in files.items()}
            thread = _WriterThread(target=self._run_and_publish, args=(staged,), name="anabranch-checkpoint")
            thread.folder = self.final.parent
            thread.start()
            self._thread = thread
        except (MemoryError, RuntimeError):  # as torch's allocator and a limit on threads raise them
            self._run_and_publish(files)

    def _run_and_publish(self, files: Files) -> None:
        start = time.monotonic()
        try:
            self.run(files)
            if not self._outcome["problem"]:
                with self.recording_failure():
                    self._publish_if_last()
        except Exception as error:  # A thread has no caller that could report it.
            self._fail(StorageError(f"Cannot write {self.final}: {type(error).__name__}: {error}"))
        finally:
            files.clear()
            self.seconds = time.monotonic() - start

    def _publish_if_last(self) -> None:
        receipts = [self._partial / f"rank-{rank}.json" for rank in range(self._ranks)]
        draft = self._partial / f".{receipts[self._rank].name}.partial"
        draft.write_text(json.dumps(self.content | {"files": self._outcome["files"]}), encoding="utf-8")
        rename(draft, receipts[self._rank])
        try:
            contents = [json.loads(path.read_bytes()) for path in reversed(receipts)][::-1]
            delete_file(receipts[0])  # If several ranks have found all receipts, only one can do this.
        except OSError:  # Another rank publishes, at the latest in `conclude`.
            return
        self._publish(contents[0], contents)

    def _publish(self, content: dict[str, Any], outcomes: list[Any]) -> None:
        for receipt in self._partial.glob("rank-*.json"):
            with suppress(OSError):
                delete_file(receipt)
        files = {name: checksum for outcome in outcomes for name, checksum in outcome["files"].items()}
        publish(self._partial, self.final, content | {"files": files})
        self._outcome["published"] = True

    def is_running(self) -> bool:
        """Return whether this rank is still writing."""
        return self._thread is not None and self._thread.is_alive()

    def has_succeeded(self) -> bool:
        """Return whether this rank has written its files in the background."""
        return self.seconds > 0 and not self._outcome["problem"]

    def has_failed(self) -> bool:
        """Return whether this rank has failed, or has finished and can see that another one has."""
        if self._outcome["problem"]:
            return True
        return not (self.is_running() or self._outcome["published"] or self._partial.exists() or self.final.exists())

    def wait(self) -> Outcome:
        """Wait until this rank has written its files, and return the result."""
        if self._thread:
            self._thread.join()
        return self._outcome

    def conclude(self, outcomes: list[Outcome]) -> str:
        """Publish or remove the checkpoint on rank 0, given the `outcomes` of all ranks. Return the error, or "".

        It is still unpublished if the ranks have not written in the background, or if a network file system showed the
        receipts too late.
        """
        if not any(outcome["problem"] or outcome["published"] for outcome in outcomes):
            with self.recording_failure():
                self._publish(self.content, outcomes)
        failures = [outcome for outcome in (*outcomes, self._outcome) if outcome["problem"]]
        if not failures:
            return ""
        delete_tree(self._partial, ignore_errors=True)
        return max(failures, key=lambda outcome: outcome["is_cause"])["problem"]


def _stage(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    return {name: x.detach().to("cpu", copy=True, memory_format=torch.contiguous_format) for name, x in tensors.items()}


def wait_for_writes(folder: Path) -> None:
    """Wait for the threads of this process that write checkpoints to `folder`. Simulated ranks share a process."""
    for thread in threading.enumerate():
        if isinstance(thread, _WriterThread) and thread.folder == folder and thread.is_alive():
            thread.join()


def remove_partial_checkpoints(folder: Path) -> None:
    """Remove what a killed run left unpublished in `folder`. Its receipts could pass for those of a new checkpoint."""
    for partial in folder.glob(".[0-9]*.partial"):
        delete_tree(partial, ignore_errors=True)
