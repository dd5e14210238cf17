"""`attach`, the one function that starts `spread` in a framework's trainer."""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel

from anabranch.comm.tensors import compute_checksum
from anabranch.errors import UsageError
from anabranch.integrations.frameworks.adapter import Adapter, SiteOffer
from anabranch.integrations.frameworks.attachment import (
    Attachment,
    JobLink,
    Settings,
    TrainerParts,
    check_not_sharded,
    list_trained,
    names_sites,
    read_header,
)
from anabranch.integrations.frameworks.ddp_sites import find_site
from anabranch.integrations.frameworks.joined import JoinedTrainer
from anabranch.loop.arguments import SiteOptions
from anabranch.loop.handle import get_progress, leave_clipping
from anabranch.loop.interface import spread
from anabranch.loop.wrappers import unwrap_optimizers
from anabranch.utils.launch_info import is_checked, is_hosted
from anabranch.utils.notices import notice


def attach(adapter: Adapter, settings: Settings) -> Attachment | None:
    """Let the trainer of `adapter` train with the strategy of `settings`, and as a site if they name a job. Collective.

    Whatever this process can check alone comes before any wait. The sites agree on the batch and the length last,
    since the state with which they resume may already decide those.
    A hosted trainer whose job has finished this training gets its result, and no attachment.
    """
    if not is_hosted():
        return _attach(adapter, settings)
    from anabranch.loop.site.finals import Final
    from anabranch.loop.site.hosted import joining

    with joining(SiteOptions.from_keywords(settings.options), may_resume=adapter.resumes) as site:
        # The adapter needs to know these before `spread`, which adds the launcher's other options.
        options = {**settings.options, "token_file": site.token_file, "split_batches": site.split_batches}
        settings = replace(settings, options=options)
        if not site.final:
            return _attach(adapter, settings)
        offer = adapter.make_offer()
        job = JoinedTrainer(offer.length, {})
        _call_spread(adapter.parts, _add_offer(settings, offer, job), job).replica.finish()
        adapter.skip(Final.read(site.final))
        return None


def _attach(adapter: Adapter, settings: Settings) -> Attachment:
    job = None
    # The script of a host has named a checkpoint of a run without Anabranch.
    begins_job = is_hosted() and adapter.resumes and not settings.strict and adapter.read_state(0) is None
    if names_sites(settings.options) or is_checked():
        offer = adapter.make_offer()
        is_open = offer.reloads and bool(settings.options.get("split_batches")) and not is_checked()
        job = JoinedTrainer(offer.length, read_header(adapter.read_state(adapter.rank)), is_open=is_open)
        if settings.options.get("split_batches"):
            adapter.check_loader()
        settings = _add_offer(settings, offer, job, begins_job=begins_job)
    attachment = _call_spread(adapter.parts, settings, job)
    try:
        _check_ranks(attachment, adapter.parts)
        progress = get_progress(attachment.replica) if job else None
        if progress:
            adapter.offer_course(progress)
        if begins_job:
            attachment.begin_job_at(adapter.steps, adapter.checkpoint)
        elif adapter.resumes:
            attachment.resume(adapter.read_state(attachment.rank), adapter.checkpoint)
        adapter.patch(attachment, progress)
        if job and progress:
            if offer.is_half:
                progress.expect_half_precision()
            if progress.split:
                progress.confirm_entry()
                adapter.take_share(attachment, job, progress.split)
            job.enter(progress)
            if progress.feed.is_endless:
                job.outlast_check()
            adapter.follow_job(attachment, job)
    except BaseException as error:
        attachment.abort(error)
        raise
    return attachment


def _add_offer(settings: Settings, offer: SiteOffer, job: JoinedTrainer, *, begins_job: bool = False) -> Settings:
    """Return `settings` with the arguments of `spread` that describe a site. One that `begins_job` enters later."""
    examples = None if settings.options.get("split_batches") else offer.examples_per_step
    plan = replace(job.make_plan(offer.processor), resumes=begins_job)
    settings = settings.with_defaults(steps=plan, examples_per_step=examples)
    if not offer.averages:
        return settings
    averages = [*offer.averages, *(settings.options.get("averages") or ())]
    return replace(settings, options={**settings.options, "averages": averages})


def _call_spread(parts: TrainerParts, settings: Settings, job: JoinedTrainer | None) -> Attachment:
    optimizers = unwrap_optimizers(parts.optimizers)
    check_not_sharded(parts.wrapper)
    wrappers = [each for each in parts.wrapper.modules() if isinstance(each, DistributedDataParallel)]
    options: dict[str, Any] = {"steps_per_epoch": parts.steps_per_epoch, **settings.options}
    site = None
    checksums = []
    if job:
        checksums = [compute_checksum(p) for p in list_trained(parts.module)]
        options |= _find_site_group(options, parts.size, wrappers)
    else:
        if options.pop("split_batches", None):
            options.pop("loss_reduction", None)
            options.pop("max_share", None)
            notice("split_batches has no effect, because this trainer joins no job. Pass join or token_file too.")
        if (group := options.get("process_group")) is not None:
            options["process_group"] = group() if callable(group) else group
            site = find_site(options["process_group"], parts.size, wrappers)
    with ExitStack() as undo:
        if site:
            undo.enter_context(site.confining_ddp())
            options.setdefault("broadcast_buffers", all(each.broadcast_buffers for each in wrappers))
            if options.get("examples") is not None:  # the ranks of a site must give it the same weight
                options["examples"] = site.add(options["examples"])
        trained = _with_other_parameters(parts.module, parts.wrapper, optimizers)
        replica = spread(trained, parts.optimizers, settings.strategy, **options)
        leave_clipping(replica)
        for wrapper in wrappers:
            wrapper.require_forward_param_sync = False  # keeps the buffers that each rank restores
        link = None
        if job:
            progress = get_progress(replica)
            link = JobLink(checksums, job.describe, progress.end_training, progress.rescue)
        return Attachment(
            parts,
            replica,
            undo.pop_all(),
            strict=settings.strict,
            site=site,
            process_group=options.get("process_group"),
            job=link,
        )


def _check_ranks(attachment: Attachment, parts: TrainerParts) -> None:
    ranks = attachment.replica.size
    if not (attachment.site or attachment.is_site) and ranks != parts.size:
        raise UsageError(
            f"The job has {ranks} ranks, but the trainer divides the data among {parts.size}. Configure the trainer "
            "for distributed training, for example with use_cpu=True or devices=N."
        )


def _with_other_parameters(module: nn.Module, wrapper: nn.Module, optimizers: Sequence[Any]) -> nn.Module:
    """Return `module`, or if the `optimizers` also train parameters outside it, as of a loss, a module with all."""
    known = {id(p) for p in module.parameters()}
    trained = (p for optimizer in optimizers for group in optimizer.param_groups for p in group["params"])
    others = [p for p in trained if p.requires_grad and id(p) not in known]
    if not all(isinstance(p, nn.Parameter) for p in others):
        raise UsageError("The optimizer trains a plain tensor outside the model. Make it a torch.nn.Parameter.")
    return nn.ModuleDict({"model": wrapper, "others": nn.ParameterList(others)}) if others else module


def _find_site_group(
    options: Mapping[str, Any], size: int, wrappers: Sequence[DistributedDataParallel]
) -> dict[str, Any]:
    """Return the `process_group` keyword that makes `spread` treat the trainer's `size` ranks as a single worker.

    The group is that of the trainer's DDP `wrappers`, and the result is empty without DDP. Raise a `UsageError` if the
    user's `options` for `spread` set `process_group`, or set `survive` with several ranks.
    """
    if options.get("process_group") is not None:
        raise UsageError(
            "process_group cannot be combined with store or survive, with which all ranks of the trainer form one site "
            "(a single worker of the job). Remove process_group."
        )
    if size > 1 and options.get("survive"):
        raise UsageError(
            f"survive=True does not work with a trainer of {size} ranks. The trainer cannot survive the loss of one of "
            "its own ranks, because it gathers logs from all of them. Start a separate trainer for each machine or "
            "cluster, and connect them with store='HOST:PORT' instead of survive."
        )
    return {"process_group": wrappers[0].process_group} if size > 1 and wrappers else {}
