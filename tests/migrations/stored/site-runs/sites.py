"""A coordinator is started again, and two sites that Ctrl-C stopped resume their runs."""

import json
import multiprocessing
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import torch
from safetensors.torch import load_file

import anabranch


def find_port() -> int:
    for port in range(24000, 25000):
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
    raise OSError("no free port")


def train(site: int, address: str, **options):
    x = torch.arange(600.0).square().sin().view(120, 5)
    training = {"optimizer": "adamw", "learning_rate": 0.05, "batch_size": 8, "max_steps": 24, "progress": False}
    job = {"strategy": "diloco", "every": 4, "join": address, "site": f"{site}/2", "min_sites": 2}
    model = torch.nn.Linear(5, 2)
    torch.nn.init.zeros_(model.weight), torch.nn.init.zeros_(model.bias)
    return anabranch.fit(model, (x, (x.sum(1) > 0).long()), out=f"site{site}", resume=True, **job, **training, **options)


def run_job(work) -> None:
    address = f"127.0.0.1:{find_port()}"
    with subprocess.Popen([sys.executable, "-m", "anabranch", "coordinator", "--no-keys", "--listen", address]) as coordinator:
        sites = [multiprocessing.get_context("fork").Process(target=work, args=(site, address)) for site in range(2)]
        try:
            for process in sites:
                process.start()
            for process in sites:
                process.join(600)
            assert [process.exitcode for process in sites] == [0, 0]
        finally:
            for process in sites:
                process.kill()
            coordinator.send_signal(signal.SIGTERM)


if __name__ == "__main__":
    earlier = [Path(f"site{site}/membership.jsonl").read_text() for site in range(2)]
    run_job(train)
    for site in range(2):
        torch.testing.assert_close(load_file(f"site{site}/model.safetensors"), load_file("right.safetensors"), rtol=0, atol=1e-4)
        log = Path(f"site{site}/membership.jsonl").read_text()
        rounds = [entry for entry in map(json.loads, log.splitlines()) if "contributors" in entry]
        assert log.startswith(earlier[site]), "the earlier rounds are lost"
        assert [entry["step"] for entry in rounds][:6] == [4, 8, 12, 16, 20, 24], rounds  # none is repeated
        assert all(sorted(entry["contributors"]) == ["0/2", "1/2"] for entry in rounds), rounds
