"""Every cluster file that the docs show can be planned and simulated."""

import tomllib
from pathlib import Path

import pytest
from markdown_pages import Block, blocks, pages

import anabranch
from anabranch.cli.main import main

FILES = [
    block for page in pages() for block in blocks(page, "toml") if {"based_on", "nodes"} & {*tomllib.loads(block.text)}
]


@pytest.fixture(params=FILES, ids=lambda block: block.page)
def cluster_file(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    block: Block = request.param
    path = tmp_path / "documented.toml"
    path.write_text(block.text, encoding="utf-8")
    return path


def test_cluster_files_are_found() -> None:
    assert {"docs/reference/cluster-file.md", "docs/compare.md"} <= {block.page for block in FILES}


def test_documented_cluster_file_can_be_planned(cluster_file: Path) -> None:
    model, strategies = "transformer:layers=2,hidden=256", ["allreduce", "diloco --every 4"]
    plan = anabranch.plan(model, cluster_file, steps=100, strategies=strategies, curves=False)
    assert [row.reason for row in plan.rows if row.reason] == []
    assert all(row.total_seconds > 0 for row in plan.rows)


def test_documented_cluster_file_can_be_simulated(cluster_file: Path, tmp_path: Path) -> None:
    options = ["--model", "mlp", "--epochs", "1", "--workers", "1,3", "--tasks-per-node", "1"]
    assert main(["simulate", *options, "--cluster", str(cluster_file), "--out", str(tmp_path / "sweep")]) == 0
    assert (tmp_path / "sweep/sweep.json").exists()
