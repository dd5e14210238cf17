"""`spread` among torch's process groups: DDP inside a site, timeouts, and torch.distributed.checkpoint."""

import process_groups as groups
import pytest
import spread_loops as loops
import torch
from torch_ranks import run_torch


def assert_equal(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


@pytest.mark.processes
def test_ddp_inside_each_site_equals_unsplit_sites_and_overlapping_groups_are_rejected(tmp_path):
    done = run_torch(4, [groups.__file__, str(tmp_path / "store")], tmp_path)
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("which overlap with those of spread") == 8


@pytest.mark.parametrize("part", ["root", "submodule"])
def test_replicate_in_the_group_of_spread_does_not_average_gradients(ranks, part):
    assert_equal(ranks.run(groups.train_replicated, part), ranks.run(groups.train_replicated, None))


@pytest.mark.parametrize(
    ("function", "argument"),
    [
        (groups.stall_second_rank, "allreduce"),
        (groups.stall_second_rank, "streaming-diloco"),
        (groups.wait_for_message, "send"),
        (groups.wait_for_message, "isend"),
        (groups.wait_for_message, "irecv"),
    ],
)
def test_waiting_for_a_stuck_rank_ends_at_the_timeout_of_the_process_group(ranks, function, argument):
    assert all("has not responded for 2 s" in message for message in ranks.run(function, argument))


@pytest.mark.parametrize(
    ("strategy", "options", "saved_at"),
    [
        *((name, {}, 7) for name in loops.OPTIONS),
        ("diloco", {}, 0),
        ("diloco", {}, 2),  # before the first outer step
        ("diloco", {"compress": "powersgd:1"}, 7),
        ("diloco", {"outer_optimizer": torch.optim.Adam}, 2),
        ("diloco", {"outer_optimizer": torch.optim.Adam}, 7),
        ("streaming-diloco", {"outer_optimizer": torch.optim.Adam}, 4),
    ],
)
def test_distributed_checkpoint_resumes_exactly(ranks, tmp_path, strategy, options, saved_at):
    expected = ranks.run(groups.train_with_checkpoint, strategy, options, None, saved_at, False)
    for resumes in (False, True):
        assert_equal(ranks.run(groups.train_with_checkpoint, strategy, options, tmp_path, saved_at, resumes), expected)


def test_distributed_checkpoint_of_format_2_resumes_exactly(ranks, tmp_path):
    for whole, resumed in ranks.run(groups.resume_format_2, tmp_path):
        assert_equal(resumed, whole)


@pytest.mark.parametrize(("strategy", "saved_at"), [("allreduce", 7), ("diloco", 10)])
def test_state_of_another_rank_is_accepted_if_all_ranks_had_it(ranks, strategy, saved_at):
    for resumed, whole in ranks.run(groups.load_first_ranks_state, strategy, saved_at):
        assert_equal(resumed, whole)


@pytest.mark.parametrize(
    ("loop", "strategy", "text"),
    [
        (groups.load_first_ranks_state_within_round, "diloco", "got the state dict of rank 0"),
        (groups.load_first_ranks_state_within_round, "signsgd", "got the state dict of rank 0"),
        (groups.load_first_ranks_state_within_round, "gossip", "got the state dict of rank 0"),
        (groups.load_state_on_one_rank, "allreduce", "Only some ranks have called load_state_dict"),
        (groups.load_state_on_one_rank, "diloco", "Only some ranks have called load_state_dict"),
        (groups.load_incomplete_state_on_one_rank, "diloco", "'weights' is missing"),
    ],
)
def test_loading_the_wrong_state_raises_on_all_ranks(ranks, loop, strategy, text):
    for kind, message in ranks.run(loops.error_of, loop, strategy):
        assert kind == "UsageError"
        assert text in message
