"""Plans for machines at home: whether another site helps, the choice of `auto`, and jobs that can run."""

import json
import math
import re
import shlex

import pytest
import torch

import anabranch
from anabranch.errors import UsageError
from anabranch.planning import TransformerSizes
from anabranch.planning.loss import compute_critical_batch, compute_token_factor, predict_batch_factors
from anabranch.planning.measured_steps import read_measured_steps
from anabranch.planning.verdict import list_verdict
from anabranch.strategies.sync.choice import (
    Choice,
    Conditions,
    choose,
    predict_serving,
    predict_step_seconds,
    predict_trial_wait,
)
from anabranch.training.config.model import ModelDescription
from anabranch.utils.accelerators import get_accelerator

pytestmark = [pytest.mark.slow]

HOMES = {"sites": "1xrtx4090,1xrtx4090", "upload": "40Mbit/s", "latency": "20ms", "coordinator": "https://hub:443"}
ADDING = "streaming-diloco --carry --every 24 --fragments 12 --delay 1"
TINY = "transformer:layers=2,hidden=64,vocabulary=256,sequence_length=64"


def make_plan(model="transformer:gpt2-small", **options):
    return anabranch.plan(
        model, "h100-sites", **HOMES | {"tokens": "2.5B", "strategies": "auto", "curves": False} | options
    )


def read_option(command, name):
    words = shlex.split(command)
    return words[words.index(name) + 1]


def test_row_of_auto_has_the_choice_and_the_step_of_the_rule():
    plan = make_plan(strategies=None, optimizer="muon")
    latency = 0.04 + predict_serving(2, 2)
    conditions = Conditions(plan.parameters, 2, plan.compute_seconds, latency, 5e6, plan.steps, "muon", is_split=True)
    choice, row = choose(conditions), plan["auto"]
    assert choice.flags.startswith(row.strategy)
    assert " --strategy auto --split-batches " in row.commands[1]
    trial = predict_trial_wait(conditions, Choice(0, 1, 0, "int8")) / plan.steps
    assert row.step_seconds == pytest.approx(predict_step_seconds(conditions, choice) + trial, rel=0.01)
    factor = compute_token_factor(plan.parameters, plan.tokens, row.loss_penalty)
    assert row.equal_loss_seconds == pytest.approx(factor * row.total_seconds)
    assert "no published ones" in " ".join(plan.notes)
    assert "--every 12 " in make_plan(strategies="auto --every 12").rows[0].strategy


def test_speed_up_is_the_ratio_of_the_printed_times_of_the_same_job(tmp_path):
    plan = make_plan(sites="1xrtx4090,1xrtx4080", global_batch=256)
    alone = anabranch.plan(
        "transformer:gpt2-small", "h100", sites="1xrtx4090", tokens="2.5B", global_batch=256, strategies="allreduce"
    )
    assert plan.alone_seconds == pytest.approx(alone.rows[0].total_seconds, rel=0.01)
    figures = re.search(r"is (\S+) times .* end in (\S+) h .* alone would take (\S+) h", " ".join(list_verdict(plan)))
    speed_up, together, apart = map(float, figures.groups())
    assert speed_up == pytest.approx(apart / together, abs=0.01)
    row = plan["auto"]
    assert row.shares == (0.625, 0.375)
    assert math.prod(int(read_option(row.commands[1], name)) for name in ("--batch-size", "--accumulate")) == 256
    plan.save(tmp_path)
    assert anabranch.Plan.load(tmp_path) == plan


def test_batch_that_has_no_equal_passes_is_rounded_with_a_warning_and_keeps_the_budget():
    plan = make_plan(sites="1xrtx4090,1xrtx3060", global_batch=257)
    size, passes, steps = (
        int(read_option(plan["auto"].commands[1], name)) for name in ("--batch-size", "--accumulate", "--max-steps")
    )
    assert size > 1
    assert 0 <= size * passes * steps - 257 * plan.steps < size * passes
    assert f"a batch of {size * passes}, because" in " ".join(plan.warnings)


def test_long_steps_are_exact_on_a_fast_link_and_local_on_a_slow_one():
    job = {"sites": "1xcpu,1xcpu", "tokens": "1M", "step_seconds": 2, "step_batch_size": 8, "latency": "0.5ms"}
    near, far = (make_plan(TINY, upload=rate, **job)["auto"] for rate in ("1Gbit/s", "0.3Mbit/s"))
    assert (near.strategy, near.loss_penalty) == ("allreduce --compress none", 0)
    both = make_plan(TINY, upload="1Gbit/s", strategies=[near.strategy, "auto"], **job)
    assert [row.strategy for row in both.rows] == [near.strategy, "auto"]
    assert far.strategy.startswith("streaming-diloco")
    assert 0 < far.loss_penalty < far.loss_penalty_range[1]


def test_one_listed_cpu_is_one_process():
    assert anabranch.plan(TINY, "h100-sites", sites="1xcpu", steps=10, strategies="allreduce").devices == 1


def test_auto_adds_batches_with_an_option_that_split_ones_refuse():
    row = make_plan(strategies="auto --weight-by-examples")["auto"]
    assert not row.shares
    assert "--split-batches" not in row.commands[1]


def test_slow_site_gets_no_wasteful_microbatch_to_fill_its_step():
    row = make_plan(sites="1xrtx4090,1xrtx3060", upload="10Mbit/s", global_batch=257, strategies=ADDING).rows[0]
    # A batch of 37 at the slow site would take as long as the other's, but only in 37 passes.
    assert [read_option(row.commands[2], name) for name in ("--batch-size", "--accumulate")] == ["8", "5"]


def test_larger_batch_gains_less_and_a_job_without_a_law_gets_a_bound():
    assert predict_batch_factors(0, compute_critical_batch(1e10), 1e10)[1] == pytest.approx(1.2)
    small, large = (make_plan(global_batch=batch, upload="1Gbit/s", strategies=ADDING) for batch in (256, 4096))
    assert 1 < large.site_speedup < small.site_speedup < small.site_speedup_range[1] < 2
    assert list_verdict(small)[0].startswith("The other site helps")
    tiny = make_plan(
        TINY, sites="1xcpu,1xcpu", tokens="1M", step_seconds=0.5, step_batch_size=8, global_batch=16, strategies=ADDING
    )
    assert tiny.site_speedup is None
    assert "at most 1." in list_verdict(tiny)[0]


@pytest.mark.parametrize(("options", "steps", "factors"), [([], 160, (1.25,) * 3), (["--accumulate", "2"], 100, ())])
def test_comparison_tells_the_return_of_the_batch_if_one_process_had_its_own(tmp_path, options, steps, factors):
    lengths = {"one process": steps, "allreduce": 100}
    candidates = [
        {"name": name, "strategy": "allreduce", "options": flags, "workers": workers}
        for name, flags, workers in (("one process", options, 1), ("allreduce", [], 2))
    ]
    results = {name: {"runs": [{"losss": [1], "final": 1, "steps": [n]}]} for name, n in lengths.items()}
    content = {"terms": {"contenders": candidates, "options": []}, "results": results, "target_loss": 1}
    (tmp_path / "comparison.json").write_text(json.dumps(content))
    assert read_measured_steps(tmp_path).batch_factors == factors


def test_slowest_direction_limits_the_job_and_each_site_has_its_price():
    plan = make_plan(upload="40Mbit/s,100Mbit/s", download=["1Gbit/s", "10Mbit/s"], price="0.4,0.1")
    assert plan.rows[0].step_seconds == make_plan(upload=None, bandwidth="10Mbit/s").rows[0].step_seconds
    assert "The download of site 1, 10 Mbit/s, limits every round." in plan.warnings
    assert plan.rows[0].cost == pytest.approx(0.25 * plan.rows[0].gpu_hours)
    three = {"sites": "1xrtx4090,1xrtx4090,1xrtx4090"}
    shared, wide = (make_plan(upload=f"10Mbit/s,{rate},10Mbit/s", **three) for rate in ("10Mbit/s", "1Gbit/s"))
    assert wide.site_speedup > shared.site_speedup


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"upload": "1Mbit/s,2Mbit/s,3Mbit/s"}, "upload has 3 values"),
        ({"price": [1, 2, 3]}, "price has 3 values"),
        ({"price": "1,free"}, "must be a number"),
        ({"download": "fast"}, "download"),
        ({"bandwidth": "1Gbit/s"}, "either"),
        ({"sites": "1xrtx4090"}, "several sites"),
        ({"optimizer": "sgd"}, "muon"),
        ({"backup": "s3://me:secret@bucket/job"}, "no password"),
        ({"model": "transformer:gpt2-smal"}, "gpt2-small"),
    ],
)
def test_bad_option_is_named(options, message):
    with pytest.raises(UsageError, match=message):
        make_plan(**options)


def test_auto_on_one_machine_is_plain_training_and_has_no_penalty():
    plan = anabranch.plan(TINY, "ethernet-1g", sites="1xcpu", steps=100, strategies="auto", curves=False)
    assert plan["auto"].loss_penalty == 0
    assert "unknown" not in " ".join(list_verdict(plan))
    options = {"optimizer": "adamw", "learning_rate": 1e-3, "epochs": 2, "progress": False}
    auto, plain = (anabranch.fit("mlp", "digits", strategy=name, **options) for name in ("auto", "allreduce"))
    torch.testing.assert_close(auto.model.state_dict(), plain.model.state_dict())


def test_commands_have_the_backup_and_a_further_site_joins_with_its_own_batch():
    plan = make_plan(sites="1xrtx4090,1xt4", backup="s3://bucket/job")
    _, first, second = plan.rows[0].commands
    (short,) = plan.rows[0].join_commands
    assert [read_option(command, "--dtype") for command in (first, second)] == ["bf16-mixed", "float32"]
    assert "has no bfloat16" in " ".join(plan.warnings)
    assert short.startswith("anabranch join site-1.token")
    for name in ("--batch-size", "--dtype", "--backup", "--join"):
        assert read_option(short, name) == read_option(second, name)
    assert read_option(first, "--backup") == "s3://bucket/job"
    assert plan.rows[0].rejoin_seconds >= 4 * plan.parameters / 5e6
    assert plan.rows[0].checkpoint_bytes > 16 * plan.parameters


def test_count_keeps_a_vocabulary_that_can_grow_and_takes_lora():
    plan = make_plan("125M", sequence_length=512)
    model = ModelDescription.parse(read_option(plan.rows[0].commands[1], "--model"))
    assert (model.may_grow, model.shape.sequence_length, model.shape.layers) == (True, 512, 5)
    assert "examples/lora_chats.py" in " ".join(make_plan("1B,lora_rank=16", tokens="100M").warnings)


def test_job_beyond_the_connections_of_a_site_gets_no_commands():
    plan = make_plan("7B", sites=2, gpus=4096, tokens="1T", upload="1Gbit/s")
    assert plan.rows[0].commands == ()
    assert "allow 1,024 processes" in " ".join(plan.warnings)


@pytest.mark.parametrize(
    ("name", "published"),
    [
        ("gpt2-small", 124e6),
        ("gpt2-medium", 355e6),
        ("gpt2-large", 774e6),
        ("gpt2-xl", 1558e6),
        ("llama2-7b", 6.74e9),
        ("llama3-1b", 1.236e9),
        ("llama3-8b", 8.03e9),
        ("llama3-70b", 70.6e9),
    ],
)
def test_named_shape_has_the_published_count(name, published):
    assert TransformerSizes.parse(f"transformer:{name}").parameters == pytest.approx(published, rel=0.006)
    assert ModelDescription.parse(f"transformer:{name},layers=3").shape.layers == 3


def test_consumer_gpu_is_found_by_the_name_that_its_driver_gives():
    assert get_accelerator("NVIDIA GeForce RTX 4070 Ti SUPER").memory == 16 << 30
    assert get_accelerator("rtx3090ti").bfloat16 == 80e12
    assert get_accelerator("rtx4060ti-16gb").memory == 16 << 30
