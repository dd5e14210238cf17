"""Two sites have lost their directories. With their tokens, they finish the job from its backup.

The key and the tokens were made for this check. They are public, and protect nothing.
"""

import json
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

COMMAND = [sys.executable, "-m", "anabranch"]
JOB = "digits --model mlp:64-256-10 --max-steps 400 --optimizer sgd --momentum 0 --start-sites 2"
SITES = {"east": f"train {JOB} --token-file east.token --auto-resume", "west": "join west.token digits"}


def find_port() -> int:
    for port in range(24300, 24500):
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
    raise OSError("no free port")


def start_job(stack: ExitStack) -> list[subprocess.Popen]:
    address = f"127.0.0.1:{find_port()}"
    lines = [f"{line} --join https://{address} --backup bucket --out {name} --threads 1" for name, line in SITES.items()]
    processes = [subprocess.Popen(COMMAND + line.split()) for line in (*lines, f"coordinator --keys keys --listen {address}")]
    for process in processes:
        stack.callback(process.kill)
    return processes[:2]


if __name__ == "__main__":
    stored = next(Path("bucket").glob("east/*/membership.jsonl")).read_text().splitlines()
    with ExitStack() as stack:
        assert [site.wait(600) for site in start_job(stack)] == [0, 0]
    east, west = (json.loads(Path(name, "summary.json").read_text()) for name in SITES)
    assert east["weights_sha256"] == west["weights_sha256"] and east["test_error"] < 0.15, east

    assert Path("east/membership.jsonl").read_text().splitlines()[0] == stored[0]  # It has not begun again.
