"""Import paths of earlier releases, which programs and pickles use, still resolve."""

import importlib
import pickle

import pytest

import anabranch
from anabranch._aliases import ALIASES

LEGACY_NAMES = {
    "api.module": "WithLoss broadcast_module get_module_name",
    "api.spread.interface": "Spread spread",
    "api.spread.wrappers": "NoSyncHook",
    "data.columns": "Column",
    "data.formats.table_schema": "TableSchema",
    "data.formats.tables.table": "Table",
    "experiments.planning": "plan",
    "simulation.parallelism": "choose_layout",
    "simulation.planner": "ParallelPlan",
    "simulation.planning.result": "Plan PlanRow",
    "simulation.profiles": "TransformerSizes profile_model",
    "simulation.profiles.transformer": "TransformerSizes",
    "training.allreduce": "explain_strategy report_unused",
    "training.world": "check_ranks_launched detect_launched_ranks is_standalone",
    "cluster": "load_cluster",
    "cluster.compute": "Load",
    "cluster.description": "AugmentationSpeed Cluster Link Measured Network Nodes Speed",
    "cluster.disturbances": "Failure Straggling",
    "cluster.network.costs": "NetworkCosts",
    "cluster.pace": "Pace",
    "cluster.placement": "Placement",
    "comm.failures": "Fate RankDied",  # deprecated names
    "comm.ledger": "Account Ledger Span",
    "comparison.result": "Comparison Standing",
    "data.origin": "Origin",
    "evaluation.partition": "LogPartition",
    "fields": "Usual option",
    "finished.density": "Density",
    "finished.predictor": "Predictor",
    "fitting": "fit",
    "fitting.result": "Epoch Fit",
    "fitting.spreading": "Spread _Unsynchronised Spread",
    "models.convolutional.layers": "Convolution Dropout FullyConnected Pool",
    "models.potts": "PottsGroups",
    "options.config": "Config DataOptions FineTuningOptions ModelOptions RunOptions TrainingOptions",
    "options.layout": "RankLayout",
    "options.model": "ModelDescription",
    "options.parallel": "ParallelOptions",
    "server.update": "Add Descend Put",
    "split.layers": "Divisible",
    "strategies.judged": "mean_of",
    "strategies.own_pace": "asynchronous",
    "strategies.own_pace.hosting": "Hosting",
    "strategies.own_pace.plan": "Plan",
    "strategies.own_pace.replica": "Replica",
    "testing.checks": "BrokenContract",
}
RENAMED = {"_Unsynchronised": "NoSyncHook", "Fate": "ScheduledFailure", "Usual": "DefaultFloat"}  # deprecated: current


@pytest.mark.parametrize("module", LEGACY_NAMES)
def test_pickles_find_classes_and_functions_at_their_legacy_paths(module):
    for name in LEGACY_NAMES[module].split():
        loaded = pickle.loads(f"canabranch.{module}\n{name}\n.".encode())  # a pickle of only that reference
        assert loaded.__name__ == RENAMED.get(name, name)
        assert loaded is getattr(importlib.import_module(loaded.__module__), loaded.__name__)


@pytest.mark.parametrize("module", ALIASES)
def test_legacy_module_exposes_the_same_names_as_its_replacement(module):
    assert dir(importlib.import_module(f"anabranch.{module}")) == dir(importlib.import_module(ALIASES[module]))


def test_star_import_and_attribute_access_work_on_legacy_modules():
    names = {}
    exec("from anabranch.cluster import *; from anabranch.fields import *", names)
    assert callable(names["option"])
    assert names["Cluster"] is anabranch.cluster.Cluster is anabranch.simulation.cluster.Cluster
    assert anabranch.strategies.own_pace.Hosting is anabranch.strategies.Hosting


def test_legacy_submodule_and_its_package_export_the_same_class():
    assert importlib.import_module("anabranch.cluster.pace").Pace is anabranch.cluster.Pace


def test_unknown_submodule_of_legacy_package_raises_module_not_found():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("anabranch.cluster.examples")
