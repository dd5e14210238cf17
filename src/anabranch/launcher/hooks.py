"""The changes to a launched process: its optimizers cannot train apart from the job, and its trainers join it.

A loop of the user's own also shows when it saves, so that three lines are enough for it. Each patch acts
right after its library's import, since a script may import the functions by name.
"""

import sys
from collections.abc import Callable
from functools import cache, wraps
from pathlib import Path
from traceback import format_exception
from types import ModuleType, TracebackType
from typing import Any, NoReturn

from anabranch.errors import AnabranchError
from anabranch.hosted.site import NOT_JOINED, HostedSite, process
from anabranch.launcher.attempts import EarlierFiles
from anabranch.launcher.lines import append_to_log, say
from anabranch.utils.launch import error_listeners
from anabranch.utils.launch_info import count_torchrun_ranks, get_launcher_rank
from anabranch.utils.notices import set_notice_printer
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
        patch_torch()
        if hosted.attempt:
            process.earlier_files = EarlierFiles(hosted)
            process.earlier_files.watch()
        if not hosted.allows_other_steps:
            from torch.optim.optimizer import register_optimizer_step_pre_hook

            register_optimizer_step_pre_hook(_check_step)
        if hosted.check and not hosted.allows_other_steps:
            from anabranch.launcher.own_updates import watch_updates

            watch_updates(_refuse_own_updates)
        return
    from anabranch.launcher import reporting, trainers

    if module.__name__ == "safetensors.torch":
        patch_safetensors()
    elif module.__name__ == "transformers.trainer":
        trainers.patch_trainer(module, hosted, refuse)
    elif module.__name__ == "transformers.training_args":
        trainers.patch_training_arguments(module, hosted)
    elif module.__name__ != "transformers.integrations.integration_utils":
        trainers.patch_lightning(module, hosted, refuse)
    if not hosted.publishes:
        reporting.silence_trainer(module)


def refuse(message: str, lines: str = "", code: int = 2) -> NoReturn:
    """End the process with `message` and some `lines` to copy. A tool could catch an `Exception`, and train on."""
    hosted = HostedSite.read()
    hosted.leave_receipt("refused")
    hosted.leave_reason(message, lines)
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
    show_error = sys.excepthook

    def report(message: str) -> None:
        if get_launcher_rank() == 0:
            say(message)
            append_to_log(log, message)

    def show_notice(message: str) -> None:
        if message not in shown:
            shown.add(message)
            report(f"note: {message}")

    def show_own_error(kind: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
        if isinstance(error, AnabranchError):
            say(str(error))
            append_to_log(log, str(error))
            HostedSite.read().leave_reason(str(error))
        elif isinstance(error, KeyboardInterrupt):  # Ctrl-C is the usual way to stop a site, and no crash.
            for line in "".join(format_exception(error)).splitlines():
                append_to_log(log, line)
            if get_launcher_rank() == 0:
                say(f"The program was interrupted. {log} shows where.")
        else:
            show_error(kind, error, traceback)

    if count_torchrun_ranks():
        error_listeners.append(lambda text: HostedSite.read().leave_reason(text.partition("anabranch: ")[2]))
    set_default_printer(report)
    set_notice_printer(show_notice)
    sys.excepthook = show_own_error


def patch_torch() -> None:
    """Let a site's loop see the calls of `torch.save`."""
    import torch

    torch.save = torch.serialization.save = _watch_saving(torch.save)  # Pickle looks for it by its second name.


def patch_safetensors() -> None:
    """Let it see the calls of `save_file` in `safetensors.torch`."""
    from safetensors import torch as safetensors_torch

    safetensors_torch.save_file = _watch_saving(safetensors_torch.save_file)


def _watch_saving(save: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(save)
    def save_and_note(*args: Any, **keywords: Any) -> Any:
        content, target = [*args, *keywords.values(), None, None][:2]
        if process.earlier_files:
            process.earlier_files.keep(target, is_model=True)
        result = save(*args, **keywords)
        if process.on_save and not hasattr(target, "getbuffer"):  # Torch pickles each tensor in memory.
            process.on_save(content)
        return result

    return save_and_note
