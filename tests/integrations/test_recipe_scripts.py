"""Trainers with split batches and exact steps give the weights of the plain trainer, whatever their loss."""

import json
import os
import subprocess
import sys

import pytest
import recipe_scripts
import torch
from site_threads import RelayCoordinator, wait_until
from torch_ranks import make_torchrun_command

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("warm_python", "warm_transformers")]

FIRST = {"batch": 4, "accumulate": 4}
ONE_BATCH = {"batch": 16, "accumulate": 1}
SMALL = {"batch": 3, "accumulate": 1}
SITES = {
    "two equal": [FIRST, FIRST],
    "three unequal": [FIRST, FIRST | {"accumulate": 1, "seconds": 0.012}, ONE_BATCH],
    "one batch": [ONE_BATCH, SMALL],
    "small friend": [FIRST, SMALL],
    "two processes": [FIRST | {"accumulate": 5}, SMALL | {"processes": 2}],
}


@pytest.fixture
def train(tmp_path, request, capfd):
    """A function that runs a job. It returns the result of each site, that of the plain trainer, and all output."""
    relay = RelayCoordinator(tmp_path)

    def train(recipe, sites, refused=0):
        sites = dict(zip(("east", "west", "north"), sites, strict=False))
        for name, site in sites.items():
            (tmp_path / f"{name}.token").write_text(relay.invite(name)["token"])
            (tmp_path / f"{name}.json").write_text(json.dumps(site))
        running = []
        for name, site in sites.items():
            python = make_torchrun_command(site["processes"]) if "processes" in site else [sys.executable]
            command = [*python, recipe_scripts.__file__, recipe, name, relay.address]
            running.append(subprocess.Popen(command, cwd=tmp_path, env=os.environ | {"OMP_NUM_THREADS": "1"}))
            request.addfinalizer(running[-1].wait)
            request.addfinalizer(running[-1].terminate if "processes" in site else running[-1].kill)
            with relay.watch() as hub:
                wait_until(lambda: hub.job.members or running[0].poll())
        kept = len(running) - refused
        wait_until(lambda: any(x.poll() for x in running[:kept]) or None not in [x.poll() for x in running], 90)
        assert [x.poll() for x in running] == [0] * kept + [1] * refused
        *results, alone = (torch.load(tmp_path / f"{name}.pt") for name in (*list(sites)[:kept], "alone"))
        output = "".join(capfd.readouterr())
        sys.stderr.write(output)
        return results, alone, " ".join(output.split())

    yield train
    relay.stop()


@pytest.mark.parametrize(
    ("recipe", "sites"),
    [
        *(
            (recipe, sites)
            for recipe in ("sequences", "tokens", "class weights", "negatives", "sum")
            for sites in ("two equal", "three unequal")
        ),
        *((recipe, "one batch") for recipe in ("tokens", "class weights", "scaled mean", "masked mean")),
        *((recipe, "small friend") for recipe in ("class weights", "count and penalty", "sum")),
        *((recipe, "two processes") for recipe in ("tokens", "masked mean")),
    ],
)
def test_sites_end_with_the_weights_and_logs_of_the_plain_trainer(recipe, sites, train):
    results, alone, output = train(recipe, SITES[sites])
    for result, site in zip(results, SITES[sites], strict=True):
        assert (result["change"] - alone["change"]).norm() < 1e-6 * alone["change"].norm()
        assert result["logs"] == pytest.approx(alone["logs"], rel=1e-4)
        assert 0 < max(result["sizes"]) <= site["batch"]
        assert result["examples"] == sum(result["sizes"]) < 0.9 * alone["examples"]
    assert "differs from one site's" not in output


@pytest.mark.parametrize("recipe", ["tokens", "masked mean"])
@pytest.mark.parametrize(
    "sites", [[FIRST, FIRST | {"backward": 2}], [ONE_BATCH, ONE_BATCH | {"forward": 3}]], ids=["backward", "forward"]
)
def test_trainer_that_runs_out_of_memory_lowers_its_microbatch_and_keeps_the_result(recipe, sites, train):
    results, alone, output = train(recipe, sites)
    for result in results:
        assert (result["change"] - alone["change"]).norm() < 1e-6 * alone["change"].norm()
    assert "now computes at most 2 examples at once" in output


@pytest.mark.parametrize(
    ("sites", "refused", "remedy"), [([ONE_BATCH] * 2, 0, "Accumulate at least"), ([FIRST, SMALL], 1, "size of 4")]
)
def test_negatives_are_never_cut(sites, refused, remedy, train):
    results, alone, output = train("negatives", sites, refused)
    for result in results:
        assert (result["change"] - alone["change"]).norm() < 1e-6 * alone["change"].norm()
    assert "in-batch negatives" in output
    assert "% from that of its parts" in output
    assert remedy in output
