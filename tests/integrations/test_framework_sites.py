"""The trainers' callbacks with DDP inside each site, on four processes."""

import shutil

import framework_sites as sites
import pytest
import torch
from framework_runs import run_lightning, run_transformers
from framework_sites import INTERLEAVED, NEIGHBORS, OUTER, between, record_lightning, record_transformers
from rank_pair import RankPair
from safetensors.torch import load_file
from test_framework_callbacks import (
    DILOCO,
    EVALUATING,
    STREAMING,
    TIMEOUT,
    assert_equal,
    assert_errors,
    assert_same_models,
)
from warm_python import python

from anabranch.errors import UsageError
from anabranch.integrations.frameworks.ddp_sites import arrange_sites

ONE_SITE = [[0], [1], [2], [3]]
ALLREDUCE = {"strategy": "allreduce"}


@pytest.fixture(scope="module")
def ranks(tmp_path_factory, warm_transformers):
    """Return a function that calls a function on four ranks."""
    four = RankPair(python(), tmp_path_factory.mktemp("ranks"), 4)
    yield lambda function, *arguments, **options: four.run(sites.call, function, arguments, options, timeout=TIMEOUT)
    four.close()


@pytest.fixture(scope="module")
def hf(ranks):
    return lambda *arguments: ranks(run_transformers, *arguments, counting=False)


@pytest.fixture(scope="module")
def hf_diloco(hf, tmp_path_factory):
    folder = tmp_path_factory.mktemp("transformers")
    return folder, hf(folder, DILOCO | between(), None, EVALUATING)


def list_batches(results, groups):
    """Return the batches of all ranks of a site, by site and step."""
    return [
        [[batch for rank in site for batch in results[rank]["batches"][step]] for step in range(8)]
        for site in zip(*groups, strict=True)
    ]


def assert_close_models(results, expected, tolerance):
    assert_same_models(*results)
    torch.testing.assert_close(results[0]["state"], expected, rtol=0, atol=tolerance)


def assert_usage_errors(results, text):
    assert all(result["error"].startswith("UsageError") and text in result["error"] for result in results), results


def loss_per_token(model, batches):
    return model(**{name: torch.cat([batch[name] for batch in batches]) for name in batches[0]}).loss


def mean_of_the_ranks_losses(model, batches):
    return (loss_per_token(model, batches[:2]) + loss_per_token(model, batches[2:])) / 2


@pytest.mark.parametrize(
    ("groups", "average_tokens"), [(NEIGHBORS, True), (NEIGHBORS, False), (INTERLEAVED, True), (ONE_SITE, True)]
)
def test_transformers_equals_a_plain_loop_with_one_model_per_site(ranks, tmp_path, groups, average_tokens):
    results = ranks(
        record_transformers, tmp_path, OUTER | between(groups), {"average_tokens_across_devices": average_tokens}
    )
    loss = loss_per_token if average_tokens else mean_of_the_ranks_losses
    expected = sites.train_plainly(sites.language_model_without_dropout(), list_batches(results, groups), loss)
    assert_close_models(results, expected, 1e-5)
    assert [result["ddp ranks"] for result in results] == [4] * 4


@pytest.mark.parametrize(
    ("groups", "ddp"),
    [(NEIGHBORS, {}), (INTERLEAVED, {"gradient_as_bucket_view": True}), (NEIGHBORS, {"find_unused_parameters": True})],
)
def test_lightning_equals_a_plain_loop_with_one_model_per_site(ranks, tmp_path, groups, ddp):
    results = ranks(record_lightning, tmp_path, OUTER | between(groups), ddp=ddp)
    batches = [[torch.cat(step) for step in site] for site in list_batches(results, groups)]
    assert_close_models(results, sites.train_plainly(sites.regression_model(), batches, sites.regression_loss), 1e-12)


def test_transformers_allreduce_between_sites_equals_ddp_also_when_it_trains_again(ranks, tmp_path):
    ddp, spread = (ranks(record_transformers, tmp_path, x, runs=2) for x in (None, ALLREDUCE | between()))
    assert_close_models(spread, ddp[0]["state"], 1e-5)


@pytest.mark.parametrize("ddp", [{}, {"forward_sync_buffers": False}])
def test_lightning_allreduce_between_sites_equals_ddp_with_buffers(ranks, tmp_path, ddp):
    plain, spread = (
        ranks(record_lightning, tmp_path / name, x, {"accumulate_grad_batches": 1}, ddp=ddp, centering=True)
        for name, x in [("ddp", None), ("spread", ALLREDUCE | between())]
    )
    assert_close_models(spread, plain[0]["state"], 1e-12)


def test_lightning_validates_one_model_on_all_ranks_without_affecting_training(ranks, tmp_path):
    spread = OUTER | between()
    whole = ranks(record_lightning, tmp_path, spread, centering=True)
    unobserved = ranks(record_lightning, tmp_path / "unobserved", spread, {"limit_val_batches": 0}, centering=True)
    assert_same_models(*whole, *unobserved)
    stopped = ranks(record_lightning, tmp_path / "stopped", spread, {"max_epochs": 3}, centering=True)
    for result in whole:
        torch.testing.assert_close(result["validated"][2], stopped[0]["state"], rtol=0, atol=1e-12)


@pytest.mark.parametrize("ddp", [{}, {"forward_sync_buffers": False}])
def test_lightning_resumes_buffers_exactly(ranks, tmp_path, ddp):
    whole, resumed = (
        ranks(record_lightning, folder, OUTER | between(), None, resume, ddp=ddp, centering=True)
        for folder, resume in [(tmp_path, None), (tmp_path / "resumed", tmp_path / "epoch=2.ckpt")]
    )
    assert_same_models(*whole, *resumed)


@pytest.mark.parametrize(
    ("spread", "options"),
    [
        (STREAMING, {}),
        (DILOCO | {"every": 5}, {"manual": True}),
        (DILOCO | {"every": 3, "compress": "int8"}, {"scaled": True}),  # only rank 1 overflows
        (ALLREDUCE, {"scaled": True}),
        ({"strategy": "gossip"}, {}),
    ],
)
def test_lightning_resumes_exactly_also_from_a_checkpoint_saved_after_fit(ranks, tmp_path, spread, options):
    def run(name, resume=None, epochs=4):
        arguments = tmp_path / name, spread | between(), resume and tmp_path / resume, {"max_epochs": epochs}
        return ranks(run_lightning, *arguments, counting=False, **options)

    whole, _ = run("whole"), run("short", epochs=3)
    assert_same_models(*whole, *run("resumed", "whole/epoch=0.ckpt"), *run("continued", "short/final.ckpt"))


@pytest.mark.parametrize("step", [2, 4])
def test_transformers_resumes_exactly_and_stores_the_state_of_a_site_once(hf, hf_diloco, tmp_path, step):
    checkpoint = hf_diloco[0] / f"checkpoint-{step}"
    assert_same_models(*hf_diloco[1], *hf(tmp_path, DILOCO | between(), checkpoint, EVALUATING))
    states = [load_file(checkpoint / f"anabranch_state_{rank}.safetensors") for rank in range(4)]
    assert [list(state) == ["header"] for state in states] == [False, True, False, True]


def test_transformers_saves_the_model_that_stopping_would_give(hf, hf_diloco, tmp_path):
    stopped = hf(tmp_path, DILOCO | between(), None, {"max_steps": 2, "save_strategy": "no"})
    saved = load_file(hf_diloco[0] / "checkpoint-2/model.safetensors")
    torch.testing.assert_close(saved, load_file(tmp_path / "final/model.safetensors"), rtol=0, atol=1e-6)
    assert hf_diloco[1][3]["losses"][2] == pytest.approx(stopped[0]["final loss"], abs=1e-6)


def test_transformers_reports_other_sites_and_a_missing_state_on_all_ranks(hf, hf_diloco, tmp_path):
    checkpoint = shutil.copytree(hf_diloco[0] / "checkpoint-2", tmp_path / "old/checkpoint-2")
    saved = "saved with 2 site(s) of 2 ranks (the first has [0, 1]), but this run has "
    assert_errors(hf(tmp_path, DILOCO, checkpoint), saved + "one worker per rank")
    assert_errors(hf(tmp_path, DILOCO | between(INTERLEAVED), checkpoint), saved + "2 site(s)")
    (checkpoint / "anabranch_state_3.safetensors").unlink()
    assert_errors(hf(tmp_path, DILOCO | between(), checkpoint), "no strategy state for rank 3")
    for result in (results := hf(tmp_path, DILOCO | between() | {"strict": False}, checkpoint)):
        assert_equal(result["state"], results[0]["state"])
        assert ["restarts from the checkpoint's model" in text for text in result["warnings"]] == [True]


def test_transformers_reports_on_all_ranks_that_one_cannot_write_its_state(hf, tmp_path):
    (tmp_path / "checkpoint-2/anabranch_state_3.safetensors").mkdir(parents=True)
    assert all("anabranch_state_3" in result["error"] for result in hf(tmp_path, DILOCO | between()))


@pytest.mark.parametrize(
    ("groups", "choices", "text"),
    [
        ([[0, 1, 2], [3]], None, "rank 3 has the group [3], but rank 0 has [0, 1, 2]"),
        ([[0, 1], [1, 2], [2, 3]], None, "rank 2 has the group [1, 2], but rank 1 has [0, 1]"),
        ([[0, 1, 2, 3], [1, 3]], [0, 1, 0, 1], "do not form a grid"),
        ([[0, 2]], [0, 0, 0, 0], "process_group of rank 1 is not a process group that contains it"),
    ],
)
def test_groups_that_do_not_form_a_grid_are_rejected_on_all_ranks(ranks, tmp_path, groups, choices, text):
    assert_usage_errors(ranks(record_lightning, tmp_path, OUTER | between(groups, choices)), text)


def test_a_communication_hook_is_rejected_before_and_after_training_starts(ranks, tmp_path):
    for run in (run_transformers, run_lightning):
        assert_usage_errors(ranks(run, tmp_path, DILOCO | between()), "communication hook")


def test_a_sharded_model_is_rejected_with_what_works(ranks, tmp_path):
    assert_usage_errors(ranks(record_transformers, tmp_path, OUTER | between(), shard=True), "DDP inside each site")
    assert_usage_errors(ranks(sites.run_model_parallel_lightning, tmp_path, OUTER | between()), "DDP inside each site")


@pytest.mark.parametrize(("count", "size"), [(1, 3), (3, 1), (3, 2), (16, 4)])
def test_a_site_has_the_ranks_at_one_index_of_all_groups(count, size):
    grid = torch.arange(count * size).view(count, size)
    assert arrange_sites([grid[:, rank % size].tolist() for rank in range(count * size)]) == grid.tolist()


def test_groups_must_list_their_ranks_in_one_order():
    with pytest.raises(UsageError, match="do not form a grid"):
        arrange_sites([[0, 1], [1, 0]])
