"""Common command-line mistakes get an error that points to the right option, and common aliases are accepted."""

from pathlib import Path

import pytest

from anabranch.cli.main import main
from anabranch.training.config.arguments import TrainArguments, parse


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def usage_error(capsys: pytest.CaptureFixture[str], command: str) -> str:
    """Run `command`, check that it exits with code 2, and return its error message."""
    assert main(command.split()) == 2
    return capsys.readouterr().err


def parse_train(arguments: str) -> TrainArguments:
    return parse(arguments.split(), "anabranch train", "", TrainArguments)


@pytest.mark.parametrize("model", ["resnet18", "mynet.py", "lenet.py"])
def test_unknown_model_error_lists_built_in_models_and_explains_import_paths(
    capsys: pytest.CaptureFixture[str], model: str
) -> None:
    message = usage_error(capsys, f"train --model {model}")
    for expected in (model, "dbn", "mlp", "cnn", "lenet5", "cifar-quick", "hf:NAME", "module:function"):
        assert expected in message
    assert "did you mean" not in message.lower()


def test_passing_a_python_file_as_model_suggests_the_equivalent_import_path(capsys: pytest.CaptureFixture[str]) -> None:
    assert "--model tinynet:build" in usage_error(capsys, "train --model tinynet.py")


@pytest.mark.parametrize(("typo", "model"), [("lenet", "lenet5"), ("MLP", "mlp"), ("dnb:64-10", "dbn")])
def test_misspelled_model_suggests_the_built_in_name(capsys: pytest.CaptureFixture[str], typo: str, model: str) -> None:
    assert f"Did you mean '{model}'?" in usage_error(capsys, f"train --model {typo}")


@pytest.mark.parametrize(
    ("command", "hints"),
    [
        ("train --cluster ethernet-1g", ["anabranch simulate --cluster ethernet-1g"]),
        ("simulate --nodes 0", ["--nodes", "positive integer"]),
        ("compare --bandwidth=10G", ["--bandwidth", "10Gbit/s"]),
        ("train wine.csv --data beer.csv", ["two datasets", "wine.csv", "--data beer.csv"]),
        ("simulate wine.csv beer.csv", ["two datasets", "--test-data"]),
        ("train --epochs 3 4", ["'4'", "--epochs takes one value"]),
        ("train --verbose true", ["'true'", "--verbose takes no value"]),
        ("simulate --workers 1 2 4", ["commas", "--workers 1,2,4"]),
        ("compare --workers 2,4,8", ["Pass an integer", "anabranch simulate"]),
        ("train --epoks 3", ["Unknown option --epoks. Did you mean --epochs?"]),
        ("check --ping 40ms -- python loop.py", ["half of the ping to --latency"]),
        ("check --machines 3 -- python loop.py", ["two and for four machines"]),
        ("host --upload 20Mbit/s -- python loop.py", ["anabranch check --upload"]),
        ("stop", ["Ctrl-C"]),
        ("status", ["This folder has no job", "`host` or `join`"]),
        ("train --nodes 8", ["anabranch simulate"]),
        ("train --epochs --workers 2", ["--epochs needs a value"]),
        ("train --strategy fsdp", ["plan --zero", "allreduce", "--model-parallel"]),
        ("compare --strategies zero", ["plan --zero"]),
        ("train --strategy fedprox", ["averaging", "--proximal"]),
        ("train --push factors", ["Choose one of: gradients, sufficient-factors, auto."]),
        ("plan --model llama", ["7B", "transformer:", "hf:"]),
        ("predict run", ["needs DATA"]),
        ("export run other", ["Unexpected argument 'other'"]),
        ("split", ["needs --model"]),
        ("compare --strategies allreduce averaging", ["commas", "--strategies allreduce,averaging"]),
        ("train --ignore id name", ["commas", "--ignore id,name"]),
        ("train --backend nccl", ["--backend", "nccl", "simulated, mpi, torch", "--device cuda"]),
        ("train --backend=nccl", ["--backend", "nccl", "simulated, mpi, torch"]),
        ("train --parallelism rows", ["--parallelism", "rows", "tensor, pipeline, hybrid"]),
        ("split --model mlp:8-8-2 --parallelism rows", ["--parallelism", "rows", "tensor, pipeline, hybrid"]),
    ],
)
def test_error_for_a_misused_option_suggests_the_right_option_or_command(
    capsys: pytest.CaptureFixture[str], command: str, hints: list[str]
) -> None:
    message = usage_error(capsys, command)
    for hint in hints:
        assert hint in message


@pytest.mark.parametrize(("option", "other"), [("--target", "--labels"), ("--labels", "--target")])
def test_misspelled_column_error_names_the_option_alias_that_the_user_typed(
    capsys: pytest.CaptureFixture[str], option: str, other: str
) -> None:
    Path("houses.csv").write_text("area,price\n1,2\n3,4\n5,6\n")
    message = usage_error(capsys, f"train --data houses.csv {option} prise")
    assert option in message
    assert "'price'" in message
    assert other not in message


def test_file_names_and_negative_numbers_are_accepted_as_option_values() -> None:
    options = parse_train("--verbose --data wine.csv --seed -1 --out=run.d --ignore a --ignore b")
    assert (options.data.data, options.training.seed, options.data.ignore) == ("wine.csv", -1, "a,b")


@pytest.mark.parametrize(
    ("alias", "strategy"), [("ddp", "allreduce"), ("local-sgd", "averaging"), ("fedavg", "averaging")]
)
def test_strategy_aliases_resolve_to_built_in_strategy_names(alias: str, strategy: str) -> None:
    assert parse_train(f"--strategy {alias}").parallel.strategy == strategy


def test_backend_name_gloo_is_an_alias_for_torch() -> None:
    assert parse_train("--backend gloo").parallel.backend == "torch"


@pytest.mark.parametrize(
    "line",
    ["wine.csv --seed 1", "--seed 1 wine.csv", "--seed 1 --verbose wine.csv", "--seed=1 --ignore id -- wine.csv"],
)
def test_positional_argument_is_the_dataset(line: str) -> None:
    options = parse_train(line)
    assert (options.data.data, options.training.seed) == ("wine.csv", 1)


def test_positional_dataset_replaces_that_of_a_config_file() -> None:
    Path("c.toml").write_text('[data]\ndata = "mnist"\n[training]\nepochs = 3\n')
    options = parse_train("--config c.toml wine.csv")
    assert (options.data.data, options.training.epochs) == ("wine.csv", 3)


def test_training_on_a_positional_table_reports_its_label_column_and_resumes(
    capsys: pytest.CaptureFixture[str],
) -> None:
    Path("wine.csv").write_text("class,acid\n" + "".join(f"{row % 2},{row / 7:.2f}\n" for row in range(40)))
    assert main(["train", "wine.csv", "--model", "mlp", "--epochs", "1", "--out", "run"]) == 0
    assert "2 classes: 0, 1 (column 'class')" in " ".join(capsys.readouterr().out.split())
    assert main(["train", "wine.csv", "--resume", "run"]) == 0


@pytest.mark.parametrize("option", ["--preset", "--config", "--target"])
def test_value_none_leaves_an_option_unset(option: str) -> None:
    assert parse_train(f"{option} None") == parse_train("")


def test_stray_word_in_a_compared_strategy_is_not_taken_for_the_dataset(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["compare", "--timing-only", "--strategies", "allreduce mnist"]) == 2
    assert "'allreduce mnist'. Unexpected argument 'mnist'" in capsys.readouterr().err


def test_table_without_an_evident_target_asks_for_one(capsys: pytest.CaptureFixture[str]) -> None:
    Path("houses.csv").write_text("area,price\n1,2\n3,4\n5,6\n")
    assert "Select it with --target. The columns are area, price." in usage_error(capsys, "train houses.csv")
