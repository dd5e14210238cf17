"""`anabranch train`: train one model in a single process, on simulated workers, on MPI or on torch.distributed."""

import shlex
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from anabranch.api.report.output import are_reports_enabled
from anabranch.cli.site_arguments import list_hosted_arguments, prepare_check
from anabranch.comm.processes import PROCESS_BACKENDS
from anabranch.errors import UsageError
from anabranch.experiments.output import write_html_report
from anabranch.hosted.site import HostedSite, note_checkpoint, process
from anabranch.job.final_exchange import find_final
from anabranch.migrations.options import upgrade_script
from anabranch.simulation.auto_split import is_auto_parallel, make_planned_arguments, resolve_auto_for_training
from anabranch.simulation.split_search import broadcast_plan, get_plan_options
from anabranch.strategies.registry.catalogue import find
from anabranch.training.backup import choose_run_path, locate_backups, restoring_run
from anabranch.training.config.arguments import TrainArguments, as_config, list_named_options, parse
from anabranch.training.device import uses_cuda
from anabranch.training.hosted_result import take_result, write_result
from anabranch.training.launch import (
    check_restarts,
    find_run_to_resume,
    make_launcher,
    run_with_restarts,
    train_in_this_process,
    use_current_processes,
    warn_of_unused_processes,
)
from anabranch.training.resume import keep_later_changes, load_run_config, resume_config
from anabranch.training.run_directory import RunDirectory, split_run_step
from anabranch.training.summary import format_main_result, format_summary_lines
from anabranch.training.world import resolve_backend
from anabranch.utils.launch_info import (
    count_mpi_ranks,
    count_torchrun_ranks,
    get_launcher_rank,
    is_checked,
    is_hosted,
    is_restarted,
    reject_torchrun,
)
from anabranch.utils.notices import notice
from anabranch.utils.output import stamping_logs
from anabranch.utils.status import announce, logger
from anabranch.utils.watchdog import running_watchdog

SURVIVING_RESTARTS = 3  # For failures that --survive cannot handle: during startup, or with an unsupported MPI.
DESCRIPTION = """\
Without DATA, this trains on small digit images, in seconds. Options on the command line take precedence over --config,
and that over --preset. Afterwards, run `anabranch evaluate RUN` or `anabranch predict RUN new.csv`.
"""


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch train` with the command-line `arguments` and return the exit code."""
    arguments = upgrade_script(arguments)
    options = parse(arguments, "anabranch train", DESCRIPTION, TrainArguments)
    if is_checked():
        process.open_sites += 1
        return _train(*prepare_check(HostedSite.read(), arguments, options))
    if is_hosted():
        return _train_hosted(HostedSite.read(), arguments, options)
    return _restore_and_train(arguments, options)


def _train_hosted(hosted: HostedSite, arguments: Sequence[str], typed: TrainArguments) -> int:
    """Train as the `hosted` site, or take the result if the job has finished this training."""
    arguments = [*arguments, *list_hosted_arguments(hosted, arguments, typed)]
    options = parse(arguments, "anabranch train", DESCRIPTION, TrainArguments)
    process.open_site()
    folder = RunDirectory(Path(options.run.out or "") if options.resume is None else split_run_step(options.resume)[0])
    # A rank that starts late would take this training for the next.
    may_skip = hosted.has_host and not (hosted.is_first or count_mpi_ranks() or count_torchrun_ranks())
    is_served = hosted.is_first and hosted.has_host and not hosted.salt  # The run's files describe its data.
    if may_skip and (final := find_final(hosted)):
        if options.resume is None and not (options.overwrite or options.auto_resume):
            folder.check_free(can_overwrite=True)
        take_result(final, folder)
        note_checkpoint(folder.path)
        hosted.leave_receipt("skipped")
        announce(f"The job's training number {process.job_number} is over, so this site takes its result.")
    elif code := _restore_and_train(arguments, options):
        return code
    elif is_served and get_launcher_rank() == 0:
        write_result(hosted, folder, as_config(typed))
    hosted.withdraw_receipt("unfinished")
    process.end_training()
    return 0


def _restore_and_train(arguments: Sequence[str], options: TrainArguments) -> int:
    if options.run.backup is None:
        return _train(arguments, options)
    with _restoring(arguments, options) as completed:
        return _train(completed, parse(completed, "anabranch train", DESCRIPTION, TrainArguments))


def _train(arguments: Sequence[str], options: TrainArguments) -> int:
    folder_to_resume = find_run_to_resume(options)
    if folder_to_resume and RunDirectory(Path(folder_to_resume)).is_unadmitted_site():
        # It may have been refused for its options, or the job may since have been defined by another site.
        options = replace(options, overwrite=True)
        folder_to_resume = None
    if folder_to_resume:
        arguments = [*(word for word in arguments if word != "--overwrite"), f"--resume={folder_to_resume}"]
        options = parse(arguments, "anabranch train", DESCRIPTION, TrainArguments)
    config = as_config(options)
    if config["sample"] is not None and not any("sample" in find(name).takes for name in config.strategy_names):
        config = config.with_options(sample=None, subsample=config["sample"])
    auto_parallel = is_auto_parallel(config)
    if options.cluster is not None and not auto_parallel:
        raise UsageError(
            f"`anabranch train` only uses --cluster to plan --model-parallel auto. To train on a simulated cluster, "
            f"run `anabranch simulate --cluster {shlex.quote(options.cluster)}`."
        )
    # Only rank 0 checks, because it creates the directory and the other ranks could find it already in use.
    if options.resume is None and not options.overwrite and config.run.out and get_launcher_rank() == 0:
        RunDirectory(Path(config.run.out)).check_free(can_overwrite=True)
    resumed, step = (None, None) if options.resume is None else split_run_step(options.resume)
    if resumed is not None:
        folder = RunDirectory(resumed)
        saved = load_run_config(folder)
        config = keep_later_changes(folder, config) if folder_to_resume else config
        config = resume_config(
            folder, saved, config.with_options(**get_plan_options(saved)) if auto_parallel else config
        )
        config = use_current_processes(config, arguments)
    elif auto_parallel:
        config = resolve_auto_for_training(config, options.cluster)
    if config.parallel.backend == "mpi":
        reject_torchrun(shlex.join(["anabranch", "train", *arguments]))
    is_backend_set, config = config.parallel.backend != "auto", resolve_backend(config)
    is_new_site = resumed is None and (config.parallel.join is not None or is_checked())
    if is_new_site and "dtype" not in list_named_options(arguments, options) and uses_cuda(config.training.device):
        config = config.with_options(dtype="auto")
    if options.wait_for_job and config.parallel.join is None:
        raise UsageError("--wait-for-job has no effect without --join. Pass both or neither.")
    if not is_backend_set and config.parallel.backend not in PROCESS_BACKENDS:
        warn_of_unused_processes()
    if is_hosted():
        note_checkpoint(resumed or str(config.run.out))
        HostedSite.read().leave_receipt("joined")
        HostedSite.read().leave_receipt("unfinished")
    rank_arguments = make_planned_arguments(arguments, config) if auto_parallel else arguments
    command = ["train", *rank_arguments, "--backend", config.parallel.backend]
    if launcher := make_launcher(config):
        check_restarts(options.max_restarts, starting=True)
        max_restarts = options.max_restarts or SURVIVING_RESTARTS * config.parallel.survive
        return run_with_restarts(launcher, command, max_restarts, None if resumed is None else str(resumed))
    check_restarts(options.max_restarts, starting=False)
    if config.parallel.survive and config.parallel.backend not in PROCESS_BACKENDS:
        notice("--survive has no effect in a single process.")
    with (
        running_watchdog()
        if config.parallel.survive and config.parallel.backend in PROCESS_BACKENDS
        else nullcontext(),
        nullcontext() if config.parallel.join is None else stamping_logs(),  # The logs of several sites are compared.
    ):
        train_in_this_process(
            config,
            partial(_print_results, verbose=config.run.verbose),
            resume=options.resume is not None,
            overwrite=options.overwrite,
            test_each_epoch=are_reports_enabled(),
            agree=broadcast_plan if auto_parallel else None,
            step=step,
            named=list_named_options(arguments, options),
            waits_for_job=options.wait_for_job,
        )
    return 0


@contextmanager
def _restoring(arguments: Sequence[str], options: TrainArguments) -> Iterator[list[str]]:
    """Download the run's backup if it needs that, and yield the `arguments` with which it starts or resumes."""
    config = as_config(options)
    added = list[str]()
    if options.resume is not None:
        path, step = split_run_step(options.resume)
    else:
        path = Path(config.run.out or choose_run_path(config))
        step = None
        added.append(f"--out={path}")
        if not (options.overwrite or options.auto_resume):
            added.append("--auto-resume")
    folder = RunDirectory(path)
    if (url := locate_backups(config, folder)) != config.run.backup:
        config = config.with_options(backup=url)
        added.append(f"--backup={url}")
    overwrite = options.overwrite and options.resume is None and not is_restarted()
    with restoring_run(config, folder, step, overwrite=overwrite, is_joining=options.wait_for_job):
        yield [*arguments, *added]


def _print_results(folder: RunDirectory, summary: dict[str, Any], *, verbose: bool) -> None:
    for line in format_summary_lines(summary, folder, verbose=verbose):
        logger.info(line)
    write_html_report(folder.path)
    if headline := format_main_result(summary):
        logger.info(headline)
