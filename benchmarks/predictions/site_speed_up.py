"""Compare the times and the losses that `plan` predicts for split batches with those that benchmarks/README.md gives.

    python benchmarks/predictions/site_speed_up.py

Each job is planned from its link, and from a site's step on its share of the batch. Where no such step was recorded, it
is planned from the step of one site alone.
"""

import sys
from pathlib import Path
from typing import NamedTuple

import anabranch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from harness.language_runs import SMALL_MODEL, SPLIT_MODEL

DISTILGPT2 = "transformer:gpt2-small,layers=6,sequence_length=32,lora_rank=8"


class Measured(NamedTuple):
    """A job whose sites take `step_seconds` for `step_batch` examples. Its `losses` are its own and one site's."""

    model: str
    optimizer: str
    steps: int
    batch: int
    step_batch: int
    step_seconds: list[float]
    mbit: float
    round_trip_ms: float
    seconds: float
    losses: tuple[float, float]


JOBS = {
    "LoRA, 20 Mbit/s": Measured(DISTILGPT2, "adamw", 120, 16, 16, [3.05] * 2, 20, 100, 244.2, (3.527, 3.506)),
    "LoRA, 1 Gbit/s": Measured(DISTILGPT2, "adamw", 120, 16, 16, [3.05] * 2, 1000, 1, 226.5, (3.528, 3.506)),
    "Muon, two": Measured(SPLIT_MODEL, "muon", 160, 48, 24, [0.136] * 2, 20, 100, 27.5, (1.378, 1.345)),
    "AdamW, two": Measured(SPLIT_MODEL, "adamw", 160, 48, 48, [0.228] * 2, 20, 100, 23.4, (1.925, 1.831)),
    "paced, two unequal": Measured(SMALL_MODEL, "muon", 240, 48, 24, [1.02, 2.04], 0.93, 100, 344.0, (1.655, 1.630)),
    "paced, four": Measured(SMALL_MODEL, "muon", 240, 48, 12, [0.53] * 4, 0.93, 100, 139.0, (1.725, 1.632)),
    "paced, eight": Measured(SMALL_MODEL, "muon", 240, 48, 6, [0.285] * 8, 0.93, 100, 92.0, (1.871, 1.632)),
    "paced, eight, exact": Measured(SMALL_MODEL, "muon", 160, 48, 6, [0.57] * 8, 20, 40, 127.5, (1.750, 1.736)),
}


def plan(job: Measured) -> anabranch.Plan:
    sites = len(job.step_seconds)
    # More than two sites have the coordinator midway between them.
    hub = {"coordinator_bandwidth": f"{sites * job.mbit}Mbit/s"} if sites > 2 else {}
    return anabranch.plan(
        job.model,
        "ethernet-1g",
        sites=",".join(["1xcpu"] * sites),
        steps=job.steps,
        global_batch=job.batch,
        step_seconds=job.step_seconds,
        step_batch_size=job.step_batch,
        bandwidth=f"{job.mbit}Mbit/s",
        latency=job.round_trip_ms / 1e3 / (4 if hub else 2),
        coordinator="https://localhost:29400",
        optimizer=job.optimizer,
        strategies=["auto"],
        curves=False,
        **hub,
    )


def main() -> None:
    print("| job, sites | timed examples | error of the time | planned loss (range) | measured |")
    print("|---|---:|---:|---:|---:|")
    for name, job in JOBS.items():
        row = plan(job)["auto"]
        low, high = row.loss_penalty_range
        loss = f"{row.loss_penalty:+.1%} ({low:+.1%} to {high:+.1%}) | {job.losses[0] / job.losses[1] - 1:+.1%}"
        print(f"| {name} | {job.step_batch} of {job.batch} | {row.total_seconds / job.seconds - 1:+.0%} | {loss} |")


if __name__ == "__main__":
    main()
