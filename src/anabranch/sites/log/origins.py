"""The choice of the weights from which a job continues, if a site brings others.

Within one job, the later state wins. Weights of different jobs are unrelated, and only these may give way:

    weights                                         give way to
    random, before the first round                  any
    of a trained model, before the first round      those that began from the same model
    of a job that has run since it began again       the same, if those have more rounds

The last are what a job has after its coordinator and all its sites were lost, and one without a checkpoint returned
first. A job that a checkpoint has brought to its coordinator gives way only to a later state of its own.
"""

from typing import Literal, NamedTuple

from anabranch.sites.log.heartbeats import SiteStatus
from anabranch.sites.log.job import Job, Origin, Position
from anabranch.sites.log.rollbacks import compare_histories, get_last_rollback

UNKNOWN_MODEL = "unknown"
"""The `Origin.base` of a checkpoint that began from a trained model, but does not say from which."""

Verdict = Literal["follow", "replace", "refuse"]


class Weights(NamedTuple):
    """The identity of the weights of a site or a job."""

    position: Position
    origin: Origin

    @classmethod
    def of(cls, job: Job) -> "Weights":
        """Return the identity of the weights that the members of `job` hold."""
        return cls(job.position, job.origin)

    @classmethod
    def of_site(cls, status: SiteStatus) -> "Weights":
        """Return as much of the identity of a site's weights as its heartbeat tells."""
        return cls(status.position or Position(0, 0, 0), Origin(rollbacks=status.rollbacks or ""))

    def compare_plans(self, other: "Weights") -> int:
        """Return a number that is positive if these have a later rollback or plan than `other` of their job."""
        if self.position.job_id != other.position.job_id:
            return 0
        changes = [x.position.generation - get_last_rollback(x.origin.rollbacks).generation for x in (self, other)]
        return compare_histories(self.origin.rollbacks, other.origin.rollbacks) or changes[0] - changes[1]

    def is_after(self, other: "Weights") -> bool:
        """Return whether these may replace `other`: they have more rounds, unless the plans of one job decide."""
        return (self.compare_plans(other) or self.position.round - other.position.round) > 0

    @property
    def is_trained(self) -> bool:
        """Whether anything would be lost with them."""
        return self.position.round > 0 or bool(self.origin.base)

    def describe(self) -> str:
        """Return a phrase such as "round 12 of a job that began from random weights"."""
        base = f"the trained model {self.origin.base}" if self.origin.base else "random weights"
        return f"round {self.position.round:,} of a job that began from {base}" if self.position.round else base


def compare_origins(site: Weights, job: Weights) -> Verdict:
    """Return whether a `site` takes the weights of a `job`, replaces them with its own, or must stay out."""
    if site.position.job_id == job.position.job_id:
        return "replace" if site.is_after(job) else "follow"
    if _rank(site) > _rank(job) and _may_give_way(job, site):
        return "replace"
    return "follow" if _may_give_way(site, job) else "refuse"


def describe_unrelated(site: Weights, job: Weights, fresh_start: str) -> str:
    """Return why a `site` that `compare_origins` has refused must stay out of `job`, and what to do.

    `fresh_start` tells how the site leaves its saved state behind.
    """
    comparison = f"It has {site.describe()}, and the coordinator has {job.describe()}"
    if site.position.round:
        return f"it holds the state of another job. {comparison}. Resume it at another coordinator, or {fresh_start}"
    return (
        f"its trained weights would be lost. {comparison}. To train them, start a new job at another coordinator. To "
        "take the job's, use the job's model and load no other weights into it"
    )


def _rank(weights: Weights) -> tuple[int, bool, bool]:
    rounds = weights.position.round
    return (rounds, False, False) if rounds else (0, bool(weights.origin.base), weights.origin.is_resumed)


def _may_give_way(loser: Weights, winner: Weights) -> bool:
    bases = (loser.origin.base, winner.origin.base)
    has_same_base = bases[0] == bases[1] or (all(bases) and UNKNOWN_MODEL in bases)
    if loser.origin.base and not has_same_base:
        return False
    rounds = loser.position.round
    return rounds == 0 or (not loser.origin.is_resumed and winner.position.round >= rounds)
