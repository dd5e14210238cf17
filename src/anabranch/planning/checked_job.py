"""The plan for a job whose steps `anabranch check` has measured."""

from dataclasses import replace
from typing import NamedTuple

from anabranch.planning.candidates import find_trial
from anabranch.planning.rounds import add_link, predict_mean_step
from anabranch.planning.sites import Site
from anabranch.planning.topology import RelayLink
from anabranch.simulation.cluster import Link, load_cluster
from anabranch.strategies.registry.declaration import AUTO
from anabranch.strategies.registry.parser import parse_strategy
from anabranch.strategies.sync.choice import Choice, Conditions, choose
from anabranch.utils.check_report import CheckedJob, TimedShare


class Prediction(NamedTuple):
    """The mean `step_seconds` of a job among sites, and the settings that `auto` would choose for it."""

    step_seconds: float
    choice: Choice


def predict_job(job: CheckedJob, share: TimedShare, link: Link) -> Prediction:
    """Return the prediction for sites with that `share` and `link`, of which one is also the coordinator."""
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
    )
    topology = Site(load_cluster("ethernet-1g"), 1).repeat(share.sites, link)
    conditions = add_link(conditions, replace(topology, relay=RelayLink()))
    trial = find_trial(parse_strategy(AUTO), conditions, 2 * link.latency) if job.may_be_exact else None
    fixed = {"compress": "none"} if job.strategy == "allreduce" else {}
    choice = choose(conditions._replace(may_be_exact=bool(trial and trial.is_exact)), fixed)
    return Prediction(predict_mean_step(conditions, choice, trial), choice)
