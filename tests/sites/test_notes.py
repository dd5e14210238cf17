"""The notes in a job's log: the first on a topic holds, and stays until all sites have trained with it."""

import pytest

from anabranch.sites.log.events import Arrive, Note, Vote
from anabranch.sites.log.job import REGULAR, Job
from anabranch.sites.log.verdicts import Arrival

SITES = ["east#1", "west#2"]


def post(job, site="east#1", topic="order", text="first"):
    return job.apply(Note(site=site, topic=topic, step=4, pieces=[text[:2], text[2:]]))


def commit(job, step, shares):
    for site, share in zip(SITES, shares, strict=True):
        job = job.apply(Arrive(site=site, attempt=job.attempt, arrival=Arrival(step, REGULAR, 1, share=share)))
    for site in SITES:
        job = job.apply(Vote(site=site, attempt=job.attempt))
    return job


def test_first_note_of_a_member_holds_and_survives_a_snapshot():
    job = post(post(post(Job(attempt="a", members=SITES), "other#3", text="foreign")), "west#2", text="second")
    assert Job.from_log(job.to_log()).notes["order"].text == "first"


@pytest.mark.parametrize(("step", "shares", "stays"), [(4, (1, 1), True), (5, (1, 0), True), (5, (1, 1), False)])
def test_note_stays_until_all_sites_have_trained_past_its_step(step, shares, stays):
    job = commit(post(Job(attempt="a", members=SITES)), step, shares)
    assert job.position.round == 1
    assert ("order" in job.notes) == stays


def test_oldest_notes_make_room():
    job = Job(attempt="a", members=SITES)
    for number in range(20):
        job = post(job, topic=str(number), text="x" * 10_000)
    assert list(job.notes) == [str(number) for number in range(7, 20)]
