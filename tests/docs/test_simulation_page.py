"""docs/simulation.md: its tables are written, its cluster file is one, and every shipped cluster is named."""

from pathlib import Path

from markdown_pages import read, texts
from running import Ran
from understood import understood

from anabranch.simulation.cluster import load_cluster
from anabranch.simulation.cluster.toml import list_builtin_clusters
from anabranch.training.config.arguments import SimulateArguments

PAGE = "docs/simulation.md"


def test_its_commands_write_their_tables(ran: Ran) -> None:
    done = ran.of_commands("anabranch", "simulate")
    assert len(done) >= 5
    for each in done:
        options = understood(each.command[1:])
        assert isinstance(options, SimulateArguments)
        assert options.cluster in (*list_builtin_clusters(), "cluster.toml")
    assert len(list(ran.folder.rglob("sweep.json"))) == len(done)


def test_its_cluster_file_is_one(tmp_path: Path) -> None:
    (text,) = texts(PAGE, "toml")
    (tmp_path / "cluster.toml").write_text(text)
    cluster = load_cluster(str(tmp_path / "cluster.toml"))
    assert (cluster.name, cluster.nodes.count, cluster.failures[0].rank) == ("ours", 16, 7)
    assert cluster.network.inside == load_cluster("ethernet-25g").network.inside


def test_it_names_every_shipped_cluster() -> None:
    for name in list_builtin_clusters():
        assert f"`{name}`" in read(PAGE)
