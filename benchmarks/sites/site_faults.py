"""Inject faults into jobs of three sites, and check that none hangs and that all members keep equal weights.

    python benchmarks/sites/site_faults.py --rig           # 200 faults on four hosts, as root; ten minutes
    python benchmarks/sites/site_faults.py --faults 12     # on loopback, without cut links
    python benchmarks/sites/site_faults.py --rig --relay   # through the coordinator's relay
    python benchmarks/sites/site_faults.py --rig --relay --split-batches --faults 100
    python benchmarks/sites/site_faults.py --rig --relay --exact --faults 100

The faults are kills of a site or of all sites, freezes, links that fail for one site or for one pair, and kills and
freezes of the coordinator. Through the relay, a site's only link is that to the coordinator, which fails in either
direction. Each fault comes at a random moment, or during a synchronization, or while a site receives the state.
A killed site may return with an empty disk, as long as one checkpoint remains. A fault may begin before the
previous one has ended. The jobs differ in their strategy, and in whether their sites are sharded. In some of
them the sites differ in their processes, batches and speed, a deadline cuts rounds short, and a sharded site may return
with another number of processes. The heartbeat timeout is 2 s.

After each round, every member logs a checksum and a few projections of the common weights. The checksums must be equal,
except between unequal sites, which round the ends of their shards differently until the job ends.
The projections must match a serial replay of the membership log, which is written here from the papers' formulas.
A job with a codec, as `auto` has, is checked only for equality. No site may end with an error, and no job may begin
again from zero. The jobs 10 to 14 use the delay-corrected merge.

With `--split-batches`, the jobs are runs of `fit` with AdamW, whose first site is three times as slow as the others.
They are not replayed. Instead, the shares of sites that have trained on from a round must add up to the batch, and all
sites must end with the same weights.

With `--exact`, the jobs use `allreduce` with AdamW and clipping, and one torch optimizer replays them. Their gradients
leave from the backward pass in small buckets, and a fault "in a synchronization" comes while those travel. The last job
is a run of `fit` with split batches. There each step must count once, with its whole batch.
"""

import argparse
import copy
import json
import mmap
import os
import random
import shutil
import signal
import sys
import time
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, distribute_tensor

import anabranch
from anabranch.comm.compression import streamed_mean
from anabranch.job.elastic_group import ElasticGroup
from anabranch.sites.member import Membership
from anabranch.sites.protocol import transfer
from anabranch.sites.protocol.exchange import Exchanger
from anabranch.training.run_directory import list_checkpoints
from anabranch.utils.launch_info import HEARTBEAT_SECONDS

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.rig import add_rig_option
from harness.sites import Hosts, open_hosts, wait_until

SITES, EVERY, RATE, SHAPE, TIMEOUT, HANG_SECONDS = 3, 4, 0.02, (60, 200), 2.0, 90.0
TRAINING, SYNCHRONIZING, RECEIVING = range(3)


@dataclass(frozen=True)
class JobSpec:
    """A job: the arguments of `spread`, the processes per site (0 for unequal sites), and its outer optimizer."""

    strategy: str
    shards: int
    min_sites: int
    outer_rate: float
    momentum: float
    nesterov: bool = True
    is_split: bool = False

    @property
    def is_exact(self) -> bool:
        """Whether each step is a round of gradients."""
        return self.strategy.startswith("allreduce")

    @property
    def delay(self) -> int:
        """The steps from the start of a round until it is applied."""
        return int(self.strategy.startswith("streaming"))


_CARRY = "streaming-diloco --carry --fragments 2 --delay 1"
JOBS = (
    JobSpec("diloco", 1, 1, 0.7, 0.9),
    JobSpec("streaming-diloco --fragments 2 --delay 1 --compress none", 2, 2, 0.4, 0.9),
    JobSpec("diloco", 2, 2, 0.7, 0.9),
    JobSpec("streaming-diloco --fragments 2 --delay 1 --compress none", 1, 1, 0.4, 0.9),
    JobSpec("averaging", 1, 2, 1.0, 0.0),
    JobSpec("slowmo", 2, 1, 1.0, 0.5, nesterov=False),
    JobSpec("bmuf", 1, 2, 1.0, 0.5),
    JobSpec("streaming-diloco --fragments 2 --delay 1 --compress bf16", 1, 2, 0.4, 0.9),
    JobSpec("diloco", 0, 2, 0.7, 0.9),
    JobSpec("streaming-diloco --fragments 2 --delay 1 --compress none", 0, 1, 0.4, 0.9),
    JobSpec(f"{_CARRY} --compress none", 1, 1, 1.0, 0.0),
    JobSpec(f"{_CARRY} --compress none --outer-learning-rate 0.8 --outer-momentum 0.5", 2, 2, 0.8, 0.5),
    JobSpec(f"{_CARRY} --compress none", 0, 1, 1.0, 0.0),
    JobSpec("auto", 1, 2, 1.0, 0.0),
    JobSpec("auto", 0, 1, 1.0, 0.0),
)
SPLIT_JOBS = tuple(
    JobSpec(strategy, 1, min_sites, 1.0, 0.0, is_split=True)
    for strategy, min_sites in (
        ("auto", 1),
        (f"diloco --every {EVERY}", 2),
        (f"{_CARRY} --every {EVERY}", 2),
        (f"streaming-diloco --fragments 2 --delay 1 --every {EVERY}", 1),
    )
)
EXACT_JOBS = (
    *(JobSpec("allreduce", shards, min_sites, 1.0, 0.0) for shards, min_sites in ((1, 1), (1, 2), (0, 1))),
    JobSpec("allreduce --compress bf16", 1, 1, 1.0, 0.0),
    JobSpec("allreduce --compress fp4", 1, 2, 1.0, 0.0, is_split=True),
)
SPLIT_BATCH, CLIP_NORM, ADAM_RATE = 24, 1.0, 0.001
BUCKET, BUCKET_SECONDS = 2048, 0.002


def make_model() -> nn.Linear:
    torch.manual_seed(0)
    return nn.Linear(SHAPE[1], SHAPE[0], bias=False, dtype=torch.float64)


def make_batch(site: str, step: int, size: int) -> tuple[Tensor, Tensor]:
    generator = torch.Generator().manual_seed(zlib.crc32(f"{site} {step}".encode()))
    return torch.randn(size, sum(SHAPE), generator=generator, dtype=torch.float64).split(SHAPE[::-1], 1)


def project(weights: Tensor) -> list[float]:
    directions = torch.randn(4, weights.numel(), generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    return (directions @ weights.flatten()).tolist()


class Shared:
    """Numbers in memory that the controller shares with the sites: their phases and steps, and the last step."""

    def __init__(self) -> None:
        numbers = torch.frombuffer(mmap.mmap(-1, 8 * (2 * SITES + 1)), dtype=torch.int64)
        self.phases, self.steps, self.limit = numbers.split([SITES, SITES, 1])
        self.limit.fill_(sys.maxsize)


def run_site(spec: JobSpec, hosts: Hosts, shared: Shared, number: int, rank: int, size: int, start: str) -> None:
    """Train as process `rank` of `size` in site `number`. The path `start` is unique to this start of the site."""
    name, model = f"site{number}", make_model()
    batch, pause = (4, 0.01) if spec.shards else (4 + number, 0.06 if number == 0 else 0.01)
    if size > 1:
        dist.init_process_group("gloo", f"file://{start}", rank=rank, world_size=size)
        fully_shard(model)

    def write(entry: dict[str, Any]) -> None:
        if rank == 0:
            with (hosts.folder / "rounds.jsonl").open("a", encoding="utf-8") as file:
                file.write(json.dumps(entry | {"site": name}) + "\n")

    get_group = instrument(write, shared.phases[number])
    hosts.invite(name)
    if spec.is_split:
        fit_site(spec, hosts, name, SplitWatch(shared, number, get_group, write))
        return
    optimizer, pointer = torch.optim.SGD(model.parameters(), RATE), hosts.folder / f"{name}.complete"
    if spec.is_exact:
        optimizer = torch.optim.AdamW(model.parameters(), ADAM_RATE)
        spread_buckets(write)
    options = {"store": hosts.coordinator, "site": name, "min_sites": spec.min_sites, "examples_per_step": batch}
    options |= {} if spec.shards else {"deadline": 0.01}
    options |= {} if spec.strategy == "auto" or spec.is_exact else {"every": EVERY}
    with anabranch.spread(model, optimizer, spec.strategy, **options) as replica:
        if identity := resume(replica, optimizer, pointer):
            is_common = torch.equal(read_weights(model), read_common(replica, model))
            write(
                {"kind": "resume", "id": identity, "step": replica.steps, "time": time.time(), "is_common": is_common}
            )
        logged, is_first = len(replica.membership_log), True
        while (step := replica.steps) < shared.limit:
            x, y = make_batch(name, step, batch)
            optimizer.zero_grad()
            (model(x) - y).square().mean().backward()
            shared.phases[number] = SYNCHRONIZING if (step + 1) % (EVERY >> spec.delay) == 0 else TRAINING
            if spec.is_exact:
                shared.phases[number] = SYNCHRONIZING
                time.sleep(3 * BUCKET_SECONDS)  # Half of the buckets leave before the step.
                replica.average_gradients()
                nn.utils.clip_grad_norm_(model.parameters(), CLIP_NORM)
            optimizer.step()
            shared.phases[number], shared.steps[number] = TRAINING, replica.steps
            time.sleep(pause)
            if spec.is_exact or len(replica.membership_log) > logged:
                logged = len(replica.membership_log)
                position = get_group().membership.position  # A newcomer may be beyond the round of its last entry.
                weights = read_common(replica, model)
                write(
                    {
                        "kind": "weights",
                        "id": position.history,
                        "crc": zlib.crc32(weights.numpy()),
                        "at": project(weights),
                    }
                )
                if position.round % 3 == 0 or is_first:
                    is_first = False
                    save(replica, optimizer, pointer, rank, position.history)


@dataclass
class SplitWatch(anabranch.Callback):
    """A callback that paces the site with that `number`, logs its common weights, and ends it at the last step."""

    shared: Shared
    number: int
    get_group: Callable[[], ElasticGroup]
    write: Callable[[dict[str, Any]], None]
    logged: int = 0

    def on_step(self, _task: str, step: Any) -> None:
        self.shared.phases[self.number], self.shared.steps[self.number] = TRAINING, step.index + 1
        time.sleep(step.examples * (0.003 if self.number == 0 else 0.001))
        group = self.get_group()
        ends_round = (step.index + 1) % 2 == 0  # In the other steps, a round may be committed and not yet merged.
        if ends_round and self.logged != (identity := group.membership.position.history):
            self.logged = identity
            weights = group.get_common_weights()
            self.write({"kind": "weights", "id": identity, "crc": zlib.crc32(weights.numpy()), "at": project(weights)})
        self.shared.phases[self.number] = SYNCHRONIZING if ends_round else TRAINING

    def on_epoch(self, epoch: Any) -> bool:
        return bool(epoch.steps >= self.shared.limit)


def fit_site(spec: JobSpec, hosts: Hosts, name: str, watch: SplitWatch) -> None:
    """Train the site `name` of a job with split batches. The same call resumes it."""
    data = make_batch("all", 0, 5 * EVERY * SPLIT_BATCH)
    recipe = {"optimizer": "adamw", "learning_rate": 0.001, "batch_size": SPLIT_BATCH, "epochs": 10_000}
    result = anabranch.fit(
        make_model(),
        data,
        test=make_batch("test", 0, 8),
        loss=nn.MSELoss(),
        strategy=f"{spec.strategy} --checkpoint-seconds 0.3",
        split_batches=True,
        dtype="float64",
        join=hosts.coordinator,
        site=name,
        min_sites=spec.min_sites,
        out=hosts.folder / name,
        resume=True,
        callbacks=watch,
        threads=1,
        progress=False,
        **recipe,
    )
    watch.write({"kind": "result", "hash": result.summary["weights_sha256"]})


def read_weights(model: nn.Linear) -> Tensor:
    return (model.weight.full_tensor() if isinstance(model.weight, DTensor) else model.weight).detach().clone()


def read_common(replica: anabranch.Spread, model: nn.Linear) -> Tensor:
    with replica.synchronized():
        return read_weights(model)


def instrument(write: Callable[[dict[str, Any]], None], phase: Tensor) -> Callable[[], ElasticGroup]:
    """Write each entry of the membership log at once, since a kill may follow, and show when the state is arriving.

    Return a function that gives the site's present group.
    """
    groups = list[ElasticGroup]()
    log, receive, attach = Membership._log, transfer.StateReceiver._receive_state, ElasticGroup.attach

    def log_and_write(self: Membership, kind: str, **entry: object) -> None:
        log(self, kind, **entry)
        write({"kind": kind, "time": time.time(), "round": self.position.round, "id": self.position.history, **entry})

    def show_and_receive(*arguments: Any) -> Any:
        phase.fill_(RECEIVING)
        return receive(*arguments)

    def write_and_attach(self: ElasticGroup, task: Any, *arguments: Any, **keywords: Any) -> None:
        write({"kind": "start", "step": task.steps, "time": time.time()})
        attach(self, task, *arguments, **keywords)
        groups.append(self)

    Membership._log, transfer.StateReceiver._receive_state = log_and_write, show_and_receive
    ElasticGroup.attach = write_and_attach
    return lambda: groups[-1]


def spread_buckets(write: Callable[[dict[str, Any]], None]) -> None:
    """Send the small gradient as a large one leaves, in several buckets. Log the rounds that have begun early."""
    run = streamed_mean.StreamedMean.run
    note_commit = Exchanger.note_commit

    def run_slowly(self: streamed_mean.StreamedMean, weight: float, read: Callable[[int], Any]) -> None:
        run(self, weight, lambda number: time.sleep(BUCKET_SECONDS) or read(number))

    def note_and_write(self: Exchanger, job: Any, ballot: Any) -> None:
        if ballot.is_early:
            write({"kind": "early", "id": job.position.history})
        note_commit(self, job, ballot)

    streamed_mean.BLOCK = BUCKET
    streamed_mean.LEAST_BUCKET = BUCKET
    streamed_mean.StreamedMean.run = run_slowly
    Exchanger.note_commit = note_and_write


def save(replica: anabranch.Spread, optimizer: torch.optim.Optimizer, pointer: Path, rank: int, identity: int) -> None:
    """Save the site's state after the round `identity` in the file `pointer`, for any number of processes."""
    state = replica.state_dict() | optimizer.state_dict()["state"].get(0, {})
    state = {name: x.full_tensor() if isinstance(x, DTensor) else x for name, x in state.items()}
    if rank == 0:
        partial_path = pointer.with_suffix(f".{identity}.partial")
        safetensors.torch.save_file({name: x.clone() for name, x in state.items()}, partial_path)
        partial_path.replace(pointer)


def resume(replica: anabranch.Spread, optimizer: torch.optim.Optimizer, pointer: Path) -> int:
    """Offer the site's checkpoint to the job. Return the ID of the round that the site then holds, or 0 without one."""
    if not pointer.exists():
        return 0
    saved = safetensors.torch.load_file(pointer)
    state = replica.state_dict()
    [weight] = optimizer.param_groups[0]["params"]
    if "step" in saved:  # As in a user's loop, it is loaded even if the job is beyond it.
        moments = {name: torch.zeros_like(weight) for name in ("exp_avg", "exp_avg_sq")}
        optimizer.state[weight] = {"step": torch.zeros(()), **moments}
    for name, x in (state | optimizer.state.get(weight, {})).items():
        is_sharded = isinstance(x, DTensor)
        x.copy_(distribute_tensor(saved[name], x.device_mesh, x.placements) if is_sharded else saved[name])
    replica.load_state_dict(state)
    return int(replica.state_dict()["membership"].flatten()[2])


class Controller:
    """The processes of one job, and the faults that strike them."""

    def __init__(self, spec: JobSpec, hosts: Hosts, rng: random.Random) -> None:
        self.spec, self.hosts, self.rng, self.shared = spec, hosts, rng, Shared()
        self.problems, self.faults = list[str](), Counter[str]()
        self.empty_disks = 0
        self._repairs: list[tuple[float, Callable[[], object]]] = []
        self._coordinator: int | None = hosts.start_coordinator()
        self._sites: dict[int, list[int]] = {}
        self._finished, self._starts = set[int](), 0
        for number in range(SITES):
            self._start(number)

    def run(self, faults: int) -> None:
        """Inject the faults, let the job recover, and have it finish."""
        if self.spec.is_split:  # A job whose sites all die before their first checkpoints must wait, by design.
            self._wait(lambda: self.shared.steps.min() > 20 * EVERY, HANG_SECONDS)
        while self.faults.total() < faults and not self.problems:
            if not self._repairs or self.rng.random() < 0.6:
                self._await_progress(everyone=not self.faults)
            self._strike()
            self._wait(lambda: False, self.rng.uniform(0, 0.6))
        if self._await_progress(everyone=True):
            self.shared.limit.fill_(int(self.shared.steps.max()) + (40 if self.spec.is_split else 10) * EVERY + 1)
            if not self._wait(lambda: len(self._finished) == SITES, HANG_SECONDS):
                self.problems.append("The job did not finish.")

    def _await_progress(self, *, everyone: bool = False) -> bool:
        """Wait for all repairs, and then for two rounds."""
        self._wait(lambda: not self._repairs, HANG_SECONDS)
        seen = [set[int]() for _ in range(SITES)]

        def has_progressed() -> bool:
            for steps, step in zip(seen, self.shared.steps.tolist(), strict=True):
                steps.add(step)
            return (all if everyone else any)(len(steps) > 2 * EVERY for steps in seen)

        if not (self._wait(has_progressed, HANG_SECONDS) or self.problems):
            self.problems.append(f"The job hangs at the steps {self.shared.steps.tolist()}.")
        return not self.problems

    def _wait(self, condition: Callable[[], object], seconds: float) -> bool:
        def look() -> object:
            due = [repair for at, repair in self._repairs if at <= time.monotonic()]
            self._repairs = [(at, repair) for at, repair in self._repairs if repair not in due]
            for repair in due:
                repair()
            for number, processes in self._sites.items():
                for process in list(processes):
                    if (code := self.hosts.poll(process)) is not None:
                        processes.remove(process)
                        self.problems += [f"site{number} ended with code {code}."] * bool(code)
                        self._finished |= set() if processes else {number}
            return self.problems or condition()

        return wait_until(look, seconds) and not self.problems

    def _start(self, number: int) -> None:
        self._starts += 1
        start = str(self.hosts.folder / f"start{self._starts}")
        size = self.spec.shards or (self.rng.choice([2, 3]) if number else 1)
        work = partial(run_site, self.spec, self.hosts, self.shared, number, size=size, start=start)
        self._sites[number] = [self.hosts.start(number, f"site{number}", partial(work, rank)) for rank in range(size)]

    def _after(self, seconds: float, repair: Callable[[], object]) -> None:
        self._repairs.append((time.monotonic() + seconds, lambda: repair()))

    def _empty_disk(self, number: int) -> None:
        """Delete the checkpoint of a site that has been killed, if the first site's remains. That one is never lost."""
        folder = self.hosts.folder
        if number != 0 and ((folder / "site0.complete").exists() or list_checkpoints(folder / "site0" / "checkpoints")):
            (folder / f"site{number}.complete").unlink(missing_ok=True)
            shutil.rmtree(folder / f"site{number}", ignore_errors=True)
            self.empty_disks += 1

    def _kill(self, number: int) -> None:
        self.hosts.kill(*self._sites.pop(number))
        self.shared.phases[number] = TRAINING
        if self.rng.random() < 0.5:
            self._empty_disk(number)
        self._after(self.rng.uniform(0, 0.8), partial(self._start, number))

    def _restart_coordinator(self) -> None:
        self._coordinator = self.hosts.start_coordinator()

    def _strike(self) -> None:
        rng, hosts, phases = self.rng, self.hosts, self.shared.phases
        if not self._sites:
            return
        moment = rng.choice(["at random", "in a synchronization", "in a join"])
        if moment == "in a join" and len(self._sites) == SITES:  # Somebody has to join.
            self._kill(rng.choice([*self._sites]))
            self.faults["kill, at random"] += 1
        phase = {"in a synchronization": SYNCHRONIZING, "in a join": RECEIVING}.get(moment)
        if phase and not self._wait(lambda: (phases == phase).any(), 4):
            moment = "at random"
        if not self._sites:
            return
        kinds = (
            ["kill"] * 4 + ["freeze"] * 3 + ["kill all", "kill coordinator", "kill coordinator", "freeze coordinator"]
        )
        if hosts.on_rig:
            direct = ["cut off", "cut link", "isolate", "cut pair", "cut pair"]
            kinds += ["cut uplink", "cut downlink"] * 2 if hosts.keys else direct
        kind, number = rng.choice(kinds), rng.choice([*self._sites])
        seconds = rng.uniform(0.2, 1.6 * TIMEOUT)
        if "coordinator" in kind and self._coordinator is None:
            return
        self.faults[f"{kind}, {moment}"] += 1
        with (hosts.folder / "faults.log").open("a", encoding="utf-8") as log:
            print(time.strftime("%X"), kind, number, f"{seconds:.1f} s", moment, self.shared.steps.tolist(), file=log)
        if kind in ("kill", "kill all"):
            for each in [number] if kind == "kill" else list(self._sites):
                self._kill(each)
        elif kind == "kill coordinator":
            hosts.kill(self._coordinator)
            self._coordinator = None
            self._after(seconds / 2, self._restart_coordinator)
        elif kind.startswith("freeze"):
            process = rng.choice(self._sites[number]) if kind == "freeze" else self._coordinator
            hosts.send_signal(process, signal.SIGSTOP)
            self._after(seconds, partial(hosts.send_signal, process, signal.SIGCONT))
        elif kind in ("cut uplink", "cut downlink"):
            ends = (number, SITES) if kind == "cut uplink" else (SITES, number)
            hosts.set_link(*ends, is_up=False)
            self._after(min(1.5 * seconds, 2.5 * TIMEOUT), partial(hosts.set_link, *ends, is_up=True))
        else:
            others = [host for host in range(hosts.count) if host != number]
            peers = [host for host in others if host < SITES]
            choices = {"cut off": others, "isolate": peers, "cut pair": [rng.choice(peers)]}
            seconds += TIMEOUT if kind in ("isolate", "cut pair") else 0  # long enough for a site to be blamed
            for other in choices.get(kind, [rng.choice(others)]):
                hosts.set_link(number, other, is_up=False)
                self._after(min(1.5 * seconds, 2.5 * TIMEOUT), partial(hosts.set_link, number, other, is_up=True))


@dataclass
class ReplayState:
    """The common weights and their momentum, and each site's own weights, at the end of `step`.

    `skipped` has the recent steps that each site has not taken.
    """

    step: int
    common: Tensor
    momentum: Tensor
    local: dict[str, Tensor]
    skipped: dict[str, set[int]]


def replay_round(
    spec: JobSpec, state: ReplayState, entry: dict[str, Any], joined: set[str], first_steps: dict[str, int]
) -> ReplayState:
    """Return the state after the round `entry`. The sites in `joined` begin it with the common weights.

    `first_steps` has the step at which each site last started or received a state.
    """

    def train(site: str, weights: Tensor, steps: range) -> Tensor:
        for step in steps:
            x, y = make_batch(site, step, 4 if spec.shards else 4 + int(site[-1]))
            weights = weights - RATE * 2 / y.numel() * ((x @ weights.view(SHAPE).T - y).T @ x).flatten()
        return weights

    sent, half = entry["step"], len(state.common) // 2
    part = slice(None) if not spec.delay else slice(half) if sent % EVERY == 0 else slice(half, None)
    # A site that is no member may be applying the rounds without any steps, before it enters.
    local = {f"site{number}": state.common for number in range(SITES)}
    skipped = {site: set(range(sent - EVERY, sent)) for site in local}
    for site, (share, *_) in entry["work"].items():
        window = range(
            first_steps[site] if sent < 2 * EVERY and spec.delay else max(sent - EVERY, first_steps[site]), sent
        )
        window = range(max(sent - EVERY, window.start), sent) if sent % EVERY == 0 else window
        earlier = state.skipped.get(site, set()) & set(window)
        last = sent - (round((1 - share) * len(window)) - len(earlier))  # A site skips the end of a round.
        skipped[site] = earlier | set(range(last, sent))
        weights = state.common if site in joined else state.local.get(site, state.common)
        local[site] = train(site, weights, range(state.step, last))
    examples = {site: entry["work"][site][0] * entry["work"][site][1] for site in entry["contributors"]}
    mean = sum(count * local[site][part] for site, count in examples.items()) / sum(examples.values())
    gradient = state.common[part] - mean
    common, momentum = state.common.clone(), state.momentum.clone()
    momentum[part] = spec.momentum * momentum[part] + gradient
    common[part] -= spec.outer_rate * (gradient + spec.momentum * momentum[part] if spec.nesterov else momentum[part])
    for site, weights in local.items():
        local[site] = train(site, weights, range(sent, sent + spec.delay)).clone()
        if "carry" in spec.strategy:
            local[site][part] += common[part] - weights[part]
        else:
            local[site][part] = (local[site][part] + common[part]) / 2 if spec.delay else common[part]
    return ReplayState(sent + spec.delay, common, momentum, local, skipped)


def replay_exact_steps(rounds: dict[int, dict[str, Any]]) -> dict[int, list[float]]:
    """Return the projected weights after each of the `rounds`, from one model on the examples of its contributors."""
    model = make_model()
    states, projections = {0: (model, torch.optim.AdamW(model.parameters(), ADAM_RATE))}, {}
    children = Counter(entry["parent"] for entry in rounds.values())
    for entry in sorted(rounds.values(), key=lambda entry: entry["round"]):
        state = states[entry["parent"]]
        model, optimizer = states[entry["id"]] = copy.deepcopy(state) if children[entry["parent"]] > 1 else state
        if batches := [make_batch(x, entry["step"] - 1, int(entry["work"][x][1])) for x in entry["contributors"]]:
            x, y = map(torch.cat, zip(*batches, strict=True))
            optimizer.zero_grad()
            (model(x) - y).square().mean().backward()
            nn.utils.clip_grad_norm_(model.parameters(), CLIP_NORM)
            optimizer.step()
        projections[entry["id"]] = project(model.weight.detach())
    return projections


def check_log(spec: JobSpec, path: Path, last_step: int) -> tuple[list[str], int, float | None]:
    """Return the problems in the sites' log, its number of rounds, and the largest relative error of the replay."""
    log = [json.loads(line) for line in path.read_text(encoding="utf-8").splitlines()]
    rounds = {entry["id"]: entry for entry in reversed(log) if entry["kind"] == "round" and entry["step"] < last_step}
    checksums, projections, joins, starts = defaultdict(set), defaultdict(list), defaultdict(list), []
    for entry in log:
        if entry["kind"] == "weights" and entry["id"] in rounds:
            checksums[entry["id"]].add(entry["crc"] if spec.shards else 0)
            projections[entry["id"]].append(torch.tensor(entry["at"], dtype=torch.float64))
        elif entry["kind"] == "start":
            starts.append(entry)
        elif entry["kind"] in ("join", "resume"):
            joins[entry["id"]].append(entry)
    problems = [
        f"The weights differ after round {rounds[key]['round']}." for key in checksums if len(checksums[key]) > 1
    ]
    if sum(entry["round"] == 1 for entry in rounds.values()) > 1:
        problems.append("The job has begun again from untrained weights.")
    if spec.is_exact and any("weights differ" in str(entry["dropped"]) for entry in rounds.values()):
        problems.append("A site has taken another step than the others.")
    if spec.is_split:
        return problems + check_shares(log, rounds, is_exact=spec.is_exact), len(rounds), None
    if "bf16" in spec.strategy or spec.strategy == "auto":
        return problems, len(rounds), None
    if spec.is_exact:
        pairs = [(x, at) for key, at in replay_exact_steps(rounds).items() for x in projections[key]]
        worst = max(float((x.new_tensor(at) - x).norm() / x.norm()) for x, at in pairs)
        return problems + [f"The replay is off by {worst:.2g}."] * (worst > 1e-9), len(rounds), worst
    weights = make_model().weight.detach().flatten()
    states, worst = {0: ReplayState(0, weights, torch.zeros_like(weights), {}, {})}, 0.0
    for entry in sorted(rounds.values(), key=lambda entry: entry["round"]):  # A job that stops may repeat rounds.
        latest = {start["site"]: start for start in joins[entry["parent"]] if start["time"] <= entry["time"]}
        parent = states[entry["parent"]]
        joined = {site for site, x in latest.items() if x.get("is_common", True) and x["step"] == parent.step}
        first_steps = {start["site"]: start["step"] for start in starts if start["time"] <= entry["time"]}
        state = states[entry["id"]] = replay_round(spec, parent, entry, joined, first_steps)
        for logged in projections[entry["id"]]:
            worst = max(worst, float((logged.new_tensor(project(state.common)) - logged).norm() / logged.norm()))
    return problems + [f"The replay is off by {worst:.2g}."] * (worst > 1e-9), len(rounds), worst


def check_shares(log: list[dict[str, Any]], rounds: dict[int, dict[str, Any]], *, is_exact: bool) -> list[str]:
    """Return the problems with the shares and the results in the `log` of a job with split batches."""
    starts = [entry["time"] for entry in log if entry["kind"] in ("start", "join")]
    steady = [
        entry
        for entry in rounds.values()
        if (parent := rounds.get(entry["parent"]))
        and parent["members"] == entry["members"]
        and not (entry["dropped"] or any(parent["time"] < start < entry["time"] for start in starts))
    ]
    counts = {entry["round"]: [work[1] for work in entry["work"].values()] for entry in steady}
    if is_exact:  # Whatever has failed, each step has one round that counts, and that has the whole batch.
        counts = {x["round"]: [x["work"][site][1] for site in x["contributors"]] for x in rounds.values()}
        counts = {number: each for number, each in counts.items() if each}
    problems = [f"The shares of round {key} are {x}." for key, x in counts.items() if sum(x) != SPLIT_BATCH]
    if is_exact and (step := find_miscounted_step(rounds)):
        problems.append(f"The examples of step {step} have not counted exactly once.")
    if not any(len(x) == SITES and len(set(x)) > 1 for x in counts.values()):
        problems.append("The shares have never followed the speeds.")
    if len({entry["hash"] for entry in log if entry["kind"] == "result"}) != 1:
        problems.append("The sites have not ended with the same weights.")
    return problems


def find_miscounted_step(rounds: dict[int, dict[str, Any]]) -> int:
    """Return a step that the history of the last of the exact `rounds` lacks or has twice, or else 0."""
    entry: dict[str, Any] | None = max(rounds.values(), key=lambda entry: entry["time"])
    steps = Counter[int]()
    while entry:
        steps[entry["step"]] += bool(entry["contributors"])
        entry = rounds.get(entry["parent"])
    return next((step for step in range(1, max(steps)) if steps[step] != 1), 0)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_rig_option(parser)
    parser.add_argument("--faults", type=int, default=200, help="Faults over all jobs. Default: 200.")
    parser.add_argument("--jobs", type=int, nargs="+", choices=range(len(JOBS)), help="Default: all.")
    parser.add_argument("--split-batches", action="store_true", help=f"Run {len(SPLIT_JOBS)} jobs that split batches.")
    parser.add_argument("--exact", action="store_true", help=f"Run {len(EXACT_JOBS)} jobs of allreduce, with --relay.")
    parser.add_argument("--relay", action="store_true", help="Send all traffic through the coordinator.")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--out", type=Path, help="New directory for the logs. Default: none are kept.")
    options = parser.parse_args()
    os.environ[HEARTBEAT_SECONDS], faults, failed = str(TIMEOUT), Counter[str](), False
    torch.set_num_threads(1)
    if options.exact and not options.relay:
        parser.error("Only the relay lets the sites of allreduce fail. Add --relay.")
    jobs = EXACT_JOBS if options.exact else SPLIT_JOBS if options.split_batches else JOBS
    options.jobs = options.jobs or range(len(jobs))
    if max(options.jobs) >= len(jobs):
        parser.error(f"These jobs have the numbers 0 to {len(jobs) - 1}.")
    for number in options.jobs:
        spec, began = jobs[number], time.monotonic()
        out = options.out and options.out / str(number)
        with open_hosts(SITES + 1, options.rig, 200, 5, out, is_relayed=options.relay) as hosts:
            controller = Controller(spec, hosts, random.Random(f"{options.seed} {number}"))
            controller.run(-(-options.faults // len(options.jobs)))
            hosts.kill_all()
            problems, rounds, error = check_log(spec, hosts.folder / "rounds.jsonl", int(controller.shared.limit))
            lines = (hosts.folder / "rounds.jsonl").read_text(encoding="utf-8").splitlines()
            entries = [entry for entry in map(json.loads, lines) if entry["kind"] == "round"]
            early_rounds = len({entry["id"] for entry in map(json.loads, lines) if entry["kind"] == "early"})
            partial_rounds = len({x["id"] for x in entries if any(work[0] < 1 for work in x["work"].values())})
        if spec.is_exact and spec.shards and not spec.is_split and early_rounds < rounds / 2:
            problems.append(f"Only {early_rounds} rounds have begun in the backward pass.")
        faults += controller.faults
        failed |= bool(problems := controller.problems + problems)
        replay = "no replay" if error is None else f"replay off by {error:.1g}"
        print(f"{spec.strategy}, {spec.shards or '1 to 3'} per site, min_sites={spec.min_sites}")
        counts = f"{controller.faults.total()} faults, {controller.empty_disks} empty disks, {rounds} rounds"
        counts += f" ({partial_rounds} cut short)" if partial_rounds and not spec.is_split else ""
        counts += f" ({early_rounds} begun early)" if early_rounds else ""
        print(f"  {counts}, {replay}, {time.monotonic() - began:.0f} s")
        print(*(f"  FAILED: {problem}\n" for problem in problems[:5]), sep="", end="", flush=True)
    print(f"{faults.total()} faults:", *(f"  {count:3} {kind}" for kind, count in sorted(faults.items())), sep="\n")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
