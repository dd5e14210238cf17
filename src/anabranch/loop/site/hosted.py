"""The arguments that make a call of `spread` a site of the job of `anabranch host` or `join`."""

import inspect
import os
import shlex
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from typing import Any

import torch
from torch import nn

from anabranch.comm.compression.codec import FewBits, prepare_codec
from anabranch.errors import UsageError
from anabranch.hosted.site import HostedSite, process
from anabranch.loop.arguments import DEFAULT_STRATEGY, TRAINING_NUMBER, YIELDED_STEPS
from anabranch.loop.handle import Spread, list_abandoned, watch_hosted_loop, watch_hosted_training
from anabranch.loop.saving.site_copy import SiteCopy
from anabranch.loop.wrappers import check_module, find_ddp_group, unwrap_optimizers
from anabranch.optim import DEFAULT_RULE
from anabranch.sites import Lobby, check_same_coordinator, find_coordinator, find_token_address
from anabranch.strategies.multisite.shared_settings import list_strategy_values
from anabranch.strategies.registry.catalogue import CATALOGUE
from anabranch.strategies.registry.declaration import AUTO
from anabranch.strategies.registry.parser import StrategyLike, parse_strategy, to_option_arguments
from anabranch.utils.fields import DefaultStr
from anabranch.utils.launch_info import count_mpi_ranks, count_process_group_ranks, count_torchrun_ranks
from anabranch.utils.notices import notice
from anabranch.utils.option_names import to_standard_name
from anabranch.utils.torch_compat import is_dtensor

Arguments = tuple[StrategyLike, dict[str, Any]]

_CHECKED = ("steps", "steps_per_epoch", "process_group", "loss_reduction", YIELDED_STEPS)


def call_as_site(spread: Callable[..., Spread], *args: Any, **keywords: Any) -> Spread:
    """Call `spread` with these arguments, and with the launcher's for those that they leave out."""
    try:
        options = dict(inspect.signature(spread).bind(*args, **keywords).arguments)
    except TypeError as error:
        raise UsageError(f"The call of spread is wrong: {error}. Write: spread(model, optimizer)") from None
    options |= options.pop("options", {})
    module = options.pop("module")
    optimizer = options.pop("optimizer")
    strategy = options.pop("strategy", DEFAULT_STRATEGY)
    check_module(module)
    _check_ranks(module, options)
    if not process.is_joining and list_abandoned(unwrap_optimizers(optimizer)):  # The sites would wait for each other.
        raise UsageError(
            "The program calls spread again for the same optimizer, before finish(). Call it once, before all epochs."
        )
    hosted = HostedSite.read()
    is_trainer = process.is_joining
    may_resume = options.get("out") is not None
    if not (may_resume or is_trainer or hosted.check or options.get("backup")):
        options["out"] = SiteCopy(hosted, module)
        may_resume = (hosted.read_note("saved") or [0])[0] > 0
    completing = joining(strategy, options, may_resume=may_resume)
    with nullcontext((strategy, options)) if is_trainer else completing as (strategy, options):
        replica = spread(module, optimizer, strategy, **options)
    watch_hosted_training(replica)
    if not is_trainer:
        watch_hosted_loop(replica)
    return replica


@contextmanager
def joining(strategy: StrategyLike, options: Mapping[str, Any], *, may_resume: bool) -> Iterator[Arguments]:
    """Yield a script's `strategy` and `options` for `spread`, with the launcher's for those that it has not set.

    Another site first waits for the job. Only one that `may_resume` it does not, since it may have the newest state.
    """
    hosted = HostedSite.read()
    passed = {name: value for name, value in options.items() if value is not None}
    if hosted.check:
        yield from _iter_checked_arguments(strategy, passed)
        return
    if passed.get("survive"):
        raise UsageError("The script passes survive=True, which a job of `anabranch host` does not need. Remove it.")
    check_same_coordinator(
        hosted.token_file, passed.get("join", passed.get("store")), passed.get("token"), passed.get("token_file")
    )
    job_strategy, splits = _find_job_options(hosted, passed, may_resume=may_resume)
    added: dict[str, Any] = {"start_sites": hosted.start_sites}
    if not passed.keys() & {"token", "token_file"}:
        added["token_file"] = hosted.token_file
    if "examples_per_step" not in passed:
        added["split_batches"] = splits
    if isinstance(strategy, DefaultStr):
        strategy = job_strategy or strategy
    elif hosted.strategy:
        notice(f"The script names a strategy of its own, so the launcher's ({hosted.strategy}) is ignored.")
    if process.job_number > 1:
        passed["agree"] = {**passed.get("agree", {}), TRAINING_NUMBER: process.job_number}
    process.is_joining = True
    try:
        yield strategy, {**options, **added, **passed}
    finally:
        process.is_joining = False
        process.job_options = {}


def _iter_checked_arguments(strategy: StrategyLike, passed: Mapping[str, Any]) -> Iterator[Arguments]:
    """Yield the arguments with which a loop computes its gradients as a site would, but meets and stores nothing."""
    from anabranch.check.course import end_for_added_batches

    if passed.get("split_batches") is False or "examples_per_step" in passed:
        end_for_added_batches()
    if isinstance(passed.get("out"), str | os.PathLike):
        process.outputs.append(str(Path(passed["out"]).resolve()))
    parsed = parse_strategy(HostedSite.read().strategy or AUTO if isinstance(strategy, DefaultStr) else strategy)
    process.own_strategy = "" if isinstance(strategy, DefaultStr) and parsed.name == AUTO else parsed.name
    process.own_compress = str(passed.get("compress", parsed.options.get("compress", "")))
    process.is_joining = True
    try:
        yield "allreduce", {name: passed[name] for name in _CHECKED if name in passed} | {"split_batches": True}
    finally:
        process.is_joining = False


def _find_job_options(hosted: HostedSite, passed: Collection[str], *, may_resume: bool) -> tuple[str | None, bool]:
    """Return the job's strategy with those options that the script has not `passed`, and whether it splits batches."""
    if hosted.is_first:
        return hosted.strategy, hosted.split_batches
    if may_resume and (noted := hosted.read_note("options")):
        return noted["strategy"], noted["split_batches"]
    relay: Any = find_coordinator(find_token_address(token_file=hosted.token_file), token_file=hosted.token_file)
    with closing(Lobby(relay, relay.token.name, may_define=False)) as lobby:
        # The first site is compiling the same kernels, which takes seconds on a new machine.
        prepare_codec(FewBits(4), torch.zeros(1, device="cpu"))
        job = lobby.wait_for_turn()
        seeds = lobby.find_seeds()
    assert job is not None
    if seeds and seeds != hosted.seed_texts and not process.has_trained:
        hosted.ask_for_restart(seeds)  # The program has already drawn from other seeds.
        raise SystemExit(1)
    process.job_options = job.definition.options
    strategy = _describe_strategy(job.definition.options, passed)
    splits = bool(job.splits or job.definition.splits)
    hosted.write_note("options", {"strategy": strategy, "split_batches": splits})
    return strategy, splits


def _describe_strategy(options: Mapping[str, Any], passed: Collection[str]) -> str | None:
    """Return the text of the strategy that a job with these `options` has, without the defaults and the `passed`."""
    name = options.get("strategy")
    # It comes from another machine, and any other name could be the path of code to import.
    if not (isinstance(name, str) and name in CATALOGUE):
        return None
    parsed = parse_strategy(name)
    defaults = list_strategy_values(parsed.make(DEFAULT_RULE))
    words = [name]
    for option in sorted(parsed.capabilities.takes.keys() - {"offload", *passed}):
        if options.get(option) not in (None, defaults.get(option)) and to_standard_name(option) not in passed:
            words += to_option_arguments(to_standard_name(option), options[option])
    return shlex.join(words)


def _check_ranks(module: object, options: Mapping[str, Any]) -> None:
    """Raise a `UsageError` if the command has several ranks that would each join as a site, with one token."""
    ranks = count_process_group_ranks() or count_torchrun_ranks() or count_mpi_ranks()
    if ranks < 2 or options.get("process_group") is not None or not isinstance(module, nn.Module):
        return
    if not (find_ddp_group(module) or any(map(is_dtensor, module.parameters()))):
        raise UsageError(
            f"The {ranks} processes of this command form one site, but nothing averages their gradients. Wrap the "
            "module in DistributedDataParallel, or shard it with fully_shard, before you pass it to spread."
        )
