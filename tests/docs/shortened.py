"""Rules that shorten the `anabranch` commands in the documentation, so that the tests run quickly.

Run as a script, this file replaces `anabranch` in shell scripts and under mpirun.
"""

import sys
from collections.abc import Sequence
from dataclasses import dataclass

from anabranch.cli.main import main
from anabranch.utils.launch_info import count_torchrun_ranks
from anabranch.utils.option_names import resolve_aliases


@dataclass(frozen=True)
class Rule:
    """Options to add to a command or to override in it.

    Attributes:
        command: Name of the subcommand.
        options: Pairs of option and value. A smaller number on the page takes precedence.
        why: Reason why the shortened command still tests the page.
        only: If set, the rule applies only to commands with this argument.
        unless: The rule does not apply to commands with any of these arguments.
    """

    command: str
    options: tuple[tuple[str, str], ...]
    why: str
    only: str = ""
    unless: tuple[str, ...] = ()


ONE_EPOCH = (("--epochs", "1"), ("--finetune-epochs", "1"))
SMALL_DBN = (("--model", "dbn:784-50-50-100"),)
SMALL_CNN = (("--model", "cnn:28x28-conv4@5-max4-10"),)

RULES = (
    Rule(
        "train",
        ONE_EPOCH,
        "one epoch covers every step from loading to the summary",
        unless=("--resume", "--warm-up-steps"),
    ),
    Rule("train", SMALL_DBN, "the preset's full-width layers take seconds per epoch", only="degrazia"),
    Rule("train", SMALL_DBN, "full-width layers take seconds per epoch", only="dbn:784-500-500"),
    Rule(
        "train", SMALL_CNN, "the full MNIST network takes half a minute per epoch", only="cnn", unless=("digits.npz",)
    ),
    Rule("train", SMALL_CNN, "tests/cli trains the named networks", only="lenet5"),
    Rule("train", (("--workers", "2"),), "each rank is a process that takes seconds to start", only="mpi"),
    Rule("train", (("--device", "cpu"),), "the tests must run without a GPU", only="cuda"),
    Rule(
        "train",
        (("--model", "mlp:784-64-64-10"), ("--batch-size", "1000")),
        "narrower layers and fewer steps exercise the same partitioning",
        only="--model-parallel",
        unless=("book.txt", "--resume", "digits"),
    ),
    Rule("simulate", ONE_EPOCH, "one epoch covers every step from loading to the table"),
    Rule("simulate", SMALL_DBN, "the preset's full-width layers take seconds per epoch", only="degrazia"),
    Rule("simulate", (("--model", "mlp"),), "an MLP has one task, a DBN has four", unless=("--model", "--preset")),
    Rule("simulate", (("--model", "mlp"),), "an MLP has one task", only="--timing-only", unless=("--preset",)),
    Rule("compare", ONE_EPOCH, "each trial is a complete training run"),
    Rule("compare", (("--strategies", "averaging"),), "one default strategy is enough", unless=("--strategies",)),
    Rule("compare", (("--seeds", "1"), ("--budget", "1")), "tests/comparison covers more seeds and larger budgets"),
    Rule(
        "compare", (("--backend", "simulated"),), "docs/compare.md covers MPI", only="mpi", unless=("--target-error",)
    ),
    Rule(
        "compare",
        (("--model", "mlp"), ("--jobs", "1")),
        "the fastest network suffices to compare strategies",
        unless=("book.txt",),
    ),
    Rule("sample", (("--steps", "5"),), "longer chains only repeat the same step", unless=("--prompt",)),
    Rule("doctor", (("--no-self-test", ""),), "the self-test takes up to half a minute; tests/doctor covers it"),
    Rule("calibrate", (("--quick", ""), ("--overwrite", "")), "coarse measurements also produce a complete file"),
)

LISTS = {"simulate": ("--workers", (0, -1)), "compare": ("--strategies", (0,))}
"""For each command, a list-valued option and the indices of the items to run."""


def shorten_command(argv: Sequence[str]) -> list[str]:
    """Return the arguments after `anabranch`, without aliases, and with all matching rules applied."""
    if not argv or "--help" in argv:
        return list(argv)
    if argv[0] == "doctor" and count_torchrun_ranks():  # there the self-test is the only check
        return list(argv)
    if argv[0] in ("train", "simulate", "compare"):
        argv = resolve_aliases(argv)
    result = list(argv)
    for rule in RULES:
        if argv[0] == rule.command and rule.only in (*argv, "") and not {*rule.unless} & {*argv}:
            for option, value in rule.options:
                result = _set_option(result, option, value)
    return _select_items(result, *LISTS[argv[0]]) if argv[0] in LISTS else result


def _set_option(argv: list[str], option: str, value: str) -> list[str]:
    if option not in argv:
        return [*argv, option, *[value] * bool(value)]
    if not value:
        return argv
    at = argv.index(option) + 1
    if value.isdigit() and int(argv[at]) <= int(value):
        return argv
    return [*argv[:at], value, *argv[at + 1 :]]


def _select_items(argv: list[str], option: str, items: tuple[int, ...]) -> list[str]:
    if option not in argv:
        return argv
    at = argv.index(option) + 1
    given = argv[at].split(",")
    return [*argv[:at], ",".join(dict.fromkeys(given[item] for item in items)), *argv[at + 1 :]]


if __name__ == "__main__":
    sys.exit(main(shorten_command(sys.argv[1:])))
