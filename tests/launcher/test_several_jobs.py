"""The commands of a folder with several jobs find the one that is meant, and a home PC gets its own advice."""

import pytest

from anabranch.errors import UsageError
from anabranch.launcher.folder import JobFolder, JobRecord, locking
from anabranch.launcher.jobs import choose_job, find_meant_job
from anabranch.sites.settings import explain_differences
from anabranch.utils import awake


@pytest.fixture
def jobs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for number, state in enumerate(["begun", "begun", "finished"], 1):
        JobFolder(number).write(JobRecord(["train", str(number)], state))


def test_running_job_is_meant_and_otherwise_the_user_must_choose(jobs, capsys):
    with pytest.raises(UsageError, match="Pass --job N"):
        find_meant_job(None)
    assert capsys.readouterr().err == "  1  unfinished  train 1\n  2  unfinished  train 2\n"
    assert find_meant_job(3).number == 3
    with locking(JobFolder(1).path / "coordinator.lock"):
        assert find_meant_job(None).number == 1
    with pytest.raises(UsageError, match="no job 7"):
        find_meant_job(7)


@pytest.mark.parametrize(
    ("command", "number", "resumes", "chosen"), [("1", None, 1, 1), ("1", None, 0, 4), ("9", 2, 1, 2)]
)
def test_host_finds_an_older_job_by_its_command_or_its_number(jobs, command, number, resumes, chosen):
    assert choose_job(["train", command], number, is_new=False, may_change=bool(resumes))[0].number == chosen


def test_changed_command_cannot_choose_among_two_unfinished_jobs(jobs):
    with pytest.raises(UsageError, match="several such jobs"):
        choose_job(["train", "9"], None, is_new=False, may_change=True)


@pytest.mark.parametrize("theirs", ["bfloat16 [4]", "float16 [4]", "float32 [5]", "float64 [4]"])
def test_refusal_names_bfloat16_only_if_one_site_lacks_it(theirs):
    differences = {"the parameter a": f"the parameter a is float32 [4] here, but {theirs} in the job"}
    refusal = explain_differences(differences, {})
    assert ("same precision" in refusal) == ("float32" not in theirs)
    assert ("lacks bfloat16" in refusal) == ("bfloat16" in theirs)


def test_site_in_wsl_is_told_that_windows_may_sleep(monkeypatch):
    monkeypatch.setattr(awake, "is_wsl", lambda: True)
    lock = awake.WakeLock()
    with pytest.warns(UserWarning, match="cannot keep Windows awake"):
        lock.acquire()
    lock.release()
