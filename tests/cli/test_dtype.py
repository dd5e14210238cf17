"""`--dtype auto` is resolved once, logged, stored in config.toml and kept on resume."""

import tomllib
from pathlib import Path

import pytest
from cli_helpers import (
    TINY,
    assert_same_result,
    error_message_of,
    interrupting_training,
    resume,
    summary,
    train,
    write_data,
)

from anabranch.cli.main import main
from anabranch.training import device
from anabranch.training.device import MatmulRates

Captured = pytest.CaptureFixture[str]
FAST, SLOW = MatmulRates(float32=100.0, bfloat16=200.0), MatmulRates(float32=100.0, bfloat16=50.0)
BF16_LOG_LINE = "dtype auto: bf16-mixed (matmul: bfloat16 200, float32 100 GFLOP/s)"


@pytest.fixture
def data(tmp_path: Path) -> str:
    return write_data(tmp_path / "data")


def set_matmul_rates(monkeypatch: pytest.MonkeyPatch, matmul_rates: MatmulRates) -> None:
    monkeypatch.setattr(device, "measure_matmul_rates", lambda: matmul_rates)


def stored_dtype(folder: Path) -> str:
    dtype: str = tomllib.loads((folder / "config.toml").read_text())["training"]["dtype"]
    return dtype


@pytest.mark.slow
def test_automatic_dtype_selection_picks_bfloat16_or_float32_and_logs_its_choice(
    tmp_path: Path, data: str, capsys: Captured
) -> None:
    """This test uses the real matmul speeds of the machine."""
    assert train(data, tmp_path / "run", "--dtype", "auto") == 0
    output = capsys.readouterr().out
    assert stored_dtype(tmp_path / "run") in ("bf16-mixed", "float32")
    assert summary(tmp_path / "run")["dtype"] == stored_dtype(tmp_path / "run")
    assert output.count(f"dtype auto: {stored_dtype(tmp_path / 'run')} (matmul: bfloat16 ") == 1
    assert f"1 worker, single backend, 1 thread, {stored_dtype(tmp_path / 'run')}\n" in output


@pytest.mark.slow
@pytest.mark.parametrize(("matmul_rates", "name"), [(FAST, "bf16-mixed"), (SLOW, "float32")])
def test_dtype_auto_is_bitwise_identical_to_the_dtype_it_selects(
    matmul_rates: MatmulRates, name: str, tmp_path: Path, data: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_matmul_rates(monkeypatch, matmul_rates)
    assert train(data, tmp_path / "auto", "--dtype", "auto") == 0
    assert train(data, tmp_path / "named", "--dtype", name) == 0
    assert stored_dtype(tmp_path / "auto") == name
    assert_same_result(tmp_path / "named", tmp_path / "auto")


def test_default_dtype_is_float32_even_if_bfloat16_is_faster(
    tmp_path: Path, data: str, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    set_matmul_rates(monkeypatch, FAST)
    assert train(data, tmp_path / "run") == 0
    assert stored_dtype(tmp_path / "run") == "float32"
    assert "dtype auto" not in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize("again", [[], ["--dtype", "auto"]], ids=["option omitted", "option repeated"])
def test_resumed_run_keeps_the_automatically_selected_dtype(
    again: list[str], tmp_path: Path, data: str, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    set_matmul_rates(monkeypatch, FAST)
    assert train(data, tmp_path / "whole", "--dtype", "auto") == 0
    with interrupting_training(monkeypatch, saves=1):
        assert train(data, tmp_path / "broken", "--dtype", "auto") == 130
    assert capsys.readouterr().out.count(BF16_LOG_LINE) == 2
    set_matmul_rates(monkeypatch, SLOW)  # Resume on a machine where bfloat16 is slow.
    assert resume(tmp_path / "broken", *again) == 0
    assert "dtype auto" not in capsys.readouterr().out
    assert stored_dtype(tmp_path / "broken") == summary(tmp_path / "broken")["dtype"] == "bf16-mixed"
    assert_same_result(tmp_path / "whole", tmp_path / "broken")


def test_resume_rejects_different_dtype(
    tmp_path: Path, data: str, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    with interrupting_training(monkeypatch, saves=1):
        assert train(data, tmp_path / "run") == 130
    message = error_message_of(capsys, 2, "train", "--resume", str(tmp_path / "run"), "--dtype", "bf16-mixed")
    assert message.startswith(f"The run in {tmp_path}/run was started with --dtype float32")
    assert "resumed with bf16-mixed" in message


def test_unknown_dtype_is_rejected_on_command_line_and_in_config_file(
    tmp_path: Path, data: str, capsys: Captured
) -> None:
    assert train(data, tmp_path / "run", "--dtype", "nonsense") == 2
    message = capsys.readouterr().err
    assert "--dtype" in message
    assert "auto" in message
    assert "Traceback" not in message
    (tmp_path / "c.toml").write_text("[training]\ndtype = 'nonsense'\n")
    message = error_message_of(capsys, 2, "train", "--config", str(tmp_path / "c.toml"))
    assert message.startswith(f"{tmp_path}/c.toml, [training]: Invalid value dtype = 'nonsense'")
    assert not (tmp_path / "run").exists()


def test_config_file_accepts_dtype_auto(tmp_path: Path, data: str, monkeypatch: pytest.MonkeyPatch) -> None:
    set_matmul_rates(monkeypatch, FAST)
    (tmp_path / "c.toml").write_text("[training]\ndtype = 'auto'\n")
    assert train(data, tmp_path / "run", "--config", str(tmp_path / "c.toml")) == 0
    assert stored_dtype(tmp_path / "run") == "bf16-mixed"


def simulate(data: str, out: Path, workers: str) -> int:
    return main(["simulate", "--data", data, *TINY, "--dtype", "auto", "--workers", workers, "--out", str(out)])


@pytest.mark.slow
def test_simulate_resolves_dtype_auto_once_for_all_worker_counts(
    tmp_path: Path, data: str, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    """The choice also applies to worker counts that are added later."""
    matmul_rates = [FAST, SLOW, SLOW, SLOW]
    monkeypatch.setattr(device, "measure_matmul_rates", lambda: matmul_rates.pop(0))
    assert simulate(data, tmp_path / "sweep", "1,2") == 0
    assert capsys.readouterr().out.count("dtype auto") == 1
    assert simulate(data, tmp_path / "sweep", "1,2,3") == 0
    output = capsys.readouterr().out
    assert "dtype auto" not in output
    assert "1 simulated worker: already finished\n2 simulated workers: already finished\n3 workers," in output
    assert [stored_dtype(tmp_path / "sweep" / f"workers-{n}") for n in (1, 2, 3)] == ["bf16-mixed"] * 3
