"""The prices of long links, against synchronizations that were measured between virtual hosts."""

import re
from dataclasses import replace

import pytest
import torch

import anabranch
from anabranch.comm.compression import BucketedMean, make_codec
from anabranch.comm.simulated import SimulatedWorld
from anabranch.simulation.cluster import NetworkCosts, Placement, customize_cluster, predict_collective


def make_cluster(sites, mbit, latency="50ms"):
    return customize_cluster("ethernet-1g", nodes=sites, bandwidth=f"{mbit}Mbit/s", latency=latency)


@pytest.mark.parametrize(
    ("sites", "megabytes", "mbit", "codec", "measured"),
    [
        (2, 48, 400, "none", 1.50),
        (4, 24, 200, "none", 2.04),
        (2, 48, 400, "bf16", 0.95),
        (2, 48, 400, "int8", 0.50),
        (2, 4, 400, "none", 0.19),
        (2, 88, 400, "none", 2.52),
    ],
)
def test_simulated_mean_takes_as_long_as_a_measured_synchronization(sites, megabytes, mbit, codec, measured):
    cluster, x = make_cluster(sites, mbit), torch.empty(megabytes * 250_000, device="meta")
    world = SimulatedWorld(sites, NetworkCosts(cluster, Placement(cluster.nodes, sites, 1)))
    world.run(lambda comm: BucketedMean(comm, x, make_codec(codec))(x) if codec != "none" else comm.allreduce(x))
    assert max(account.clock for account in world.ledger.accounts()) == pytest.approx(measured, rel=0.15)


def test_short_link_keeps_its_price():
    for latency, is_same in (("1ms", True), ("3ms", False)):
        cluster = make_cluster(2, 400, latency)
        plain = replace(cluster, network=replace(cluster.network, long_links=False))
        assert (len({predict_collective(x, "allreduce", 1e8, 2, 1) for x in (cluster, plain)}) == 1) == is_same


@pytest.mark.slow
def test_simulation_that_began_with_the_old_prices_resumes_with_them(tmp_path):
    class Stop(anabranch.Callback):
        def on_epoch(self, *_):
            if list(tmp_path.glob("checkpoints/*/*")):
                raise ZeroDivisionError

    def train(cluster, **options):
        run = {"workers": 2, "strategy": "allreduce --checkpoint-seconds 0", "epochs": 5, "progress": False}
        return anabranch.fit("mlp:64-200-10", "digits", cluster=cluster, **run, **options).virtual_seconds

    new = make_cluster(2, 10)
    old = replace(new, network=replace(new.network, long_links=False))
    with pytest.raises(ZeroDivisionError):
        train(old, out=tmp_path, callbacks=[Stop()])
    (path,) = (path for path in tmp_path.rglob("*.toml") if "long_links" in path.read_text())
    path.write_text(re.sub(r"long_links = .*\n", "", path.read_text()))
    resumed = train(new, out=tmp_path, resume=True)
    assert resumed == pytest.approx(train(old), rel=0.01)
    assert resumed != pytest.approx(train(new), rel=0.03)
