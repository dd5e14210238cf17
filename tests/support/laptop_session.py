"""A script that uses Anabranch as on a laptop, in the working directory, and writes what it saw to `seen.json`."""

import contextlib
import hashlib
import io
import json
import os
import signal
import sys
import time
from pathlib import Path

import numpy as np
import torch
from time_limits import scale_timeout

import anabranch
from anabranch.cli.main import main
from anabranch.experiments.process import CellProcess
from anabranch.training.run_directory import RunDirectory, list_checkpoints

TABLE = "données 表.csv"
DATA = ("--data", TABLE, "--target", "kind", "--threads", "1")


class Interrupting(torch.nn.Linear):
    """A layer that presses Ctrl-C after `steps_left` training steps."""

    steps_left = -1

    def forward(self, x):
        Interrupting.steps_left -= self.training and torch.is_grad_enabled()
        if Interrupting.steps_left == 0:
            Interrupting.steps_left = -1
            signal.raise_signal(signal.SIGINT)
        return super().forward(x)


def build_model():
    return Interrupting(4, 2)


def run(*arguments, code=0):
    with contextlib.redirect_stdout(io.StringIO()):
        assert main(arguments) == code, arguments


def read_weights(folder):
    """Return the hash of the weights of every run in `folder`, in the order of their names."""
    summaries = sorted(Path(folder).rglob("summary.json"))
    return [RunDirectory(path.parent).read_summary()["weights_sha256"] for path in summaries]


def use_commands(x):
    rows = [",".join([*map(str, row), "chêne" if row[0] > 0 else "松"]) for row in x]
    Path(TABLE).write_text("\n".join(["a,b,c,d,kind", *rows]), encoding="utf-8")
    small = (*DATA, "--model", "mlp:4-8-2", "--epochs", "2")
    run("train", *small, "--workers", "3", "--strategy", "downpour", "--out", "asynchronous")
    run("train", *small, "--out", "single")
    run("train", *small, "--out", "single", "--overwrite")
    run("predict", "single", TABLE, "--out", "predicted.csv")
    run("simulate", *small, "--workers", "1,2", "--out", "sweep")
    strategies = ("--strategies", "allreduce --compress topk:0.5", "--workers", "2")
    run("compare", *small, *strategies, "--budget", "1", "--seeds", "1", "--jobs", "2", "--out", "comparison")
    run("plan", "--model", "125M", "--tokens", "1B", "--cluster", "h100", "--gpus", "16", "--out", "plan")
    return {
        "train": read_weights("single") + read_weights("asynchronous"),
        "predict": Path("predicted.csv").read_bytes().decode(),
        "simulate": read_weights("sweep"),
        "compare": read_weights("comparison"),
        "plan": Path("plan/plan.json").read_text(encoding="utf-8"),
    }


def use_fit(x):
    torch.manual_seed(0)
    module, data = torch.nn.Linear(4, 2), (torch.tensor(x).float(), torch.tensor(x[:, 0] > 0).long())
    for _ in range(2):  # The second call replaces files that it has read.
        anabranch.fit(module, data, workers=2, epochs=2, out="fitted", resume=True)
    return hashlib.sha256(module.weight.detach().numpy().tobytes()).hexdigest()


def interrupt_and_resume():
    command = ("train", *DATA, "--model", "__main__:build_model", "--epochs", "12", "--batch-size", "16")
    command += ("--checkpoint-seconds", "0")
    run(*command, "--out", "whole")
    Interrupting.steps_left = 15
    run(*command, "--out", "resumed", code=128 + signal.SIGINT)
    run("train", "--resume", "resumed", "--max-seconds", "1000")  # rewrites the file that it has locked
    kept = len(list_checkpoints(Path("resumed/checkpoints")))
    return {"whole": read_weights("whole"), "resumed": read_weights("resumed"), "checkpoints": kept}


def stop_subprocess():
    folder = RunDirectory(Path("stopped"))
    process = CellProcess(
        ["train", *DATA, "--model", "mlp:4-2", "--epochs", "1000000", "--out", "stopped"], Path("log")
    )
    deadline = time.monotonic() + scale_timeout(200)
    while not folder.steps.exists():
        assert time.monotonic() < deadline, process.read_stderr()
        time.sleep(0.05)
    locked = [folder.is_locked(), folder.is_locked()]
    process.terminate()
    code = process.wait()
    with folder.try_shared_lock():  # Readers do not exclude each other.
        locked.append(folder.is_locked())
    return {"code": code, "locked": locked, "saved": bool(list_checkpoints(folder.checkpoints))}


def ask_for_processes():
    with contextlib.redirect_stderr(io.StringIO()) as message:
        run("train", *DATA, "--workers", "2", "--survive", code=2)
    main(["doctor", "--json", "doctor.json"])
    findings = json.loads(Path("doctor.json").read_text(encoding="utf-8"))["findings"]
    return {"error": message.getvalue(), "doctor": findings}


if __name__ == "__main__":
    features = np.random.default_rng(0).normal(size=(100, 4)).round(3)
    seen = {"results": use_commands(features)}
    seen["reports"] = sorted(path.parent.name for path in Path().glob("*/report.html"))
    os.environ["ANABRANCH_PAGES"] = "none"  # The commands have written each kind of report.
    seen["results"]["fit"] = use_fit(features)
    seen["resume"] = interrupt_and_resume()
    if sys.argv[1] == "win32":  # The other systems use POSIX signals and locks, which have their own tests.
        seen |= {"stop": stop_subprocess(), "processes": ask_for_processes()}
    Path("seen.json").write_text(json.dumps(seen), encoding="utf-8")
