"""Count the FedAvg rounds needed for 97% test accuracy on MNIST, as in McMahan et al. 2017, Table 1.

    python benchmarks/federated.py                        # the paper reports 87 rounds
    python benchmarks/federated.py --partition sorted:2   # two digits per worker; the paper reports 664

The network is 784-200-200-10. In each round, 10 of the 100 workers train for one epoch with minibatches of 10.
"""

import argparse

import anabranch


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--partition", "--deal", default="shuffled")
    parser.add_argument("--rate", type=float, default=0.1)
    parser.add_argument("--rounds", type=int, default=1000, help="Maximum number of rounds.")
    options = parser.parse_args()

    def has_reached_target(epoch: anabranch.Epoch) -> bool:
        print(f"round {epoch.number}: {100 - 100 * epoch.test_error:.2f}%", flush=True)
        return epoch.test_error <= 0.03

    anabranch.fit(
        "mlp:784-200-200-10",
        "mnist",
        strategy=anabranch.Averaging(anabranch.Rule("sgd", options.rate), client_fraction=0.1),
        workers=100,
        partition=options.partition,
        epochs=options.rounds,
        batch_size=10,
        test_each_epoch=True,
        on_epoch=has_reached_target,
        progress=False,
    )


if __name__ == "__main__":
    main()
