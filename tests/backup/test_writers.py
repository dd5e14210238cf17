"""Several machines that write one backup, and freeze, wake, fail and restart at points that a seed draws.

Each machine is a greenlet that can be paused before and after every operation on the store.
"""

import errno
import itertools
import os
import random
import shutil
import warnings
from contextlib import contextmanager, suppress
from io import BytesIO
from types import SimpleNamespace

import pytest
from greenlet import getcurrent, greenlet

from anabranch.backup import Bucket, SavedState, manifest, opening_backups, restore
from anabranch.backup.writer import BackupWriter
from anabranch.errors import CheckpointError, StorageError, UsageError
from anabranch.utils.notices import Notice

URL = "s3://bucket/job"
FILE_BYTES = 2000
BACKUP_BYTES = 2 * FILE_BYTES + 700
SEEDS = int(os.environ.get("ANABRANCH_BACKUP_SEEDS", 30))


class Killed(BaseException):
    pass


class Store:
    """An object store with room for three and a half backups, which takes not even an empty file once it is full."""

    def __init__(self):
        self.objects = {}

    @contextmanager
    def operation(self):
        machine = getattr(getcurrent(), "machine", None)
        if machine:
            machine.pause()
        yield machine
        if machine:
            machine.pause()  # A failure here loses only the answer.

    def pipe_file(self, path, content):
        with self.operation() as machine:
            room = 3.5 * BACKUP_BYTES - sum(map(len, self.objects.values()))
            if room <= 0 or len(content) > room:
                if room > 0 and not path.endswith(manifest.MANIFEST):
                    self.objects[path] = content[: int(room) + 1]
                raise OSError(errno.EDQUOT, "Disk quota exceeded")
            self.objects[path] = content
            if machine:
                machine.note_write(path)

    def cat_file(self, path):
        with self.operation():
            if path not in self.objects:
                raise FileNotFoundError(path)
            return self.objects[path]

    info = cat_file

    def rm_file(self, path):
        with self.operation() as machine:
            if self.objects.pop(path, None) is None:
                raise FileNotFoundError(path)
            if machine:
                machine.note_deletion(path)

    def find(self, path, withdirs=False):
        with self.operation():
            return [name for name in self.objects if name.startswith(f"{path}/")]

    def ls(self, path, detail):
        parts = [name.removeprefix(f"{path}/").partition("/") for name in self.find(path)]
        return [{"name": name, "type": "directory" if rest else "file"} for name, _, rest in parts]

    @contextmanager
    def open(self, path, mode, **_):
        yield (file := BytesIO(self.cat_file(path) if mode == "rb" else b""))
        if mode == "wb":
            self.pipe_file(path, file.getvalue())

    def invalidate_cache(self):
        pass


class Machine:
    """One start of the run in `directory`."""

    def __init__(self, world, directory):
        self.world = world
        self.directory = directory
        self.number = None  # its place among the starts that have reached their training
        self.has_claim = False
        self.published = []  # the folder and the step of each of its backups
        self.uploads_left = 1000
        self.fiber = greenlet(self.run)
        self.fiber.machine = self

    def run(self):
        with suppress(Killed, StorageError, CheckpointError, UsageError):
            has_state = (self.directory / "checkpoint").exists
            with opening_backups(URL, None, self.directory, has_state=has_state()) as bucket:
                restore(bucket, self.directory, has_state)
            self.train(BackupWriter(bucket, self.directory))

    def train(self, writer):
        self.number = next(self.world.starts)
        while self.uploads_left:
            self.uploads_left -= 1
            step = next(self.world.steps)
            paths = [self.directory / "checkpoint" / name for name in "ab"]
            paths[0].parent.mkdir(parents=True, exist_ok=True)
            for path in paths:
                path.write_text(str(step).ljust(FILE_BYTES))
            self.step = step
            with suppress(StorageError):
                writer.upload(SavedState(str(step), 0.0, step, [step], False, paths), is_newest=True)
                writer.tidy()

    def pause(self):
        if error := self.fiber.parent.switch():
            raise error

    def advance(self, pauses, error=None):
        for _ in range(pauses):
            if self.fiber.dead:
                return
            self.fiber.switch(*[error][: bool(self.fiber)])
            error = None

    def note_write(self, path):
        self.has_claim |= "/claim-" in path
        if path.endswith(manifest.MANIFEST):
            self.published.append((path.rpartition("/")[0], self.step))
            self.note_change(path)

    def note_deletion(self, path):
        if "/probe-" in path or "/claim-" in path:
            return
        self.note_change(path)
        if not self.has_claim:  # It clears a full store, which may cost its predecessor the upload in flight.
            self.world.cleared.add("/".join(path.split("/")[:4]))

    def note_change(self, path):
        """Record the folders that this machine changes although a later one has claimed the backup."""
        rightful = self.world.find_rightful()
        if rightful and rightful.number > self.number:
            self.world.late.setdefault(self, set()).add(path.split("/")[3])


class World:
    def __init__(self):
        self.machines = []
        self.steps = itertools.count(1)
        self.starts = itertools.count(1)
        self.late = {}
        self.cleared = set()

    def start(self, directory):
        self.machines.append(Machine(self, directory))
        return self.machines[-1]

    def find_rightful(self):
        return max((each for each in self.machines if each.has_claim), key=lambda each: each.number, default=None)


def read_newest(directory):
    shutil.rmtree(directory, ignore_errors=True)
    restore(Bucket(URL).for_site(None), directory, (directory / "checkpoint").exists)
    [step] = {int((directory / "checkpoint" / name).read_text()) for name in "ab"}
    return step


def play(seed, folder, monkeypatch):
    """Run one schedule, and return how many machines have changed the store after they were replaced."""
    rng = random.Random(seed)
    store = Store()
    clock = itertools.count(step=10**6)
    monkeypatch.setattr(Bucket, "_connect", lambda _: (store, "bucket/job"))
    monkeypatch.setattr(manifest, "time", SimpleNamespace(time_ns=lambda: next(clock)))
    world = World()
    running = [world.start(folder / str(index)) for index in range(rng.choice([2, 3]))]
    running[0].uploads_left = 1
    running[0].advance(1000)
    for _ in range(40):
        index = rng.randrange(len(running))
        machine = running[index]
        event = rng.choices(["run", "fail", "kill"], [12, 3, 1])[0]
        if event == "kill" or machine.fiber.dead:
            machine.advance(1, Killed())
            if rng.random() < 0.7:
                shutil.rmtree(machine.directory, ignore_errors=True)
            running[index] = world.start(machine.directory)
        else:
            machine.advance(rng.choice([1, 5, 30, 120]) + rng.randrange(9), OSError() if event == "fail" else None)

    # The rightful writer is gone, and each earlier one wakes up and does what it can.
    for machine in running:
        if machine.number is None or machine.number >= world.find_rightful().number:
            machine.advance(1, Killed())
    rightful = world.find_rightful()
    for machine in running:
        if machine.number is not None:
            machine.advance(2000)
            assert machine.fiber.dead
    assert all(len(folders) == 1 for folders in world.late.values())
    step = read_newest(folder / "reader")
    if complete := [number for name, number in rightful.published if name not in world.cleared]:
        assert step >= complete[-1]
        assert step in [number for _, number in rightful.published]
    else:
        assert step in [number for machine in world.machines for _, number in machine.published]

    # Whatever they have left behind, the next start has room.
    last = world.start(folder / "last")
    last.uploads_left = 1
    last.advance(2000)
    assert read_newest(folder / "reader") == last.step
    assert len(Bucket(URL).for_site(None).list_folders()) == 2
    return len(world.late)


@pytest.mark.slow
def test_restore_gives_the_newest_backup_of_the_rightful_writer_after_any_schedule(tmp_path, monkeypatch):
    warnings.simplefilter("ignore", Notice)
    late_writers = 0
    for seed in range(SEEDS):
        print("seed", seed)
        late_writers += play(seed, tmp_path / str(seed), monkeypatch)
        shutil.rmtree(tmp_path / str(seed))
    assert late_writers > 0
