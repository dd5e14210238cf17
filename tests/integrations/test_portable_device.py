"""A site on a device without float64, pinned memory, streams or addresses trains with one on a CPU."""

import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from site_threads import RelayCoordinator, wait_until

pytestmark = pytest.mark.processes

LOCAL = "auto --every 4 --fragments 2"
LANGUAGE = "--data book.txt --model transformer:layers=1,hidden=16,heads=2,vocabulary=256,sequence_length=16"
MODULE = """
from torch import nn

def make():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.BatchNorm1d(8), nn.Dropout(0.1), nn.Linear(8, 10))
"""


@pytest.mark.parametrize(
    ("framework", "strategy"),
    [
        ("loop", LOCAL),
        ("loop", "allreduce --compress fp4"),
        ("loop", "diloco --every 4"),
        ("trainer", "auto"),
        ("lightning", "auto"),
        pytest.param(f"{LANGUAGE} --optimizer muon", "allreduce", id="train-language"),
        pytest.param("--data digits --model own:make", LOCAL, id="train-module"),
    ],
)
def test_site_on_the_restricted_device_ends_with_the_weights_of_one_on_a_cpu(framework, strategy, tmp_path, request):
    (tmp_path / "book.txt").write_text("".join(f"Boat {n} passes the mill.\n" for n in range(80)))
    (tmp_path / "own.py").write_text(MODULE)
    relay = RelayCoordinator(tmp_path)
    request.addfinalizer(relay.stop)
    sites = []
    for name, device in (("east", "cpu"), ("west", "restricted")):
        (tmp_path / f"{name}.token").write_text(relay.invite(name)["token"])
        script = Path(__file__).with_name("device_scripts.py")
        sites.append(
            subprocess.Popen([sys.executable, script, framework, name, device, strategy, relay.address], cwd=tmp_path)
        )
        request.addfinalizer(sites[-1].wait)
        request.addfinalizer(sites[-1].kill)
    wait_until(lambda: any(x.poll() for x in sites) or all(x.poll() == 0 for x in sites), 150)
    assert [x.poll() for x in sites] == [0, 0]
    torch.testing.assert_close(
        *(load_file(tmp_path / name / "model.safetensors") for name in ("east", "west")), rtol=0, atol=0
    )
