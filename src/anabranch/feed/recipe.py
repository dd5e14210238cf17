"""The batches of a job that splits them, as its first site defines them."""

from typing import NamedTuple

from anabranch.errors import UsageError
from anabranch.feed.source import ExampleSource
from anabranch.utils.launch_info import is_hosted

SEEDS = 1 << 32
"""The limit of a recipe's seed, and of the checksum of its data."""
COUNTS_DATA = 1 << 32
"""The bit above that checksum in a job that counts sites with different data by its size."""
KEEPS_ORDER = 1 << 33
"""The bit of a job whose passes begin with the first site's random state, and not with a seed of the job's own."""
TAKES_MICROBATCHES = 1 << 34
"""The bit of a user's own loop whose batch is a step of Accelerate's, of which the sites take whole microbatches."""
NEEDS_SAME_DATA = 1 << 35
"""The bit of a hosted job that refuses a site with other examples."""
MAX_NUMBER = 1 << 36
"""The limit of all numbers in a recipe."""


class Recipe(NamedTuple):
    """The batches of a job, as its first site has defined them.

    Attributes:
        batch: The examples that the sites divide.
        microbatch: Those that a process of the first site computes at once.
        multiple: The last batch of a pass is cut to a multiple of this.
        group: The number of consecutive examples that must stay together.
        least: The fewest groups in a part of a microbatch, which batch norm needs for its statistics.
        seed: The seed of the order.
        checksum: That of the first site's data and order, with some of the bits above.
    """

    batch: int
    microbatch: int
    multiple: int
    group: int
    least: int
    seed: int
    checksum: int = 0


class FirstSite(NamedTuple):
    """The properties of a job's first trainer that decide its microbatches and the scale of its gradient.

    Attributes:
        divisor: The number by which its framework divides each gradient beyond its mean.
        processes: The number of its processes.
        gpus: The devices of its `DataParallel`.
    """

    divisor: int = 1
    processes: int = 1
    gpus: int = 1


def propose_recipe(source: ExampleSource, processes: int, accumulate: int, group: int = 1) -> Recipe:
    """Return the recipe of a site whose `processes` each `accumulate` that many microbatches of `source`.

    Raises:
        UsageError: Not even two sites could divide its batches, in which each `group` of examples must stay whole.
    """
    size = source.microbatch * processes
    if size * accumulate >= 2 * group:
        multiple = size if source.drops_last else 1
        return Recipe(size * accumulate, source.microbatch, multiple, group, 1, source.seed % SEEDS)
    if group > 1:
        problem = f"because one has {size * accumulate} examples, and a site needs {group}. Use a larger batch"
    else:
        problem = (
            "because each has one example. Use a larger batch, or accumulate with a trainer or with Accelerate's "
            "accumulate(), whose whole microbatches the sites can take"
        )
    raise UsageError(f"The sites cannot divide the batches, {problem}, or {describe_unsplit()}.")


def describe_unsplit() -> str:
    """Return the advice on how to let each site add a batch of its own."""
    return "pass --no-split-batches to `anabranch host`" if is_hosted() else "remove split_batches"


def check_one_microbatch(proposal: Recipe, job: Recipe) -> None:
    """Raise a `UsageError` unless a site with that `proposal` can take any part of the `job`'s batch at once."""
    has_more_processes = proposal.microbatch == job.microbatch and proposal.batch > job.batch
    is_alike = proposal.batch == job.batch
    if job.checksum & TAKES_MICROBATCHES:
        is_alike &= proposal.microbatch == job.microbatch
    if proposal.group != job.group or not (is_alike or has_more_processes):
        raise UsageError(
            f"This site's batches have {proposal.batch:,} examples in all processes, and the job's {job.batch:,}. "
            "A loop of your own needs the batch size, and any accumulation and multiple_of, of the first site. "
            "Give all sites those that the smallest can take, and start that one first."
        )
