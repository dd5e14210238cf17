"""Whether the sites of a job divide each batch or add one each, and the options that follow from that for a new site.

A new job with `auto` may leave it open. Its first site trains in the same way in both cases for as long as it is alone,
and the second site decides for good.
"""

from collections.abc import Collection
from typing import Any

from anabranch.errors import flag
from anabranch.sites import EXAMPLES_HASH, ORDER_SITE, SPLIT_BATCHES, JobDefinition
from anabranch.strategies.registry.declaration import AUTO
from anabranch.training.config.checks import find_split_conflict
from anabranch.training.config.kinds import BATCH_OPTIONS, SPLIT_OPTIONS
from anabranch.training.config.parallel import parse_site_part
from anabranch.training.config.resolution import with_site_strategy
from anabranch.training.config.schema import Config
from anabranch.training.joining.checking import check_options
from anabranch.training.joining.examples_hash import hash_training_examples
from anabranch.training.run import ResolvedRun
from anabranch.utils.formatting import format_count

ADDING = "Each site adds a batch of its own to every step"


def describe_splitting(batch: int) -> str:
    """Return the sentence with which a site says that its job divides a `batch` of that many examples."""
    return f"The sites split each batch of {format_count(batch, 'example')} by their speeds."


def describe_option() -> str:
    """Return the sentence that tells the sites of a job that has come to add its batches about the other way."""
    return f"To end sooner instead, start a new job with {flag(SPLIT_BATCHES)}."


def leave_open(config: Config) -> dict[str, Any]:
    """Return the options with which a new job leaves the decision to its next site, if it can."""
    config = with_site_strategy(config)
    parallel = config.parallel
    if parallel.split_batches:
        return {}
    is_open = parallel.split_batches is None and parallel.strategy == AUTO and not find_split_conflict(config)
    is_open = is_open and not config["weight_by_examples"]  # That option suits sites with different data.
    # The options may come from the file of another run, with that one's site.
    return {ORDER_SITE: parallel.site if is_open and not parse_site_part(parallel.site or "") else None}


def find_reason_to_add(config: Config, given: Collection[str]) -> str:
    """Return why the site of `config` makes an open job add its batches, as far as its `given` options tell, or ""."""
    if config.parallel.split_batches is not None:
        return "" if config.parallel.split_batches else "this site has asked for that"
    if named := [name for name in SPLIT_OPTIONS if name in given]:
        return f"this site has named a {flag(named[0])}"
    return "this site's name selects a part of the data" if parse_site_part(config.parallel.site or "") else ""


def has_first_examples(run: ResolvedRun, job: JobDefinition) -> bool:
    """Return whether `run` has the training examples of the first site of an open `job`."""
    return hash_training_examples(run.dataset) == job.options.get(EXAMPLES_HASH)


def list_batch_options(job: JobDefinition, given: Collection[str], *, splits: bool) -> dict[str, Any]:
    """Return the options on batches that a site with these `given` ones takes from a `job` that `splits` or not."""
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
