"""Kill servers and workers of simulated runs at random moments, and see whether every example counts once.

    python benchmarks/simulated_deaths.py --times 1000

Each run has two to four servers, two or more copies of every shard, and one to four workers. As many servers die as
there are copies to spare, and fewer than half of the workers: see `anabranch.testing.failures`. A run passes if the
living agree, and if the weights hold every example of the living and every acknowledged one of the dead once.
Ends with "1000 of 1000 pass" and exit code 0, or 1 if a run does not.
"""

import argparse
import sys
import time
from collections import Counter

from anabranch.errors import AnabranchError
from anabranch.testing.failures import Schedule


def main() -> int:
    """Run the benchmark; return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--times", type=int, default=1000, help="runs (default: 1000)")
    parser.add_argument("--seed", type=int, default=0, help="of the first run; each has the next one (default: 0)")
    options = parser.parse_args()
    began, passing, deaths = time.monotonic(), 0, Counter[str]()
    for seed in range(options.seed, options.seed + options.times):
        schedule = Schedule.drawn(seed)
        deaths.update("servers" if rank < schedule.hosting.servers else "workers" for rank in schedule.deaths)
        try:
            complaints = list(schedule.run().complaints())
        except AnabranchError as error:
            complaints = [str(error)]
        passing += not complaints
        for complaint in complaints:
            print(f"run {seed}: {complaint} ({schedule})")
    print(f"{deaths['servers']} servers and {deaths['workers']} workers died, in {time.monotonic() - began:.0f} s")
    print(f"{passing} of {options.times} pass")
    return 0 if passing == options.times else 1


if __name__ == "__main__":
    sys.exit(main())
