"""The check of `anabranch doctor --sites`: a small job through a relay on loopback, on the GPUs and then on the CPU.

The sites are real commands, with Muon, a codec and a checkpoint. Given two GPUs, FSDP shards one of them. A last job
runs a plain loop, with one site on the GPU and one on the CPU.
"""

import json
import os
import platform
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from anabranch.api.loading import load_trained_run
from anabranch.cli.diagnostics import loop_site
from anabranch.cli.diagnostics.facts import Finding, note, ok, problem
from anabranch.sites.transport.relay.keys import KeyFolder
from anabranch.sites.transport.relay.server import RelayServer
from anabranch.utils import gpus
from anabranch.utils.formatting import format_count
from anabranch.utils.platforms import IS_LINUX
from anabranch.utils.portable import find_portable
from anabranch.utils.status import hiding_status

_SAVED_STEP = 4
_OPTIONS = (
    "--model transformer:layers=2,hidden=32,heads=2,vocabulary=256,sequence_length=32 --batch-size 8 "
    "--optimizer muon --dtype float32 --strategy streaming-diloco --carry --every 2 --fragments 2 --compress int8 "
    f"--max-steps 12 --keep-every {_SAVED_STEP} --min-sites 2 --threads 1"
)
_TOLERANCE = 0.1  # of the update. A GPU orthogonalizes in bfloat16, and the other site's data would change all of it.
_LEARNED_RATIO = 0.5
_TIMING_RATIO = 2
_LIMIT_SECONDS = 240
_LAUNCH_VARIABLES = ("RANK", "LOCAL_", "GROUP_", "ROLE_", "WORLD_SIZE", "MASTER_", "TORCHELASTIC_", "SLURM_", "PMI")
_REPORT = "Do not train across sites with this installation. Paste this output into an issue."


class _JobFailed(Exception):
    """The failure of a site, with the end of its output."""


class _Result(NamedTuple):
    """The `final` weights of both sites, their `update` since the first site's checkpoint, and the job's `seconds`."""

    final: list[Tensor]
    update: Tensor
    seconds: float


def iter_findings() -> Iterator[Finding]:
    """Run the check, and yield each result as soon as it is known."""
    count = gpus.count()
    portable = find_portable()
    obstacle, remedy = gpus.find_obstacle()
    if obstacle:
        yield problem("GPU", obstacle, remedy)
        return
    software = f"torch {torch.__version__}, Python {platform.python_version()}, {platform.system()}"
    if count:
        names = ", ".join(dict.fromkeys(gpus.name(torch.device("cuda", index)) for index in range(count)))
        yield ok("machine", f"{format_count(count, 'GPU')} ({names}), CUDA {torch.version.cuda}, {software}")
    elif portable:
        yield ok("machine", f"{portable.type}, {software}")
    else:
        yield note("machine", f"no GPU, {software}", "To check GPUs, use a CUDA build of torch on their machine.")
    processes = 1 if count == 1 or portable or not IS_LINUX else 2
    with tempfile.TemporaryDirectory() as folder:
        text = " ".join(f"{number} times {number} is {number**2}." for number in range(500))
        np.save(Path(folder, "ids.npy"), np.frombuffer(text.encode(), np.uint8).astype(np.uint16))
        try:
            result = _run_job(Path(folder, "checked"), "cuda" if count else "auto" if portable else "cpu", processes)
            job = f"Two sites have trained with {'FSDP, ' if processes > 1 else ''}Muon and int8 through a relay"
            if torch.equal(*result.final):
                yield ok("sites", f"{job}, in {result.seconds:.0f} s. They end with equal weights.")
            else:
                yield problem("sites", f"{job}, but end with different weights.", _REPORT)
            reference = _run_job(Path(folder, "reference"), "cpu", 1)
            yield from _check_loop(Path(folder, "loop"), "cuda" if count else str(portable or "cpu"))
        except _JobFailed as failure:
            yield problem("sites", str(failure), _REPORT)
            return
    error = float((result.update - reference.update).norm() / reference.update.norm())
    text = f"The update since a checkpoint differs by {error:.1%} from that of two unsharded sites on the CPU."
    yield ok("result", text) if error < _TOLERANCE else problem("result", text, _REPORT)


def _check_loop(folder: Path, device: str) -> Iterator[Finding]:
    devices = {"east": device, "west": "cpu"}
    _run_sites(folder, device, {name: [loop_site.__name__, each, f"{name}.json"] for name, each in devices.items()})
    east, west = (loop_site.LoopReport(*json.loads((folder / f"{name}.json").read_bytes())) for name in devices)
    faults = {
        "end with different weights": east.checksums != west.checksums,
        "have not divided each batch": east.examples + west.examples != loop_site.BATCH * loop_site.STEPS,
        "have not learned": not east.loss_ratio < _LEARNED_RATIO,
    }
    job = f"Loops on {device} and cpu have trained with spread, auto and split batches"
    fault = next((text for text, applies in faults.items() if applies), "")
    yield problem("loop", f"{job}, but {fault}.", _REPORT) if fault else ok("loop", f"{job}, and end equal.")
    text = (
        f"A step on {device} was timed at {1e3 * east.reported_seconds:.0f} ms, and took {1e3 * east.seconds:.0f} ms."
    )
    is_right = east.seconds / _TIMING_RATIO < east.reported_seconds < east.seconds * _TIMING_RATIO
    yield (
        ok("timing", text)
        if is_right
        else note("timing", text, "Shares follow the first. Repeat this on an idle machine.")
    )


def _run_job(folder: Path, device: str, processes: int) -> _Result:
    """Train two sites in `folder`, of which the first has that many `processes`."""
    train = ["anabranch", "train", str(folder.parent / "ids.npy"), *_OPTIONS.split(), "--device", device]
    sharded = (
        ["--parallelism", "fsdp", "--model-parallel", str(processes), "--backend", "torch"] if processes > 1 else []
    )
    began = time.monotonic()
    commands = {"east": [*train, *sharded, "--out", "east", "--join"], "west": [*train, "--out", "west", "--join"]}
    _run_sites(folder, device, commands, processes)
    seconds = time.monotonic() - began
    final = [_read_weights(folder / name) for name in commands]
    return _Result(final, final[0] - _read_weights(folder / f"east:{_SAVED_STEP}"), seconds)


def _run_sites(folder: Path, device: str, commands: Mapping[str, Sequence[str]], processes: int = 1) -> None:
    """Run the module of each site with its arguments and a new relay's address. The first has these `processes`."""
    keys = KeyFolder(folder / "keys")
    keys.prepare()
    listener = socket.create_server(("127.0.0.1", 0))
    address = f"https://127.0.0.1:{listener.getsockname()[1]}"
    with closing(RelayServer(listener, keys)), ExitStack() as undo:
        logs = {}
        for name, size in zip(commands, (processes, 1), strict=True):
            command = [sys.executable, "-m", *commands[name], address]
            for rank, environment in enumerate(_list_environments(size, keys.invite(name).reveal())):
                path = folder / f"{name}-{rank}.log"
                with path.open("wb") as log:
                    process = subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log)
                undo.enter_context(process)
                undo.callback(process.kill)
                logs[process] = path
        _wait(logs, device)


def _list_environments(size: int, token: str) -> list[dict[str, str]]:
    """Return the variables of each process of a site, without those of the launcher that has started this check."""
    shared = {name: value for name, value in os.environ.items() if not name.startswith(_LAUNCH_VARIABLES)}
    shared |= {"ANABRANCH_TOKEN": token, "no_proxy": "127.0.0.1"}
    if size == 1:
        return [shared]
    with socket.create_server(("127.0.0.1", 0)) as probe:
        shared |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(probe.getsockname()[1])}
    shared |= {"WORLD_SIZE": str(size), "LOCAL_WORLD_SIZE": str(size), "TORCHELASTIC_RUN_ID": "doctor"}
    return [shared | {"RANK": str(rank), "LOCAL_RANK": str(rank)} for rank in range(size)]


def _wait(logs: dict[subprocess.Popen[bytes], Path], device: str) -> None:
    deadline = time.monotonic() + _LIMIT_SECONDS
    while unfinished := [process for process in logs if process.poll() != 0]:
        for process in unfinished:
            if process.returncode or time.monotonic() > deadline:
                ending = f"failed with code {process.returncode}" if process.returncode else "did not finish in time"
                output = " ".join(logs[process].read_text(encoding="utf-8", errors="replace")[-1500:].split())
                raise _JobFailed(f"The process {logs[process].stem} on {device} {ending}. Its output ends: {output}")
        time.sleep(0.1)


def _read_weights(run: Path) -> Tensor:
    with hiding_status():
        network = load_trained_run(run).network
    assert network is not None
    return torch.cat([parameter.detach().flatten() for parameter in network.parameters()])
