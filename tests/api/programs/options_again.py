"""The options of one run for another: its config.toml, with one thing changed."""

import json
import subprocess
import sys
import tomllib
from pathlib import Path


def train(*words: str) -> dict[str, object]:
    """The summary of a run."""
    subprocess.run([sys.executable, "-m", "anabranch", "train", *words], check=True)
    return json.loads((Path(words[-1]) / "summary.json").read_text())


first = train(
    *[
        "--model",
        "mlp:64-20-10",
        "--epochs",
        "3",
        "--batch-size",
        "50",
        "--seed",
        "5",
        "--workers",
        "2",
        "--out",
        "first",
    ]
)
same = train("--config", "first/config.toml", "--out", "same")
other = train("--config", "first/config.toml", "--seed", "6", "--out", "other")
assert same["weights_sha256"] == first["weights_sha256"] != other["weights_sha256"]
options = tomllib.loads(Path("other/config.toml").read_text())
assert options["training"]["seed"] == 6 and options["parallel"]["workers"] == 2 and options["training"]["epochs"] == 3
