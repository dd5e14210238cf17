"""Plans for sites that differ in their number or kind of GPUs."""

import re
from dataclasses import replace

import pytest

import anabranch
from anabranch.errors import UsageError
from anabranch.planning.sites import name_sites
from anabranch.planning.verdict import find_best, list_verdict
from anabranch.training.config.parallel import parse_site_part

pytestmark = pytest.mark.slow

JOB = {"tokens": "140B", "bandwidth": "1Gbit/s", "latency": "20ms", "curves": False, "coordinator": "hub:29400"}
STREAMING = "streaming-diloco --every 30 --fragments 6 --delay 5"


def make_plan(sites, cluster="h100", model="7B", **options):
    return anabranch.plan(model, cluster, sites=sites, **JOB | {"strategies": STREAMING} | options)


@pytest.mark.parametrize("batch", [None, 1408, 2051])
def test_each_site_gets_a_batch_and_data_with_which_their_steps_are_equally_long(batch, tmp_path):
    plan = make_plan("64xh100,16xa100", global_batch=batch)
    large, small = plan.unequal_sites
    assert (large.devices, large.nodes, small.devices, small.nodes, plan.devices) == (64, 8, 16, 2, 80)
    assert large.batch + small.batch == plan.global_batch == (batch or plan.global_batch)
    assert small.step_seconds == pytest.approx(large.step_seconds, rel=0.1)
    numbers, parts = parse_site_part(small.name)
    assert len(numbers) / parts == pytest.approx(small.batch / plan.global_batch, rel=0.03)
    assert f"--site {small.name} " in plan.rows[0].commands[2]
    assert plan.rows[0].gpu_hours == pytest.approx(80 * plan.rows[0].equal_loss_seconds / 3600)
    plan.save(tmp_path)
    assert anabranch.Plan.load(tmp_path) == plan


def test_verdict_weighs_the_time_that_a_small_site_saves_against_its_gpu_hours():
    plan = make_plan("64xh100,16xa100")
    best, verdict = find_best(plan), " ".join(list_verdict(plan))
    assert 1 < plan.site_speedup < plan.alone_seconds / best.equal_loss_seconds
    assert verdict.startswith(f"The other site may help: the job is {plan.site_speedup:.2f} (")
    assert f"use {80 / 64 / plan.site_speedup:.2f} times its GPU-hours. So small a gain" in verdict
    assert "--no-keys" in best.commands[0]
    assert "--keys" in find_best(make_plan("64xh100,16xa100", coordinator=None)).commands[0]


def test_plan_of_one_site_says_if_one_worker_would_be_sooner():
    job = {"gpus": 64, "tokens": "140B", "curves": False}
    (advice,) = anabranch.plan("7B", "h100", **job).advice
    days = float(re.search(r"only ([\d.]+) days", advice)[1])
    single = anabranch.plan("7B", "h100", workers=1, **job)
    assert find_best(single).total_seconds / 86400 == pytest.approx(days, rel=0.02)
    assert not single.advice


def test_batch_that_cannot_be_divided_evenly_gets_a_warning():
    assert (
        "cannot be divided evenly" in make_plan("64xh100,16xa100", global_batch=80, steps=9000, tokens=None).warnings[0]
    )


def test_step_of_a_site_and_time_of_the_largest_are_those_of_its_own_plan():
    plan = make_plan("64xh100,16xa100", global_batch=1408)
    options = {"strategies": "allreduce", "workers": 1, "steps": plan.steps, "curves": False}
    small = anabranch.plan("7B", "a100", gpus=16, global_batch=plan.unequal_sites[1].batch, **options)
    assert plan.unequal_sites[1].step_seconds == pytest.approx(small.compute_seconds)
    alone = [anabranch.plan("7B", "h100", gpus=64, global_batch=64 * count, **options) for count in range(20, 25)]
    fastest = min(each.rows[0].total_seconds / each.tokens for each in alone)
    assert plan.alone_seconds / plan.tokens == pytest.approx(fastest)
    assert "Site 0 alone would take" in list_verdict(plan)[2]


def test_list_of_equal_sites_is_planned_like_their_number():
    assert make_plan("16xh100, 16xH100") == make_plan(2, gpus=32)
    assert make_plan("16xh100", bandwidth=None, latency=None) == make_plan(1, gpus=16, bandwidth=None, latency=None)


def test_link_between_sites_does_not_slow_the_nodes_of_a_single_listed_site():
    plan = make_plan("16xh100", strategies="allreduce")
    assert plan.rows == make_plan("16xh100", strategies="allreduce", bandwidth=None, latency=None).rows
    assert "only one site is listed" in plan.warnings[0]


def test_cluster_file_describes_the_same_sites(tmp_path):
    (listed := tmp_path / "listed.toml").write_text('based_on = "h100"\nsites = "64xh100,16xsmall.toml"\n')
    (tmp_path / "small.toml").write_text('based_on = "h100"\n')
    (divided := tmp_path / "divided.toml").write_text('based_on = "h100-sites"\nnodes = { count = 10, per_site = 8 }\n')
    expected = make_plan("64xh100,16xh100")
    assert re.findall(r"--nnodes (\d+)", " ".join(expected.rows[0].commands)) == ["8", "2"]
    for path in (listed, divided):
        assert replace(make_plan(None, path), cluster="h100") == expected
    with pytest.raises(UsageError, match="only a plan can use"):
        anabranch.fit("mlp:64-10", "digits", cluster=listed, workers=2, epochs=1, progress=False)


def test_gpu_without_nvlink_does_not_get_the_links_of_the_cluster():
    listed = make_plan("8xl40s", model="1B", strategies="allreduce", workers=1)
    replaced = make_plan(1, gpus=8, gpu="l40s", model="1B", strategies="allreduce", workers=1)
    assert listed.compute_seconds > replaced.compute_seconds


def test_sites_that_add_nothing_are_named():
    assert "Site 2 is not worth adding" in " ".join(list_verdict(make_plan("64xh100,64xh100,8xa100")))
    assert "worth" not in " ".join(list_verdict(make_plan("64xh100,64xh100,32xh100", bandwidth="10Gbit/s")))
    assert list_verdict(make_plan("64xh100,16xa100", bandwidth="50Mbit/s"))[0].startswith("The other site is not worth")


def test_site_without_room_for_the_strategy_is_named():
    plan = make_plan("64xh100,64xh100,2xa100", strategies=["allreduce", "diloco --every 30"])
    assert "These sites cannot run it" in " ".join(list_verdict(plan))
    assert "diloco --every 30 does not fit at site 2" in plan.warnings[0]


def test_allreduce_is_not_recommended_to_unequal_sites():
    plan = make_plan("64xh100,16xa100", strategies=["allreduce", "diloco --every 100"], bandwidth=1e13, latency=0)
    assert plan["allreduce"].equal_loss_seconds < plan["diloco"].equal_loss_seconds
    assert (find_best(plan), plan["allreduce"].commands) == (plan["diloco"], ())


@pytest.mark.parametrize("batches", [[5, 5, 5], [960, 112], [1, 1000], [7, 11, 13, 400], [3] * 200])
def test_names_of_the_sites_divide_the_data_without_gaps(batches):
    parts = [parse_site_part(name) for name in name_sites(batches)]
    assert [number for numbers, _ in parts for number in numbers] == list(range(parts[0][1]))
