"""`anabranch check`, and the check with which `host` begins a new job."""

import json
import sys

import pytest
from launched import HERE, LOOPBACK, PYTHON, make_starter, skip_progress

from anabranch.launcher.check import run_check

pytestmark = pytest.mark.processes

LOOP = (PYTHON, str(HERE / "checked_loops.py"))
TRAINER = (PYTHON, str(HERE / "checked_trainers.py"))
TRAIN = (PYTHON, "-m", "anabranch", "train")


@pytest.fixture
def start(request, tmp_path):
    return make_starter(request, tmp_path)


@pytest.fixture
def check(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")

    def run(*words):
        report = run_check(words, times_steps=True, allows_other_steps=False)
        assert not list(tmp_path.iterdir())
        return report

    return run


def name_recipe(recipe):
    return (*TRAINER, *recipe.split()) if " " in recipe else (*LOOP, recipe)


@pytest.mark.parametrize(
    "recipe",
    [
        *("dropout", "batch-norm", "bfloat16", "scaler", "accumulation", "counted-steps", "class-weights", "sum"),
        *(
            "named-positives",
            "clipping",
            "averaged-clipping",
            "gan",
            "prefetch",
            "statistics",
            "workers",
            "listed-rates",
        ),
        *("transformers mean 1", "transformers mean 3", "transformers negatives 2", "lightning mean 2"),
        "transformers rewritten 2",
    ],
)
def test_sound_recipe_passes_and_leaves_no_file(recipe, check):
    report = check(*name_recipe(recipe))
    assert report.verdict == "same", report
    assert report.difference < (0.1 if recipe in ("bfloat16", "scaler") else 1e-5)
    assert report.has_dropout == (recipe == "dropout" or " " in recipe)
    assert not report.is_reshuffled
    assert report.has_batch_norm == (recipe == "batch-norm")
    assert [each.machines for each in report.shares] == [1, 2, 4]
    has_two_parts = recipe in ("batch-norm", "transformers negatives 2", "transformers rewritten 2")
    assert report.shares[-1].sites == (2 if has_two_parts else 4)


@pytest.mark.parametrize("batches", [14, 35, 36])
def test_loop_that_ends_within_a_round_of_timing_keeps_the_complete_ones(batches, check):
    report = check(*LOOP, str(batches))
    assert report.verdict == "same"
    assert [each.machines for each in report.shares] == [1, 2, 4]


@pytest.mark.parametrize(
    ("recipe", "advice"),
    [
        ("negatives", "in-batch negatives"),
        ("dice", "compares the examples"),
        ("scaling", "Call replica.average_gradients() before"),
        ("transformers negatives 1", "Accumulate at least one microbatch"),
        ("transformers functional 2", "ignores the weight"),
        ("lightning negatives 1", "in-batch negatives"),
    ],
)
def test_faulty_recipe_is_found_with_its_cause_and_remedy(recipe, advice, check):
    report = check(*name_recipe(recipe))
    assert report.verdict == "different", report
    assert advice in f"{report.cause} {report.remedy}"


@pytest.mark.parametrize(
    ("recipe", "advice"), [("positives", "average_gradients(tokens=n)"), ("fixed-divisor", 'loss_reduction="sum"')]
)
def test_rule_that_the_loss_does_not_show_is_measured_and_named_for_other_jobs(recipe, advice, check):
    report = check(*name_recipe(recipe))
    assert (report.verdict, report.difference < 1e-5) == ("same", True), report
    assert advice in report.remedy


def test_rule_that_only_a_checked_job_knows_gives_check_the_verdict_different(start):
    output = start("check", "--", *LOOP, "fixed-divisor").finish(1)
    assert skip_progress(output).startswith(
        "The result would differ on several machines, unless `host` checks the job."
    )
    assert 'loss_reduction="sum"' in output


def test_loop_is_ended_at_a_checkpoint_of_its_own_once_the_verdict_is_known(check):
    report = check(*LOOP, "checkpoints")
    assert (report.verdict, report.shares) == ("same", ())


def test_program_that_adds_batches_has_nothing_to_compare(check):
    assert check(*LOOP, "added").verdict == "unchecked"


@pytest.mark.parametrize(("recipe", "verdict"), [("sum", "same"), ("negatives", "different")])
def test_site_of_two_processes_is_checked(recipe, verdict, check):
    torchrun = ("-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2")
    report = check(PYTHON, *torchrun, LOOP[1], recipe)
    assert (report.verdict, report.job.processes) == (verdict, 2)


@pytest.mark.parametrize(
    ("options", "verdict"), [("--model mlp --out run --accumulate 2", "same"), ("--model dbn", "hidden")]
)
def test_train_is_checked_without_a_run_directory(options, verdict, check):
    report = check(*TRAIN, *options.split())
    assert report.verdict == verdict
    assert report.job.steps > 10
    assert len(report.shares) == 3


@pytest.mark.skipif(sys.platform == "win32", reason="uses sh")
def test_shell_does_not_go_on_after_the_checked_program(check):
    assert check("sh", "-c", f"{' '.join(LOOP)} sum && touch uploaded").verdict == "same"


def test_answer_fits_on_one_screen_with_the_verdict_first(start):
    lines = start("check", "--", *LOOP, "batch-norm").finish().splitlines()
    assert lines[0] == "The result would be close on several machines, but not the same."
    assert len(lines) < 24
    assert max(map(len, lines)) <= 80
    assert "Batch norm's statistics were fixed" in " ".join(lines)
    assert sum(line.startswith(("local network, 1 Gbit/s", "home connection, 20 Mbit/s")) for line in lines) == 2


def test_json_has_the_figures_for_the_given_link_and_a_difference_sets_the_exit_code(start):
    run = start("check", "--json", "--upload", "8Mbit/s", "--latency", "10ms", "--", *LOOP, "negatives")
    figures = json.loads(run.finish(1))
    assert figures["difference"] > figures["limit"]
    assert figures["job"]["weights"] == 552
    assert [(x["machines"], x["bytes_per_second"], x["latency"]) for x in figures["predictions"]] == [
        (2, 1e6, 0.01),
        (4, 1e6, 0.01),
    ]


def test_host_refuses_a_gan_without_the_consent_to_local_steps(start):
    output = " ".join(start("host", *LOOPBACK, "--", *LOOP, "gan").finish(1).split())
    assert "local steps" in output
    assert "--strategy auto" in output
    assert "anabranch join" not in output


@pytest.mark.parametrize(
    ("lines", "remedy"),
    [
        ("input()", "cannot answer a program's questions"),
        ("spread(model)", "Write: spread(model, optimizer)"),
        ("spread(optimizer, model)", "Pass a torch.nn.Module"),
        ("spread(model, optimizer)(torch.ones(2))", "does not wrap the model"),
        ("spread(model, optimizer).batches([1, 2])", "Pass steps to spread"),
        ("replica = spread(model, optimizer); spread(model, optimizer)", "Call it once, before all epochs"),
        ("anabranch.prepare([1, 2])", "replica.prepare"),
    ],
)
def test_slip_in_a_script_gets_its_remedy(lines, remedy, start):
    script = (
        "import anabranch, torch; from anabranch import spread; model = torch.nn.Linear(2, 2); "
        f"optimizer = torch.optim.SGD(model.parameters()); {lines}"
    )
    assert remedy in " ".join(start("check", "--", PYTHON, "-c", script).finish(1).split())


def test_loop_with_an_unknown_optimizer_does_not_pass(check):
    script = (
        "import anabranch, torch; model = torch.nn.Linear(2, 2); "
        "known, other = (torch.optim.SGD([each], 0.1) for each in model.parameters()); "
        "loader = anabranch.spread(model, known).prepare(torch.utils.data.DataLoader(torch.rand(80, 2), 8))\n"
        "for x in loader: model.zero_grad(); model(x).mean().backward(); known.step(); other.step()"
    )
    report = check(PYTHON, "-c", script)
    assert report.verdict == "unchecked"
    assert "Another optimizer (SGD)" in report.refusal


def test_host_stops_with_a_finding_unless_it_is_told_to_go_on(start):
    run = start("host", *LOOPBACK, "--", *LOOP, "negatives")
    output = run.finish(1)
    assert "in-batch negatives" in output
    assert "To train all the same, pass --no-check." in output
    assert not (run.folder / "weights.txt").exists()
    assert "would differ" not in start("host", "--no-check", *LOOPBACK, "--", *LOOP, "negatives").finish()
    assert (run.folder / "weights.txt").exists()


@pytest.mark.parametrize("recipe", ["counted-steps", pytest.param("transformers mean 1", marks=pytest.mark.full_only)])
def test_job_gives_the_same_weights_after_its_check(recipe, start):
    runs = [
        start("host", flag, *LOOPBACK, "--", *name_recipe(recipe), place=flag) for flag in ("--check", "--no-check")
    ]
    assert ["would be the same" in " ".join(run.finish().split()) for run in runs] == [True, False]
    assert len({(run.folder / "weights.txt").read_text() for run in runs}) == 1
