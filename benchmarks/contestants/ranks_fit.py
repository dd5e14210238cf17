"""Two processes that train by `anabranch.fit`: together, by a strategy in the world that they find, or each by itself.

Arguments: the strategy's options as JSON, or "alone"; the socket.
"""

import json
import sys

import anabranch
from anabranch.optim import Rule
from anabranch.strategies.catalogue import strategy
from anabranch.utils.launch_info import own_rank
from harness.networks import BATCH, MOMENTUM, RATE, build, digits
from harness.rank import Clock, Work, take_turns

ALONE = "alone"


def main() -> None:
    """Take turns."""
    said, address = sys.argv[1:]
    alone = said == ALONE
    # One process alone is fastest by averaging, which makes the update a part of the step where that is possible.
    name, own = ("averaging", {}) if alone else ("allreduce", json.loads(said))
    chosen = strategy(name, Rule("sgd", RATE, MOMENTUM), own)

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
        return clock.figures(examples) if alone or own_rank() == 0 else {}

    take_turns(address, train)


if __name__ == "__main__":
    main()
