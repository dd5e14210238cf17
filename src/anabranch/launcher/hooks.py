"""The changes to a launched process: its optimizers cannot train apart from the job, and its trainers join it."""

import os
import sys
import warnings
from functools import cache, wraps
from pathlib import Path
from traceback import format_exception
from types import ModuleType, TracebackType
from typing import Any, NoReturn

from anabranch.errors import AnabranchError
from anabranch.hosted.site import NOT_JOINED, HostedSite, process
from anabranch.launcher import loops
from anabranch.launcher.lines import append_to_log, say
from anabranch.utils.launch_info import get_launcher_rank
from anabranch.utils.notices import Notice
from anabranch.utils.platforms import interrupt_on_console_close
from anabranch.utils.status import set_default_printer

_LINES_TO_ADD = """\
  import anabranch
  replica = anabranch.spread(model, optimizer)   # before the loop
  loader = replica.prepare(loader)
  ...
  replica.finish()                               # before saving the model"""
_EXEMPTION = "If these steps do not train the job's model, pass --allow-other-steps to the launcher."


def patch_module(module: ModuleType) -> None:
    """Patch a `module` that `boot/sitecustomize.py` watches, right after its import."""
    hosted = HostedSite.read()
    _route_messages()
    if module.__name__ == "torch":
        interrupt_on_console_close()
        loops.patch_torch()
        if hosted.check:
            _note_new_folders()
        if not hosted.allows_other_steps:
            from torch.optim.optimizer import register_optimizer_step_pre_hook

            register_optimizer_step_pre_hook(_check_step)
        if hosted.check and not hosted.allows_other_steps:
            from anabranch.launcher.own_updates import watch_updates

            watch_updates(_refuse_own_updates)
        return
    from anabranch.launcher import trainers

    if module.__name__ == "safetensors.torch":
        loops.patch_safetensors()
    elif module.__name__ == "accelerate.accelerator":
        loops.patch_accelerator(module)
    elif module.__name__ == "transformers.trainer":
        trainers.patch_trainer(module, hosted, refuse)
    elif module.__name__ == "transformers.training_args":
        trainers.patch_training_arguments(module, hosted)
    else:
        trainers.patch_lightning(module, hosted, refuse)


def _note_new_folders() -> None:
    """Keep track of the folders that the process creates, so that a check can take back a tool's early output."""
    make = os.mkdir

    @wraps(make)
    def make_and_note(path: Any, *args: Any, **keywords: Any) -> None:
        make(path, *args, **keywords)
        if keywords.get("dir_fd") is None:
            process.made_folders.add(Path(os.fsdecode(path)).resolve())

    os.mkdir = make_and_note


def refuse(message: str, lines: str = "", code: int = 2) -> NoReturn:
    """End the process with `message` and some `lines` to copy. A tool could catch an `Exception`, and train on."""
    HostedSite.read().leave_receipt("refused")
    if get_launcher_rank() == 0:
        say(message)
        if lines:
            print(lines, file=sys.stderr, flush=True)
    raise SystemExit(code)


def _check_step(optimizer: object, *_: object) -> None:
    if process.is_site:
        return
    name = type(optimizer).__name__
    if process.job_number > 1:
        refuse(
            f"The program steps {name} after its job has finished, so each site would train alone. Call finish() only "
            f"after the last epoch. {_EXEMPTION}"
        )
    refuse(
        f"The program steps {name} in a loop of its own, so it would train alone. {_EXEMPTION} Otherwise add these "
        "lines, with which the script also runs without the launcher:",
        _LINES_TO_ADD,
    )


def _refuse_own_updates() -> None:
    refuse(
        "The program updates its weights without an optimizer of torch, so it cannot be a site and would train alone. "
        f"The check has stopped it. {_EXEMPTION} Otherwise let a torch.optim.Optimizer take them, and add these lines:",
        _LINES_TO_ADD,
        NOT_JOINED,
    )


@cache
def _route_messages() -> None:
    """Show Anabranch's status, notices and errors as plain lines. The user did not write the code that calls it."""
    log = Path(HostedSite.read().folder, "site.log")
    shown = set[str]()
    show_warning = warnings.showwarning
    show_error = sys.excepthook

    def report(message: str) -> None:
        if get_launcher_rank() == 0:
            say(message)
            append_to_log(log, message)

    def show_notice(message: Warning | str, category: type[Warning], *args: Any, **keywords: Any) -> None:
        if not issubclass(category, Notice):
            show_warning(message, category, *args, **keywords)
        elif str(message) not in shown:
            shown.add(str(message))
            report(f"note: {message}")

    def show_own_error(kind: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
        if isinstance(error, AnabranchError):
            say(str(error))
            append_to_log(log, str(error))
        elif isinstance(error, KeyboardInterrupt):  # Ctrl-C is the usual way to stop a site, and no crash.
            for line in "".join(format_exception(error)).splitlines():
                append_to_log(log, line)
            if get_launcher_rank() == 0:
                say(f"The program was interrupted. {log} shows where.")
        else:
            show_error(kind, error, traceback)

    set_default_printer(report)
    warnings.showwarning = show_notice
    sys.excepthook = show_own_error
