"""`anabranch plan`: its options, output files and errors."""

import dataclasses
import inspect
from pathlib import Path
from typing import Any

import pytest

import anabranch
from anabranch.cli.main import main
from anabranch.cli.plan import Arguments
from anabranch.errors import UsageError
from anabranch.planning.verdict import list_verdict

BUDGET = ["--model", "1B", "--steps", "100"]


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_every_option_is_a_parameter_of_the_function() -> None:
    options = {field.name for field in dataclasses.fields(Arguments)}
    assert options - inspect.signature(anabranch.plan).parameters.keys() == {"out", "input_shape", "verbose"}


@pytest.mark.slow
def test_command_prints_and_stores_the_plan_of_the_function(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("ANABRANCH_PAGES", raising=False)
    cluster = ["--cluster", "a100", "--nodes", "2", "--bandwidth", "10Gbit/s", "--latency", "5ms"]
    assert main(["plan", *BUDGET, *cluster, "--verbose", "--strategies", "allreduce,averaging --every 4"]) == 0
    strategies = ["allreduce", "averaging --every 4"]
    plan = anabranch.plan("1B", "a100", steps=100, nodes=2, bandwidth=1.25e9, latency=0.005, strategies=strategies)
    assert str(plan) in capsys.readouterr().out
    assert anabranch.Plan.load("plan") == plan
    assert "<code>anabranch compare</code>" in Path("plan/report.html").read_text()
    assert main(["report", "plan", "--out", "again.html"]) == 0
    assert Path("again.html").read_bytes() == Path("plan/report.html").read_bytes()


@pytest.mark.slow
def test_default_output_begins_with_the_verdict_and_has_at_most_30_lines(capsys, monkeypatch):
    monkeypatch.delenv("ANABRANCH_PAGES", raising=False)
    job = ["--model", "20B", "--tokens", "2B", "--sites", "64xh100,16xh100", "--global-batch", "4000", "--price", "2"]
    strategies = ",".join(
        f"diloco --every {every} --compress int8 --outer-learning-rate 0.7" for every in range(20, 26)
    )
    assert main(["plan", *job, "--strategies", strategies]) == 0
    lines = "".join(capsys.readouterr()).splitlines()
    assert len(lines) <= 30
    assert max(map(len, lines[:-2])) <= 80
    assert " ".join(lines).startswith(list_verdict(anabranch.Plan.load("plan"))[0])
    assert 1 <= sum(line.startswith("- ") for line in lines) <= 3
    assert "critical size" in " ".join(lines)
    assert Path(lines[-2].removeprefix("Scripts: "), "site-1.sh").is_file()
    assert "plan/report.html" in lines[-1]
    assert "<pre" in Path("plan/report.html").read_text()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--model", "1B"], "--tokens or --steps"),
        (["--model", "1B", "--tokens", "many"], "many"),
        ([*BUDGET, "--bandwidth", "10 furlongs"], "10 furlongs"),
        ([*BUDGET, "--bandwidth", "10"], "--bandwidth 10 needs a unit, as in 10Gbit/s"),
        ([*BUDGET, "--latency", "50"], "--latency 50 needs a unit, as in 50ms"),
        ([*BUDGET, "--cluster", "h101"], "h100"),
        ([*BUDGET, "--cluster", "A101"], "Did you mean 'a100'?"),
        ([*BUDGET, "--CLUSTER", "a100"], "Did you mean --cluster?"),
        ([*BUDGET, "--cluster", "h200"], "pass --gpu h200"),
        ([*BUDGET, "--cluster", "rtx4090"], "pass --gpu rtx4090"),
        ([*BUDGET, "--sites", "0"], "--sites must be an integer"),
        ([*BUDGET, "--sites", "8xh100,a100"], "as in 64xh100,16xa100"),
        ([*BUDGET, "--sites", "8xh100,0xa100"], "as in 64xh100,16xa100"),
        ([*BUDGET, "--sites", "8xh100,8xb900"], "B200"),
        ([*BUDGET, "--sites", "8xh100,11xa100"], "equal nodes of up to 8"),
        ([*BUDGET, "--sites", "8xh100,8xpcie-workstation"], "no link between nodes"),
        ([*BUDGET, "--sites", "8xh100,1xcpu"], "cannot mix"),
        ([*BUDGET, "--sites", "2xcpu,1xcpu"], "Write 1xcpu"),
        ([*BUDGET, "--sites", "8xh100,8xa100", "--gpus", "16"], "Remove --gpus"),
        ([*BUDGET, "--sites", "8xh100,8xa100", "--workers", "4"], "Remove --workers"),
        ([*BUDGET, "--sites", "8xh100,8xa100", "--global-batch", "8"], "Use 16 or more"),
        ([*BUDGET, "--sites", "8xh100,8xa100", "--step-seconds", "1", "--microbatch", "1"], "for each site"),
        ([*BUDGET, "--sites", "3", "--step-seconds", "1,2", "--microbatch", "1"], "has 2 values"),
        ([*BUDGET, "--step-seconds", "fast", "--microbatch", "1"], "must be a number"),
        (["--model", "70B", "--steps", "9", "--sites", "64xh100,1xt4"], "does not fit on site 1"),
        ([*BUDGET, "--egress-price", "-1"], "--egress-price must be"),
        ([*BUDGET, "--coordinator", "hub:1", "--coordinator-bandwidth", "1Gbit/s"], "only to a relay"),
        ([*BUDGET, "--coordinator", "https://a", "--coordinator-bandwidth", "5"], "--coordinator-bandwidth 5"),
        ([*BUDGET, "--price", "-1"], "--price must be"),
        ([*BUDGET, "--coordinator", "nowhere"], "HOST:PORT"),
        ([*BUDGET, "--comparison", "nowhere"], "finished comparison"),
        ([*BUDGET, "--expert-parallel", "2"], "experts"),
        ([*BUDGET, "--gpu", "8"], "pass --gpus 8"),
        ([*BUDGET, "--gpu", "b900"], "B200"),
        ([*BUDGET, "--cluster", "ethernet-10g", "--gpus", "64"], "--cluster h100 --bandwidth 10Gbit/s"),
        ([*BUDGET, "--cluster", "ethernet-10g", "--gpu", "a100"], "--cluster h100 --bandwidth 10Gbit/s"),
        ([*BUDGET, "--strategies", "dilocco"], "diloco"),
        ([*BUDGET, "--input-shape", "3,4"], "3x224x224"),
        (["--model", "1T", "--steps", "100", "--cluster", "v100", "--nodes", "1"], "fit"),
    ],
)
def test_bad_input_gets_a_usage_error_and_leaves_no_files(
    arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["plan", *arguments]) == 2
    assert message in capsys.readouterr().err
    assert not Path("plan").exists()


@pytest.mark.slow
@pytest.mark.parametrize(("sites", "where"), [([], "in one data center"), (["--sites", "2"], "at 2 distant sites")])
def test_gpus_are_at_one_site_unless_sites_are_given(
    sites: list[str], where: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["plan", *BUDGET, "--gpus", "16", *sites, "--verbose", "--strategies", "allreduce,averaging"]) == 0
    text = " ".join(capsys.readouterr().out.split())
    assert f"assumes 16 H100s {where}." in text
    assert ("Plain allreduce is within 5%" in text) == (not sites)
    assert anabranch.Plan.load("plan").sites == 1 + bool(sites)


@pytest.mark.slow
def test_gpu_replaces_that_of_the_cluster_and_keeps_its_links() -> None:
    Path("own.toml").write_text('based_on = "h100"\n[nodes]\naccelerator = "rtx4090"\n')
    options: dict[str, Any] = {"steps": 100, "gpus": 16, "strategies": ["allreduce"], "curves": False}
    plan = anabranch.plan("100M", "H100", gpu="RTX4090", **options)
    assert plan.device == "RTX 4090 24 GB"
    assert plan.rows == anabranch.plan("100M", "own.toml", **options).rows
    assert "are those of h100" in " ".join(plan.notes)
    assert "450 GB/s, but this GPU supports 31 GB/s" in " ".join(plan.notes)


@pytest.mark.slow
def test_only_an_earlier_plan_is_replaced(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ANABRANCH_PAGES", raising=False)
    command = ["plan", *BUDGET, "--gpus", "2", "--gpu", "h200", "--strategies", "allreduce"]
    for is_repeated in (False, True):
        assert main(command) == 0
        captured = capsys.readouterr()
        assert ("Replaced the existing file plan/plan.json" in captured.err) == is_repeated
        assert "H100s" not in captured.out
    plan = anabranch.Plan.load("plan")
    for path in (Path("plan/report.html"), Path("plan/plan.json")):
        path.write_text('{"mine": 1}')
        assert main(command) == 2
        assert str(path) in capsys.readouterr().err
    with pytest.raises(UsageError, match="cannot be read as a plan"):
        plan.save("plan")
    assert {path.read_text() for path in Path("plan").glob("*.*")} == {'{"mine": 1}'}


def test_python_errors_name_arguments_and_not_flags() -> None:
    with pytest.raises(UsageError, match="either tokens or steps"):
        anabranch.plan("1B", "h100")


def test_report_of_another_command_is_not_overwritten(capsys: pytest.CaptureFixture[str]) -> None:
    Path("report.html").write_text("kept")
    assert main(["plan", *BUDGET, "--out", "."]) == 2
    assert "another command" in capsys.readouterr().err
