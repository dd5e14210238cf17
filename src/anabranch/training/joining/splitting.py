"""Whether the sites of a job divide each batch or add one each, and the options that follow from that."""

from collections.abc import Collection
from typing import Any

from anabranch.errors import UsageError, flag
from anabranch.models.batch_statistics import count_statistics_examples, describe_small_batch
from anabranch.sites import KEEPS_EXACT, LONE_ORDER, ORDER_SITE, SPLIT_BATCHES, JobDefinition
from anabranch.strategies.registry.declaration import AUTO, OF_LOCAL_STEPS
from anabranch.strategies.runtime.batch_share import BatchShare
from anabranch.training.config.checks import find_split_conflict
from anabranch.training.config.kinds import BATCH_OPTIONS, SPLIT_OPTIONS
from anabranch.training.config.parallel import parse_site_part
from anabranch.training.config.resolution import with_site_strategy
from anabranch.training.config.schema import Config
from anabranch.training.joining.checking import check_options
from anabranch.utils.fields import DefaultStr
from anabranch.utils.formatting import format_count

ADDING = "Each site adds a batch of its own to every step"


def describe_splitting(batch: int) -> str:
    """Return the sentence with which a site says that its job divides a `batch` of that many examples."""
    return f"The sites split each batch of {format_count(batch, 'example')} by their speeds."


def divide_for_batch_norm(share: BatchShare, microbatch: int, *, keeps_result: bool, begins_job: bool) -> None:
    """Give the parts of a job with that `microbatch` enough examples for batch norm.

    If the batch has only one such part, a site that `begins_job` raises a `UsageError`. In a stored job, others wait.
    """
    least = count_statistics_examples(keeps_result=keeps_result)
    share.require_examples(max(share.least, min(least, microbatch)))
    if begins_job and share.batch < 2 * share.least:
        raise UsageError(describe_small_batch(share.batch, least, f"turn off {flag('split_batches')}"))


def choose_job_options(config: Config) -> dict[str, Any]:
    """Return the options on the use of the batch for a new job whose first site has that `config`."""
    parallel = with_site_strategy(config).parallel
    splits = parallel.split_batches
    if splits is None and parallel.strategy == AUTO:
        # A name that selects a part of the data, and weights by examples, suit sites with different data.
        has_own_data = parse_site_part(parallel.site or "") or config["weight_by_examples"]
        splits = not (has_own_data or find_split_conflict(config))
    if not splits:  # The options may come from the file of another run, with that one's site.
        return {ORDER_SITE: None, LONE_ORDER: None, KEEPS_EXACT: None}
    is_default = isinstance(config.parallel.strategy, DefaultStr) or config.parallel.keeps_exact
    has_local_options = any(config[name] is not None for name in OF_LOCAL_STEPS)
    keeps_exact = bool(is_default) and parallel.strategy == AUTO and not has_local_options
    first_site = parallel.order_site or parallel.site
    return {SPLIT_BATCHES: True, ORDER_SITE: first_site, LONE_ORDER: True, KEEPS_EXACT: keeps_exact or None}


def list_batch_options(job: JobDefinition, given: Collection[str]) -> dict[str, Any]:
    """Return the options on batches that a site with these `given` ones takes from its `job`."""
    splits = bool(job.splits)
    has_own_batch = not splits and any(name in given for name in SPLIT_OPTIONS)
    batch = {name: job.options[name] for name in SPLIT_OPTIONS if name in job.options and not has_own_batch}
    order = {name: job.options.get(name) if splits else None for name in (ORDER_SITE, LONE_ORDER)}
    return batch | order | {SPLIT_BATCHES: splits}


def adopt_changed_batch(job: JobDefinition, config: Config, stored: Config) -> dict[str, Any]:
    """Return the options by which the batch of a `job` that splits it differs from a resumed site's `stored` one.

    There are none if the site's `config` changes the batch itself.
    """
    if any(config[name] not in (None, stored[name]) for name in BATCH_OPTIONS):
        return {}
    check_options(job.options)
    return {name: job.options[name] for name in BATCH_OPTIONS if job.options.get(name, stored[name]) != stored[name]}
