"""Faults at fixed points of the protocol, in forked processes. `test_site_faults.py` runs this script."""

import gc
import json
import os
import signal
import sys
import time
import traceback
from contextlib import suppress
from pathlib import Path

import torch
import torch._dynamo  # imported once, before the forks
import torch.distributed as dist
from site_threads import (
    Coordinator,
    Crash,
    RelayCoordinator,
    flatten,
    list_contributors,
    make_model,
    take_step,
    train,
    wait_until,
)
from time_limits import scale_timeout
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import anabranch
from anabranch.comm.long_link import LongLink
from anabranch.errors import CommunicationError
from anabranch.job.elastic_group import ElasticGroup
from anabranch.sites.member import Membership
from anabranch.sites.protocol import transfer
from anabranch.sites.protocol.watcher import JobWatcher
from anabranch.sites.transport.client import JobClient
from anabranch.sites.transport.relay import link  # noqa: F401
from anabranch.sites.transport.relay.keys import KeyFolder
from anabranch.utils.launch_info import HEARTBEAT_SECONDS

FOLDER, IS_RELAYED = Path(sys.argv[1]), sys.argv[3] == "relay"
os.setsid()  # The test ends this group, and with it every forked process.
(FOLDER / "group").write_text(str(os.getpid()))
os.environ["GLOO_SOCKET_IFNAME"] = "lo"
torch.set_num_threads(1)


def fork(work, *arguments):
    if process := os.fork():
        return process
    try:
        (FOLDER / f"{os.getpid()}.json").write_text(json.dumps(work(*arguments)))
    except BaseException:
        traceback.print_exc()
    os._exit(0)


def result(process):
    os.waitpid(process, 0)
    return json.loads((FOLDER / f"{process}.json").read_text())


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def intercept(owner, name, number, action, applies=lambda *_: True):
    """Call `action` before that call of a method or function, counted from 1, to which `applies` says yes."""
    original, calls = getattr(owner, name), []

    def wrapper(*arguments, **keywords):
        if applies(*arguments):
            calls.append(None)
            if len(calls) == number:
                action()
        return original(*arguments, **keywords)

    setattr(owner, name, wrapper)


class Remote:
    """The address of a coordinator in another process. A process with threads must not fork."""

    def __init__(self):
        def serve():
            coordinator = RelayCoordinator(FOLDER) if IS_RELAYED else Coordinator()
            (FOLDER / "partial").write_text(f"{coordinator.address}\n{coordinator.keys.path if IS_RELAYED else ''}")
            (FOLDER / "partial").replace(FOLDER / "address")
            while os.getppid() == parent:
                time.sleep(0.2)
            return coordinator.port

        parent = os.getpid()
        (FOLDER / "address").unlink(missing_ok=True)
        fork(serve)
        wait_until((FOLDER / "address").exists)
        self.address, self._keys = (FOLDER / "address").read_text().split("\n")

    def invite(self, name):
        return {"token": KeyFolder(Path(self._keys)).invite(name).reveal()} if IS_RELAYED else {}


def replay(contributors):
    """Return the weights of DiLoCo after rounds of four steps, each with the sites that its string lists."""
    model, common = make_model(), flatten(make_model())
    outer = torch.optim.SGD([common], 0.7, momentum=0.9, nesterov=True)
    for number, sites in enumerate(contributors):
        ends = []
        for site in sites:
            nn.utils.vector_to_parameters(common.clone(), model.parameters())
            for step in range(4 * number, 4 * number + 4):
                take_step(model, torch.optim.SGD(model.parameters(), 0.05), int(site), step)
            ends.append(flatten(model))
        common.grad = common - torch.stack(ends).mean(0)
        outer.step()
    return common


def check(results, allowed):
    """Check that the results of `train_together` or `run_site` are equal, and are those of the logged rounds."""
    contributors, weights = results[0]
    assert contributors in allowed, contributors
    assert all(other[1] == weights for other in results)
    torch.testing.assert_close(torch.tensor(weights, dtype=torch.float64), replay(contributors))


def intercept_admission(strategy, site):
    """Wait until the previous site is a member, and tell the next one when this site is."""
    wait_until(lambda: site == 0 or (FOLDER / f"member-{strategy}-{site - 1}").exists())
    intercept(Membership, "admit", 1, (FOLDER / f"member-{strategy}-{site}").touch)


def train_together(rank, size, shards, fault, strategy="diloco", *, survive=True, wraps=False):
    """Run one process of a job that one launcher has started, with `shards` processes in each site.

    Through the relay, its sites join one after the other, so that their updates are added in the same order.
    """
    dist.init_process_group("gloo", f"file://{FOLDER}/store-{strategy}-{survive}", rank=rank, world_size=size)
    model, options = make_model(), {"every": 4, "survive": survive}
    module = model
    if shards > 1:
        mesh = init_device_mesh("cpu", (size // shards, shards), mesh_dim_names=("site", "shard"))
        options["process_group"] = mesh.get_group("site")
        module = (
            DistributedDataParallel(model, process_group=mesh.get_group("shard"))
            if wraps
            else fully_shard(model, mesh=mesh["shard"])
        )
    if IS_RELAYED and survive:
        relay, site = RELAYS[strategy], rank // shards
        options = {"every": 4, "store": relay.address, "min_sites": size // shards, **relay.invite(str(site))}
        intercept_admission(strategy, site)
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    with anabranch.spread(module, optimizer, strategy, **options) as replica:
        if IS_RELAYED and survive:  # As with `survive`, the others continue without a site.
            object.__setattr__(replica._elastic_group.membership.settings, "min_sites", 1)
        fault(rank)
        while replica.steps < (16 if strategy == "diloco" else 11):
            take_step(module, optimizer, rank // shards, replica.steps)
    parameters = [p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters()]
    return list_contributors(replica), nn.utils.parameters_to_vector(parameters).tolist()


def undisturbed():
    for strategy in TOGETHER:
        runs = [
            [fork(lambda r=r, s=s, t=strategy: train_together(r, 3, 1, lambda _: None, t, survive=s)) for r in range(3)]
            for s in (False, True)
        ]
        weights = [result(process)[1] for run in runs for process in run]
        assert all(each == weights[0] for each in weights), strategy


def kill_in_exchange(size=3, shards=1, **options):
    def fault(rank):
        if rank == size - 1:
            intercept(LongLink, "allreduce", 2, die)

    processes = [fork(lambda rank=rank: train_together(rank, size, shards, fault, **options)) for rank in range(size)]
    check([result(process) for process in processes[:-shards]], [["012", "01", "01", "01"]])


def kill_shard_in_exchange():
    kill_in_exchange(6, 2)


def kill_ddp_rank_in_exchange():
    kill_in_exchange(6, 2, wraps=True)


def kill_before_vote():
    """The other sites hold a mean with the dead site's update, which they must not apply."""

    def fault(rank):
        votes = set()
        if rank == 0:
            intercept(
                JobClient,
                "_is_due",
                1,
                die,
                lambda _, e: e.kind == "vote" and len(votes.add(e.attempt) or votes) > 1,
            )

    processes = [fork(train_together, rank, 3, 1, fault) for rank in range(3)]
    check([result(process) for process in processes[1:]], [["012", "12", "12", "12"]])


def run_site(coordinator, site, prepare=lambda: None, min_sites=2, **options):
    prepare()
    replica = train(coordinator, site, model=make_model(), min_sites=min_sites, **options)
    return list_contributors(replica), replica.weights.tolist()


def freeze():
    """A frozen site is left out. It wakes up in an exchange that the others have given up, and rejoins."""
    os.environ[HEARTBEAT_SECONDS] = str(scale_timeout(3))
    coordinator = Remote()

    def stop():
        # `os.kill` would signal the main thread. Until that is scheduled, this thread could finish the round.
        signal.raise_signal(signal.SIGSTOP)

    def watch():
        intercept(
            JobWatcher,
            "report_missing_sites",
            1,
            lambda: os.kill(sleeper, signal.SIGCONT),
            lambda _, job, n: job.dropped,
        )

    sleeper = fork(run_site, coordinator, 1, lambda: intercept(LongLink, "allreduce", 2, stop))
    check([result(fork(run_site, coordinator, 0, watch)), result(sleeper)], [["01", "0", "01", "01"]])


def kill_in_join():
    """A site dies, its successor dies while it receives the state, and the third start succeeds."""
    coordinator = Remote()
    stayer = fork(run_site, coordinator, 0)
    os.waitpid(fork(run_site, coordinator, 1, lambda: intercept(LongLink, "allreduce", 2, die)), 0)
    os.waitpid(fork(run_site, coordinator, 1, lambda: intercept(transfer, "receive_header", 1, die)), 0)
    newcomer = fork(run_site, coordinator, 1)
    check([result(stayer), result(newcomer)], [["01", "0", "0", "01"], ["01", "0", "01", "01"]])


def start_site(coordinator, site, size, strategy, *, steps=11, copies=False, prepare=lambda: None, **options):
    """Start a site of `size` processes, which shard the model unless they hold `copies`. Return their IDs."""
    path = FOLDER / f"group-{site}-{time.monotonic_ns()}"

    def run(rank):
        model = module = make_model(width=7)
        model[0].bias.requires_grad_(False)
        if size > 1:
            dist.init_process_group("gloo", f"file://{path}", rank=rank, world_size=size)
            module = DistributedDataParallel(model) if copies else fully_shard(model)
        prepare()
        optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], 0.05)
        settings = {"every": 4, "site": str(site), "min_sites": 3, **coordinator.invite(str(site)), **options}
        with anabranch.spread(module, optimizer, strategy, store=coordinator.address, **settings) as replica:
            while replica.steps < steps:
                take_step(module, optimizer, site, replica.steps)
        parameters = [p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters()]
        return list_contributors(replica), nn.utils.parameters_to_vector(parameters).tolist()

    return [fork(run, rank) for rank in range(size)]


def train_sites(sizes, strategy, **options):
    """Return the weights with which all processes of sites with these `sizes` end. A negative size has copies."""
    coordinator = Remote()
    sites = [start_site(coordinator, n, abs(x), strategy, copies=x < 0, **options) for n, x in enumerate(sizes)]
    first, *others = [result(process)[1] for site in sites for process in site]
    assert all(weights == first for weights in others), strategy
    return torch.tensor(first, dtype=torch.float64)


def unequal_sizes():
    for strategy, sizes in (("diloco", (1, 2, 3)), ("streaming-diloco --compress none", (3, -2, 2))):
        torch.testing.assert_close(train_sites(sizes, strategy), train_sites((1, 1, 1), strategy), rtol=0, atol=1e-14)


def unequal_sizes_with_codecs():
    for strategy, sizes in (("slowmo --compress int8", (3, -2, 1)), ("streaming-diloco --compress fp4", (1, 2, 3))):
        exact = train_sites((1, 1, 1), strategy.split()[0], compress="none")
        torch.testing.assert_close(train_sites(sizes, strategy), exact, rtol=0, atol=0.03)


def return_with_another_size():
    def train_with(size, later_size):
        coordinator = Remote()
        stayers = [start_site(coordinator, n, 1 + n * (size > 1), "diloco", steps=16) for n in range(2)]

        def prepare():
            intercept(ElasticGroup, "start_round", 2, die)

        for process in start_site(coordinator, 2, size, "diloco", steps=16, prepare=prepare):
            os.waitpid(process, 0)
        sites = [*stayers, start_site(coordinator, 2, later_size, "diloco", steps=16)]
        first, *others = [result(process) for site in sites for process in site]
        assert first[0] == ["012", "01", "012", "012"], first[0]
        assert all(other[1] == first[1] for other in others)
        return torch.tensor(first[1], dtype=torch.float64)

    torch.testing.assert_close(train_with(3, 2), train_with(1, 1), rtol=0, atol=1e-14)


def unequal_newcomers_catch_up():
    """Two newcomers get the state only once the members are some rounds further, and apply those in compressed form."""
    coordinator = Remote()
    transfer._ASSUMED_BYTES_PER_SECOND = 1

    def delay_state():
        def is_ahead():
            return len(list(FOLDER.glob("round *"))) > 4 + before[0]

        before = []
        note = lambda: (before.append(len(list(FOLDER.glob("round *")))), wait_until(is_ahead))  # noqa: E731
        intercept(transfer.StateReceiver, "_receive_state", 1, note)
        intercept(transfer.StateReceiver, "_receive_mean", 4, (FOLDER / f"followed {os.getpid()}").touch)

    def pace():
        finish = Membership.finish_round

        def finish_slowly(self, pending):
            outcome = finish(self, pending)
            (FOLDER / f"round {self.position.round}").touch()
            time.sleep(0.15 * (len(self.members) < 4))
            return outcome

        Membership.finish_round = finish_slowly

    options = {"steps": 150, "min_sites": 2, "fragments": 2, "delay": 1}
    sites = [start_site(coordinator, n, n + 1, "streaming-diloco", prepare=pace, **options) for n in range(2)]
    wait_until((FOLDER / "round 1").exists)
    for site, size in ((2, 3), (3, 2)):
        sites.append(
            start_site(coordinator, site, size, "streaming-diloco", copies=site == 3, prepare=delay_state, **options)
        )
    first, *others = [result(process) for site in sites for process in site]
    assert all(other[1] == first[1] for other in others)
    assert first[0][-1] == "0123"
    assert len(list(FOLDER.glob("followed *"))) == 5


def visitors():
    """Without the cycle collector, the threads and sockets for a site that has come and gone are released."""
    coordinator = Remote()

    def count():
        return sum(len(list(Path(f"/proc/self/{name}").iterdir())) for name in ("task", "fd"))

    def stay():
        gc.disable()
        counts = []

        def look(replica):
            counts.append(count())
            (FOLDER / "started").touch()
            time.sleep(0.02)
            if (FOLDER / "left").exists() and replica.size == 1:
                wait_until(lambda: count() <= counts[5] + 1)
                raise Crash

        with suppress(Crash):
            train(coordinator, 0, steps=10**6, min_sites=1, before_step=look)
        return max(counts) - counts[5]

    stayer = fork(stay)
    wait_until((FOLDER / "started").exists)
    for site in (1, 2):
        leave = lambda replica: list_contributors(replica) and die()  # noqa: E731
        os.waitpid(fork(lambda n=site, f=leave: train(coordinator, n, steps=10**6, min_sites=1, before_step=f)), 0)
    (FOLDER / "left").touch()
    assert result(stayer) > (0 if IS_RELAYED else 5)  # The relay needs only one more socket for a visitor.


def exact_sites():
    """`allreduce` gives the weights of ordinary workers, and goes on if a site dies."""
    generator = torch.Generator().manual_seed(0)
    data = torch.randn(40, 6, generator=generator), torch.randint(2, (40,), generator=generator)
    options = {"test": data, "strategy": "allreduce", "max_steps": 11, "batch_size": 5, "optimizer": "adamw"}
    options |= {"learning_rate": 0.01, "progress": False, "threads": 1, "dtype": "float64"}

    def fit(**more):
        return flatten(anabranch.fit(make_model(), data, **options, **more).model).tolist()

    address = Remote().address
    sites = [fork(lambda n=n: fit(join=address, site=f"{n}/2", min_sites=2)) for n in range(2)]
    first, second = map(result, sites)
    assert first == second
    torch.testing.assert_close(first, result(fork(lambda: fit(workers=2))), rtol=0, atol=1e-12)

    def loop(coordinator, site, fault):
        hook = lambda replica: fault and site == 1 and replica.steps == 5 and die()  # noqa: E731
        replica = train(coordinator, site, "allreduce", every=None, before_step=hook, min_sites=1, start_sites=2)
        return replica.steps, replica.weights.tolist()

    coordinator = Remote()
    first, second = map(result, [fork(loop, coordinator, site, False) for site in range(2)])
    assert first == second
    coordinator = Remote()
    fork(loop, coordinator, 1, True)
    assert result(fork(loop, coordinator, 0, True))[0] == first[0]


def lost_worker():
    """On Gloo, the strategies with a server cannot continue without a worker, and say so."""

    def fit(rank, strategy):
        dist.init_process_group("gloo", f"file://{FOLDER}/{strategy}", rank=rank, world_size=3)
        model = nn.Linear(64, 10)
        if rank == 2:
            intercept(model, "forward", 20, die)
        try:
            anabranch.fit(model, "digits", strategy=strategy, epochs=500, progress=False, threads=1)
        except CommunicationError as error:
            return type(error).__name__
        return "finished"

    strategies = ("decoupled-diloco", "downpour", "sandblaster")
    runs = [[fork(fit, rank, strategy) for rank in range(3)] for strategy in strategies]
    assert {result(process) for run in runs for process in run[:2]} <= {"PeerLost", "RankFailed"}


TOGETHER = ("averaging", "streaming-diloco", "bmuf", "slowmo") if sys.argv[2] == "undisturbed" else ("diloco",)
RELAYS = {strategy: Remote() for strategy in TOGETHER if IS_RELAYED}
globals()[sys.argv[2]]()
