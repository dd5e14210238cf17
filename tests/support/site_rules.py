"""The rules that a simulated job of sites must keep. The referee sees the store's log and knows the true faults."""

import json
import math
from collections import defaultdict
from itertools import combinations

from site_world import RuleBroken

from anabranch.sites.log.job import Job, get_name
from anabranch.sites.log.rollbacks import get_last_rollback
from anabranch.sites.settings import SiteSettings

TIMEOUT = 2.0
GRACE = 3 * TIMEOUT
AFTERMATH = 4 * TIMEOUT  # for which a fault that has ended can still be the cause of something
POLL_SECONDS = 10 * TIMEOUT  # The slowest site takes far less for a round.
HUB = "coordinator"


def find_branch(history):
    """Return the number of the last rollback, which the simulation uses as its plan."""
    return int(get_last_rollback(history).plan or 0)


class Fault:
    def __init__(self, now, names, *, is_cut=False):
        self.began, self.ended, self.names, self.is_cut = now, now, names, is_cut


class Referee:
    def __init__(self, simulated):
        self._simulated, self._world = simulated, simulated.world
        self.history, self.job, self.server, self.commits = [], Job(), None, 0
        self.digest = SiteSettings(None, "", {"the model": "ours"}).digest
        self._faults, self._weights, self._sites, self._warnings = [], {}, {}, []
        self._highest = 0  # the latest round of an unfinished job in this store
        self._resumed = None  # the time and the position at which the job was resumed, until its next round
        self._claimants = set()
        self._names = {}  # the sites of each round, by its number and history
        self._shares = {}  # by position, the part of the batch that each site has taken after that round
        self._replaced = []  # the earlier jobs in the store, each with the time of its end
        self._alone = []  # the times of the last rounds, if they had too few sites
        self._started_at = 0.0
        self.bases = defaultdict(str)  # the trained model from which each job has truly begun, by its ID
        self._from_checkpoint = set()  # the IDs of the jobs that a checkpoint has brought to this store

    # What happens.

    def note(self, text):
        self.history.append(f"{self._world.now:7.2f} s  {text}")

    def note_start(self, site):
        self._sites[site.id] = site
        self.bases[site.origin.job_id] = site.base
        self.note(
            f"{site.name} starts "
            + (f"from round {site.checkpoint[0].round}" if site.checkpoint else site.base or "untrained")
        )

    def note_coordinator(self, server):
        self._replaced.append((self._world.now, self.job))
        self.server, self.job, self._highest = server, Job(), 0
        self._started_at = self._world.now
        self._from_checkpoint = set()
        if self._world.now:
            self.note_fault("the coordinator starts")

    def note_warning(self, text):
        self._warnings.append((self._world.now, text))
        if "stalled" in text and not self._list_recent():
            raise RuleBroken("A healthy site was called stalled.")
        if "has no update" not in text:
            self.note(f"warning: {text[:150]}")

    def note_fault(self, text, *names, lasts=False, is_cut=False):
        """Record a fault of the sites `names` or of the coordinator, and return the function that ends it."""
        fault = Fault(self._world.now, names or (HUB,), is_cut=is_cut)
        self._faults.append(fault)
        self.note(text.upper())

        def end():
            fault.ended = self._world.now
            self.note(f"repaired: {text}")

        if lasts:
            fault.ended = math.inf
        return end

    def note_cut(self, text, name, others):
        if HUB in others:
            return self.note_fault(text, name, *(other for other in others if other != HUB), lasts=True)
        return self.note_fault(text, name, *others, lasts=True, is_cut=True)

    def _list_recent(self, seconds=AFTERMATH):
        return [fault for fault in self._faults if fault.ended > self._world.now - seconds]

    def _is_cut(self, one, other, kinds=("drop", "reject", "closed")):
        hosts, cuts = self._simulated.hosts, self._world.cuts
        return cuts.get((hosts[one], hosts[other])) in kinds or cuts.get((hosts[other], hosts[one])) in kinds

    def _list_untroubled(self, since):
        """Return our live sites that no fault has struck since the time `since`, and that had started by then."""
        struck = {name for fault in self._faults if fault.ended > since for name in fault.names}
        sites = [site for site in self._sites.values() if site.is_alive and site.model == "ours"]
        return [site for site in sites if site.name not in struck and site.began < since]

    # The log.

    def check_event(self, line):
        before, event = self.job, json.loads(line)
        job = self.job = Job.from_log(line, before)
        for site in job.transfers.keys() - before.transfers.keys():
            self.note(f"{get_name(job.transfers[site].sender)} sends the state to {get_name(site)}")
            self._check_admission(before, get_name(site))
        if event["kind"] == "cancel" and job.transfers != before.transfers:
            self._check_cancel(before, job, event["reason"])
        if job.attempt == before.attempt:
            return
        if event["kind"] == "claim":
            self.note(f"the job is set to round {job.position.round} with {_list_names(job.members)}")
            self._check_claim(before, job)
        elif event["kind"] == "drop":
            self.note("drop: " + ("; ".join(f"{get_name(n)}, as {x}" for n, x in event["sites"].items()) or "nobody"))
            self._check_drop(before, job, event)
        elif event["kind"] == "enter":
            self.note(f"{event['kind']}: {get_name(event['site'])}")
            self._check_admission(before, get_name(event["site"]))
        else:
            self.note(f"round {job.position.round} by {_list_names(job.last.weights)}")
            self._check_commit(before, job)

    def _check_claim(self, before, job):
        self._replaced.append((self._world.now, before))
        has_trained = before.position.round > 0 and not before.is_finished
        if (has_trained or before.members) and job.settings_hash != before.settings_hash:
            raise RuleBroken("A job with other settings has replaced an unfinished one.")
        if has_trained and job.position.round == 0:
            raise RuleBroken("Untrained weights have replaced a trained job.")
        old, new = before.position.job_id, job.position.job_id
        is_random = not (self.bases[new] or job.position.round)
        if old != new and job.settings_hash == before.settings_hash and not before.is_finished:
            if self.bases[old] not in ("", self.bases[new]) and (before.members or has_trained or is_random):
                raise RuleBroken("Unrelated weights have replaced those of a trained model.")
            if has_trained and (old in self._from_checkpoint or job.position.round <= before.position.round):
                raise RuleBroken("Unrelated weights have replaced a job that had not begun again, or had more rounds.")
        wins_at_start = self.bases[new] and not (self.bases[old] or before.position.round)
        turn = find_branch(job.origin.rollbacks) - find_branch(before.origin.rollbacks) if old == new else 0
        if turn < 0:
            raise RuleBroken("A rollback was undone.")
        if turn:
            self._highest, self._resumed = 0, None
        if before.members and job.position.round <= before.position.round and not (wins_at_start or turn):
            raise RuleBroken("A state without more rounds has replaced a job that has members.")
        # A job starts with one member. A claim for several is that of a member who has missed the first round's end.
        if job.settings_hash != self.digest or not (job.position.round or len(job.members) > 1):
            self._check_start(job)
        claimant = self._sites.get(job.members[0]) if job.members else None
        if claimant and claimant.checkpoint and claimant.checkpoint[0] == job.position and not claimant.has_trained:
            # A job that replaces another must wait for its own sites.
            if claimant.id not in self._claimants and (old != new or not self._resumed):
                self._resumed = (self._world.now, Job() if turn else before, job.position)
            if old != new and job.members == [claimant.id] and job.lineage.startswith(claimant.id) and not job.last:
                self._from_checkpoint.add(new)
            self._claimants.add(claimant.id)
        else:
            self._resumed = None
        self._highest = max(self._highest, job.position.round)

    def _check_start(self, job):
        """Check that no running site should have kept a new job from starting at a restarted coordinator."""
        outages = [fault for fault in self._faults if HUB in fault.names and fault.ended > self._started_at]
        for site in self._list_untroubled(self._started_at - 1) if not outages else ():
            if site.has_trained and job.members:
                raise RuleBroken(f"A new job has started, although {site.name} holds round {site.position.round}.")

    def _check_commit(self, before, job):
        now, number = self._world.now, job.position.round
        self.commits += 1
        self._names[number, job.position.history] = set(map(get_name, job.last.weights))
        if number <= self._highest:
            lost = self._highest - before.position.round
            if not any(f"has lost {lost} round" in text for _, text in self._warnings):
                self._world.call_later(1, lambda: self._check_warning(job, lost))
        for site in self._list_untroubled(now - AFTERMATH) if not self._list_recent() else ():
            if (
                job.settings_hash == self.digest
                and (find_branch(site.rollbacks), site.position.round) > (find_branch(job.origin.rollbacks), number)
                and "another job" not in site.waiting_for
            ):
                raise RuleBroken(f"The job trains on, although {site.name} holds round {site.position.round}.")
        if self._resumed:
            self._check_grace(*self._resumed)
        self._resumed, self._highest = None, 0 if job.is_finished else number
        is_short = len(job.last.weights) < self._simulated.min_sites and not job.is_finished
        self._alone = [*self._alone, now] if is_short else []
        changes = [at for fault in self._faults for at in (fault.began, fault.ended) if at < math.inf]
        if sum(at > max(changes, default=0) for at in self._alone) > 2:
            raise RuleBroken("The job trains on below min_sites.")

    def _check_warning(self, job, lost):
        survivors = [site for site in map(self._sites.get, job.last.weights) if site.is_alive and site.has_trained]
        if survivors and not any("has lost" in text for _, text in self._warnings) and not self._list_recent(1.5):
            raise RuleBroken(f"Nobody has said that {lost} rounds were lost.")

    def check_polls(self):
        """Check that no poll is left to its timeout while all sites are alive."""
        for site in self._sites.values() if not self._list_recent(POLL_SECONDS) else ():
            since = site.trainers[0].polls_since
            if site.is_alive and since is not None and self._world.now - since > POLL_SECONDS:
                raise RuleBroken(f"{site.name} waits in a poll that only its timeout can end.")

    def _check_grace(self, since, before, position):
        """Check that a resumed job has waited for the sites that may hold a newer state."""
        if self._world.now - since >= GRACE:
            return
        ended = {name for fault in self._faults if fault.ended >= since for name in fault.names}
        sites = [site for site in self._sites.values() if site.is_alive or site.name in ended]
        trained = {site.name for site in sites if site.checkpoint or site.has_trained}
        awaited = set(before.awaited or map(get_name, before.last.weights if before.last else ()))
        awaited = awaited or self._names.get((position.round, position.history), set())  # Its checkpoint names them.
        are_all_back = awaited and awaited <= {site.name for site in sites}
        is_behind = before.has_progress and position.origin == before.position.origin and position < before.position
        if not are_all_back and (is_behind or len(trained) < min(position.sites, len(awaited) or math.inf)):
            raise RuleBroken(f"The job was resumed without waiting for more sites than {sorted(trained)}.")

    def _check_admission(self, before, name):
        for fault in self._faults:
            is_lasting = fault.is_cut and fault.ended == math.inf and name in fault.names
            is_known = fault.began < self._world.now - 1.5 * TIMEOUT or name == "newcomer" == fault.names[0]
            if (
                is_lasting
                and is_known
                and all(each.is_cut for each in self._list_recent() if each.began >= fault.began)
            ):
                for member in before.members:
                    is_healthy = self._sites[member] in self._list_untroubled(self._world.now - 1) or (
                        self._sites[member].is_alive and all(each.is_cut for each in self._list_recent())
                    )
                    kinds = ("drop", "reject", "closed") if name == "newcomer" else ("drop", "reject")
                    if is_healthy and get_name(member) in fault.names and self._is_cut(name, get_name(member), kinds):
                        raise RuleBroken(f"{name} was admitted, although it cannot reach {get_name(member)}.")

    def _check_cancel(self, before, job, reason):
        [site] = before.transfers.keys() - job.transfers.keys()
        self.note(f"the transfer to {get_name(site)} ends, as {reason}")
        is_alive = self._sites[site].is_alive and self._sites[before.transfers[site].sender].is_alive
        has_loaded = self._simulated.loads_late and self._sites[site].checkpoint and not self._sites[site].has_trained
        if is_alive and not (has_loaded or self._list_recent()):
            raise RuleBroken(f"The transfer to {get_name(site)} has failed without a fault.")

    def _check_drop(self, before, job, event):
        recent = self._list_recent()
        struck = {name for fault in recent for name in fault.names}
        dropped = [member for member in before.members if member in event["sites"]]
        for member in dropped:
            name, reason = get_name(member), event["sites"][member]
            has_cause = name in struck or self._sites[member].has_left or reason == "it holds another state"
            if reason == "it missed the deadline":  # It may wait for one that is missing, or be in its first step.
                has_cause |= bool(struck - {HUB}) or not self._sites[member].has_trained
            if not has_cause:
                raise RuleBroken(f"The healthy site {name} was dropped.")
        if not (dropped or recent or event["sites"]):
            raise RuleBroken("A round was repeated without a fault.")
        is_steady = all(each.is_cut and each.ended == math.inf for each in recent)
        is_settled = all(each.began < self._world.now - 0.8 * TIMEOUT for each in recent)
        if dropped and recent and is_steady and is_settled and event.get("is_link"):
            names = [get_name(member) for member in before.members]
            if len(job.members) < self._count_connected(names):
                raise RuleBroken(f"More sites than {_list_names(job.members)} could have stayed.")
            kept = [get_name(member) for member in job.members]
            if any(self._is_cut(*pair, ("drop", "reject")) for pair in combinations(kept, 2)):
                raise RuleBroken(f"The sites {_list_names(job.members)} were kept, but cannot all reach each other.")

    def _count_connected(self, names):
        for size in range(len(names), 0, -1):
            for sites in combinations(names, size):
                if not any(self._is_cut(*pair) for pair in combinations(sites, 2)):
                    return size
        return 0

    # The sites.

    def check_weights(self, trainer):
        for index, weight in zip(trainer.positions.tolist(), trainer.weights.tolist(), strict=True):
            steps, other = self._weights.setdefault((trainer.position, index), (trainer.steps, weight))
            if trainer.position.round and (steps != trainer.steps or abs(other - weight) > 1e-9):
                raise RuleBroken(f"{trainer.site.name} has other weights after round {trainer.position.round}.")

    def check_share(self, trainer, commit):
        """Check that the members of `commit` divide the whole batch, and that those who only follow it take nothing."""
        shares = self._shares.setdefault(trainer.position, {})
        own = trainer.share.positions
        if shares.setdefault(trainer.site.id, own) != own:
            raise RuleBroken(f"The processes of {trainer.site.name} disagree about its share.")
        if len(commit.arrivals) > 1 and not commit.splits:
            raise RuleBroken("Several sites have added their batches in a job that splits them.")
        taken = sorted(position for positions in shares.values() for position in positions)
        is_complete = shares.keys() >= commit.arrivals.keys()
        if commit.splits and taken != (list(range(trainer.share.batch)) if is_complete else sorted(set(taken))):
            raise RuleBroken(f"The sites disagree about their shares after round {trainer.position.round}.")

    def check_transfer(self, trainer, before, history):
        turn = find_branch(trainer.membership.rollbacks) - find_branch(history)
        if (
            turn > 0
            and before.job_id == trainer.position.job_id
            and before.round
            and before.job_id not in trainer.site.kept
        ):
            raise RuleBroken(f"{trainer.site.name} has not kept its state from before a rollback.")
        if (turn * (before.job_id == trainer.position.job_id), trainer.position.round) < (0, before.round):
            raise RuleBroken(f"{trainer.site.name} gave up round {before.round} for round {trainer.position.round}.")
        site, old, new = trainer.site, before.job_id, trainer.position.job_id
        if old != new:
            is_checkpoint = site.checkpoint and site.checkpoint[0] == before
            if is_checkpoint or self.bases[old] not in ("", self.bases[new]):
                raise RuleBroken(f"Unrelated weights have replaced the trained ones of {site.name}.")
            if before.round and site.has_trained and old not in site.kept:
                raise RuleBroken(f"{site.name} has not kept its round {before.round} of a job that was replaced.")
        self.check_weights(trainer)

    def check_stall(self, trainer):
        """Check that the members which wait for a hung `trainer` name its site, and return whether any had to."""
        site, now = trainer.site, self._world.now
        is_due = trainer.hangs_since and now - trainer.hangs_since > 2 * TIMEOUT + 2 * site.pace
        if not (is_due and len(self._faults) == 1 and site.id in self.job.members):
            return False
        for other in map(self._sites.get, self.job.arrivals):
            if other.waiting_for != f"the stalled site {site.name}":
                raise RuleBroken(f"{other.name} has not named the hung site {site.name}.")
        return bool(self.job.arrivals)

    def check_end(self, site):
        """Check that a site has ended for a good reason."""
        text = str(site.error or "")
        self.note(f"{site.name} ends" + (f": {text[:200]}" if text else ""))
        has_cuts = any(fault.is_cut and site.name in fault.names for fault in self._list_recent())
        if not text or site.model != "ours":
            return
        if site.has_trained:
            raise RuleBroken(f"{site.name} has died while it was training.")
        if "cannot reach" in text and has_cuts and f"{site.name} at" in text and text.count(" at 10.") == 2:
            return
        if "another job" in text or "would be lost" in text:
            self._check_refusal(site)
            return
        if "the model is" not in text or "stranger" not in {each.name for each in self._sites.values()}:
            raise RuleBroken(f"{site.name} has ended without a good reason.")

    def _check_refusal(self, site):
        """Check that the weights of a refused site were unrelated to those of some recent job, and could not win."""
        own = site.checkpoint[0] if site.checkpoint and self._simulated.loads_late else site.position
        jobs = [self.job, *(job for ended, job in self._replaced if ended > site.began)]
        for job in jobs:
            other = job.position.job_id
            has_other_base = self.bases[other] not in ("", self.bases[own.job_id])
            has_rounds = job.position.round and (job.position.round >= own.round or job.origin.is_resumed)
            runs_other_model = job.members and job.settings_hash != self.digest
            if other != own.job_id and (has_other_base or has_rounds or runs_other_model):
                return
        raise RuleBroken(f"{site.name} was refused, although its weights should have won.")

    def check_result(self, sites):
        results = {(trainer.steps, trainer.position) for site in sites for trainer in site.trainers}
        if len(results) > 1 or any(site.error for site in sites) or not self.job.is_finished:
            raise RuleBroken("The sites have not finished with the same weights.")


def _list_names(sites):
    return ", ".join(map(get_name, sites)) or "no site"
