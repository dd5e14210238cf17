"""Fail servers and workers of simulated runs at random times, and check that every example is applied once.

    python benchmarks/simulated_failures.py --times 1000

Each run has two to four servers, at least two replicas of every shard, and one to four workers. As many servers fail as
there are spare replicas, and fewer than half of the workers (see `anabranch.testing.failures`). A run passes if the
surviving ranks agree, and if the weights include every example of the surviving workers and every acknowledged example
of the failed workers exactly once.

The script prints "1000 of 1000 pass" and exits with 0, or exits with 1 if a run does not pass.
"""

import argparse
import sys
import time
from collections import Counter

from anabranch.errors import AnabranchError
from anabranch.testing.failures import Schedule


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--times", type=int, default=1000, help="Number of runs. Default: 1000.")
    parser.add_argument(
        "--seed", type=int, default=0, help="Seed of the first run, incremented for each run. Default: 0."
    )
    options = parser.parse_args()
    began, passing, failures = time.monotonic(), 0, Counter[str]()
    for seed in range(options.seed, options.seed + options.times):
        schedule = Schedule.from_seed(seed)
        failures.update("servers" if rank < schedule.hosting.servers else "workers" for rank in schedule.deaths)
        try:
            complaints = list(schedule.run().find_problems())
        except AnabranchError as error:
            complaints = [str(error)]
        passing += not complaints
        for complaint in complaints:
            print(f"run {seed}: {complaint} ({schedule})")
    print(
        f"{failures['servers']} servers and {failures['workers']} workers failed, in {time.monotonic() - began:.0f} s"
    )
    print(f"{passing} of {options.times} pass")
    return 0 if passing == options.times else 1


if __name__ == "__main__":
    sys.exit(main())
