"""Tests of `anabranch reproduce`: result files, resuming after an interruption, and usage errors."""

import contextlib
import json
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
import slow_net
import tiny_paper
from cli_helpers import error_message_of
from time_limits import scale_timeout

from anabranch.cli.main import main
from anabranch.cli.reproduce import parse
from anabranch.errors import Interrupted, UsageError
from anabranch.experiments import paper as paper_module
from anabranch.experiments.catalogue import PAPERS
from anabranch.experiments.runner import Runner

Captured = pytest.CaptureFixture[str]
ROOT = Path(__file__).parents[2]


@pytest.fixture
def folder(tmp_path: Path, finished: tiny_paper.CompletedRuns) -> Path:
    """Return the directory of an experiment whose runs have all finished."""
    shutil.copytree(finished.folder, tmp_path / "results/cells")
    return tmp_path / "results"


def test_reproduce_writes_tables_figures_and_results_json(
    folder: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("ANABRANCH_PAGES")
    assert main(["reproduce", "tiny", "--quick", "--backend", "mpi", "--jobs", "2", "--out", str(folder)]) == 0
    stdout = capsys.readouterr().out
    assert "3 runs already finished, 0 remaining" in stdout
    assert "quick version: nearly everything" in stdout
    verdict = stdout[stdout.index("Verdict: ") :].splitlines()
    assert verdict[0].removeprefix("Verdict: ").rstrip(".") in (folder / "report.html").read_text()
    assert verdict[-1] == "The full experiment may give another verdict. To run it, remove --quick."
    assert f"results in {folder}:" in stdout.replace("\n", "")
    assert "results.md, results.json, figure-1.png" in stdout
    results = json.loads((folder / "results.json").read_text())
    assert (results["measured"], results["notes"]) == (True, ["A note."])
    assert results["left_out"] == ["nearly everything"]
    assert results["tables"][0]["entries"][0]["paper"] == 9.0
    assert [cell["name"] for cell in results["cells"]] == ["short", "other", "many"]
    command = results["cells"][0]["command"]
    assert command.startswith("anabranch train --backend single --dtype float32")
    assert command.endswith("--defaults plain")  # The stored command is complete, so that it can be rerun.
    text = (folder / "results.md").read_text()
    assert "| all | ours | 9.00 |" in text
    assert "![Errors](figure-1.svg)" in text
    assert (folder / "figure-1.png").read_bytes().startswith(b"\x89PNG")
    assert "Nobody 1999, A tiny paper</title>" in (folder / "report.html").read_text()
    assert list(folder.rglob("report.html")) == [folder / "report.html"]  # Individual runs get no report.


@pytest.mark.parametrize(
    ("backend", "reason"),
    [("simulated", "--backend simulated"), ("auto", "timing two workers needs at least two cores")],
)
def test_skipped_mpi_measurements_are_reported_with_reason(
    backend: str, reason: str, folder: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(paper_module, "count_usable_cores", lambda: 1)
    assert main(["reproduce", "tiny", "--quick", "--backend", backend, "--out", str(folder)]) == 0
    stdout = capsys.readouterr().out
    assert f"skipping MPI measurements ({reason})\n" in stdout
    assert "2 runs already finished, 0 remaining" in stdout
    results = json.loads((folder / "results.json").read_text())
    assert [cell["name"] for cell in results["cells"]] == ["short", "other"]
    assert results["measured"] is False
    assert results["notes"][-1] == f"No runs were timed with MPI ({reason})."
    assert f"- No runs were timed with MPI ({reason}).\n" in (folder / "results.md").read_text()


def test_automatic_dtype_selection_reuses_the_dtype_of_earlier_runs(folder: Path, capsys: Captured) -> None:
    quick = ("reproduce", "tiny", "--quick", "--backend", "simulated", "--out", str(folder))
    assert main([*quick, "--dtype", "auto"]) == 0
    assert "--dtype auto: using float32 to match the existing runs.\n2 runs already finished" in capsys.readouterr().out
    assert "a different experiment. Use another --out" in error_message_of(capsys, 2, *quick, "--dtype", "float64")


def test_interrupted_reproduce_prints_resume_command(
    folder: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(*_: object) -> None:
        raise Interrupted(signal.SIGTERM, "stopped")

    monkeypatch.setattr(Runner, "run", interrupted)
    monkeypatch.setattr(paper_module, "count_usable_cores", lambda: 1)
    quick = ("reproduce", "tiny", "--quick")
    message = error_message_of(capsys, 143, *quick, "--jobs", "1", "--out", str(folder))
    assert message.endswith(f"Resume with  anabranch reproduce tiny --quick --out {folder}")
    few_repeats = ("--repeats", "1", "--backend", "simulated", "--out", str(folder))
    assert error_message_of(capsys, 143, "reproduce", "tiny", *few_repeats).endswith(
        f"reproduce tiny {shlex.join(few_repeats)}"
    )
    chosen = ("--backend", "simulated", "--dtype", "bf16-mixed", "--out", str(folder.parent / "another"))
    assert error_message_of(capsys, 143, *quick, *chosen).endswith(f"reproduce tiny --quick {shlex.join(chosen)}")


def test_interrupting_the_reproduce_command_does_not_overwrite_complete_results(
    folder: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(*_: object) -> None:
        raise Interrupted(signal.SIGINT, "stopped")

    monkeypatch.delenv("ANABRANCH_PAGES")
    command = ("reproduce", "tiny", "--quick", "--backend", "mpi", "--out", str(folder))
    stash = folder.parent / "kept"
    shutil.move(folder / "cells/short", stash)
    with monkeypatch.context() as patch:
        patch.setattr(Runner, "run", interrupted)
        assert main(command) == 130
        assert not (folder / "results.json").exists()  # The only table needs the missing run.
        shutil.move(stash, folder / "cells/short")
        shutil.move(folder / "cells/many", stash)
        capsys.readouterr()
        assert main(command) == 130
    captured = capsys.readouterr()
    assert f"2 of 3 runs finished; partial results in {folder}:" in captured.out.replace("\n", "")
    assert "results.md, results.json, figure-1.png" in captured.out
    assert "This verdict is provisional, with 1 run still to finish." in captured.out
    assert "Stopped. Finished runs are kept. Resume with" in captured.err
    results = json.loads((folder / "results.json").read_text())
    assert results["missing"] == ["many"]
    assert [cell["name"] for cell in results["cells"]] == ["short", "other"]
    text = (folder / "results.md").read_text()
    assert "- Incomplete: 1 of 3 runs did not finish." in text
    assert "| all | ours | 9.00 |" in text
    assert "Not finished: 1 run remaining." in (folder / "report.html").read_text()

    shutil.move(stash, folder / "cells/many")
    assert main(command) == 0
    complete_results = (folder / "results.json").read_bytes()
    assert json.loads(complete_results)["missing"] == []
    for name in ("results.md", "report.html"):
        assert not re.search("Not finished|Incomplete", (folder / name).read_text())
    shutil.rmtree(folder / "cells/many")
    monkeypatch.setattr(Runner, "run", interrupted)
    assert main(command) == 130  # Partial results must not replace complete ones.
    assert (folder / "results.json").read_bytes() == complete_results


def test_increasing_the_repeat_count_does_not_rerun_finished_trials(
    folder: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(Path(slow_net.__file__).parent)
    command = ("reproduce", "tiny", "--backend", "simulated", "--jobs", "1", "--out", str(folder))
    shutil.rmtree(folder / "cells/other")
    assert main([*command, "--repeats", "1"]) == 0
    stdout = capsys.readouterr().out
    assert "partial version: 1 instead of 2 tries\n" in stdout
    assert "1 run already finished, 0 remaining" in stdout
    results = json.loads((folder / "results.json").read_text())
    assert (results["repeats"], results["left_out"]) == (1, ["1 instead of 2 tries"])
    assert "Shortened experiment: 1 instead of 2 tries.\n" in (folder / "results.md").read_text()
    assert main([*command, "--repeats", "2"]) == 0
    stdout = capsys.readouterr().out
    assert "partial version" not in stdout
    assert "1 run already finished, 1 remaining" in stdout
    assert json.loads((folder / "results.json").read_text())["left_out"] == []
    assert "Shortened" not in (folder / "results.md").read_text()


def options(folder: Path) -> list[str]:
    return ["tiny", "--backend", "simulated", "--jobs", "1", "--out", str(folder)]


def start(folder: Path) -> "subprocess.Popen[str]":
    command = [sys.executable, tiny_paper.__file__, *options(folder)]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def wait_for(path: Path, lines: int = 0) -> None:
    deadline = time.monotonic() + scale_timeout(120)
    while not (path.exists() and path.read_text().count("\n") > lines):
        assert time.monotonic() < deadline, f"no {path}"
        time.sleep(0.05)


def find_open_stderr_files(folder: Path) -> list[str]:
    """Return the stderr files in `folder` that running processes have open. Each run redirects its stderr to one."""
    targets = []
    for path in Path("/proc").glob("[0-9]*/fd/2"):
        with contextlib.suppress(OSError):
            target = path.readlink()
            targets += [str(target)] if target.is_relative_to(folder) else []
    return targets


def test_reproduce_resumes_unfinished_run_after_sigkill(
    folder: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.rmtree(folder / "cells/other")
    monkeypatch.chdir(Path(slow_net.__file__).parent)
    monkeypatch.setenv(slow_net.PAUSE, "0.02")
    record = folder / "cells/other/run/steps.jsonl"
    process = start(folder)
    wait_for(record, 60)  # two epochs
    assert find_open_stderr_files(folder)
    process.kill()
    process.communicate(timeout=scale_timeout(120))
    deadline = time.monotonic() + scale_timeout(60)
    while find_open_stderr_files(folder):  # The child process must exit as well.
        assert time.monotonic() < deadline, find_open_stderr_files(folder)
        time.sleep(0.1)
    done = record.read_text().count('"kind": "epoch"')
    assert 0 < done < tiny_paper.EPOCHS
    monkeypatch.delenv(slow_net.PAUSE)
    assert main(["reproduce", *options(folder)]) == 0
    assert "1 run already finished, 1 remaining.\n2/2 other: test error " in capsys.readouterr().out
    result = json.loads((folder / "cells/other/result.json").read_text())
    assert [line["epoch"] for line in result["epochs"]["1"]] == list(range(tiny_paper.EPOCHS))


def test_invalid_reproduce_options_give_usage_errors(
    tmp_path: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "Unknown paper 'alowaisheq'" in error_message_of(capsys, 2, "reproduce", "alowaisheq")
    assert "--jobs must be 1 or more, not 0" in error_message_of(capsys, 2, "reproduce", "tiny", "--jobs", "0")
    for paper, dtype in (("ma2014", "float32"), ("alowaisheq2015", "float64")):
        message = error_message_of(capsys, 2, "reproduce", paper, "--dtype", "auto")
        assert message == f"The reproduction of {paper} always trains in {dtype}. Remove --dtype."
    with pytest.raises(UsageError, match="Choose one of: auto, simulated, mpi"):
        parse(["tiny", "--backend", "single"])
    assert "--repeats for tiny must be from 1 to 2 tries, not 3" in error_message_of(
        capsys, 2, "reproduce", "tiny", "--repeats", "3"
    )
    assert "not 0" in error_message_of(capsys, 2, "reproduce", "degrazia2012", "--repeats", "0")
    assert "has no repeated runs" in error_message_of(capsys, 2, "reproduce", "ma2014", "--repeats", "1")
    assert "has no MPI measurements" in error_message_of(capsys, 2, "reproduce", "dean2012", "--backend", "mpi")
    message = error_message_of(capsys, 2, "reproduce", "tiny", "--quick", "--repeats", "1")
    assert "--repeats cannot be combined with --quick" in message
    (tmp_path / "file").write_text("")
    simulated = ("--backend", "simulated", "--out", str(tmp_path / "file"))
    assert "file" in error_message_of(capsys, 2, "reproduce", "tiny", *simulated)
    monkeypatch.setattr("anabranch.cli.reproduce.count_mpi_ranks", lambda: 2)
    assert "Run it without mpirun" in error_message_of(capsys, 2, "reproduce", "tiny", "--out", str(tmp_path))


def test_mpi_backend_without_mpirun_gives_usage_error(
    tmp_path: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    message = error_message_of(capsys, 2, "reproduce", "tiny", "--backend", "mpi", "--out", str(tmp_path / "results"))
    assert message.startswith("Cannot find mpirun. Load your cluster's MPI module")
    assert not (tmp_path / "results").exists()


def test_reproduce_help_shows_valid_examples_and_defaults(capsys: Captured) -> None:
    assert main(["reproduce", "--help"]) == 0
    stdout = capsys.readouterr().out
    examples = re.findall(r"^ +anabranch reproduce (.*?)(?:  |$)", stdout, flags=re.MULTILINE)
    assert len(examples) >= 5
    assert all(parse(shlex.split(example)).paper in PAPERS for example in examples)
    help_text = " ".join(stdout.replace("│", " ").split())
    assert "default: None" not in help_text
    assert "Default: float32." in help_text
    assert "more workers than cores are always simulated" in help_text


PAGES = [f"docs/papers/{name}.md" for name in PAPERS if name != "tiny"]


@pytest.mark.parametrize("page", PAGES)
def test_reproduce_commands_in_docs_are_valid(page: str) -> None:
    text = (ROOT / page).read_text(encoding="utf-8")
    commands = re.findall(r"^anabranch reproduce ([^#\n]*)", text, flags=re.MULTILINE)
    assert commands
    for command in commands:
        assert parse(shlex.split(command)).paper in PAPERS
