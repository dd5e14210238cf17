"""Every option or argument that a message recommends exists at the entry point that prints it."""

import ast
import importlib
import inspect
import re
from functools import cache
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import anabranch
from anabranch.api.strategy_argument import FIT
from anabranch.cli.main import COMMANDS, main
from anabranch.data.sources import LOAD
from anabranch.errors import AnabranchError, UsageError, flag, spell_options, using_python_option_names
from anabranch.strategies.registry.parser import list_strategy_options
from anabranch.training.config.arguments import TrainArguments
from anabranch.training.config.schema import Config
from anabranch.training.inputs.data import load_data
from anabranch.utils.command_line import list_options
from anabranch.utils.command_options import HelpRequest
from anabranch.utils.notices import Notice
from anabranch.utils.option_names import resolve_aliases

ROOT = Path(anabranch.__file__).parent
FLAG = re.compile(r"(?<![\w-])--[a-z][a-z0-9-]*[a-z0-9](?![\w-])")
TRAINING = ("data/", "comm/", "sites/", "kernels/", "models/", "objectives/", "optim/", "strategies/", "training/")
MODULES = {
    "train": (*TRAINING, "cli/train"),
    "fit": (*TRAINING, "api/fit", "api/inputs", "api/options", "api/run_directory", "api/session", "api/strategy"),
    "simulate": ("simulation/runner", "simulation/sweep", "simulation/stage", "simulation/timing", "cli/simulate"),
    "compare": ("experiments/comparison/", "cli/compare"),
    "plan": ("planning/", "cli/plan"),
    "spread": (
        "integrations/",
        "loop/",
        "feed/",
        "check/",
        "sites/",
        "job/elastic_group",
        "job/shared_settings",
    ),
    "load": ("data/",),
    "predict": ("cli/predict",),
    "evaluate": ("cli/evaluate",),
    "sample": ("cli/sample",),
    "export": ("cli/export", "api/export"),
    **{name: (f"cli/{name}",) for name in ("coordinator", "invite", "revoke", "status")},
}
"""The modules whose messages each entry point prints, by the start of their paths."""
UNREACHED = {
    ("spread", "token_file"): ("sites/transport/relay/tokens.py",),  # only if a file is given
    ("train", "timing_only"): "optim/",  # only on the meta device of a simulation
    ("train", "strategies"): "strategies/registry/parser",  # a list of strategies
    ("fit", "overwrite"): "training/run_directory",  # only with `can_overwrite`
    ("load", "augment"): "data/augmentation/",
    ("load", "batch_size"): "data/",  # the sharding and the loaders of training
    ("load", "partition"): "data/sharding",
    ("load", "patience"): "data/holdout/sets",  # `with_validation_split`
    ("load", "keep"): ("data/holdout/sets", "data/tables/extraction"),  # and the columns that `predict` keeps
    ("load", "units"): "data/dataset",  # `check_unit_interval`
}
"""Options in messages that an entry point cannot print, although it uses other parts of their modules."""
LANGUAGE_DATA = ("data/tokens", "data/formats/token_", "data/formats/plain_text")
FOREIGN_FLAGS = {
    *("--nproc-per-node", "--nnodes", "--standalone", "--local-addr", "--rdzv-backend", "--rdzv-endpoint"),  # torchrun
    "--to",  # jupyter nbconvert
    "--bf16",  # transformers
    *("--with-ft", "--allow-run-as-root"),  # Open MPI
    *("--mpi", "--signal", "--exclusive", "--gpus-per-node", "--ntasks-per-node"),  # Slurm
    *("--job-name", "--open-mode", "--requeue", "--time"),  # Slurm
    *("--shm-size", "--cpus", "--logdir", "--index-url", "--force-reinstall"),  # Docker, TensorBoard and pip
}


@cache
def parse_source():
    return {path.relative_to(ROOT).as_posix(): ast.parse(path.read_text()) for path in ROOT.rglob("*.py")}


def find_recommended(entry_point):
    """Return each option that the entry point's messages pass to `flag`, with its module."""
    found = set()
    for module, tree in parse_source().items():
        if module.startswith(MODULES[entry_point]) and not (entry_point == "load" and module.startswith(LANGUAGE_DATA)):
            for node in ast.walk(tree):
                if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "flag":
                    name = getattr(node.args[0], "value", None)
                    if isinstance(name, str):
                        found.add((name, module))
    kinds = {entry_point, "train"} if entry_point == "fit" else {entry_point}
    return {each for each in found if not any(each[1].startswith(UNREACHED.get((x, each[0]), ())) for x in kinds)}


@cache
def list_flags(command, *form):
    with pytest.raises(HelpRequest) as request:
        importlib.import_module(f"anabranch.cli.{command}").main(["--help", *form])
    return {f"--{prefix}{option.name}" for option in request.value.options for prefix in ("", "no-")} | {"--help"}


def spell(name, entry_point):
    with using_python_option_names(entry_point):
        return spell_options(flag(name))


@pytest.mark.slow
@pytest.mark.parametrize("command", sorted(MODULES.keys() & COMMANDS))
def test_recommended_options_exist_in_the_command(command):
    known = set(list_flags(command))
    if command == "simulate":
        known.add("--workers")  # It parses that one itself.
    if command == "plan":
        known.add("--every")  # within --strategies
    assert {each for each in find_recommended(command) if f"--{each[0].replace('_', '-')}" not in known} == set()


@pytest.mark.slow
def test_recommended_options_exist_in_fit_or_after_its_strategy():
    known = {*inspect.signature(anabranch.fit).parameters, *list_strategy_options()}
    after_strategy = {option.name.replace("-", "_") for option in list_options(TrainArguments)} & FIT.after_strategy()
    recommended = find_recommended("fit")
    assert len(recommended) > 200
    assert {each for each in recommended if each[0] not in after_strategy and spell(each[0], FIT) not in known} == set()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["plan", "spread", "load"])
def test_recommended_arguments_exist_in_the_function(name):
    known = set(inspect.signature(getattr(anabranch, name)).parameters)
    known |= set() if name == "load" else set(list_strategy_options())
    renamed = LOAD.renamed if name == "load" else {}
    assert {each for each in find_recommended(name) if renamed.get(each[0], each[0]) not in known} == set()


@pytest.mark.slow
def test_flags_that_messages_spell_out_exist_in_some_command():
    known = FOREIGN_FLAGS.union(*map(list_flags, COMMANDS), list_flags("join", "--"), {"--version", "--lr"})
    unknown = set()
    for module, tree in parse_source().items():
        docstrings = {id(node.value) for node in ast.walk(tree) if isinstance(node, ast.Expr)}
        for node in ast.walk(tree):
            if isinstance(node, ast.Constant) and " " in str(node.value).strip() and id(node) not in docstrings:
                flags = resolve_aliases(FLAG.findall(str(node.value)))
                unknown |= {(word, module) for word in flags if word not in known}
    assert unknown == set()


def test_fit_says_where_an_option_without_a_parameter_goes(tmp_path):
    np.arange(800, dtype="<u4").tofile(tmp_path / "ids.tok")
    model = "transformer:layers=1,hidden=8,heads=1,vocabulary=1000,sequence_length=8"
    options = {"max_steps": 1, "progress": False}
    with pytest.raises(anabranch.errors.DataError, match=r"strategy='allreduce --token-dtype \.\.\.'"):
        anabranch.fit(model, str(tmp_path / "ids.tok"), **options)
    assert anabranch.fit(
        model, str(tmp_path / "ids.tok"), strategy="allreduce --token-dtype uint32", **options
    ).test_loss


@pytest.mark.parametrize(
    ("command", "advice"),
    [
        ("train book.txt", "seems to hold text.* --model gpt"),
        ("train book.md --model mlp", "seems to hold text.* --model gpt"),
        ("train ids.bin", "seems to hold token ids.* --model 125M"),
        ("train --strategy fsdp", "--parallelism fsdp and --model-parallel"),
        ("train --nproc 2", "Did you mean --workers"),
        ("plan 7B", "Write --model 7B"),
        ("evaluate runs/dbn pictures", "Write --data pictures"),
        ("coordinator --port 29400", "Did you mean --listen"),
        ("coordinator host:29400", "Write --listen host:29400"),
    ],
)
def test_mistake_on_the_command_line_gets_the_remedy(command, advice, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for name in ("book.txt", "book.md"):
        Path(name).write_text(
            "A river, when it floods, leaves its bed\nand joins it again.\nIt is an anabranch\n\n" * 9
        )
    np.arange(800, dtype="<u2").tofile("ids.bin")
    assert main(command.split()) != 0
    assert re.search(advice, " ".join(capsys.readouterr().err.split()))


def test_fit_asks_for_a_pair():
    with pytest.raises(TypeError, match=r"as in fit\(model, \(x, y\)\)"):
        anabranch.fit(nn.Linear(2, 2), torch.ones(4, 2), torch.ones(4))


def test_spread_takes_join_as_another_name_of_store():
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters())
    store = torch.distributed.HashStore()
    with anabranch.spread(model, optimizer, "diloco", every=2, join=store, site="a") as group:
        assert group.size == 1
    assert store.num_keys()
    with pytest.raises(UsageError, match="two names of one argument"):
        anabranch.spread(model, optimizer, "diloco", join=store, store=store)


def test_plan_mentions_missing_data_and_names_its_own_arguments():
    with pytest.warns(Notice, match=r"no-such\.bin does not exist"):
        plan = anabranch.plan("1B", "h100", gpus=8, steps=10, strategies=["diloco"], curves=False, data="no-such.bin")
    assert "in Python, comparison=" in " ".join(plan.notes)


def test_text_at_a_site_of_a_table_job_is_not_answered_with_another_model(tmp_path):
    (text := tmp_path / "book.txt").write_text("It was a dark and stormy night, and the rain fell in torrents.\n" * 50)
    shared = anabranch.load("digits").preparation
    with pytest.raises(AnabranchError, match="the job trains mlp on a table") as caught:
        load_data(Config().with_options(data=str(text), model="mlp"), shared=shared)
    assert "gpt" not in str(caught.value)
