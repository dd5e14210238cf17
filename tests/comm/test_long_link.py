"""The transport for links with a long round trip."""

from pathlib import Path

import pytest
from launching import run_mpi
from torch_ranks import run_torch

from anabranch.comm.long_link import CONNECTIONS, choose_connections, read_connections
from anabranch.errors import UsageError

SCRIPT = Path(__file__).with_name("long_link_ranks.py")


# A launch is long, because it opens over thirty sessions, and each connects all ranks again.
@pytest.mark.sampled
@pytest.mark.processes
@pytest.mark.parametrize("backend", ["torch", "mpi"])
@pytest.mark.parametrize(("ranks", "per_node"), [(2, 1), (3, 1), (4, 2)])
def test_results_keep_their_bits_and_failures_reach_all_ranks(backend, ranks, per_node, tmp_path):
    if backend == "mpi":
        process = run_mpi(ranks, SCRIPT, [backend, str(per_node), str(tmp_path)], tmp_path)
    else:
        process = run_torch(ranks, [str(SCRIPT), backend, str(per_node), str(tmp_path)], tmp_path)
    assert process.returncode == 0, process.stderr


@pytest.mark.parametrize(("round_trip", "connections"), [(0.0002, 0), (0.01, 2), (0.1, 4), (5, 8)])
def test_longer_links_get_more_connections(round_trip, connections):
    assert choose_connections(round_trip) == connections


@pytest.mark.parametrize(("ranks", "connections"), [(2, 4), (3, 2), (4, 1), (16, 1)])
def test_more_peers_get_fewer_connections_each(ranks, connections):
    assert choose_connections(0.1, ranks) == connections


@pytest.mark.parametrize("text", ["many", "-1", "1.5", "1000"])
def test_invalid_number_of_connections_is_an_error(text, monkeypatch):
    monkeypatch.setenv(CONNECTIONS, text)
    with pytest.raises(UsageError, match="from 0 to 64"):
        read_connections()
