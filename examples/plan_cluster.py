"""Predict how the link between two data centers affects the training time of a 1B transformer on 64 GPUs."""

import anabranch

STRATEGIES = ["allreduce", "diloco --every 100"]

for bandwidth in ("100Gbit/s", "10Gbit/s", "1Gbit/s"):
    plan = anabranch.plan(
        "1B",
        "h100",
        gpus=64,
        sites=2,
        bandwidth=bandwidth,
        latency="20ms",
        coordinator="HOST:29400",  # the sites send to each other directly, and not through a relay
        tokens="20B",
        strategies=STRATEGIES,
        curves=False,  # skip the search for the bandwidth that each strategy needs
    )
    for row in plan.rows:
        print(
            f"{bandwidth:>10}  {row.strategy:<20}{row.total_seconds / 3600:6.1f} h, {row.utilization:.0%} utilization"
        )
