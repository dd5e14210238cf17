"""Run the real protocol of sites through seeded faults in virtual time, and check its rules.

    python tests/support/site_simulation.py --minutes 15       # as many seeds as fit, on all cores
    python tests/support/site_simulation.py --relay            # through the relay, as `host` and `join` do
    python tests/support/site_simulation.py --seed 17          # replay one seed, and print its history
    python tests/support/site_simulation.py --revert blame     # undo one safeguard, to see that a rule catches it
    python tests/support/site_simulation.py --digest 200       # hash each of 200 seeds, to check a refactoring

A seed draws 2 to 8 sites, their sizes, speeds, links and options, and a few faults that may overlap. Then everything is
repaired, and all sites must train together again and finish. `site_rules.py` has the rules that hold meanwhile.
In every third seed, the sites split their batches. From seed 100,000 on, they begin with exact steps, and may
then change to local ones. In every fourth seed, they also make polls, of which many are at only some of the sites.
Through the relay, a site's only link is that to the coordinator, lanes can break, and gradients leave early.
"""

import argparse
import hashlib
import json
import multiprocessing
import os
import random
import statistics
import sys
import time
import traceback
import zlib
from collections import Counter
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from unittest import mock

import site_relay
import torch
from site_rules import TIMEOUT, Referee
from site_world import Host, Process, RuleBroken, SimulatedCoordinator, StoreServer, World

from anabranch.comm.processes import JOIN_SECONDS
from anabranch.errors import CommunicationError, UsageError
from anabranch.job.job_steps import JobSteps
from anabranch.sites import member
from anabranch.sites.log import origins, whole_steps
from anabranch.sites.log.events import Drop
from anabranch.sites.log.job import CLOSING, REGULAR, Job, Position, get_name, is_sharded, make_site_id
from anabranch.sites.log.rollbacks import Rollback, add_rollback
from anabranch.sites.log.verdicts import Arrival
from anabranch.sites.member import Hooks, Membership, Rejoined
from anabranch.sites.processes import SiteProcesses
from anabranch.sites.protocol import transfer
from anabranch.sites.protocol.admission import Admission
from anabranch.sites.protocol.eviction import EvictionPolicy
from anabranch.sites.protocol.layout import Layout
from anabranch.sites.protocol.polling import Polling
from anabranch.sites.protocol.rounds import Proposal
from anabranch.sites.protocol.transfer import Mean, Replay, State
from anabranch.sites.settings import SiteSettings
from anabranch.strategies.runtime.batch_share import BatchShare
from anabranch.utils.launch_info import HEARTBEAT_SECONDS

RECOVERY_SECONDS = 150
EVERY = 3
JOB_BATCH = 24
EXACT = 0.25  # the choice that stands for exact steps
FIRST_EXACT_SEED = 100_000
SHAPES = [torch.Size([2, 2]), torch.Size([5])]
WHOLE = torch.arange(9)
PIECE_BYTES = 64
BUCKET_TAG = 7


def get_batch(name):
    return 1 + ord(name[0]) % 3


def select(x, slices):
    return torch.cat([x[:0], *(x[each] for each in slices)])


def make_update(name, step):
    return zlib.crc32(f"{name} {step}".encode()) / 2**32 + 0.5


def weigh_examples(positions, step):
    """Return the mean gradient of those examples of an exact step. Any other choice of them has another."""
    return statistics.fmean([make_update(position, step) for position in positions] or [0])


def average_at_once(link, values):
    link.allreduce(values, "mean")


def average_by_messages(link, values):
    """Average in messages that may overtake the round's headers, as early buckets do."""
    rows = values.repeat(link.size, 1)
    peers = [peer for peer in range(link.size) if peer != link.rank]
    receives = [link.irecv(rows[peer], peer, BUCKET_TAG) for peer in peers]
    for request in [*receives, *(link.isend(values, peer, BUCKET_TAG) for peer in peers)]:
        request.wait()
    values.copy_(rows.mean(0))


class Reducer:
    """The collective of a site's processes."""

    def __init__(self, size):
        self._size, self._waiting = size, []

    def __call__(self, process, x, op):
        if self._size == 1:
            return
        done = process.make_event()
        self._waiting.append((x, op, done))
        if len(self._waiting) == self._size:
            calls, self._waiting = self._waiting, []
            if len({(x.shape, x.dtype, op) for x, op, _ in calls}) > 1:
                raise RuleBroken("The processes of a site made different collective calls.")
            rows = torch.stack([x for x, *_ in calls])
            result = rows.sum(0) if op == "sum" else rows.amax(0)
            for x, _, event in calls:
                x.copy_(result)
                event.set()
        done.wait()


class Trainer:
    """One process of a site. `steps` counts the rounds, and `weights` is its part of a model of nine numbers."""

    def __init__(self, site, rank, process):
        self.site, self.rank, self.process = site, rank, process
        self.is_leaving, self.polls_since = False, None
        self.must_hang, self.hangs_since, self.has_stepped = False, None, False
        self.choice = EXACT if site.job.exact_steps else 1.0  # the outer rate, which stands for what `auto` changes
        self.layout = Layout(SHAPES, site.id, rank)
        self.positions = WHOLE[self.layout.find_indices(WHOLE) >= 0]
        self.steps, self.weights, self.membership = 0, torch.zeros(len(self.positions), dtype=torch.float64), None

    def run(self):
        site, job = self.site, self.site.job
        coordinator = SimulatedCoordinator(job.hub.ip, 1, process=self.process)
        if job.is_relayed:
            coordinator = site_relay.SimulatedRelay(job.hub.ip, 1, None, self.process)
        settings = SiteSettings(
            coordinator,
            site.id,
            {"the model": site.model},
            job.min_sites,
            job.deadline,
            site_rank=self.rank,
            system=self.process,
            network=self.process,
            options={"split_batches": True} if job.splits else {},
        )
        reduce = partial(site.reduce, self.process)
        processes = SiteProcesses(self.rank, settings.site_size, reduce, is_sharded(site.id))
        membership = self.membership = Membership(settings, site.origin, processes)
        self.share, self.job_steps = BatchShare(JOB_BATCH, JOB_BATCH), JobSteps(membership)
        self.job_steps.begin_task(0, 0, self.share if job.splits else None)
        self._attach(site.origin, site.base)
        try:
            self._enter()
            while not self._try(self._train):
                self._enter_until_member()
            self._run_round(CLOSING, 1)
        finally:
            self.is_leaving = True
            membership.close()

    @property
    def position(self):
        return self.membership.position if self.membership else self.site.origin

    def save(self):
        if self.rank == 0 and self.position.round:  # Each weight is a multiple of the first.
            state = (self.position, self.steps, float(self.weights[0]), self.choice, self.membership.rollbacks)
            self.site.job.disks[self.site.name] = state
            self.site.job.archives.setdefault(self.site.name, []).append(state)

    def keep(self, _step):
        self.site.kept.add(self.position.job_id)
        self.site.job.referee.note(f"{self.site.name} keeps its state of round {self.position.round}")
        return "kept"

    def _attach(self, position, base):
        self.membership.attach_state(position, self.layout, 10_000, Hooks(save=self.save, keep=self.keep), base)

    def _enter(self):
        """Enter as `train` does, with the checkpoint, or as `spread` does, which loads it afterwards."""
        site, membership = self.site, self.membership
        if site.job.loads_late:
            self._enter_until_member(may_load=True)
            self.process.block(site.pace)
            if not site.checkpoint:
                if not self._try(lambda: membership.confirm_entry(self._export)):
                    self._enter_until_member()
                return
            loads = membership.offer_state(site.checkpoint[0])
        else:
            loads = site.checkpoint is not None
        if loads:
            position, self.steps, first, self.choice, membership.rollbacks = site.checkpoint
            self.weights = first * (self.positions + 1).double()
            self._attach(position, site.job.referee.bases[position.job_id])
        self._enter_until_member()

    def _enter_until_member(self, **options):
        while not self._try(partial(self._enter_job, **options)):
            pass

    def _enter_job(self, **options):
        due = self.membership.enter(self._export, **options)
        if self.splits_step:
            self.job_steps.start(due)
        return due

    @property
    def splits_step(self):
        return self.site.job.splits and self.choice == EXACT

    def _try(self, work):
        before = self.position, self.membership.rollbacks
        try:
            work()
        except Rejoined as rejoined:
            self.steps, self.weights = rejoined.steps // EVERY, rejoined.tensors["weights"]
            self.choice = float(rejoined.tensors["choice"])
            self.site.job.referee.check_transfer(self, *before)
            return False
        return True

    def _export(self):
        is_alone = len(self.membership.job.members) == 1 and self.position.sites <= 1
        if self.choice == EXACT and self.site.job.exact_steps % 5 == 1 and self.membership.processes.any(is_alone):
            self.choice = 1.0  # as `auto` does for a newcomer whose link seems slow
            self.site.job.faults["changes of method at a lone site"] += 1
        padding = torch.zeros(40 * PIECE_BYTES if self.site.job.slow_hosts else 0, dtype=torch.uint8)
        tensors = {"weights": self.weights, "padding": padding, "choice": torch.tensor([self.choice])}
        return State(self.steps * EVERY, tensors, {"weights": self.layout.whole})

    def _train(self):
        membership = self.membership
        while self.steps < self.site.job.limit:
            # A user's loop takes every exact step, also one that it only follows.
            takes_all = self.choice == EXACT and self.site.job.loads_late
            membership.protocol.transfer.replays_slowly = takes_all
            # An exact step is counted only after its round, so no heartbeat shows that its site waits there.
            is_one_step = self.site.job.polls_seed is not None and (self.choice == EXACT or self.steps % 2)
            due, taken = self._enter_job() if membership.is_following else 0, 0
            for step in range(self.steps * EVERY, (self.steps + 1) * EVERY):
                if step >= due or takes_all:
                    self.process.block(seconds := self.site.pace / EVERY)
                    self._hang_if_due()
                    taken += 1
                    step_seconds = self.site.pace if is_one_step and takes_all else seconds
                    membership.report_step(self.steps * EVERY if is_one_step else step + 1, step_seconds)
                    due = membership.find_due_step()
            if not self._run_round(REGULAR, 0 if takes_all and membership.is_following else taken / EVERY):
                continue
            if self.steps % self.site.job.save_every == 0 or self.site.name not in self.site.job.disks:
                self.save()
            if self.steps < self.site.job.limit:
                membership.admit(self._export)
            if self.site.job.polls_seed is not None:
                membership.report_step(self.steps * EVERY)
                self._make_polls()

    def _make_polls(self):
        """Make some of the polls that are due after this round. Each site leaves out others, and has its own order."""
        job, membership, step = self.site.job, self.membership, self.steps * EVERY
        common = random.Random(f"{job.polls_seed} {step}")
        own = random.Random(f"{job.polls_seed} {step} {self.site.name}")
        polls = {
            "log": partial(membership.board.gather, "log", step, {"loss": 1.0}),
            "mean": partial(membership.board.gather, "mean", step, {"loss": 1.0}),
            "skip": partial(membership.board.is_unanimous, "skip", step),
            "pass": partial(membership.board.has_longer_pass, self.steps, step),
        }
        kinds = [kind for kind in polls if common.random() < 0.25 and own.random() < 0.6]
        for kind in own.sample(kinds, len(kinds)):
            self.polls_since = job.world.now
            polls[kind]()
            self.polls_since = None
            job.faults[f"polls for a {kind}"] += 1
        membership.board.end_pass(self.steps, step)

    def _hang_if_due(self):
        if self.must_hang and self.has_stepped:
            self.hangs_since = self.site.job.world.now
            while self.must_hang:
                self.process.block(0.2)
        self.hangs_since, self.has_stepped = None, True

    def _run_round(self, phase, share):
        """Run a round for that `share` of its steps, and return whether it counts."""
        site, membership, whole = self.site, self.membership, self.layout.whole
        batch = len(self.share.positions) if site.job.splits else get_batch(site.name)
        share = share if batch else 0
        size = make_update(site.name, self.steps) * share
        if splits_step := self.splits_step and phase == REGULAR:
            is_missing, share = share < 1, float(share == 1)
            size = weigh_examples(self.share.positions, self.steps) * share
        update = size * (self.positions + 1).double()
        preparation = 2 * TIMEOUT if (site.name, self.steps) == site.job.long_preparation else 0

        def exchange(mesh, weight):
            def average(route):
                values = select(update, slices := route.locate(whole, len(update))) * weight
                (average_by_messages if site.job.is_relayed else average_at_once)(route.link, values)
                return slices, values

            self.process.block(preparation)
            return mesh.map(average) if mesh else [([slice(0, len(update))], update * weight)]

        def assemble(parts):
            total = torch.zeros_like(update)
            for slices, values in parts:
                total[select(torch.arange(len(total)), slices)] = values
            return total

        def forward(parts):
            return Mean(whole, len(update), 0, lambda slices: {"values": select(assemble(parts), slices)})

        checksum = float(self.weights.sum())
        sample = membership.processes.sum(checksum) if is_sharded(site.id) else [checksum]
        arrival = Arrival((self.steps + 1) * EVERY, phase, 1, size, 1, share, batch, site.pace * batch / JOB_BATCH)
        # Every process has an opinion of its own, and the weights stay equal only if one of those holds for all.
        wanted = random.Random(f"{site.id} {self.rank} {self.steps // 3}").choice([0.5, 1.0, 2.0])
        if is_exact := self.choice == EXACT and phase == REGULAR:
            arrival = arrival._replace(
                is_gradient=1, items=share and batch * (1 + (self.steps + ord(site.name[0])) % 4)
            )
            wanted = wanted if self.steps >= site.job.exact_steps + self.rank + ord(site.name[0]) % 3 else EXACT
            if splits_step:
                arrival = self.job_steps.add_part(
                    arrival._replace(items=share * batch), can_repeat=True, is_missing=is_missing
                )
            self._send_early(arrival, exchange)
            if splits_step and batch < JOB_BATCH and self._draw("is not finite") < 0.05:
                arrival = arrival._replace(weight=0, norm=0)
        proposal = Proposal(arrival, len(whole), sample, exchange, forward=forward, choice=json.dumps({"rate": wanted}))
        parts, weight = membership.finish_round(membership.start_round(proposal))
        if is_replayed := isinstance(parts, Replay):
            parts = [(route.locate(whole, len(update)), tensors["values"]) for route, tensors in parts.parts]
        total = assemble(parts)
        if membership.processes.any(sum(len(values) for _, values in parts) < len(total)):
            membership.processes.join_copies(total)
        if is_void := splits_step and membership.last.is_void:
            site.job.faults["void steps"] += 1
            self.job_steps.follow_commit(membership.last)
            site.job.referee.check_share(self, membership.last)
        elif phase == REGULAR:
            shares = {get_name(member): arrival.share for member, arrival in membership.last.arrivals.items()}
            examples = {
                get_name(member): x.items or x.share * x.batch for member, x in membership.last.arrivals.items()
            }
            if any(x.is_gradient != is_exact for x in membership.last.arrivals.values()):
                raise RuleBroken(f"{site.name} has mixed gradients and updates.")
            weight = weight or 1  # An exact step without any examples changes nothing.
            mean = sum(n * make_update(name, self.steps) * shares[name] for name, n in examples.items())
            mean /= sum(examples.values()) or 1
            if splits_step:
                mean = weigh_examples(range(JOB_BATCH), self.steps)
            if not torch.allclose(total / weight, mean * (self.positions + 1).double()):
                if splits_step:
                    raise RuleBroken(f"Step {self.steps + 1} does not have each of its examples exactly once.")
                raise RuleBroken(f"{site.name} has applied another mean than that of {shares}.")
            self.steps, self.weights = self.steps + 1, self.weights + self.choice * total / weight
            earlier, self.choice = self.choice, json.loads(membership.last.choice)["rate"]
            site.job.faults["new choices"] += earlier != self.choice
            site.job.faults["exact rounds"] += is_exact
            site.job.faults["changes of method"] += is_exact and self.choice != EXACT
            site.has_trained |= not is_replayed
            site.job.faults["rounds that were replayed" if is_replayed else "rounds that were cut short"] += share < 1
            site.job.referee.check_weights(self)
            self.job_steps.follow_commit(membership.last)
            if site.job.splits:
                site.job.referee.check_share(self, membership.last)
                site.job.faults["new shares"] += batch != len(self.share.positions)
        return not is_void

    def _draw(self, event):
        return random.Random(f"{self.site.id} {self.position.round} {event}").random()

    def _send_early(self, arrival, exchange):
        """Let the gradient leave before the site's arrival, as in a backward pass. It may change afterwards."""
        job = self.site.job
        may_send = job.is_relayed and len(self.site.trainers) == 1 and self._draw("sends early") < 0.7
        if may_send and (early := self.membership.prepare_early(arrival)) and not early.mesh.layout:
            early.start(partial(exchange, early.mesh, early.weight))
            self.process.block(self.site.pace / EVERY)
            early.is_valid = self._draw("changes") < 0.9
            job.faults["early gradients"] += 1


class Site:
    """One start of a site. If one of its processes fails, the launcher ends the others."""

    def __init__(self, job, name, model="ours"):
        world = job.world
        self.job, self.name, self.model, self.host = job, name, model, job.hosts[name]
        size, has_shards = job.rng.choice(job.kinds)
        self.id = make_site_id(name, f"{world.take_number():x}", size, is_sharded=has_shards)
        self.origin = Position(world.take_number(), 0, 0)
        self.checkpoint, self.began, self.has_trained = job.disks.get(name), world.now, False
        self.base, self.kept = "" if self.checkpoint else job.bases.get(name, ""), set()
        self.pace = job.pace * world.rng.uniform(0.8, 1.2) * (3 if name == job.slow_site else 1)
        self.reduce, self.error = Reducer(size), None
        self.trainers = [Trainer(self, rank, Process(world, self.host)) for rank in range(size)]
        self.futures = [trainer.process.start(trainer.run) for trainer in self.trainers]
        for future in self.futures:
            future.add_done_callback(lambda done: world.call_later(0.01, partial(self._end, done.exception())))

    @property
    def is_alive(self):
        return self.trainers[0].process.is_alive

    @property
    def position(self):
        return self.trainers[0].position

    @property
    def rollbacks(self):
        membership = self.trainers[0].membership
        return membership.rollbacks if membership else ""

    @property
    def has_left(self):
        return not self.is_alive or any(trainer.is_leaving for trainer in self.trainers)

    @property
    def waiting_for(self):
        membership = self.trainers[0].membership
        return membership.protocol.watcher.waiting_for if membership else ""

    def kill(self):
        for trainer in self.trainers:
            trainer.process.kill()

    def _end(self, error):
        if self.is_alive and (error or all(future.done() for future in self.futures)):
            self.error = error
            self.kill()
            if error and not isinstance(error, UsageError | CommunicationError):
                raise RuleBroken("".join(traceback.format_exception(error)))
            self.job.referee.check_end(self)


class SimulatedJob:
    """The sites and the coordinator of one seed, and the faults that strike them."""

    def __init__(self, seed, on_write, *, is_relayed):
        self.is_relayed = is_relayed
        self._on_write, self.splits = on_write, seed % 3 == 2
        self.exact_steps = random.Random(f"exact {seed}").randint(1, 40) if seed >= FIRST_EXACT_SEED else 0
        self.polls_seed = seed if seed % 4 == 0 else None
        rng = self.rng = random.Random(seed)
        self.world = World(random.Random(f"delays {seed}"))
        self.names = list("abcdefgh"[: rng.choice([2, 2, 2, 3, 3, 3, 3, 4, 4, 4, 5, 5, 6, 7, 8])])
        kinds = [[(1, False)], [(1, False)], [(2, True)], [(1, False), (2, True), (3, True), (2, False)]]
        self.kinds = rng.choice(kinds) if len(self.names) <= 3 else kinds[0]  # the processes, and whether they shard
        self.slow_site, self.slow_hosts = rng.choice([None, None, "b"]), rng.choice([[], ["a", "b", "newcomer"]])
        self.min_sites, self.deadline = rng.choice([1, 1, 2]), rng.choice([None, 0.2, 1.5 * TIMEOUT])
        self.pace, self.save_every = rng.choice([0.2, 0.6, 1.2]), rng.choice([1, 3, 10])
        self.loads_late, self.limit = rng.random() < 0.5, sys.maxsize
        self.long_preparation = ("b", rng.randrange(40))  # as for a large model. Most jobs end before that step.
        self.hub = Host("coordinator", "10.0.0.1", rng.uniform(0.001, 0.01))
        everyone = enumerate([*self.names, "newcomer", "stranger", "unrelated"])
        self.hosts = {name: Host(name, f"10.0.1.{n}", rng.uniform(0.005, 0.04)) for n, name in everyone}
        for name in self.slow_hosts:
            self.hosts[name].seconds_per_piece = min(0.15, self.pace / 8)
        self.sites, self.disks, self.faults, self._repairs = {}, {}, Counter(), 0
        self.archives, self.rollback = {}, None  # each site's checkpoints, and the last rollback with its state
        # The trained models from which sites begin. Only `train` knows of those, and it does not load late.
        bases = [{}, {}, {"b": "ours"}, dict.fromkeys(self.names, "ours"), {"a": "ours", "b": "theirs"}]
        self.bases = {} if self.loads_late else random.Random(f"bases {seed}").choice(bases)
        self.referee = Referee(self)
        options = ("kinds", "min_sites", "deadline", "pace", "slow_site", "slow_hosts", "save_every", "loads_late")
        self.referee.note(f"{len(self.names)} sites, " + ", ".join(f"{n}={getattr(self, n)}" for n in options))

    def run(self):
        world, rng = self.world, self.rng
        self._start_coordinator()
        for name in self.names:
            self._later(rng.uniform(0, 1), partial(self._start, name))
        if rng.random() < 0.85:
            self._await_everyone()
        for _ in range(rng.randint(1, 3)):
            world.run(rng.uniform(0, 1.5))
            faults = RELAY_FAULTS if self.is_relayed else FAULTS
            fault = rng.choices(list(faults), list(faults.values()))[0]
            self.faults[fault.__name__.strip("_")] += 1
            fault(self)
            if rng.random() < 0.5:
                world.run(RECOVERY_SECONDS, lambda: not self._repairs)
        world.run(RECOVERY_SECONDS, lambda: not self._repairs)
        self._await_everyone()
        self.limit = max(trainer.steps for name in self.names for trainer in self.sites[name].trainers) + 2
        if not world.run(30, lambda: not any(site.is_alive for site in self.sites.values())):
            raise RuleBroken("The job did not finish.")
        self.referee.check_result([self.sites[name] for name in self.names])

    def _await_everyone(self):
        """Act as an operator until all sites have completed a round together."""
        commits = self.referee.commits

        def look():
            self.referee.check_polls()
            job = self.referee.job
            sites = [site for site in self.sites.values() if site.is_alive]
            states = [self.disks[name][0] for name in self.names if name in self.disks]
            states += [site.position for site in sites]
            has_state = any(each.round and each.job_id == job.position.job_id for each in states)
            has_state |= any(each.round > job.position.round for each in states)
            waits = {site.name: site.waiting_for for site in sites}
            is_foreign = job.settings_hash not in ("", self.referee.digest)
            is_foreign |= len(waits) == len(self.names) and all("trained model" in each for each in waits.values())
            if not self._repairs and (is_foreign or (job.has_progress and not (has_state or job.members))):
                self.referee.note("the operator begins a new job")
                self._kill_all(0.1)
                self._restart_coordinator(0.05)
            for name in self.names:
                if not self._repairs and "another job uses" in waits.get(name, ""):
                    self._stop(name)
                if not self._repairs and all("gone back" in each or "site with" in each for each in waits.values()):
                    self._repeat_lost_rollback(name, waits)
                if not (self._repairs or self.sites[name].is_alive):
                    if "another job" in str(self.sites[name].error):
                        self.disks.pop(name, None)
                    if "would be lost" in str(self.sites[name].error):
                        self.bases.pop(name, None)
                    self._start(name)
            ids = {site.id for site in self.sites.values() if site.is_alive}
            is_complete = job.last and set(job.last.weights) == ids and len(ids) == len(self.names)
            return not self._repairs and self.referee.commits > commits and is_complete

        if not self.world.run(RECOVERY_SECONDS, look):
            waits = [
                f"{site.name}: {trainer.membership.protocol.watcher.waiting_for}"
                for site in self.sites.values()
                for trainer in site.trainers
                if site.is_alive and trainer.membership
            ]
            raise RuleBroken(f"The sites do not train together again. They wait for {waits}.")

    def _later(self, seconds, repair):
        def run():
            self._repairs -= 1
            repair()

        self._repairs += 1
        self.world.call_later(seconds, run)

    def _draw_seconds(self):
        return self.rng.choice([self.rng.uniform(0.1, TIMEOUT), self.rng.uniform(TIMEOUT, 3.5 * TIMEOUT)])

    def _start(self, name, model="ours"):
        if name not in self.sites or not self.sites[name].is_alive:
            site = self.sites[name] = Site(self, name, model)
            self.referee.note_start(site)

    def _start_coordinator(self):
        if not (self.referee.server and self.referee.server.process.is_alive):
            kind = site_relay.RelayServer if self.is_relayed else StoreServer
            server = kind(Process(self.world, self.hub), self.referee.check_event, self._on_write)
            self.referee.note_coordinator(server)

    def _stop(self, name):
        if name in self.sites and self.sites[name].is_alive:
            self.sites[name].kill()
            self.referee.note_fault(f"{name} is killed", name)

    def _kill(self, name=None, seconds=None):
        """Kill a site. It may return with an empty disk, or with an older checkpoint."""
        name = name or self.rng.choice(self.names)
        self._stop(name)
        if self.rng.random() < 0.3 and len(self.disks.keys() & set(self.names)) > 1:
            self.disks.pop(name, None)
        elif self.rng.random() < 0.3 and name in self.sites and self.sites[name].checkpoint:
            self.disks[name] = self.sites[name].checkpoint
        self._later(seconds or self._draw_seconds(), partial(self._start, name))

    def _kill_all(self, seconds=None):
        for name in self.names:
            self._kill(name, seconds or self.rng.choice([self._draw_seconds(), self.rng.uniform(0, 5 * TIMEOUT)]))

    def _return_empty_long_before_the_others(self):
        first = self.rng.choice(self.names)
        for name in self.names:
            self._kill(name, 0.1 if name == first else 7 * TIMEOUT)
        if self.disks.keys() & set(self.names) - {first}:
            self.disks.pop(first, None)

    def _roll_back(self):
        """Order a rollback at one site. The others run on, return early or late, or repeat the command."""
        name = self.rng.choice(self.names)
        own = self.disks.get(name)
        if self.loads_late or not own or own[0].job_id != self.referee.job.position.job_id:
            return
        state = self.rng.choice([own, *(each for each in self.archives[name] if each[0].job_id == own[0].job_id)])
        self.rollback = (Rollback(state[1] * EVERY, str(self.world.take_number())), state)
        self.faults["rollbacks"] += 1
        if self.rng.random() < 0.8:
            for other in self.names:
                self._stop(other)
                restart = self.rng.choice([self._start, self._go_back])
                self._later(self.rng.choice([0.1, 1, 6]) * TIMEOUT * self.rng.uniform(0.5, 1), partial(restart, other))
            if self.rng.random() < 0.5:
                self._restart_coordinator(0.05)
        self._stop(name)
        self._go_back(name)

    def _go_back(self, name):
        """Start a site with the command of the last rollback, as if it could not ask the coordinator first."""
        rollback, (position, *state, _) = self.rollback
        own, *_, history = self.disks.get(name) or (position, "")
        is_alive = name in self.sites and self.sites[name].is_alive
        if not (is_alive or rollback.is_in(history)) and own.job_id == position.job_id:
            rollback = rollback._replace(time=self.world.take_number(), generation=own.generation + 2)
            self.disks[name] = (position.with_generation(rollback.generation), *state, add_rollback(history, rollback))
            self.archives.setdefault(name, [])
            self.referee.note_fault(f"{name} goes back to round {position.round} (rollback {rollback.plan})", name)
        self._start(name)

    def _repeat_lost_rollback(self, name, waits):
        is_lost = not any(self.rollback and self.rollback[0].is_in(self.disks[n][4]) for n in waits if n in self.disks)
        if is_lost and "gone back" in waits.get(name, ""):
            self._stop(name)
            self._go_back(name)

    def _hang(self):
        """Let the training of a process hang, while its heartbeat continues."""
        if not (sites := [site for name, site in self.sites.items() if name in self.names and site.is_alive]):
            return
        trainer = self.rng.choice((site := self.rng.choice(sites)).trainers)
        trainer.must_hang = True
        end = self.referee.note_fault(f"{site.name} hangs", site.name, lasts=True)

        def repair():
            self.faults["stalls that were named"] += self.referee.check_stall(trainer)
            trainer.must_hang = False
            end()

        self._later(self.rng.choice([self._draw_seconds(), 6 * TIMEOUT]), repair)

    def _power_cut(self):
        self._kill_all()
        self._restart_coordinator()

    def _restart_coordinator(self, seconds=None):
        self.referee.server.process.kill()
        self.referee.note_fault("the coordinator is killed")
        self._later(seconds or self._draw_seconds() / 2, self._start_coordinator)
        if not seconds and self.rng.random() < 0.5:
            self.rng.choice([self._visit, self._start_stranger])()

    def _freeze_coordinator(self):
        self._suspend(self.referee.server.process, "the coordinator")

    def _freeze(self):
        if sites := [site for name, site in self.sites.items() if name in self.names]:
            site = self.rng.choice(sites)
            self._suspend(self.rng.choice(site.trainers).process, site.name, site.name)

    def _suspend(self, process, label, *names):
        process.is_frozen = process.is_alive
        end = self.referee.note_fault(f"{label} freezes", *names, lasts=True)
        self._later(self._draw_seconds(), lambda: (process.thaw(), end()))

    def _cut(self, name, others, seconds=None):
        """Cut the links from the site `name` to the hosts `others`, in both directions or in one."""
        kind, host = self.rng.choice(["drop", "drop", "reject", "closed"]), self.hosts[name]
        pairs = [(host, other) for other in others], [(other, host) for other in others]
        pairs = self.rng.choice([*pairs, pairs[0] + pairs[1]])
        pairs = [pair for pair in pairs if pair not in self.world.cuts]
        self.world.cuts |= dict.fromkeys(pairs, kind)
        text = f"{kind}: " + ", ".join(f"{source.name} to {target.name}" for source, target in pairs)
        end = self.referee.note_cut(text, name, [other.name for other in others])

        def repair():
            for pair in pairs:
                del self.world.cuts[pair]
            end()

        self._later(seconds or self._draw_seconds(), repair)

    def _list_others(self, name):
        return [self.hosts[other] for other in self.names if other != name]

    def _cut_pair(self):
        name = self.rng.choice(self.names)
        self._cut(name, [self.rng.choice(self._list_others(name))])

    def _isolate(self):
        oldest = [name for name in map(get_name, self.referee.job.members) if name in self.names][:1]
        name = self.rng.choice(self.rng.choice([oldest, []]) or self.names)
        self._cut(name, self._list_others(name), self.rng.choice([None, 3 * TIMEOUT]))

    def _unplug(self):
        name = self.rng.choice(self.names)
        self._cut(name, self.rng.choice([[self.hub], [self.hub, *self._list_others(name)]]))

    def _break_lane(self):
        if lanes := self.referee.server.lanes:
            end = self.rng.choice(list(lanes))
            self.referee.note_fault(f"a lane of {get_name(lanes[end])} breaks", get_name(lanes[end]))
            self.referee.server.break_lane(end)

    def _cut_coordinator(self):
        pairs = [(self.hub, host) for host in self.hosts.values() if (self.hub, host) not in self.world.cuts]
        self.world.cuts |= dict.fromkeys(pairs, "drop")
        end = self.referee.note_fault("the coordinator is cut off", lasts=True)
        self._later(self._draw_seconds(), lambda: ([self.world.cuts.pop(pair) for pair in pairs], end()))

    def _change_address(self):
        host = self.hosts[self.rng.choice(self.names)]
        host.ip = f"10.1.{self.world.take_number()}.1"
        self.referee.note_fault(f"{host.name} gets the address {host.ip}", host.name)

    def _visit(self, seconds=None):
        """Start a site that has no checkpoint, and kill it later."""
        self.disks.pop("newcomer", None)
        self._start("newcomer")
        self._later(seconds or self._draw_seconds() + 1, partial(self._stop, "newcomer"))

    def _visit_behind_firewall(self):
        seconds = self.rng.choice([2, 2, 8]) * TIMEOUT
        others = self.rng.sample(self._list_others(""), self.rng.choice([1, len(self.names)]))
        self._stop("newcomer")
        self._cut("newcomer", others, seconds + 0.1)
        self._visit(seconds)

    def _start_stranger(self):
        """Start a site with another model, and perhaps with more rounds than the job."""
        self.disks["stranger"] = self.rng.choice([None, (Position(1, 1000, 1 << 32), 1000, 0.0, 1.0, "")])
        self._start("stranger", "another")
        self._later(self._draw_seconds() + 1, partial(self._stop, "stranger"))

    def _start_unrelated(self):
        """Start a site with the same model but other trained weights: a checkpoint, or the start of a fine-tuning."""
        self._stop("unrelated")
        rounds = self.rng.choice([1, 1000] if self.loads_late else [0, 1, 1000])
        position = Position(self.world.take_number(), rounds, 1 << 32)
        self.disks["unrelated"] = (position, rounds, 7.0, 1.0, "") if rounds else None
        self.bases["unrelated"] = "unrelated"
        self._start("unrelated")
        self._later(self._draw_seconds() + 1, partial(self._stop, "unrelated"))


FAULTS = {
    SimulatedJob._kill: 3,
    SimulatedJob._kill_all: 3,
    SimulatedJob._power_cut: 2,
    SimulatedJob._return_empty_long_before_the_others: 1,
    SimulatedJob._freeze: 3,
    SimulatedJob._restart_coordinator: 3,
    SimulatedJob._freeze_coordinator: 2,
    SimulatedJob._cut_coordinator: 2,
    SimulatedJob._cut_pair: 3,
    SimulatedJob._isolate: 3,
    SimulatedJob._unplug: 1,
    SimulatedJob._change_address: 1,
    SimulatedJob._visit_behind_firewall: 2,
    SimulatedJob._start_stranger: 1,
    SimulatedJob._start_unrelated: 3,
    SimulatedJob._roll_back: 10,
    SimulatedJob._hang: 3,
}
_BETWEEN_SITES = (SimulatedJob._cut_pair, SimulatedJob._isolate, SimulatedJob._visit_behind_firewall)
RELAY_FAULTS = {fault: weight for fault, weight in FAULTS.items() if fault not in _BETWEEN_SITES}
RELAY_FAULTS |= {SimulatedJob._unplug: 5, SimulatedJob._break_lane: 4, SimulatedJob._visit: 2}


def drop_newest(policy, job):
    if has_misses := policy._has_misses(job, is_certain=True):
        sites = {job.members[-1]: "it cannot reach the others"}
        policy._client.post(Drop(attempt=job.attempt, sites=sites, is_link=True))
    return has_misses


def ignoring_arrivals(polling, job, *arguments, may_come=Polling._may_come, **options):
    return may_come(polling, replace(job, arrivals={}), *arguments, **options)


REVERTS = {
    "displacement": [(Job, "has_progress", property(lambda _: False))],
    "grace": [(Admission, "awaits_newer_state", lambda *_: False)],
    "newcomer": [
        (Admission, "_find_broken_link", lambda *_: ""),
        (Admission, "list_waiting", lambda _, job: [*job.candidates]),
    ],
    "blame": [(EvictionPolicy, "drop_unreachable", drop_newest)],
    "rollback": [(origins.Weights, "is_after", lambda one, other: one.position.is_after(other.position))],
    "polls": [(Polling, "_may_come", ignoring_arrivals)],
    "whole": [(whole_steps, "_is_whole", lambda _: True)],
    "origin": [(origins, "_may_give_way", lambda *_: True)],
}
"""The safeguards that can be undone, each as the attributes that replace it."""


def simulate(seed, revert=None, on_write=lambda key, value: None, *, is_relayed=False):
    """Run one seed, and return the broken rule or "", the history, and the counts of the faults."""
    job = SimulatedJob(seed, on_write, is_relayed=is_relayed)
    with ExitStack() as stack:
        stack.enter_context(mock.patch.dict(os.environ, {HEARTBEAT_SECONDS: str(TIMEOUT), JOIN_SECONDS: "1800"}))
        stack.enter_context(mock.patch.object(member, "notice", job.referee.note_warning))
        stack.enter_context(mock.patch.object(transfer, "_PIECE_BYTES", PIECE_BYTES))
        stack.callback(sys.set_asyncgen_hooks, *sys.get_asyncgen_hooks())  # The event loops end in any order.
        for patch in [*REVERTS.get(revert, ()), *(site_relay.list_patches(job.world) if is_relayed else ())]:
            stack.enter_context(mock.patch.object(*patch))
        stack.callback(job.world.close)
        try:
            job.run()
        except RuleBroken as error:
            return str(error), list(job.referee.history), job.faults
        return "", list(job.referee.history), job.faults + Counter({f"jobs of {len(job.names)} sites": 1})


def compute_digest(seed):
    """Return a hash of a seed's history, events and heartbeats. It ignores the order of keys, and those set to null."""
    torch.set_num_threads(1)
    digest = hashlib.sha256()

    def add(key, value):
        content = {name: each for name, each in json.loads(value).items() if each is not None}
        digest.update(json.dumps([key, content], sort_keys=True).encode())

    problem, history, _ = simulate(seed, on_write=add)
    digest.update(json.dumps([problem, history]).encode())
    return digest.hexdigest()[:16]


def describe_failure(seed, problem, history, lines=25, *, is_relayed=False):
    replay = f"Replay it with: python tests/support/site_simulation.py --seed {seed}{' --relay' * is_relayed}"
    return "\n".join([f"Seed {seed}: {problem}", history[0], *history[1:][-lines:], replay])


def run_seed(options, seed):
    torch.set_num_threads(1)
    return seed, *simulate(seed, options.revert, is_relayed=options.relay)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, help="Replay this seed, and print its whole history.")
    parser.add_argument("--first", type=int, default=0, help="The first seed.")
    parser.add_argument("--minutes", type=float, default=1)
    parser.add_argument("--seeds", type=int, help="Stop after that many, if the minutes allow them.")
    parser.add_argument("--processes", type=int, default=os.cpu_count())
    parser.add_argument("--relay", action="store_true", help="Send all traffic through the relay.")
    parser.add_argument("--revert", choices=REVERTS)
    parser.add_argument("--digest", type=int, metavar="SEEDS", help="Print a hash of each of that many seeds.")
    options = parser.parse_args()
    if options.digest:
        numbers = range(options.first, options.first + options.digest)
        with multiprocessing.Pool(options.processes) as pool:
            for seed, digest in zip(numbers, pool.imap(compute_digest, numbers), strict=True):
                print(seed, digest, flush=True)
        return False
    if options.seed is not None:
        problem, history, _ = simulate(options.seed, options.revert, is_relayed=options.relay)
        print(*history, problem or "All rules held.", sep="\n")
        return bool(problem)
    began, seeds, failures, counts = time.monotonic(), 0, 0, Counter()
    with multiprocessing.Pool(options.processes, maxtasksperchild=200) as pool:
        numbers = range(
            options.first, options.first + (options.seeds or int(options.minutes * 600 * options.processes))
        )
        for seed, problem, history, faults in pool.imap(partial(run_seed, options), numbers):
            seeds, failures, counts = seeds + 1, failures + bool(problem), counts + faults
            if problem:
                print(describe_failure(seed, problem, history, is_relayed=options.relay), end="\n\n", flush=True)
            if seeds % 100 == 0:
                print(f"{seeds} seeds, {failures} failed", flush=True)
            if time.monotonic() - began > 60 * options.minutes:
                break
    print(*(f"{count:6} {name.replace('_', ' ')}" for name, count in sorted(counts.items())), sep="\n")
    print(f"{failures} of {seeds} seeds failed.")
    return bool(failures)


if __name__ == "__main__":
    sys.exit(main())
