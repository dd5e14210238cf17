"""Two-process training with `anabranch.fit`, either with allreduce on the launcher's backend or independently.

Arguments: the strategy options as JSON (or "alone" for independent training) and the socket address.
"""

import json
import sys

import anabranch
from anabranch.optim import Rule
from anabranch.strategies.registry.catalogue import strategy
from anabranch.utils.launch_info import get_launcher_rank
from harness.networks import BATCH, MOMENTUM, RATE, build, digits
from harness.rank import Clock, Work, take_turns

ALONE = "alone"


def main() -> None:
    mode, address = sys.argv[1:]
    alone = mode == ALONE
    # Averaging is fastest for a single process, because it fuses the update into the step where possible.
    name, options = ("averaging", {}) if alone else ("allreduce", json.loads(mode))
    chosen = strategy(name, Rule("sgd", RATE, MOMENTUM), options)

    def train(work: Work) -> dict[str, float]:
        clock, examples = Clock(), work.examples // 2 if alone else work.examples
        anabranch.fit(
            build(work.network),
            digits(examples),
            strategy=chosen,
            epochs=1 + work.epochs,
            batch_size=BATCH,
            threads=1,
            progress=False,
            on_epoch=lambda epoch: clock.epoch_ended(epoch.loss),
        )
        return clock.measurements(examples) if alone or get_launcher_rank() == 0 else {}

    take_turns(address, train)


if __name__ == "__main__":
    main()
