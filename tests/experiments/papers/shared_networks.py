"""Helpers for the papers' `anabranch split` runs: parsed options, synthetic outcomes and parameter counts."""

from math import prod

import torch
import tyro

from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.split_study import SplitArguments
from anabranch.models.parallel.plan import build_split_plan
from anabranch.objectives.numerics import Numerics
from anabranch.simulation.cluster import load_cluster
from anabranch.simulation.replica import count_max_rank_parameters
from anabranch.simulation.sweep import parse_counts
from anabranch.training.build import build_network
from anabranch.training.config.schema import ModelOptions


def options_of(cell: Cell) -> SplitArguments:
    """Parse the arguments of `cell` as `anabranch split` does."""
    command, *arguments = cell.arguments
    assert command == "split"
    return tyro.cli(SplitArguments, args=arguments)


def outcome_of(cell: Cell) -> Outcome:
    """Return a synthetic outcome: a step takes 100 / n s on n ranks, and 50% longer on more than 8."""
    rows = []
    for ranks in parse_counts(options_of(cell).ranks):
        seconds = 100 / ranks * (1.5 if ranks > 8 else 1)
        rows.append({"ranks": ranks, "seconds": seconds, "speed_up": 100 / seconds})
    return Outcome(1.0, rows=rows)


def weights_of(cell: Cell) -> tuple[int, list[float]]:
    """Return the parameter count, and for each number of ranks the largest fraction that one rank holds.

    Fails if the cluster is too small for the ranks, or if the network cannot be partitioned among them.
    """
    options = options_of(cell)
    nodes, counts = load_cluster(options.cluster).nodes, parse_counts(options.ranks)
    assert options.tasks_per_node is not None
    assert options.tasks_per_node <= nodes.cores
    assert max(counts) <= nodes.count * options.tasks_per_node
    model = ModelOptions(model=options.model)
    with torch.device("meta"):
        network = build_network(model, 0, Numerics("float32"))
    total = sum(parameter.numel() for parameter in network.parameters())
    width = model.description.sizes[0] if model.description.sizes else prod(model.description.network.shape or ())
    return total, [count_max_rank_parameters(build_split_plan(network, (width,), ranks)) / total for ranks in counts]
