"""A coordinator is started with its stored keys, and two unequal sites resume their runs with their stored tokens.

The key and the tokens were made for this check. They are public, and protect nothing.
"""

import json
import multiprocessing
import socket
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import torch
from safetensors.torch import load_file

import anabranch

BATCHES = {"east": 8, "west": 4}
COMMAND = [sys.executable, "-m", "anabranch"]


def find_port() -> int:
    for port in range(24700, 25000):
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
    raise OSError("no free port")


def train(site: str, address: str, **options):
    x = torch.arange(600.0).square().sin().view(120, 5)
    training = {"optimizer": "adamw", "learning_rate": 0.05, "batch_size": BATCHES[site], "max_steps": 24, "progress": False}
    job = {"strategy": "diloco", "every": 4, "join": address, "token_file": f"{site}.token", "min_sites": 2}
    model = torch.nn.Linear(5, 2)
    torch.nn.init.zeros_(model.weight), torch.nn.init.zeros_(model.bias)
    return anabranch.fit(model, (x, (x.sum(1) > 0).long()), out=site, resume=True, **job, **training, **options)


@contextmanager
def run_job(work):
    address = f"127.0.0.1:{find_port()}"
    with subprocess.Popen([*COMMAND, "coordinator", "--keys", "keys", "--listen", address]) as coordinator:
        sites = [multiprocessing.get_context("fork").Process(target=work, args=(site, f"https://{address}")) for site in BATCHES]
        try:
            for process in sites:
                process.start()
            for process in sites:
                process.join(600)
            assert [process.exitcode for process in sites] == [0, 0]
            yield f"https://{address}"
        finally:
            for process in sites:
                process.kill()
            coordinator.terminate()


def ask_status(address: str, name: str):
    return subprocess.run([*COMMAND, "status", address, "--json", "--token-file", f"{name}.token"], capture_output=True, text=True)


if __name__ == "__main__":
    with run_job(train) as address:
        status = json.loads(ask_status(address, "monitor").stdout)
        assert (status["state"], status["step"]) == ("finished", 24), status
        assert {"format", "round", "generation", "members", "sites", "losses", "drops"} <= status.keys()
        refused = ask_status(address, "gone")
        assert refused.returncode and "revoked" in refused.stderr, refused
    for site in BATCHES:
        torch.testing.assert_close(load_file(f"{site}/model.safetensors"), load_file("right.safetensors"), rtol=0, atol=1e-4)
        rounds = [entry for entry in map(json.loads, Path(f"{site}/membership.jsonl").read_text().splitlines()) if "work" in entry]
        assert [entry["step"] for entry in rounds] == [4, 8, 12, 16, 20, 24], rounds  # none is repeated
        assert all({name: work[1] for name, work in entry["work"].items()} == BATCHES for entry in rounds), rounds
