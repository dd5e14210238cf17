"""The arguments that `join` and the launcher add to those of `anabranch train`."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from anabranch.errors import UsageError
from anabranch.hosted.site import HostedSite, process
from anabranch.launcher.folder import SiteFolder
from anabranch.sites import check_same_coordinator, choose_address, read_token
from anabranch.training.config.arguments import TrainArguments, list_flags, list_named_options, parse
from anabranch.training.run_directory import RunDirectory, split_run_step
from anabranch.utils.launch_info import count_mpi_ranks, count_torchrun_ranks
from anabranch.utils.notices import notice
from anabranch.utils.platforms import FORBIDDEN_IN_FILE_NAMES

_RESUMING = {"overwrite", "resume", "auto_resume"}


def list_joining_arguments(token_file: str, arguments: Sequence[str], *, is_new: bool = False) -> list[str]:
    """Return what `anabranch join` adds to the user's `arguments`, for `token_file`. With --new, the site `is_new`."""
    token = read_token(token_file=token_file)
    assert token is not None
    passed = list_flags(arguments)
    address = None if "join" in passed else choose_address(token)
    if address is None and "join" not in passed:
        raise UsageError(
            f"The token in {token_file} has no address. Add --join https://HOST:PORT, or ask for a token from "
            "`anabranch invite` with --address."
        )
    added = [*_list_site_arguments(token_file, address, passed), "--wait-for-job"]
    if not passed & {"out", "resume"}:
        name = FORBIDDEN_IN_FILE_NAMES.sub("-", token.name.replace("/", "-of-")).strip(".") or "site"
        out = SiteFolder.of_token(token).choose_run(name, is_new=is_new) if token.hosts else Path("runs", name)
        added.append(f"--out={out}")
    elif is_new:
        return added  # `train` refuses a directory that has a run, and names its options.
    if not passed & _RESUMING:
        added.append("--auto-resume")
    return added


def list_hosted_arguments(hosted: HostedSite, arguments: Sequence[str], options: TrainArguments) -> list[str]:
    """Return what makes `anabranch train` the site of `hosted`. `options` is the parsed form of its `arguments`."""
    passed = list_flags(arguments) | list_named_options(arguments, options)
    if "token_file" in passed and options.parallel.token_file == hosted.token_file:
        return []  # This is a rank that the command has started itself.
    process.check_training()
    own_file = options.parallel.token_file if "token_file" in passed else None
    check_same_coordinator(hosted.token_file, options.parallel.join if "join" in passed else None, None, own_file)
    token = read_token(token_file=hosted.token_file)
    assert token is not None
    added = _list_site_arguments(own_file or hosted.token_file, token.address, passed)
    added += _list_job_arguments(hosted, passed) if hosted.is_first else ["--wait-for-job"]
    if "resume" in passed:
        return added
    is_named = "out" in passed and options.run.out
    name = hosted.run_name if process.job_number == 1 else f"{hosted.run_name}-training-{process.job_number}"
    out = hosted.move_output(str(options.run.out) if is_named else Path("runs", name))
    if not passed & _RESUMING and (not is_named or Path(out).resolve() in hosted.list_checkpoints()):
        added.append("--auto-resume")
        if hosted.read_lineage():
            _rename_site(RunDirectory(Path(out)), token.name)
    return [*added, f"--out={out}"]


def _rename_site(run: RunDirectory, name: str) -> None:
    """Give the site of a stored `run` that `name`, which it has got with its token from a new host."""
    if run.config.is_file() and (stored := run.read_config()).parallel.site not in (None, name):
        run.write_config(stored.with_options(site=name))


def prepare_check(
    hosted: HostedSite, arguments: Sequence[str], options: TrainArguments
) -> tuple[list[str], TrainArguments]:
    """Return the `arguments` and `options` of a new run that trains as a first site would, but meets no other."""
    passed = list_flags(arguments) | list_named_options(arguments, options)
    stored = [] if options.resume is None else [f"--config={RunDirectory(split_run_step(options.resume)[0]).config}"]
    completed = [
        *stored,
        *arguments,
        *_list_machine_arguments(passed),
        f"--out={hosted.move_output(options.run.out or 'runs')}",
    ]
    options = parse(completed, "anabranch train", "", TrainArguments)
    if options.parallel.workers > 1:
        raise UsageError(f"A site is one worker, but the command has {options.parallel.workers}. Remove --workers.")
    process.own_strategy = (
        options.parallel.strategy if "strategy" in passed else (hosted.strategy or "").partition(" ")[0]
    )
    of_sites = ("join", "site", "token_file", "min_sites", "start_sites", "deadline", "order_site", "lone_order")
    parallel = replace(options.parallel, **dict.fromkeys(of_sites))  # type: ignore[arg-type]
    run = replace(options.run, backup=None, track=None)
    unresumed = replace(options, resume=None, auto_resume=False, overwrite=True, wait_for_job=False)
    return completed, replace(unresumed, parallel=parallel, run=run)


def _list_site_arguments(token_file: str, address: str | None, passed: set[str]) -> list[str]:
    added = [f"--token-file={token_file}"]
    if "join" not in passed:
        added.append(f"--join={address}")
    return [*added, *_list_machine_arguments(passed)]


def _list_machine_arguments(passed: set[str]) -> list[str]:
    added = [] if "device" in passed else ["--device=auto"]
    processes = count_mpi_ranks() or count_torchrun_ranks() or 1
    if "model_parallel" not in passed:  # A site may return with another number of processes.
        added.append(f"--model-parallel={processes}")
    if "backend" not in passed:  # The backend of its last start may not suit this launcher.
        added.append("--backend=auto")
    if processes > 1 and "parallelism" not in passed:
        added.append("--parallelism=fsdp")
    return added


def _list_job_arguments(hosted: HostedSite, passed: set[str]) -> list[str]:
    added = []
    if "split_batches" not in passed:
        added.append("--split-batches" if hosted.split_batches else "--no-split-batches")
    if hosted.start_sites and "start_sites" not in passed:
        added.append(f"--start-sites={hosted.start_sites}")
    if hosted.strategy and "strategy" in passed:
        notice(f"The command names a strategy of its own, so the launcher's ({hosted.strategy}) is ignored.")
    elif hosted.strategy:
        added += ["--strategy", hosted.strategy]
    return added
