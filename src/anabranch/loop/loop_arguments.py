"""The arguments with which `spread` takes over parts of a loop: its end, its schedule and its checkpoints."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from torch.optim import Optimizer

from anabranch.backup import has_backups
from anabranch.errors import UsageError
from anabranch.loop.plan import LoopPlan, describe_agreement
from anabranch.loop.saving.directory import LoopDirectory, is_complete
from anabranch.loop.saving.old_outputs import claim_directory
from anabranch.loop.saving.retries import begin_attempt
from anabranch.loop.saving.site_copy import SiteCopy
from anabranch.loop.schedule import Schedule
from anabranch.models import extra_state
from anabranch.utils.launch_info import count_process_group_ranks, is_hosted
from anabranch.utils.status import announce


class LoopArguments:
    """The arguments of `spread` that describe the loop, checked before it connects.

    Args:
        arguments: Those of `steps`, `scheduler`, `out`, `backup` and `agree` that were given.
        site: The name that the site has at each start, or "".
        optimizers: The loop's optimizers.

    Attributes:
        plan: The loop's length, and what must agree.
        schedules: The followers of its schedulers.
        directory: The place of its checkpoints, if it has one.
        is_finished: Whether its directory holds the end of its training.
        copy: The `out` from the launcher, if the script has passed none.
    """

    def __init__(self, arguments: Mapping[str, Any], site: str, optimizers: Sequence[Optimizer]) -> None:
        plan = LoopPlan.of(arguments.get("steps"))
        self.plan = replace(plan, agreement=describe_agreement(arguments.get("agree", {})))
        schedulers = arguments.get("scheduler", [])
        self.schedules = [Schedule(x) for x in (schedulers if isinstance(schedulers, list | tuple) else [schedulers])]
        backup = str(arguments["backup"]) if "backup" in arguments else None
        if backup is not None and "out" not in arguments:
            raise UsageError("backup needs a directory for the checkpoints. Pass out too.")
        self.directory = LoopDirectory(arguments["out"], site, backup) if "out" in arguments else None
        self.is_finished = False
        self.copy = arguments["out"] if isinstance(arguments.get("out"), SiteCopy) else None
        if self.directory and self.copy:
            begin_attempt(self.directory, optimizers)
            self._plan_from_copy(self.copy, self.directory.read_newest_header())
        elif self.directory:
            extra_state.encode("scheduler", [schedule.state_dict() for schedule in self.schedules])  # to fail early
            if is_hosted():
                claim_directory(self.directory)
            begin_attempt(self.directory, optimizers)
            header = self.directory.read_newest_header()
            self._plan_from(header)
            self.is_finished = is_complete(header, plan.steps)
            if site and backup and not header and has_backups(backup):
                announce(f"Only other sites have a backup at {backup}, so this one waits for their job.")
                self.plan = replace(self.plan, may_start=False)

    def _plan_from(self, header: Mapping[str, Any]) -> None:
        self.plan = replace(
            self.plan,
            earlier_options=header.get("options", {}),
            earlier_sites=header.get("sites", {}),
            resumes=bool(header),
            is_new=not header,
        )

    def _plan_from_copy(self, copy: SiteCopy, header: Mapping[str, Any]) -> None:
        if copy.may_resume(header, count_process_group_ranks() or 1):
            self._plan_from(header)
            self.plan = replace(self.plan, resumes=not (copy.is_late or copy.is_superseded(header)))
        else:
            self._plan_from({})
