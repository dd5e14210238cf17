"""A check looks where faults hide, harms nothing, and begins its answer with a true verdict."""

import json
from dataclasses import replace

import pytest
from launched import HERE, LOOPBACK, PYTHON, make_starter

from anabranch.cli import check as command
from anabranch.hosted.check_report import CheckedJob, CheckReport, TimedShare
from anabranch.launcher.check import CheckFailed, run_check
from anabranch.launcher.verdict import describe_result, find_result, find_step_kind

RECIPE = (PYTHON, str(HERE / "checked_recipes.py"))
LOOP = (PYTHON, str(HERE / "checked_loops.py"))
TRAINER = (PYTHON, str(HERE / "checked_trainers.py"))
PASSED = CheckReport("same", batches=6, difference=1e-7, noise=0.0, limit=0.003)

starts_processes = pytest.mark.processes


@pytest.fixture
def start(request, tmp_path):
    return make_starter(request, tmp_path)


@pytest.fixture
def check(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    return lambda *words, **options: run_check(words, **{"times_steps": False, "allows_other_steps": False} | options)


def rarely(*values):
    return pytest.param(*values, marks=pytest.mark.full_only)


@starts_processes
@pytest.mark.parametrize(
    "recipe",
    [
        *("denoising", "checkpointed", "plain masked", "divided"),
        *map(rarely, ("own-generator", "distribution", "examples-last", "flattened", "shared-number")),
    ],
)
def test_noise_that_lines_up_leaves_only_rounding(recipe, check):
    report = check(*RECIPE, *recipe.split())
    assert (report.verdict, report.batches, report.has_noise) == ("same", 6, True), report
    assert report.difference < 1e-5


@starts_processes
def test_model_that_arrives_in_evaluation_mode_is_compared_as_it_trains(check):
    report = check(*RECIPE, "plain", "pretrained")
    assert (report.verdict, report.has_dropout, report.has_noise) == ("same", True, False), report
    report = check(*RECIPE, "only-in-training", "pretrained")
    assert (report.verdict, report.batches) == ("different", 1), report


@starts_processes
@pytest.mark.parametrize(
    "recipe",
    ["numpy", "sorted", *map(rarely, ("global-numpy", "doubled", "mixup", "sampled-negatives", "asserted-noise"))],
)
def test_noise_that_does_not_line_up_raises_no_alarm(recipe, check):
    report = check(*RECIPE, recipe)
    assert report.verdict == "hidden", report
    assert describe_result(report, "exact")[0].startswith("The result would probably be close")


@starts_processes
@pytest.mark.parametrize(
    ("recipe", "place"),
    [
        ("noisy-negatives", ""),
        rarely("root-of-masked-mean", ""),
        ("fourth-batch", "in step 4"),
        rarely("last-batches", "in step 20"),
        ("reference", "at weights that had moved"),
        ("weak-reference", "at weights that had moved"),
    ],
)
def test_fault_is_found_behind_noise_in_a_rare_batch_and_at_moved_weights(recipe, place, check):
    report = check(*RECIPE, recipe)
    assert (report.verdict, report.length) == ("different", None), report
    assert place in report.place
    assert bool(report.place) == bool(place)


@starts_processes
def test_halved_gradient_shows_in_its_length_if_the_noise_does_not_line_up(check):
    report = check(*RECIPE, "numpy-sums")
    assert report.verdict == "different"
    assert report.length == pytest.approx(0.53, abs=0.1)
    assert 'loss_reduction="sum"' in report.remedy


@starts_processes
@pytest.mark.parametrize(
    ("recipe", "result"),
    [
        ("plain", "same"),
        ("plain augmented", "close"),
        rarely("plain drop-path", "close"),
        rarely("warming-up", "same"),
        rarely("annealed-reference", "same"),
    ],
)
def test_only_a_recipe_without_any_randomness_would_be_the_same(recipe, result, check):
    report = check(*RECIPE, *recipe.split())
    assert (report.verdict, find_result(report, "exact"), report.is_complete) == ("same", result, True)
    assert report.has_augmentation == ("augmented" in recipe)


@starts_processes
def test_clipping_of_a_part_is_named_although_noise_hides_it(check):
    report = check(*RECIPE, "numpy", "clipped")
    assert report.verdict == "hidden"
    assert "Call replica.average_gradients() before" in " ".join(describe_result(report, "exact"))


@starts_processes
@pytest.mark.parametrize("options", [rarely("short-epochs"), "short-epochs accumulating"])
def test_short_epochs_keep_their_length(options, check):
    report = check(*RECIPE, "plain", *options.split(), times_steps=True)
    assert (report.verdict, report.is_complete, len(report.shares)) == ("same", True, 3), report


@starts_processes
@pytest.mark.full_only
def test_trainer_whose_rare_microbatch_cannot_be_cut_takes_whole_ones(check):
    report = check(*TRAINER, "lightning", "rare-negatives", "2", times_steps=True)
    assert (report.verdict, report.shares[-1].sites) == ("same", 2), report
    assert "must take whole ones" in report.remedy
    assert json.loads(report.measurements)["parts"].lower() == "different"


@starts_processes
@pytest.mark.parametrize("options", ["pickled short-epochs", rarely("deleted"), "deleted short-epochs"])
def test_program_neither_overwrites_nor_deletes_an_older_file(options, check, tmp_path):
    (tmp_path / "model.pkl").write_text("last week's")
    report = check(*RECIPE, "plain", *options.split())
    assert report.verdict == "same"
    assert (tmp_path / "model.pkl").read_text() == "last week's"


OWN_UPDATES = """
import numpy, torch
from safetensors.torch import save_file
model = torch.nn.Linear(4, 1)
for step in range({steps}):
    loss = model(torch.ones(4)).sum()
    {differentiate}
    for parameter, gradient in zip(model.parameters(), gradients):
        parameter.data -= 0.01 * gradient
{ending}
open("ended.lock", "w").close()  # The check would delete a file of another kind.
"""
BACKWARD = "loss.backward(); gradients = [p.grad for p in model.parameters()]"


@starts_processes
@pytest.mark.parametrize(
    ("steps", "differentiate", "ending", "is_stopped"),
    [
        (5, BACKWARD, "torch.save(model.state_dict(), 'model.npy')", True),
        rarely(5, BACKWARD, "save_file(model.state_dict(), 'new.safetensors')", True),
        rarely(300, "gradients = torch.autograd.grad(loss, [*model.parameters()])", "", True),
        rarely(5, BACKWARD, "numpy.save('model.npy', model.weight.detach().numpy())", False),
    ],
)
def test_loop_without_an_optimizer_overwrites_nothing(steps, differentiate, ending, is_stopped, check, tmp_path):
    (tmp_path / "model.npy").write_text("last week's")
    with pytest.raises(CheckFailed) as failure:
        check(PYTHON, "-c", OWN_UPDATES.format(steps=steps, differentiate=differentiate, ending=ending))
    assert (failure.value.code, failure.value.may_be_own) == (3, False)
    assert {path.name for path in tmp_path.iterdir()} == {"model.npy", *([] if is_stopped else ["ended.lock"])}
    assert (tmp_path / "model.npy").read_text() == "last week's"


@starts_processes
@pytest.mark.parametrize(
    ("recipe", "blames_part", "advises"),
    [("fixed-shape", True, False), ("broken", False, False), rarely("needs-dropout", False, True)],
)
def test_failure_gets_only_the_advice_that_can_help(recipe, blames_part, advises, start):
    output = " ".join(start("host", *LOOPBACK, "--", *LOOP, recipe).finish(1).split())
    assert ("got a part of a batch, as a site would: 4 of its 16" in output) == blames_part
    assert ("pass --no-check" in output) == advises


@pytest.mark.parametrize(
    ("changes", "steps", "cause"),
    [
        ({"has_dropout": True}, "exact", "dropout"),
        ({"has_batch_norm": True}, "exact", "Batch norm"),
        ({"has_augmentation": True}, "exact", "random augmentation"),
        ({"is_reshuffled": True}, "exact", "shuffling"),
        ({"warnings": ("It clips a part.",)}, "exact", "It clips a part."),
        ({}, "compressed", "compress"),
        ({}, "local", "local steps"),
    ],
)
def test_first_line_counts_each_cause_that_the_details_name(changes, steps, cause):
    first, *details = describe_result(replace(PASSED, **changes), steps)
    assert first == "The result would be close on several machines, but not the same."
    assert cause in " ".join(details)
    assert describe_result(PASSED, "exact")[0] == "The result would be the same on several machines."


@pytest.mark.parametrize(
    ("job", "steps"),
    [
        (CheckedJob(), "exact"),
        (CheckedJob(may_be_exact=False), "exact"),
        (CheckedJob(strategy="auto"), "any"),
        (CheckedJob(may_be_exact=False, strategy="auto"), "local"),
        (CheckedJob(may_be_exact=False, strategy="allreduce"), "exact"),
        (CheckedJob(may_be_exact=False, strategy="allreduce", alternates=True), "local"),
        (CheckedJob(strategy="allreduce", compress="fp4"), "compressed"),
        (CheckedJob(strategy="diloco"), "local"),
    ],
)
def test_loop_and_strategy_limit_the_kind_of_step(job, steps):
    assert find_step_kind(job) == steps


@pytest.mark.parametrize(("strategy", "result"), [("", "the same"), ("auto", "close"), ("allreduce", "the same")])
def test_host_promises_the_same_result_only_if_its_steps_stay_exact(strategy, result):
    job = CheckedJob(strategy=strategy)
    assert describe_result(replace(PASSED, job=job), find_step_kind(job))[0].startswith(f"The result would be {result}")


def print_answer(monkeypatch, capsys, overlap_seconds, *options, **job):
    """Return the output of `check` for a job of a GPU's size, whose backward pass hides `overlap_seconds`."""
    shares = tuple(TimedShare(count, count, 4 / count + 0.05, overlap_seconds) for count in (1, 2, 4))
    report = replace(PASSED, job=CheckedJob(40_000_000, 1000, "adamw", **job), shares=shares)
    monkeypatch.setattr(command, "run_check", lambda *_, **__: report)
    assert command.main([*options, "--", PYTHON, "-c", "pass"]) == 0
    return capsys.readouterr().out


def answer(monkeypatch, capsys, overlap_seconds, *options, strategy="auto", **job):
    return json.loads(print_answer(monkeypatch, capsys, overlap_seconds, "--json", *options, strategy=strategy, **job))


@pytest.mark.parametrize("columns", [80, 100])
def test_answer_gives_both_speed_ups_at_once_and_its_table_fits(columns, monkeypatch, capsys):
    monkeypatch.setattr(command, "get_terminal_width", lambda: columns)
    output = print_answer(monkeypatch, capsys, 0.0, is_half=True)
    assert output.startswith("The result would be the same")
    assert "With --strategy auto, two would be" in " ".join(output.split("\n\n")[0].split())
    assert max(map(len, output.splitlines())) <= columns
    assert ("compressed (int8)" in output) == (columns == 100)


def test_named_link_decides_the_result_and_the_backward_pass_the_kind_of_step(monkeypatch, capsys):
    link = ("--upload", "1Gbit/s", "--latency", "1ms")
    early, late = (answer(monkeypatch, capsys, seconds, *link) for seconds in (0.66, 0.0))
    assert (early["verdict"], early["result"], early["predictions"][0]["compress"]) == ("same", "close", "int8")
    assert late["predictions"][0]["steps"] == "local"


@pytest.mark.parametrize(("is_half", "codec"), [(False, "none"), (True, "int8")])
def test_default_keeps_the_result_on_a_slow_link(is_half, codec, monkeypatch, capsys):
    figures = answer(monkeypatch, capsys, 0.66, "--upload", "20Mbit/s", strategy="", is_half=is_half)
    row = figures["predictions"][0]
    assert (figures["result"], row["compress"], row["auto_steps"]) == ("close" if is_half else "same", codec, "local")
    assert row["speedup"] < 1 < row["auto_speedup"]


def test_link_that_ranks_below_a_slower_one_has_an_explanation(monkeypatch, capsys):
    rates = (1000, 500, 300, 200, 100, 5)
    links = [("--upload", f"{rate}Mbit/s", "--latency", "1ms") for rate in rates]
    rows = [answer(monkeypatch, capsys, 0.66, *link)["predictions"][0] for link in links]
    outranked = [x for place, x in enumerate(rows) if any(y["speedup"] > x["speedup"] + 0.01 for y in rows[place:])]
    assert outranked
    assert all("slower link" in row["note"] for row in outranked)
    assert not rows[-1]["note"]
