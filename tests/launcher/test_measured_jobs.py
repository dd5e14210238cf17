"""A checked job only trains, and the trial passes of any other leave its result as it is."""

import json
from dataclasses import replace
from itertools import product

import pytest
import torch
from launched import HERE, LOOPBACK, PYTHON, make_starter

from anabranch.hosted.measurements import Measurements
from anabranch.launcher.folder import JobFolder, JobRecord

pytestmark = pytest.mark.processes

TRAINER = (PYTHON, str(HERE / "counted_trainers.py"))
LOOP = (PYTHON, str(HERE / "checked_loops.py"))
TWO_SITES = ("host", "--try-sites", "2", "--strategy", "allreduce")
EXAMPLES = 64


@pytest.fixture
def start(request, tmp_path):
    return make_starter(request, tmp_path)


def read_results(run):
    run.finish()
    return take_results(run)


def take_results(run):
    path = run.folder / "results.jsonl"
    results = [json.loads(line) for line in path.read_text().splitlines()]
    path.unlink()
    return results


def assert_only_trained(site):
    assert site["passes"] == site["own steps"] == site["hooked steps"] == site["steps"], site


def assert_like_alone(sites, run):
    [alone] = read_results(run)
    for site in sites:
        torch.testing.assert_close(torch.tensor(site["weights"]), torch.tensor(alone["weights"]), rtol=0, atol=2e-4)
        assert site["losses"] == pytest.approx(alone["losses"], rel=0.02)


@pytest.mark.parametrize("recipe", ["transformers", pytest.param("lightning", marks=pytest.mark.full_only)])
def test_sites_of_a_checked_job_run_only_the_passes_and_steps_of_training(recipe, start):
    alone = start(*TRAINER[1:], recipe, program=[PYTHON], place="alone")
    sites = read_results(start(*TWO_SITES, "--", *TRAINER, recipe))
    assert [site["steps"] for site in sites] == [8, 8]
    assert sum(site["examples"] for site in sites) == EXAMPLES
    for site in sites:
        assert_only_trained(site)
    assert_like_alone(sites, alone)


@pytest.mark.full_only
def test_sites_that_resume_run_no_trial_either(start):
    command = ("host", "--try-sites", "2", "--strategy", "averaging --every 2", "--", *TRAINER, "transformers")
    stopped = start(*command, environment={"STOP_AT": "5"})
    stopped.finish(1)
    sites = take_results(stopped)
    resumed = start(*command)
    assert "Checking" not in resumed.finish()
    sites += take_results(resumed)
    assert max(site["steps"] for site in sites) < 8
    for site in sites:
        assert_only_trained(site)


@pytest.mark.full_only
@pytest.mark.parametrize("flag", ["--check", "--no-check"])
def test_friend_who_joins_later_runs_no_trial(flag, start):
    command = ("--", *TRAINER, "transformers", "accumulated", "waiting")
    host = start("host", flag, *LOOPBACK, "--strategy", "allreduce", *command)
    token = host.read_token()
    host.await_text("waiting for a friend")
    [friend] = read_results(start("join", token, *command, place="friend"))
    [first] = read_results(host)
    assert friend["trials"] == first["trials"] == 0
    assert first["examples"] < 8 * first["steps"]


@pytest.mark.full_only
def test_second_training_counts_as_unchecked_and_its_trial_in_float16_scales_the_loss(start):
    run = start(*TWO_SITES, "--", *TRAINER, "transformers", "twice", "float16")
    for site in read_results(run):
        assert site["passes"] > site["steps"] == site["own steps"] == 8
    assert "differs" not in run.output


@pytest.mark.full_only
def test_unchecked_site_with_whole_microbatches_runs_at_most_one_trial_pass(start):
    sites = read_results(start(*TWO_SITES, "--no-check", "--", *TRAINER, "transformers", "accumulated"))
    assert max(site["trials"] for site in sites) == 1


@pytest.mark.full_only
@pytest.mark.parametrize(
    ("recipe", "flag"), [("lightning", "--no-check"), *product(["8bit", "4bit"], ["--check", "--no-check"])]
)
def test_job_with_a_quantized_base_or_a_schedule_in_its_step_equals_its_lone_run(recipe, flag, start):
    alone = start(*TRAINER[1:], recipe, program=[PYTHON], place="alone")
    sites = read_results(start(*TWO_SITES, flag, "--", *TRAINER, recipe))
    assert len(sites) == 2
    assert_like_alone(sites, alone)


@pytest.mark.full_only
@pytest.mark.parametrize("flag", ["--check", "--no-check"])
def test_loss_that_fits_only_if_it_is_compiled_keeps_its_microbatch_and_its_result(flag, start):
    alone = start(*TRAINER[1:], "transformers", "fused", program=[PYTHON], place="alone")
    run = start(*TWO_SITES, flag, "--", *TRAINER, "transformers", "fused")
    assert_like_alone(read_results(run), alone)
    output = " ".join(run.output.split())
    assert "has run out of memory" not in output
    assert ("compare a batch with its parts" in output) == (flag == "--no-check")


def test_sites_of_a_loop_use_the_rule_that_the_check_has_measured(start):
    runs = [
        start("host", "--try-sites", n, "--strategy", "allreduce", "--", *LOOP, "fixed-divisor", place=n) for n in "12"
    ]
    outputs = [" ".join(run.finish().split()) for run in runs]
    assert "The parts add up as those of a sum." in outputs[1]
    assert "note:" not in outputs[1]
    one, two = (torch.tensor(json.loads((run.folder / "weights.txt").read_text())) for run in runs)
    torch.testing.assert_close(two, one, rtol=0, atol=1e-4)


def test_record_of_each_format_opens(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    folder = JobFolder(1)
    record = JobRecord(["python", "train.py"], "begun", measurements=Measurements(is_checked=True).text)
    folder.write(record)
    assert folder.read() == record
    (folder.path / "job.json").write_text(json.dumps({"format": 1, "command": record.command, "state": "begun"}))
    assert not Measurements.parse(folder.read().measurements).is_checked
    content = {"format": 2, "command": record.command, "state": "begun", "measurements": record.measurements}
    for later in ({}, {"format": 3, "seed": None, "hash_seed": None, "variables": []}):
        (folder.path / "job.json").write_text(json.dumps(content | later))
        assert folder.read() == replace(record, has_own_data=True)


@pytest.mark.parametrize(
    "strategy", ["averaging --every 5", pytest.param("diloco --every 3 --compress int8", marks=pytest.mark.full_only)]
)
def test_further_site_gets_the_options_of_the_strategy(strategy, start):
    run = start("host", "--try-sites", "2", "--no-check", "--strategy", strategy, "--", *LOOP, "mean")
    assert "has failed" not in run.finish()


def test_command_keeps_the_proxy_settings_that_it_has_alone(start):
    proxy = {"HTTPS_PROXY": "http://127.0.0.1:9", "no_proxy": "", "NO_PROXY": ""}  # Nothing listens there.
    script = "import os, runpy, sys; assert not os.environ['no_proxy'] + os.environ['NO_PROXY']; del sys.argv[0]; "
    command = (PYTHON, "-c", script + "runpy.run_path(sys.argv[0])", LOOP[1], "mean")
    run = start("host", "--no-check", *LOOPBACK, "--", *command, environment=proxy)
    run.finish()
    assert (run.folder / "weights.txt").exists()
