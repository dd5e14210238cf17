"""`--data-servers`: unchanged weights, resuming, simulated timing and incompatible options."""

import json
from pathlib import Path

import pytest
from cli_helpers import TINY, assert_same_result, error_message_of, interrupting_training, resume, train, write_images

from anabranch.cli.main import main

AUGMENTED = ["--model", "mlp:16-8-3", "--augment", "digits,shift=1,elastic=10:2", "--strategy", "allreduce"]

BALANCED_CLUSTER = """
based_on = "laptop"
name = "even"
[augmentation]
pixels_per_second = 128e3
batch_seconds = 0.0
[[compute]]
flop_per_second = 1e12
step_seconds = 1e-3
"""


@pytest.fixture
def data(tmp_path: Path) -> str:
    return write_images(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "data_servers"), [("1", "1"), ("3", "2")])
def test_data_servers_do_not_change_trained_weights(workers: str, data_servers: str, data: str, tmp_path: Path) -> None:
    options = [*AUGMENTED, "--workers", workers, "--keep", "best"]
    assert train(data, tmp_path / "alone", *options) == 0
    assert train(data, tmp_path / "fed", *options, "--data-servers", data_servers) == 0
    assert_same_result(tmp_path / "alone", tmp_path / "fed")


@pytest.mark.slow
def test_resume_with_any_data_server_count_matches_uninterrupted_run(
    data: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = [*AUGMENTED, "--workers", "2"]
    assert train(data, tmp_path / "whole", *options) == 0
    for name, resume_options in {"same": [], "more": ["--data-servers", "2"], "none": ["--data-servers", "0"]}.items():
        with interrupting_training(monkeypatch, steps=5):
            first_options = ["--data-servers", "1", "--checkpoint-seconds", "0"]
            assert train(data, tmp_path / name, *options, *first_options) == 130
        assert resume(tmp_path / name, *resume_options) == 0
        assert_same_result(tmp_path / "whole", tmp_path / name)


def test_data_server_can_be_combined_with_parameter_server(
    data: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    options = [*AUGMENTED, "--strategy", "downpour", "--server", "ranks:1", "--workers", "2"]
    assert train(data, tmp_path / "run", *options, "--data-servers", "1") == 0
    assert "downpour, 2 workers, 1 server, 1 data server, simulated backend" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--data-servers", "-1"], "--data-servers must be 0 or more, not -1."),
        (["--model", "dbn"], "--data-servers 1 cannot prepare batches for a DBN"),
        (["--model-parallel", "2"], "--data-servers 1 requires one rank per worker, but each worker has 2"),
        (["--strategy", "admm"], "--data-servers 1 requires one rank per worker, but each worker has 2"),
        (
            ["--strategy", "sandblaster"],
            "--data-servers 1 prepares minibatches in advance, which --strategy sandblaster",
        ),
        (["--balance"], "--data-servers 1 prepares minibatches in advance, but --balance"),
        (
            ["--backend", "single"],
            "The single backend supports only one worker, but the run needs 1 worker and 1 data server",
        ),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)
def test_options_incompatible_with_data_servers_are_usage_errors(
    options: list[str], expected: str, data: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = ["--data", data, "--model", "mlp", "--strategy", "allreduce", "--data-servers", "1"]
    out = ["--out", str(tmp_path / "run")]
    assert error_message_of(capsys, 2, "train", *run, *options, *out).startswith(expected)
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
def test_data_servers_shorten_simulated_epoch_with_costly_augmentation(
    data: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Augmenting a batch takes as long as training on it here. --timing-only must predict the timing of both runs."""
    cluster = tmp_path / "even.toml"
    cluster.write_text(BALANCED_CLUSTER)
    common = ["simulate", "--data", data, *TINY, *AUGMENTED, "--workers", "2", "--cluster", str(cluster)]
    rows = {}
    for name, servers in {"alone": [], "fed": ["--data-servers", "2"]}.items():
        for timing in ([], ["--timing-only"]):
            out = tmp_path / f"{name}{len(timing)}"
            assert main([*common, *servers, *timing, "--out", str(out)]) == 0
            [rows[out.name]] = json.loads((out / "sweep.json").read_text())
    assert "bring no speed-up" not in capsys.readouterr().out
    alone, fed = rows["alone0"], rows["fed0"]
    assert alone["weights_sha256"] == fed["weights_sha256"]
    assert fed["seconds_per_epoch"] < alone["seconds_per_epoch"]
    assert fed["computing"] < alone["computing"]
    assert {key: alone[key] for key in rows["alone1"]} == rows["alone1"]
    assert {key: fed[key] for key in rows["fed1"]} == rows["fed1"]
    message = error_message_of(capsys, 2, *common, "--data-servers", "1", "--out", str(tmp_path / "fed0"))
    assert message.startswith(f"The runs in {tmp_path / 'fed0'} used a different --data-servers")


def test_simulate_rejects_data_servers_for_dbn(data: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    out = ["--out", str(tmp_path / "sweep")]
    message = error_message_of(capsys, 2, "simulate", "--data", data, "--model", "dbn", "--data-servers", "1", *out)
    assert message.startswith("--data-servers 1 cannot prepare batches for a DBN")
