"""Public objects hold built-in numbers and strings, so that programs without Anabranch can load what users save."""

import copy
import dataclasses
import gc
import io
import pickle
import re
import types
from pathlib import Path

import numpy as np
import pytest
import torch

import anabranch
from anabranch.experiments.comparison.checksums import compute_checksum
from anabranch.job.shared_settings import describe_strategy, list_strategy_values
from anabranch.optim import DEFAULT_RULE
from anabranch.planning.candidates import create_strategy
from anabranch.strategies.auto import Auto
from anabranch.strategies.registry import catalogue
from anabranch.strategies.registry.catalogue import CATALOGUE, find, format_strategy
from anabranch.strategies.registry.parser import parse_strategy
from anabranch.strategies.sync import carry
from anabranch.training.config.phase import PhaseOptions
from anabranch.training.config.resolution import resolve_defaults
from anabranch.training.config.schema import GROUP_OF, Config
from anabranch.training.plans import strategy_factory
from anabranch.utils.fields import DefaultFloat, find_unset_switches

NAMES = [*CATALOGUE, "auto"]
SWITCHES = [(anabranch.Allreduce, "overlap"), (anabranch.StreamingDiLoCo, "offload"), (Auto, "offload")]
ROWS = np.sin(np.arange(320.0) ** 2).reshape(80, 4).astype(np.float32)
DATA = ROWS, ROWS.sum(1) > 0
SHORT = {"epochs": 1, "progress": False}
SUBCLASSES = {
    # A configuration while it is resolved, and the defaults of parameters.
    *("DefaultFloat", "DefaultInt", "DefaultStr", "ReplacedOptimizer"),
    # Names in old pickles, which load as plain values.
    *("DefaultFalse", "DefaultTrue"),
    # The tags and kinds of messages.
    *("SizedTag", "Tag", "Kind", "ServerKind", "BatchTag", "ReportKind", "OrderKind"),
    # Some keys of `fit_arguments()`, without which programs of release 0.2 raise a TypeError.
}


def find_subclass_values(root):
    """Return the numbers and strings with a class of Anabranch that `root` holds at any depth, with their owners."""
    found, seen, pending = [], set(), [(root, "")]
    while pending:
        value, owner = pending.pop()
        if id(value) in seen or isinstance(value, type | types.ModuleType | types.FunctionType | torch.Tensor):
            continue
        seen.add(id(value))
        if isinstance(value, int | float | str) and type(value).__module__.startswith("anabranch"):
            found.append(f"{type(value).__name__}({value!r}) in {owner}")
        owner = owner if type(value).__module__ == "builtins" else type(value).__name__
        pending += [(each, owner) for each in gc.get_referents(value)]
    return found


def check_storable(values):
    file = io.BytesIO()
    torch.save(values, file)
    file.seek(0)
    assert torch.load(file, weights_only=True) == values
    yaml = pytest.importorskip("yaml")
    assert yaml.safe_load(yaml.safe_dump(values)) == values


def check_plain(strategy):
    values = dataclasses.asdict(strategy)
    check_storable(values)
    assert b"anabranch" not in pickle.dumps(values), find_subclass_values(strategy)
    for name, value in (values | values.get("rule", {})).items():
        assert type(value).__module__ == "builtins", name


def test_no_new_subclass_of_a_number_or_string_is_defined():
    """Such classes have leaked into saved files. Use a plain value, or None for one that is unset."""
    sources = Path(anabranch.__file__).parent.rglob("*.py")
    headers = (line for path in sources for line in path.read_text("utf-8").splitlines() if "class " in line)
    bases = {"bool", "int", "float", "str", "IntEnum", "IntFlag", "StrEnum", *SUBCLASSES}
    defined = set()
    for header in filter(None, map(re.compile(r"\s*class (\w+)\((.*)\):").match, headers)):
        if bases & {base.strip().rpartition(".")[2] for base in re.sub(r"\[.*\]", "", header[2]).split(",")}:
            defined.add(header[1])
    assert defined == SUBCLASSES


def test_search_finds_a_subclass_in_a_nested_object():
    assert find_subclass_values([anabranch.DiLoCo(anabranch.Rule("sgd", DefaultFloat(0.5)))])


@pytest.mark.parametrize("name", NAMES)
def test_built_in_strategy_has_plain_values(name):
    check_plain(find(name).make(DEFAULT_RULE))


@pytest.mark.parametrize("text", [*NAMES, "streaming-diloco --carry", "auto --no-offload", "allreduce --overlap"])
def test_parsed_strategy_has_plain_values(text):
    check_plain(create_strategy(parse_strategy(text)))


@pytest.mark.parametrize("name", [*catalogue.SELF_CONTAINED, "auto", None])
def test_strategy_of_spread_has_plain_values(name):
    module = torch.nn.Linear(4, 1)
    arguments = {None: [], "post-local": ["post-local --local-after 1"]}.get(name, [name])
    with anabranch.spread(module, torch.optim.SGD(module.parameters()), *arguments, steps_per_epoch=4) as replica:
        check_plain(replica.strategy)
        assert not find_subclass_values(replica.state_dict())


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
@pytest.mark.parametrize("name", NAMES)
def test_fit_runs_a_strategy_with_plain_values_and_returns_plain_values(name, monkeypatch):
    kind, strategies = find(name).kind, []
    run = kind.run
    monkeypatch.setattr(kind, "run", lambda self, task, comm: strategies.append(self) or run(self, task, comm))
    result = anabranch.fit("mlp:4-3-3-2", DATA, strategy=name, workers=1 if name == "admm" else 2, **SHORT)
    check_plain(strategies[0])
    assert not find_subclass_values(result)


@pytest.mark.slow
def test_settings_that_auto_chooses_are_plain(monkeypatch):
    calls = []
    monkeypatch.setattr(
        "anabranch.strategies.auto.train_with_carry", lambda *x: calls.append(x) or carry.train_with_carry(*x)
    )
    anabranch.fit("mlp:4-3-2", DATA, strategy="auto", workers=2, **SHORT)
    *_, strategy, chooser = calls[0]
    assert not find_subclass_values(strategy)
    assert {type(value) for value in chooser.choice} <= {int, float, str}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
def test_results_and_what_callbacks_receive_hold_plain_values(tmp_path):
    received = []

    class Recorder(anabranch.Callback):
        def on_task_begin(self, task):
            received.append(task)

        def on_step(self, task, step):
            received.append((task, step))

        def on_epoch(self, epoch):
            received.append(epoch)

    @dataclasses.dataclass(frozen=True)
    class Recording(anabranch.Allreduce):
        def run(self, task, comm):
            received.append((self.rule, task.name, task.stopping, task.shard))
            return super().run(task, comm)

    options = {"callbacks": [Recorder()], "strategy": Recording, "progress": False}
    results = [
        anabranch.fit("mlp:4-3-2", DATA, optimizer=lambda m: torch.optim.SGD(m.parameters(), 0.1), **options),
        anabranch.fit("dbn:4-3", DATA, max_steps=None, epochs=1, finetune_epochs=1, out=tmp_path, progress=False),
        anabranch.fit("gpt:layers=1,width=8,heads=1,context=8", np.arange(200) % 9, max_steps=2, **options),
        anabranch.Predictor.load(tmp_path),
        anabranch.load("digits"),
        anabranch.plan("1B", "h100", gpus=8, steps=10, strategies=["allreduce"], curves=False),
        anabranch.MLPClassifier((4,), max_iter=1).fit(*DATA),
        anabranch.DBNClassifier((4,), max_iter=1).fit(*DATA),
        anabranch.BernoulliRBM(4, n_iter=1).fit(abs(ROWS)),
    ]
    assert find_subclass_values([results, received]) == []


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
def test_comparison_holds_plain_values():
    effort = {"workers": 2, "max_steps": 4, "batch_size": 8, "seeds": 1, "budget": 1, "jobs": 1, "progress": False}
    result = anabranch.compare(DATA, ["allreduce --no-overlap", "streaming-diloco"], model="mlp:4-3-2", **effort)
    assert find_subclass_values(result) == []
    assert "--no-overlap" in result.fit_arguments("allreduce --no-overlap")["strategy"]


@pytest.mark.parametrize(("kind", "switch"), SWITCHES)
@pytest.mark.parametrize("duplicate", [dataclasses.replace, copy.deepcopy, lambda x: pickle.loads(pickle.dumps(x))])
def test_unset_switch_differs_from_an_equal_explicit_one(kind, switch, duplicate):
    default = bool(getattr(kind(), switch))
    assert find_unset_switches(duplicate(kind())) == {switch: default}
    assert not find_unset_switches(duplicate(dataclasses.replace(kind(), **{switch: default})))
    assert format_strategy(kind(**{switch: default})) == format_strategy(kind()) == kind.__name__
    assert compute_checksum(kind(**{switch: default})) == compute_checksum(kind())


def test_zero_that_is_passed_by_name_turns_a_switch_off():
    assert catalogue.strategy("allreduce", DEFAULT_RULE, {"overlap": 0}).overlap is False


def test_sites_describe_an_unset_switch_as_earlier_releases_do():
    assert describe_strategy(anabranch.Allreduce(), "join")["overlap"] == "False"
    assert "overlap" not in list_strategy_values(anabranch.Allreduce())
    assert list_strategy_values(anabranch.Allreduce(overlap=False))["overlap"] is False


@pytest.mark.parametrize(("name", "expected"), [("DefaultFalse", 0), ("DefaultTrue", 1)])
def test_unset_switch_in_an_old_pickle_loads_as_a_plain_one(name, expected):
    value = pickle.loads(b"\x80\x02canabranch.utils.fields\n%b\nK%c\x85\x81." % (name.encode(), expected))
    assert (type(value), value) == (int, expected)


def test_chosen_defaults_reach_a_strategy_as_plain_values():
    config = resolve_defaults(Config().with_options(model="mlp", strategy="diloco"), 1000)
    config = config.with_options(outer_momentum=DefaultFloat(0.5), learning_rate=DefaultFloat(0.1))
    check_plain(strategy_factory(config, "diloco", PhaseOptions.of(config.training).rule, None)())


def test_options_of_a_configuration_can_be_stored():
    config = Config()
    check_storable({name: config[name] for name in GROUP_OF})


@pytest.mark.parametrize("duplicate", [dataclasses.replace, copy.copy, copy.deepcopy])
def test_default_outer_settings_differ_from_equal_explicit_ones(duplicate):
    carrying = dataclasses.replace(duplicate(anabranch.StreamingDiLoCo(outer_momentum=0.9)), carry=True)
    assert (carrying.outer_learning_rate, carrying.outer_momentum) == (1, 0.9)


def test_pickled_strategy_keeps_its_outer_settings():
    for strategy in (
        anabranch.StreamingDiLoCo(carry=True),
        anabranch.StreamingDiLoCo(outer_momentum=DefaultFloat(0.9)),
    ):
        restored = pickle.loads(pickle.dumps(strategy))
        assert restored == strategy
        check_storable(dataclasses.asdict(restored))
