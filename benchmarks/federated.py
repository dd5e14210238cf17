"""Rounds of FedAvg until 97 % of MNIST's test images are right, as in McMahan et al. 2017, Table 1.

    python benchmarks/federated.py                     # the paper: 87 rounds
    python benchmarks/federated.py --deal sorted:2     # two digits a worker; the paper: 664

784-200-200-10 on 100 workers, of which 10 make one epoch a round in minibatches of 10.
"""

import argparse

import anabranch


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--deal", default="shuffled")
    parser.add_argument("--rate", type=float, default=0.1)
    parser.add_argument("--rounds", type=int, default=1000, help="at most")
    options = parser.parse_args()

    def reached(epoch: anabranch.Epoch) -> bool:
        print(f"round {epoch.number}: {100 - 100 * epoch.test_error:.2f} %", flush=True)
        return epoch.test_error <= 0.03

    anabranch.fit(
        "mlp:784-200-200-10",
        "mnist",
        strategy=anabranch.Averaging(anabranch.Rule("sgd", options.rate), take_part=0.1),
        workers=100,
        deal=options.deal,
        epochs=options.rounds,
        batch_size=10,
        test_each_epoch=True,
        on_epoch=reached,
        progress=False,
    )


if __name__ == "__main__":
    main()
