"""One number of workers of `anabranch simulate`: a run with the mathematics in a folder of its own, or its time."""

import json
import signal
from dataclasses import dataclass, replace
from pathlib import Path

from anabranch.cli.train import run_folder
from anabranch.comm.ledger import Ledger
from anabranch.errors import CheckpointError, Interrupted, PeerLost
from anabranch.simulation.rows import learning_row, seconds_to_target, timing_row
from anabranch.simulation.stage import ClusterBackend, Stage
from anabranch.simulation.sweep import FINISHED, Row
from anabranch.simulation.timing import TimingTrainer
from anabranch.training.checkpoint import load_world
from anabranch.training.folder import RunFolder
from anabranch.training.progress import Display, make_display
from anabranch.training.run import ResolvedRun
from anabranch.training.trainer import Trainer
from anabranch.utils.files import write_json
from anabranch.utils.formatting import counted, quoted
from anabranch.utils.status import printing_status

SPANS = 200_000  # of a time line: more than a viewer draws, and some tens of megabytes


@dataclass(frozen=True)
class SweepResult:
    """The figures of one number of workers, and its time line where it ran now and was to be traced."""

    row: Row
    ledger: Ledger | None


def time_alone(run: ResolvedRun, stage: Stage, *, traced: bool, display: Display | None = None) -> SweepResult:
    """Go through `run` without the mathematics.

    Raises:
        UsageError: when a task ends depends on what it learns.
    """
    display = display or make_display()
    display.say(f"{counted(stage.workers, 'simulated worker')}, timing only")
    backend = ClusterBackend(stage, spans=SPANS if traced else 0)
    trainer = TimingTrainer(replace(run, threads=1), backend=backend, display=display)
    try:
        done, outcome = trainer.train()["tasks"], FINISHED
    except PeerLost as lost:
        done, outcome = [], _broken_off(lost, backend.ledger)
    except KeyboardInterrupt as error:
        raise Interrupted(signal.SIGINT, "stopped; a run for its time alone keeps nothing: start it again.") from error
    return SweepResult(timing_row(stage, backend.ledger.accounts(), done, outcome), backend.ledger if traced else None)


def learn(run: ResolvedRun, stage: Stage, folder: Path, *, traced: bool, target: float | None) -> SweepResult:
    """Train in `folder`, or go on there, or read what was finished there.

    Raises:
        Interrupted: a signal came; a checkpoint was written.
        AnabranchError: as `Trainer.run`; but not when a rank is lost, which is a result.
    """
    display, result, resume = make_display(), folder / "simulation.json", RunFolder(folder).config.exists()
    run = run.written_to(folder)
    place = run_folder(run, display, resume=resume)
    if resume:
        place.check_same(run.config)
    if result.exists():
        display.say(f"{counted(stage.workers, 'simulated worker')}: finished before")
        return SweepResult(_saved(result), None)
    start = load_world(place.checkpoints) if resume else []
    if start and traced:
        display.say("no time line: this run goes on, and what was before is not known")
        traced = False
    backend = ClusterBackend(stage, spans=SPANS if traced else 0, start=start)
    try:
        with printing_status(display.say):
            summary = Trainer(run, backend, place, display, test_each_epoch=target is not None).train()
        row = timing_row(stage, backend.ledger.accounts(), summary["tasks"], FINISHED) | learning_row(summary)
    except PeerLost as lost:
        row = timing_row(stage, backend.ledger.accounts(), [], _broken_off(lost, backend.ledger))
    except Interrupted as error:
        where = f"{str(error).rstrip('.')} on {counted(stage.workers, 'worker')}"
        again = f"go on with the same command and --out {quoted(folder.parent)}"
        raise Interrupted(error.exit_code - 128, f"{where}: {again}") from error
    if target is not None:
        row["seconds_to_target"] = seconds_to_target(place.steps, target)
    write_json(result, row)
    return SweepResult(row, backend.ledger if traced else None)


def _broken_off(lost: PeerLost, ledger: Ledger) -> str:
    at = max(account.clock for account in ledger.accounts())
    return f"{lost.who} was lost at {at:.6g} s"


def _saved(path: Path) -> Row:
    try:
        row: Row = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        raise CheckpointError(
            f"{path} cannot be read: delete its folder to run that number of workers anew."
        ) from error
    return row
