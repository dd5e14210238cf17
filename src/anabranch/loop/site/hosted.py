"""The options that make a call of `spread` a site of the job of `anabranch host` or `join`."""

import os
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from torch import nn

from anabranch.errors import JobFinished, UsageError
from anabranch.hosted.site import HostedSite, process
from anabranch.job.final_exchange import find_final, find_site_relay, share_earlier_finals
from anabranch.loop.arguments import TRAINING_NUMBER, Resolved, SiteOptions, StrategyRequest, format_strategy
from anabranch.loop.handle import Spread, list_abandoned, watch_hosted_loop
from anabranch.loop.saving.old_outputs import choose_out
from anabranch.loop.saving.site_copy import SiteCopy
from anabranch.loop.site.finals import Final
from anabranch.loop.site.hosted_training import skip_hosted_training, watch_hosted_training
from anabranch.loop.wrappers import check_module, find_ddp_group, unwrap_optimizers
from anabranch.sites import JobDefinition, Lobby, check_same_coordinator
from anabranch.strategies.registry import catalogue
from anabranch.strategies.registry.declaration import AUTO, OF_LOCAL_STEPS
from anabranch.strategies.registry.parser import parse_strategy
from anabranch.utils.launch_info import count_mpi_ranks, count_process_group_ranks, count_torchrun_ranks
from anabranch.utils.notices import notice
from anabranch.utils.torch_compat import is_dtensor

_SAVING = ("out", "backup")
_ASK_SECONDS = 1.0


class HostedCall(NamedTuple):
    """A call of `spread` with what the launcher adds. `loop` has the arguments of `LoopArguments`."""

    request: StrategyRequest
    site: SiteOptions
    loop: dict[str, Any]
    is_trainer: bool

    def note_options(self, resolved: Resolved) -> None:
        """Store what the site has just adopted, so that it can resume or take over without the job."""
        if self.site.has_waited:
            name = catalogue.name_of(resolved.strategy)
            text = None if resolved.keeps_exact or not name else format_strategy(name, resolved.adopted)
            splits = bool(self.site.job.get("split_batches"))
            HostedSite.read().write_note("options", {"strategy": text, "split_batches": splits})

    def watch(self, replica: Spread) -> None:
        """Let the launcher follow the training of `replica`, the result of this call."""
        if self.site.final:
            skip_hosted_training(replica, Final.read(self.site.final))
            return
        watch_hosted_training(replica)
        if not self.is_trainer:
            watch_hosted_loop(replica)


def enter_launched_job(
    module: nn.Module,
    optimizer: Any,
    process_group: object,
    request: StrategyRequest,
    own: SiteOptions,
    loop: Mapping[str, Any],
    undo: ExitStack,
) -> HostedCall:
    """Return the call of `spread` with these arguments as the launcher completes it. It lasts until `undo` closes."""
    check_module(module)
    _check_ranks(module, process_group)
    is_trainer = process.is_joining
    if not is_trainer and list_abandoned(unwrap_optimizers(optimizer)):  # The sites would wait for each other.
        raise UsageError(
            "The program calls spread again for the same optimizer, before finish(). Call it once, before all epochs."
        )
    hosted = HostedSite.read()
    loop = dict(loop)
    may_resume = "out" in loop
    if may_resume and not hosted.check:
        loop["out"] = choose_out(hosted, loop["out"])
    if not (may_resume or is_trainer or hosted.check or "backup" in loop):
        loop["out"] = SiteCopy(hosted, module)
        may_resume = (hosted.read_note("saved") or [0])[0] > 0
    site = undo.enter_context(joining(own, may_resume=may_resume))
    if hosted.check:  # The loop computes its gradients as a site would, but meets and stores nothing.
        _note_checked(hosted, request, loop.get("out"))
        steps = {"steps": loop["steps"]} if "steps" in loop else {}
        return HostedCall(replace(request, strategy="allreduce", options={}), site, steps, is_trainer)
    if site.final:
        return HostedCall(request, site, {name: x for name, x in loop.items() if name not in _SAVING}, is_trainer)
    if hosted.strategy and not request.is_default:
        notice(f"The script names a strategy of its own, so the launcher's ({hosted.strategy}) is ignored.")
    if process.job_number > 1:
        loop["agree"] = {**loop.get("agree", {}), TRAINING_NUMBER: process.job_number}
    return HostedCall(request, site, loop, is_trainer)


@contextmanager
def joining(own: SiteOptions, *, may_resume: bool) -> Iterator[SiteOptions]:
    """Yield the script's `own` options, with the launcher's for those that it has not set.

    Another site first waits for the job. Only one that `may_resume` it does not, since it may have the newest state.
    """
    hosted = HostedSite.read()
    if hosted.check and (own.split_batches is False or own.examples_per_step is not None):
        from anabranch.check.course import end_for_added_batches

        end_for_added_batches()
    is_nested = process.is_joining  # A trainer's callback has entered first, and now calls `spread`.
    if not is_nested:
        process.check_training()
        process.launcher_options = _find_launcher_options(hosted, own, may_resume=may_resume)
    try:
        yield process.launcher_options if hosted.check else own.complete(process.launcher_options)
    except (JobFinished, UsageError) as error:
        if not (is_nested or hosted.is_first):
            _note_late_arrival(hosted, has_missed_end=isinstance(error, JobFinished))
        raise
    finally:
        if not is_nested:
            process.launcher_options = None


def _find_launcher_options(hosted: HostedSite, own: SiteOptions, *, may_resume: bool) -> SiteOptions:
    if hosted.check:
        return SiteOptions(split_batches=True)
    if own.survive:
        raise UsageError("The script passes survive=True, which a job of `anabranch host` does not need. Remove it.")
    check_same_coordinator(hosted.token_file, own.store, own.token, own.token_file)
    options = SiteOptions(token_file=hosted.token_file, start_sites=hosted.start_sites)
    share_earlier_finals(hosted)
    noted = hosted.read_note("options") if may_resume else None
    while not (final := find_final(hosted)):
        if hosted.is_first:
            strategy = hosted.strategy or (AUTO if hosted.read_consent() == AUTO else None)
            return replace(options, strategy=strategy, split_batches=hosted.split_batches)
        if noted:
            return replace(options, strategy=noted["strategy"], split_batches=noted["split_batches"])
        definition = _wait_for_job(hosted)
        number = int(definition.settings.get(f"the value of {TRAINING_NUMBER}", 1))
        if number < process.job_number:  # The host repeats the end of an earlier training.
            time.sleep(_ASK_SECONDS)
        elif number == process.job_number or not find_final(hosted):
            job = definition.options
            return replace(options, job=job, has_waited=True, split_batches=bool(job.get("split_batches")))
    return replace(options, final=final, split_batches=hosted.split_batches)


def _wait_for_job(hosted: HostedSite) -> JobDefinition:
    """Return the definition of the site's job, once the first site has made it."""
    relay = find_site_relay(hosted)
    with closing(Lobby(relay, relay.token.name, may_define=False)) as lobby:
        job = lobby.wait_for_turn()
        seeds = lobby.find_seeds()
    assert job is not None
    if seeds and seeds != hosted.seed_texts and process.is_first_training:
        hosted.ask_for_restart(seeds)  # The program has already drawn from other seeds.
        raise SystemExit(1)
    return job.definition


def _note_late_arrival(hosted: HostedSite, *, has_missed_end: bool) -> None:
    """Let the launcher start the command again if its training has ended while the site tried to enter."""
    options = process.launcher_options
    if not options.final and ((has_missed_end and options.has_waited) or find_final(hosted)):
        hosted.leave_receipt("late")


def _note_checked(hosted: HostedSite, request: StrategyRequest, out: object) -> None:
    """Note for the report of a check where the loop would write, and which strategy its job would have."""
    if isinstance(out, str | os.PathLike):
        process.outputs.append(str(Path(out).resolve()))
    parsed = parse_strategy(hosted.strategy or AUTO if request.is_default else request.strategy)
    options = {**parsed.options, **{name: x for name, x in request.options.items() if x is not None}}
    process.own_compress = str(options.get("compress", ""))
    process.own_strategy = "" if request.is_default and not hosted.strategy else parsed.name
    if parsed.name == AUTO and options.keys() & set(OF_LOCAL_STEPS):
        process.own_strategy = "streaming-diloco"  # That is what auto runs with those options.


def _check_ranks(module: nn.Module, process_group: object) -> None:
    """Raise a `UsageError` if the command has several ranks that would each join as a site, with one token."""
    ranks = count_process_group_ranks() or count_torchrun_ranks() or count_mpi_ranks()
    if ranks < 2 or process_group is not None:
        return
    if not (find_ddp_group(module) or any(map(is_dtensor, module.parameters()))):
        raise UsageError(
            f"The {ranks} processes of this command form one site, but nothing averages their gradients. Wrap the "
            "module in DistributedDataParallel, or shard it with fully_shard, before you pass it to spread."
        )
