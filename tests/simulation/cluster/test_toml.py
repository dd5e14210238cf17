"""Reading and writing cluster files, and the error messages for invalid ones."""

import math
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from anabranch.errors import CheckpointError, UsageError
from anabranch.simulation.cluster import (
    AugmentationSpeed,
    Cluster,
    Failure,
    Link,
    Measured,
    Network,
    Nodes,
    Speed,
    Straggling,
    load_cluster,
    to_toml,
)
from anabranch.simulation.cluster.toml import cluster_from_tables, list_builtin_clusters, matches_saved_cluster

positive = st.floats(1e-9, 1e15)
links = st.builds(Link, st.floats(0, 10), positive)
counts = st.integers(1, 10_000)
tables = st.lists(st.tuples(counts, st.floats(1e-9, 1e9)), max_size=4, unique_by=lambda pair: pair[0]).map(sorted)
clusters = st.builds(
    Cluster,
    st.text("abc-'\"\\é", min_size=1),
    tables.map(lambda rows: Nodes(3, 4, tuple(n for n, _ in rows), tuple(1 + abs(math.log(x)) for _, x in rows))),
    st.builds(
        Network,
        links,
        st.none() | links,
        st.booleans(),
        st.sampled_from(["ordered", "cheapest", "master"]),
        positive | st.just(math.inf),
        st.floats(0, 1),
        st.floats(0, 5),
        st.integers(0, 9),
    ),
    st.lists(
        st.builds(
            Speed,
            positive,
            st.sampled_from([None, "float32", "bf16-mixed"]),
            st.sampled_from([None, "contrastive", "autograd"]),
            positive | st.just(math.inf),
        ),
        min_size=1,
        max_size=3,
    ).map(tuple),
    about=st.text("ab \n\"'\\", max_size=20),
    stragglers=st.lists(
        st.builds(Straggling, st.just("log-normal"), sigma=st.floats(0, 2))
        | st.builds(Straggling, st.just("slow-node"), factor=st.floats(0.1, 9), nodes=st.just((0, 2))),
        max_size=2,
    ).map(tuple),
    failures=st.lists(
        st.builds(Failure, st.sampled_from(["die", "hang"]), rank=st.none() | counts, at=st.floats(0, 1e6)),
        max_size=2,
    ).map(tuple),
    measured=st.just(()) | st.just((Measured("allreduce", 2, (4, 1024), (1e-6, 2e-6)),)),
    seed=st.integers(0, 1 << 40),
    augmentation=st.none() | st.builds(AugmentationSpeed, positive, positive | st.just(math.inf), st.floats(0, 1)),
)


@pytest.mark.slow
@given(clusters)
def test_cluster_round_trips_through_toml(cluster: Cluster) -> None:
    assert cluster_from_tables(tomllib.loads(to_toml(cluster)), "the text") == cluster


def test_builtin_clusters_load_with_expected_properties() -> None:
    assert list_builtin_clusters() == [
        "a100",
        "ccr-2014",
        "cots-2013",
        "distant-1g",
        "distbelief-2012",
        "ethernet-10g",
        "ethernet-1g",
        "ethernet-25g",
        "h100",
        "h100-sites",
        "infiniband-hdr",
        "laptop",
        "mixed-speeds",
        "padova-2012",
        "pcie-workstation",
        "sites-1g",
        "v100",
    ]
    builtin = {name: load_cluster(name) for name in list_builtin_clusters()}
    assert all(cluster.name == name and len(cluster.about) > 40 for name, cluster in builtin.items())
    assert (builtin["padova-2012"].nodes.count, builtin["padova-2012"].nodes.cores) == (5, 8)
    assert builtin["padova-2012"].network.allreduce == "master"
    assert builtin["laptop"].nodes.count == 1
    speeds = [builtin[name].network.between for name in ("ethernet-1g", "ethernet-25g", "infiniband-hdr")]
    assert [link.bandwidth for link in speeds if link] == sorted(link.bandwidth for link in speeds if link)
    assert [link.latency for link in speeds if link] == sorted((link.latency for link in speeds if link), reverse=True)


def test_cluster_file_inherits_and_overrides_settings_of_its_base_cluster(tmp_path: Path) -> None:
    (tmp_path / "base.toml").write_text('based_on = "ethernet-1g"\nname = "base"\n[nodes]\ncount = 7\n')
    path = tmp_path / "derived.toml"
    path.write_text(
        'based_on = "base.toml"\nname = "derived"\n[network.between]\nlatency = 1.5\n[[compute]]\nflop_per_second = 5\n'
    )
    base, derived = load_cluster("ethernet-1g"), load_cluster(str(path))
    assert (derived.name, derived.nodes.count, derived.nodes.cores) == ("derived", 7, base.nodes.cores)
    assert base.network.between is not None
    assert derived.network.between == Link(1.5, base.network.between.bandwidth)
    assert derived.compute == (Speed(5.0),)  # arrays of tables are replaced, not merged


MINIMAL_CLUSTER = """
name = "c"
[nodes]
count = 1
cores = 2
[network.inside]
latency = 0
bandwidth = 1
[[compute]]
flop_per_second = 1
"""


@pytest.mark.parametrize(
    ("old", "new", "fragments"),
    [
        ("cores = 2", "coers = 2", ["[nodes]", "coers", "Did you mean 'cores'?"]),
        ("cores = 2", "", ["[nodes]", "'cores' is missing"]),
        ("cores = 2", "cores = 0", ["[nodes]", "cores", "0"]),
        ("cores = 2", 'cores = "two"', ["[nodes]", "cores", "two"]),
        ("cores = 2", "cores = true", ["cores", "True"]),
        ("latency = 0", "latency = -1", ["network.inside", "-1"]),
        ("bandwidth = 1", "bandwidth = 0", ["network.inside", "greater than 0"]),
        ("[[compute]]", "[compute]", ["[[compute]]"]),
        ("[[compute]]\nflop_per_second = 1", "", ["compute"]),
        ("flop_per_second = 1", 'flop_per_second = 1\nprecision = "float16"', ["entry 1, [[compute]]", "float16"]),
        ('name = "c"', 'name = "c', ["TOML"]),
        ('name = "c"', 'name = "c"\nbased_on = "laptpo"', ["Did you mean 'laptop'?"]),
        ("cores = 2", "cores = 2\n[[stragglers]]\nlaw = 'pauses'\nsigma = 1.0", ["pauses", "sigma"]),
        ("cores = 2", "cores = 2\n[[stragglers]]\nlaw = 'slow-node'\nfactor = 2.0\nnodes = [4]", ["4"]),
        ("cores = 2", "cores = 2\n[[failures]]\nkind = 'die'\nrank = 1", ["neither", "at", "mean"]),
        ("cores = 2", "cores = 2\n[[failures]]\nkind = 'explode'\nat = 1", ["explode"]),
        (
            "cores = 2",
            "cores = 2\n[augmentation]\nbatch_seconds = 1",
            ["[augmentation]", "'pixels_per_second' is missing"],
        ),
        ("cores = 2", "cores = 2\n[augmentation]\npixels_per_second = 0", ["augmentation", "greater than 0"]),
    ],
)
def test_invalid_cluster_file_raises_one_line_error_naming_the_problem(
    old: str, new: str, fragments: list[str], tmp_path: Path
) -> None:
    path = tmp_path / "file.toml"
    path.write_text(MINIMAL_CLUSTER)
    assert load_cluster(str(path)).nodes == Nodes(1, 2)
    path.write_text(MINIMAL_CLUSTER.replace(old, new))
    with pytest.raises(UsageError) as caught:
        load_cluster(str(path))
    message = str(caught.value)
    assert "\n" not in message
    for fragment in fragments:
        assert fragment in message, message


def test_comparing_cluster_files_ignores_descriptions_and_omitted_default_values(tmp_path: Path) -> None:
    """Older files lack options that were added later, and the `about` text may have changed."""
    cluster, path = load_cluster("ethernet-1g"), tmp_path / "cluster.toml"
    text = to_toml(cluster)
    without = text.replace("detection = 0.02\n", "").replace("retries = 6\n", "")
    assert len(without) == len(text) - len("detection = 0.02\nretries = 6\n")
    same, other = replace(cluster, about="", detection=0.02), replace(cluster, detection=0.03)
    for saved in (text, without):
        path.write_text(saved, encoding="utf-8")
        assert matches_saved_cluster(same, path)
        assert not matches_saved_cluster(other, path)
    lists = Nodes(64, 16, [1, 8, 16], [1.0, 1.1, 1.25])  # type: ignore[arg-type] # user code may pass lists
    assert matches_saved_cluster(replace(cluster, nodes=lists), path)


def test_cluster_comparison_ignores_augmentation_speed_if_augmentation_is_off(tmp_path: Path) -> None:
    """Files of earlier versions have no augmentation speed, and their runs did not augment."""
    path, before = tmp_path / "cluster.toml", replace(load_cluster("laptop"), augmentation=None)
    path.write_text(to_toml(before), encoding="utf-8")
    assert "augmentation" not in path.read_text(encoding="utf-8")
    assert load_cluster(str(path)) == before
    with_speed = replace(before, augmentation=AugmentationSpeed(1e8))
    assert matches_saved_cluster(with_speed, path, augmented=False)
    assert not matches_saved_cluster(with_speed, path)
    assert not matches_saved_cluster(replace(with_speed, detection=0.5), path, augmented=False)


@pytest.mark.parametrize("content", [b"name = ", b"\xff", b'name = "c"', b"nodes = 3", b"colour = 1"])
def test_damaged_saved_cluster_raises_checkpoint_error(content: bytes, tmp_path: Path) -> None:
    path = tmp_path / "cluster.toml"
    path.write_bytes(content)
    with pytest.raises(CheckpointError) as caught:
        matches_saved_cluster(load_cluster("laptop"), path)
    assert (
        str(caught.value)
        == f"Cannot read the saved cluster in {path}. Start again in another directory, or delete {tmp_path}."
    )


def test_cyclic_inheritance_between_cluster_files_raises_usage_error(tmp_path: Path) -> None:
    for name, other in (("a", "b"), ("b", "a")):
        (tmp_path / f"{name}.toml").write_text(f'based_on = "{other}.toml"\n')
    with pytest.raises(UsageError, match="based on"):
        load_cluster(str(tmp_path / "a.toml"))


def test_missing_file_or_unknown_cluster_name_raises_usage_error(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"none\.toml"):
        load_cluster(str(tmp_path / "none.toml"))
    with pytest.raises(UsageError, match="Did you mean 'ethernet-1g'"):
        load_cluster("ethernet-1gb")


def test_cluster_files_with_windows_encodings_and_line_endings_load(tmp_path: Path) -> None:
    (tmp_path / "BASE.TOML").write_bytes('based_on = "laptop"\r\nname = "Büro"\r\n'.encode("utf-16"))
    (tmp_path / "derived.Toml").write_bytes('based_on = "BASE.TOML"\r\n[nodes]\r\ncount = 7\r\n'.encode("utf-8-sig"))
    cluster = load_cluster(str(tmp_path / "derived.Toml"))
    assert (cluster.name, cluster.nodes.count) == ("Büro", 7)
