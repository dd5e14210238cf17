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
    "LoRA, two": Measured(DISTILGPT2, "adamw", 120, 16, 16, [3.24] * 2, 20, 100, 256.2, (3.517, 3.523)),
    "Muon, two": Measured(SPLIT_MODEL, "muon", 160, 48, 48, [0.222] * 2, 20, 100, 25.5, (1.383, 1.344)),
    "AdamW, two": Measured(SPLIT_MODEL, "adamw", 160, 48, 48, [0.214] * 2, 20, 100, 22.6, (1.928, 1.831)),
    "paced, four": Measured(SMALL_MODEL, "muon", 240, 48, 12, [0.53] * 4, 0.93, 100, 141.4, (1.717, 1.632)),
    "paced, eight": Measured(SMALL_MODEL, "muon", 240, 48, 6, [0.285] * 8, 0.93, 100, 97.1, (1.859, 1.632)),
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
