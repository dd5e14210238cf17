"""Whether the sites of a job divide each batch or add one each, and the options that follow from that."""

from collections.abc import Collection
from typing import Any

from anabranch.sites import ORDER_SITE, SPLIT_BATCHES, JobDefinition
from anabranch.strategies.registry.declaration import AUTO
from anabranch.training.config.checks import find_split_conflict
from anabranch.training.config.kinds import BATCH_OPTIONS, SPLIT_OPTIONS
from anabranch.training.config.parallel import parse_site_part
from anabranch.training.config.resolution import with_site_strategy
from anabranch.training.config.schema import Config
from anabranch.training.joining.checking import check_options
from anabranch.utils.formatting import format_count

ADDING = "Each site adds a batch of its own to every step"


def describe_splitting(batch: int) -> str:
    """Return the sentence with which a site says that its job divides a `batch` of that many examples."""
    return f"The sites split each batch of {format_count(batch, 'example')} by their speeds."


def choose_splitting(config: Config) -> dict[str, Any]:
    """Return the options on the use of the batch for a new job whose first site has that `config`."""
    parallel = with_site_strategy(config).parallel
    if parallel.split_batches:
        return {}
    # A name that selects a part of the data, and weights by examples, suit sites with different data.
    has_own_data = parse_site_part(parallel.site or "") or config["weight_by_examples"]
    is_left_to_us = parallel.split_batches is None and parallel.strategy == AUTO
    if is_left_to_us and not (has_own_data or find_split_conflict(config)):
        return {SPLIT_BATCHES: True, ORDER_SITE: parallel.site}
    return {ORDER_SITE: None}  # The options may come from the file of another run, with that one's site.


def list_batch_options(job: JobDefinition, given: Collection[str]) -> dict[str, Any]:
    """Return the options on batches that a site with these `given` ones takes from its `job`."""
    splits = bool(job.splits)
    has_own_batch = not splits and any(name in given for name in SPLIT_OPTIONS)
    batch = {name: job.options[name] for name in SPLIT_OPTIONS if name in job.options and not has_own_batch}
    return batch | {SPLIT_BATCHES: splits, ORDER_SITE: job.options.get(ORDER_SITE) if splits else None}


def adopt_changed_batch(job: JobDefinition, config: Config, stored: Config) -> dict[str, Any]:
    """Return the options by which the batch of a `job` that splits it differs from a resumed site's `stored` one.

    There are none if the site's `config` changes the batch itself.
    """
    if any(config[name] not in (None, stored[name]) for name in BATCH_OPTIONS):
        return {}
    check_options(job.options)
    return {name: job.options[name] for name in BATCH_OPTIONS if job.options.get(name, stored[name]) != stored[name]}
