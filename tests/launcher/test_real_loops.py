"""Hosted loops with the loaders and the habits of real scripts end with the weights of the script without Anabranch."""

import json
import re
import shutil

import pytest
from launched import HERE, LOOPBACK, PYTHON, UNCHECKED, make_starter

pytestmark = [pytest.mark.slow, pytest.mark.processes]

EXACT = ("--strategy", "allreduce")
TWO_SITES = ("--try-sites", "2", *EXACT)


@pytest.fixture
def start(request, tmp_path):
    for place in ("host", "alone"):
        (tmp_path / place).mkdir()
        for name in ("real_loops.py", "real_trainers.py"):
            shutil.copy(HERE / name, tmp_path / place)
    return make_starter(request, tmp_path)


def read_results(folder):
    return [json.loads(path.read_text()) for path in sorted(folder.glob("**/result-*.json"))]


def run_both(start, options, script, names, environment=None):
    """Return the results of the plain script and of the two sites, and the host's output."""
    alone = start(script, "plain", *names, place="alone", program=[PYTHON], environment=environment)
    job = start("host", *options, "--", PYTHON, script, *names, environment=environment)
    output = " ".join(job.finish().split())
    alone.finish()
    sites = read_results(job.folder)
    assert len(sites) == 2
    return read_results(alone.folder)[0], sites, output


def list_unequal(alone, sites, key="weights", tolerance=1e-9):
    return [name for name in alone for x in sites if x[name][key] != pytest.approx(alone[name][key], abs=tolerance)]


@pytest.mark.parametrize(
    "names",
    [
        "shuffled generator weighted subset distributed shuffled+peeks shuffled+pairs shuffled+grows",
        pytest.param("buckets stream workers", marks=pytest.mark.full_only),
        "wrapper prefetcher subclass homemade ready list unwrapped",
    ],
)
def test_job_has_the_order_and_the_weights_of_the_plain_script(start, names):
    alone, sites, output = run_both(start, (*UNCHECKED, *TWO_SITES), "real_loops.py", names.split())
    assert list_unequal(alone, sites) == []
    assert all(sum(x[name]["examples"] for x in sites) == alone[name]["examples"] for name in alone)
    assert ("each site loads the whole batch" in output) == ("wrapper" in names)
    assert "replica.mean" in output
    assert "note:" not in output


def test_sites_whose_batches_are_not_aligned_say_so(start):
    _, _, output = run_both(start, (*UNCHECKED, *TWO_SITES), "real_loops.py", ["unseeded"])
    assert "are not aligned at step" in output


@pytest.mark.full_only
def test_accelerate_gets_whole_microbatches_and_clips_the_mean(start):
    names = [f"{kind}+accelerate+clips+contrasts" for kind in ("single", "generator", "ready", "wrapped_single")]
    alone, sites, output = run_both(start, (*UNCHECKED, *TWO_SITES), "real_loops.py", names)
    assert [name for key in ("weights", "norms", "length") for name in list_unequal(alone, sites, key)] == []
    assert all(0 < x[name]["examples"] < 0.8 * alone[name]["examples"] for name in names for x in sites)
    assert "note:" not in output


@pytest.mark.full_only
@pytest.mark.parametrize(
    ("name", "remedy"),
    [("generator+accelerate+clamps", "average_gradients()"), ("generator+clips_each+accumulates", "Clip only once")],
)
def test_unchecked_loop_that_changes_its_own_gradients_is_refused(start, name, remedy):
    job = start("host", *UNCHECKED, *TWO_SITES, "--", PYTHON, "real_loops.py", name)
    assert remedy in " ".join(job.finish(1).split())


@pytest.mark.full_only
def test_check_finds_a_loop_that_counts_the_batches_of_accelerate_and_the_job_cuts_each(start):
    alone, sites, output = run_both(start, (*LOOPBACK, *TWO_SITES), "real_loops.py", ["generator+accelerate+counts"])
    assert list_unequal(alone, sites) == []
    assert "would be the same" in output


@pytest.mark.full_only
def test_unchecked_loop_that_counts_the_batches_of_accelerate_is_stopped(start):
    job = start("host", *UNCHECKED, *TWO_SITES, "--", PYTHON, "real_loops.py", "generator+accelerate+counts")
    assert "has not stepped when Accelerate told it to" in " ".join(job.finish(1).split())


def test_loop_clips_the_mean_after_its_last_pass(start):
    names = ["shuffled+clips", "generator+clips+accumulates"]
    alone, sites, output = run_both(start, (*UNCHECKED, *TWO_SITES), "real_loops.py", names)
    assert list_unequal(alone, sites) == []
    assert list_unequal(alone, sites, "norms") == []
    assert "note:" not in output


@pytest.mark.full_only
@pytest.mark.parametrize("name", ["shuffled", "generator", "wrapper", "single+accelerate+clips"])
def test_late_site_and_resume_keep_the_order(start, name):
    command = ("--", PYTHON, "real_loops.py", f"{name}+saves")
    epochs = {"EPOCHS": "40"}
    alone = start(*command[2:], "plain", place="alone", program=[PYTHON], environment=epochs)
    start("host", *UNCHECKED, *EXACT, *command, environment=epochs | {"STOP_AT": "15"}).finish(5)
    job = start("host", *command, environment=epochs | {"WAIT_AT": "20"})
    token = job.read_token()
    job.await_text("waiting")
    friend = start("join", token, *command, place="alone", environment=epochs)
    outputs = [run.finish() for run in (job, friend, alone)]
    results = [*read_results(job.folder), *read_results(alone.folder)]
    assert len(results) == 3
    assert list_unequal(results[0], results) == []
    assert all(x[command[-1]]["examples"] for x in results)
    assert "not aligned" not in "".join(outputs)


@pytest.mark.full_only
@pytest.mark.parametrize(
    "names",
    [
        "lightning lightning+workers lightning+wrapped lightning+reloads lightning+ends lightning+ends+accumulates",
        "lightning+grows lightning+grows+accumulates",
        "trainer+ends trainer+by_length grpo+dapo grpo+grpo grpo+dapo+accumulates",
    ],
)
def test_trainers_keep_their_own_course(start, names):
    alone, sites, _ = run_both(start, (*UNCHECKED, *TWO_SITES), "real_trainers.py", names.split())
    assert list_unequal(alone, sites, "steps") == []
    assert list_unequal(alone, sites, tolerance=2e-6) == []


@pytest.mark.full_only
@pytest.mark.parametrize("name", ["lightning+reloads", "lightning+grows", "lightning+ends", "trainer+ends"])
def test_late_trainer_finds_its_place_after_unusual_epochs(start, name):
    command = ("--", PYTHON, "real_trainers.py", name)
    epochs = {"EPOCHS": "100"}
    alone = start(*command[2:], "plain", place="alone", program=[PYTHON], environment=epochs)
    job = start("host", *UNCHECKED, *EXACT, *command, environment=epochs | {"WAIT_AT": "7"})
    token = job.read_token()
    job.await_text("waiting")
    friend = start("join", token, *command, place="alone", environment=epochs)
    for run in (job, friend, alone):
        run.finish()
    results = [*read_results(job.folder), *read_results(alone.folder)]
    assert len(results) == 3
    assert list_unequal(results[0], results, "steps") == []
    assert list_unequal(results[0], results, tolerance=1e-5) == []


@pytest.mark.full_only
@pytest.mark.parametrize("step", ["11", "12", "17"])  # the last or the first of an epoch
def test_batch_that_grows_gives_the_lone_weights_after_a_resume(start, step):
    command = ("--", PYTHON, "real_trainers.py", "lightning+grows")
    epochs = {"EPOCHS": "12"}
    alone = start(*command[2:], "plain", place="alone", program=[PYTHON], environment=epochs)
    first = start("host", *UNCHECKED, *command, environment=epochs | {"STOP_AT": step})
    first.process.wait()
    assert "resumes from" in start("host", "--try-sites", "2", *command, environment=epochs).finish()
    alone.finish()
    sites = read_results(first.folder)
    assert len(sites) == 2
    assert list_unequal(read_results(alone.folder)[0], sites, tolerance=1e-5) == []


@pytest.mark.full_only
@pytest.mark.parametrize(("name", "owner"), [("lightning+unfreezes", "Module"), ("trainer+unfreezes", "Callback")])
def test_hook_that_will_unfreeze_layers_is_refused_before_the_job(start, name, owner):
    output = " ".join(start("host", *LOOPBACK, "--", PYTHON, "real_trainers.py", name).finish(2).split())
    assert f"{owner} would unfreeze layers in epoch 2" in output
    assert "has not begun" in output


MANUAL_PAUSES = """
        if replica.steps == int(os.environ.get("STOP_AT", -1)):
            raise SystemExit(5)
        if replica.size == 1 and "WAITS" in os.environ:
            print("waiting", flush=True)
            time.sleep(0.25)
        optimizer.zero_grad()"""
MANUAL_RESULT = """
weights = torch.nn.utils.parameters_to_vector(model.parameters()).tolist()
open(f"result-{os.getpid()}.json", "w").write(json.dumps({"manual": {"weights": weights}}))
"""


@pytest.mark.full_only
def test_loop_of_the_manual_has_its_lone_weights_after_a_resume_and_with_a_late_site(start, tmp_path):
    page = (HERE.parents[1] / "docs/own-loop.md").read_text()
    script = "import json, os, time\n" + re.search(r"# two_sites.py\n(.*?)```", page, re.DOTALL)[1] + MANUAL_RESULT
    (tmp_path / "alone/added.py").write_text(script)
    (tmp_path / "alone/plain.py").write_text(re.sub(r".*# added.*\n", "", script))
    site = script.replace("\n        optimizer.zero_grad()", MANUAL_PAUSES).replace(
        "optimizer)", 'optimizer, out="run")'
    )
    for place in ("host", "alone"):
        (tmp_path / place / "hosted.py").write_text(site)
    command = ("--", PYTHON, "hosted.py")
    runs = [start(name, place="alone", program=[PYTHON]) for name in ("added.py", "plain.py")]
    start("host", *UNCHECKED, *EXACT, *command, environment={"STOP_AT": "30"}).finish(5)
    job = start("host", *command, environment={"WAITS": "1"})
    token = job.read_token()
    job.await_text("waiting")
    for run in (start("join", token, *command, place="alone"), job, *runs):
        run.finish()
    assert "Resuming from step 30" in job.output
    assert "Site site2 has joined" in job.output
    results = [*read_results(job.folder), *read_results(tmp_path / "alone")]
    assert len(results) == 4
    assert list_unequal(results[0], results, tolerance=2e-6) == []


@pytest.mark.full_only
@pytest.mark.parametrize(("last_line", "is_told"), [("", True), ("save()", False)])
def test_model_that_was_last_saved_before_the_last_round_of_local_steps_is_named(start, tmp_path, last_line, is_told):
    (tmp_path / "host/saving.py").write_text(SAVING + last_line)
    job = start("host", *UNCHECKED, "--try-sites", "2", "--strategy", "auto --every 5", "--", PYTHON, "saving.py")
    assert ("last saved its model at step 24" in " ".join(job.finish().split())) == is_told


SAVING = """
import os, anabranch, torch
from safetensors.torch import save_file
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
save = lambda: save_file({name: x.clone() for name, x in model.state_dict().items()}, f"{os.getpid()}.safetensors")
replica = anabranch.spread(model, optimizer)
loader = replica.prepare(torch.utils.data.DataLoader(torch.randn(96, 4), 8))
for epoch in range(2):
    for x in loader:
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    save()
replica.finish()
torch.save({"loss": torch.zeros(3)}, f"{os.getpid()}.pt")
"""
