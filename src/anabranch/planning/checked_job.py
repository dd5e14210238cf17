"""The plan for a job whose steps `anabranch check` has measured."""

from dataclasses import replace
from typing import NamedTuple

from anabranch.hosted.check_report import CheckedJob, TimedShare
from anabranch.planning.rounds import add_link, predict_mean_step
from anabranch.planning.sites import Site
from anabranch.planning.topology import RelayLink
from anabranch.simulation.cluster import Link, load_cluster
from anabranch.strategies.sync.choice import Choice, Conditions, choose, choose_trial, guess_link


class Prediction(NamedTuple):
    """The mean `step_seconds` of a job among sites, and the settings that it would choose."""

    step_seconds: float
    choice: Choice


def predict_job(job: CheckedJob, alone: TimedShare, share: TimedShare, link: Link) -> Prediction:
    """Return the prediction for sites with that `share` and `link`, of which one is also the coordinator.

    That one has trained `alone` before the others join, so it knows its step when it decides how to measure the link.
    """
    conditions = Conditions(
        job.weights,
        share.sites,
        share.seconds,
        latency=0.0,
        bytes_per_second=0.0,
        steps=job.steps,
        optimizer=job.optimizer,
        processes=job.processes,
        is_on_cpu=job.is_on_cpu,
        all_processes=share.sites * job.processes,
        is_split=True,
        must_be_exact=job.must_be_exact or job.strategy == "allreduce",
        overlap_seconds=share.overlap_seconds,
    )
    if not job.strategy:
        conditions = conditions.keeping_result(is_half=job.is_half)
    topology = Site(load_cluster("ethernet-1g"), 1).repeat(share.sites, link)
    conditions = add_link(conditions, replace(topology, relay=RelayLink()))
    fixed = {"compress": job.compress or "none"} if job.strategy == "allreduce" or job.compress else {}
    may_be_exact = conditions.must_be_exact or (job.may_be_exact and not job.alternates)
    lone = conditions._replace(step_seconds=alone.seconds, overlap_seconds=alone.overlap_seconds, may_be_exact=True)
    trial = choose_trial(guess_link(lone, 2 * link.latency), fixed) if may_be_exact else None
    choice = choose(conditions._replace(may_be_exact=trial is not None), fixed)
    return Prediction(predict_mean_step(conditions, choice, trial), choice)
