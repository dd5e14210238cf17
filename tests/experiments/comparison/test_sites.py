"""Comparisons of language models, and on several sites."""

import json

import numpy as np
import pytest

import anabranch
from anabranch.data.tokens import Corpus
from anabranch.errors import UsageError
from anabranch.experiments.comparison.network import spread_over_link, with_worker_per_site
from anabranch.experiments.comparison.options import CompareArguments, default_config
from anabranch.simulation.cluster import Placement, load_cluster
from anabranch.training.config.arguments import parse

MODEL = "transformer:layers=1,hidden=16,vocabulary=256,sequence_length=16"


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("--sites 3", [0, 1, 2]),
        ("--sites 2 --workers 4", [0, 0, 1, 1]),
        ("--sites 2 --workers 4 --nodes 16", [0, 0, 1, 1]),
        ("--sites 2 --workers 6 --tasks-per-node 1 --cluster laptop", [0, 0, 0, 1, 1, 1]),
        ("--sites 4 --workers 16 --cluster h100-sites", sorted([0, 1, 2, 3] * 4)),
        ("--sites 2 --workers 18 --cluster h100", [0] * 9 + [1] * 9),
        ("--sites 2 --model-parallel 2", [0, 0, 1, 1]),
        ("--sites 1 --cluster sites-1g --tasks-per-node 1 --nodes 4", [0, 0, 0, 0]),
    ],
)
def test_every_site_gets_the_same_number_of_workers(arguments, expected):
    options = with_worker_per_site(parse(arguments.split(), "compare", "", CompareArguments, default_config()))
    cluster, ranks = spread_over_link(options), options.parallel.workers * options.parallel.model_parallel_size
    placement = Placement(cluster.nodes, ranks, options.tasks_per_node)
    assert [cluster.nodes.site(placement.node(rank)) for rank in range(ranks)] == expected
    assert not placement.oversubscribed
    assert cluster.network.between_sites == (
        load_cluster("h100-sites").network.between_sites if any(expected) else None
    )


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"sites": 0}, "sites must be at least 1"),
        ({"sites": 3, "workers": 4}, "4 workers cannot be divided equally among 3 sites"),
        ({"sites": 2, "nodes": 3}, "3 nodes cannot be divided equally among 2 sites"),
        ({"sites": 2, "tasks_per_node": 2}, "Change tasks_per_node or workers"),
        ({"sites": 2, "backend": "mpi"}, "sites applies only to simulation"),
    ],
)
def test_impossible_sites_are_explained(tmp_path, options, expected):
    with pytest.raises(UsageError, match=expected):
        anabranch.compare("digits", "allreduce", out=tmp_path, progress=False, **options)


@pytest.mark.slow
def test_runs_of_a_transformer_cross_the_link_between_sites(tmp_path):
    (book := tmp_path / "book.txt").write_text("It was a dark and stormy night.\n" * 20)
    options = {"model": MODEL, "sites": 2, "latency": "1s", "epochs": 1, "batch_size": 8, "progress": False}
    timed = anabranch.compare(book, timing_only=True, **options)
    assert {row.strategy for row in timed.ranking} == {"one process", "allreduce", "averaging", "diloco"}
    assert "The 2 workers are on 2 sites" in str(timed)
    options |= {"seeds": 1, "budget": 1, "out": tmp_path / "out"}
    anabranch.compare(book, "allreduce", **options)
    sweeps = [json.loads(path.read_text())[-1] for path in (tmp_path / "out").rglob("sweep.json")]
    assert sorted((row["workers"], row["virtual_seconds"] > 2) for row in sweeps) == [(1, False)] * 2 + [(2, True)] * 2
    with pytest.raises(UsageError, match=r"different settings \(cluster\)"):
        anabranch.compare(book, "allreduce", **options | {"sites": 1, "workers": 2})


@pytest.mark.slow
@pytest.mark.parametrize("as_array", [False, True])
def test_a_comparison_reads_only_a_few_windows_of_a_token_file(tmp_path, monkeypatch, as_array):
    (np.arange(4_000_000) % 7).astype(np.uint16).tofile(path := tmp_path / "ids.bin")
    counts, read = [], Corpus.read
    monkeypatch.setattr(Corpus, "read", lambda self, windows: counts.append(len(windows)) or read(self, windows))
    options = {"max_steps": 2, "batch_size": 16, "test_fraction": 1e-4, "validation_fraction": 1e-4, "seeds": 1}
    options |= {"budget": 1, "sites": 2, "out": tmp_path / "out", "progress": False}
    data, dtype = (np.memmap(path, np.uint16, "r"), None) if as_array else (path, "uint16")
    result = anabranch.compare(data, [anabranch.strategies.DiLoCo(every=2)], model=MODEL, token_dtype=dtype, **options)
    assert all(row.test_loss < np.log(256) for row in result.ranking)
    assert 0 < sum(counts) < 250_000 / 10
    assert sum(file.stat().st_size for file in (tmp_path / "out").rglob("*")) < 2_000_000
