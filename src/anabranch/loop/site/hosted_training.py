"""The reports to the launcher on each training of its command: its start, its end and its result."""

import atexit
from contextlib import suppress
from functools import partial
from pathlib import Path

from anabranch.errors import StorageError
from anabranch.hosted.interrupts import delay_interrupts
from anabranch.hosted.site import HostedSite, note_saved, process
from anabranch.job.final_exchange import share_final
from anabranch.loop.handle import Spread, call_at_end, end_with_result, get_progress
from anabranch.loop.progress import LoopProgress
from anabranch.loop.site.finals import Final
from anabranch.utils.status import announce


def watch_hosted_training(replica: Spread) -> None:
    """Tell the launcher that the training of `replica` has begun, and later whether it has finished."""
    hosted = HostedSite.read()
    progress = get_progress(replica)
    hosted.leave_receipt("joined")
    hosted.leave_receipt("unfinished")
    if hosted.read_note("saved") is None:
        note_saved(0, hosted.folder)
    process.has_trained = True
    process.open_site()
    final_path = hosted.get_final_path()
    process.can_save = progress.can_save
    process.find_open_step = progress.find_open_step
    restore_interrupts = delay_interrupts()

    def note_end(error: BaseException | None, *, is_connected: bool = True) -> None:
        if progress.has_ended and error is None:
            if is_connected:
                with suppress(StorageError):
                    hosted.write_note("ended", True)
                _save_final(progress, final_path)
            if process.misses_host:
                share_final(hosted, process.job_number)
            process.end_training()
        process.misses_host = False
        if progress.has_ended:  # Until then, the host's coordinator stays for this site.
            hosted.withdraw_receipt("unfinished")

    def end_job(error: BaseException | None) -> None:
        atexit.unregister(end_without_finish)
        restore_interrupts()
        process.can_save = lambda: True
        process.find_open_step = lambda: None
        process.open_sites -= 1
        note_end(error)

    # A loop with `steps` needs no `finish`, and may then have destroyed its process group.
    end_without_finish = atexit.register(partial(note_end, None, is_connected=progress.workers.is_one_process))
    call_at_end(replica, end_job)


def _save_final(progress: LoopProgress, path: Path) -> None:
    if sites := progress.sites:
        module = sites.state.collect_result()
        final = Final(progress.steps, progress.order, progress.describe(), module, sites.loop.export_course())
        if progress.workers.process == 0:
            final.write(path)


def skip_hosted_training(replica: Spread, final: Final) -> None:
    """Give `replica` the `final` result of its training, and count that as finished. Collective."""
    process.open_site()
    end_with_result(replica, final)
    workers = get_progress(replica).workers
    workers.max(0)  # A slower rank would otherwise take this training for the next.
    if workers.process == 0:
        announce(f"The job's training number {process.job_number} is over, so this site takes its result.")
    HostedSite.read().leave_receipt("skipped")
    process.has_trained = True
    process.end_training()

    def end_job(_error: BaseException | None) -> None:
        process.open_sites -= 1

    call_at_end(replica, end_job)
