"""Reading and writing cluster descriptions as TOML. A file can inherit from another cluster with `based_on`."""

import tomllib
from collections.abc import Mapping
from dataclasses import replace
from importlib import resources
from pathlib import Path
from typing import Any

import tomli_w

from anabranch.errors import CheckpointError, UsageError, flag, unknown_name
from anabranch.migrations.experiments import has_long_links
from anabranch.simulation.cluster.collectives import OPERATIONS
from anabranch.simulation.cluster.description import Cluster
from anabranch.simulation.cluster.units import convert_units
from anabranch.utils.accelerators import get_accelerator
from anabranch.utils.formatting import capitalize_first
from anabranch.utils.toml import dump_dataclass, load_dataclass, read_tables

ENDING = ".toml"
_IF_MISSING = 'add it, or inherit it from a built-in cluster with based_on, such as based_on = "ethernet-1g"'
_BUILTIN_DIRECTORY = resources.files("anabranch.simulation.cluster") / "examples"


def list_builtin_clusters() -> list[str]:
    """Return the sorted names of the built-in clusters."""
    return sorted(
        entry.name.removesuffix(ENDING) for entry in _BUILTIN_DIRECTORY.iterdir() if entry.name.endswith(ENDING)
    )


def load_cluster(name_or_path: str) -> Cluster:
    """Load a built-in cluster by name, or a cluster description from a TOML file.

    Args:
        name_or_path: Name of a built-in cluster, such as "ethernet-1g", or a path that ends in ".toml". In a file,
            values are in seconds and bytes, or are strings with units, such as "10Gbit/s". With
            `based_on = "ethernet-1g"`, a file needs only the values that differ from that cluster.

    Raises:
        UsageError: If the name is unknown, the file is unreadable or not valid TOML, or an option is missing, unknown
            or invalid.

    Example:
        >>> from dataclasses import replace
        >>> from anabranch.simulation.cluster import Link, load_cluster
        >>> cluster = load_cluster("ethernet-1g")
        >>> cluster.nodes.count, cluster.nodes.cores
        (64, 16)
        >>> cluster.network.between
        Link(latency=3e-05, bandwidth=117000000.0)

        Clusters are frozen dataclasses. This copy has a 10 Gbit/s link between its nodes:

        >>> link = Link(latency=20e-6, bandwidth=10e9 / 8)
        >>> faster = replace(cluster, network=replace(cluster.network, between=link))
    """
    source, content, folder = _read(name_or_path, Path())
    return cluster_from_tables(_resolve_inheritance(content, source, folder, ()), source)


def cluster_from_tables(content: dict[str, Any], source: str) -> Cluster:
    """Create a cluster from the parsed TOML `content`.

    `based_on` must already be resolved. Error messages use `source` as the name of the file.
    """
    content = convert_units(_expand_accelerator(content, source), source)
    cluster = load_dataclass(Cluster, content, source, _IF_MISSING)
    if "compute" not in content and cluster.nodes.accelerator is None:
        raise UsageError(f"{source}: The required key 'compute' is missing. {capitalize_first(_IF_MISSING)}.")
    for measured in cluster.measured:
        if measured.operation not in (known := ["allreduce", *OPERATIONS]):
            raise unknown_name(f"operation in {source}, [[measured]]:", measured.operation, known)
    return cluster


def to_toml(cluster: Cluster) -> str:
    """Return `cluster` as TOML text, which `load_cluster` reads back as an equal cluster."""
    content = dump_dataclass(cluster)
    # Multi-line strings are easier to read, but TOML normalizes \r\n to \n in them.
    return tomli_w.dumps(content, multiline_strings="\r" not in cluster.name + cluster.about)


def with_saved_prices(cluster: Cluster, saved: Path | Mapping[str, Any] | None) -> Cluster:
    """Return `cluster` with the prices of long links with which a simulation began, if that is being resumed.

    `saved` is the cluster that it stored, as a file or parsed.
    """
    if isinstance(saved, Path):
        saved = _read_saved(saved) if saved.exists() else None
    if has_long_links(saved):
        return cluster
    return replace(cluster, network=replace(cluster.network, long_links=False))


def _read_saved(path: Path) -> dict[str, Any]:
    try:
        return read_tables(path, "cluster")
    except UsageError as error:
        raise _make_unreadable_error(path) from error


def matches_saved_cluster(cluster: Cluster, path: Path, *, augmented: bool = True) -> bool:
    """Return whether `cluster` has the same settings as the cluster file that an earlier run saved at `path`.

    If `augmented` is false, the run uses no augmentation, and the augmentation speed is not compared.
    """
    return matches_saved_tables(cluster, _read_saved(path), path, augmented=augmented)


def matches_saved_tables(cluster: Cluster, content: dict[str, Any], path: Path, *, augmented: bool = True) -> bool:
    """Return whether `cluster` matches the cluster file that an earlier run saved.

    `content` is the parsed TOML of the file at `path`.

    The comparison is between `Cluster` objects, so options that are newer than the file take their defaults. `about`
    is ignored. The augmentation speed is ignored if `augmented` is false.
    """
    try:
        stored = cluster_from_tables(content, str(path))
    except (UsageError, TypeError, AttributeError) as error:  # A damaged file may hold a list instead of a table.
        raise _make_unreadable_error(path) from error
    # The round trip turns lists, which user code may have passed, into the tuples that files produce.
    current = cluster_from_tables(dump_dataclass(cluster), cluster.name)
    augmentation = current.augmentation if augmented else stored.augmentation
    stored, current = with_saved_prices(stored, content), with_saved_prices(current, content)
    if (gpu := stored.nodes.accelerator) and current.nodes.accelerator:  # Its memory has no effect on a simulation.
        gpu = replace(gpu, memory=current.nodes.accelerator.memory)
        stored = replace(stored, nodes=replace(stored.nodes, accelerator=gpu))
    return replace(stored, about="") == replace(current, about="", augmentation=augmentation)


def _make_unreadable_error(path: Path) -> CheckpointError:
    return CheckpointError(
        f"Cannot read the saved cluster in {path}. Start again in another directory, or delete {path.parent}."
    )


def _read(name: str, folder: Path) -> tuple[str, dict[str, Any], Path]:
    """Read the TOML of a built-in cluster or a cluster file.

    Return a label for error messages, the parsed TOML, and the directory against which relative paths are resolved.
    """
    if name.lower().endswith(ENDING):
        path = folder / name
        return str(path), read_tables(path, "cluster"), path.parent
    if name.lower() not in list_builtin_clusters():
        raise _make_unknown_cluster_error(name)
    name = name.lower()
    text = (_BUILTIN_DIRECTORY / f"{name}{ENDING}").read_text(encoding="utf-8")
    return f"the built-in cluster {name}", tomllib.loads(text), folder


def _make_unknown_cluster_error(name: str) -> UsageError:
    try:
        gpu = get_accelerator(name)
    except UsageError:
        return unknown_name("cluster", name, list_builtin_clusters())
    base = "h100" if gpu.nvlink_bandwidth else "pcie-workstation"
    return UsageError(
        f"'{name}' is a GPU, not a cluster. In a plan, pass {flag('gpu', name)}. Otherwise, write a cluster file with "
        f'based_on = "{base}" and, under [nodes], accelerator = "{name}".'
    )


def _resolve_inheritance(
    content: dict[str, Any], source: str, folder: Path, descendants: tuple[str, ...]
) -> dict[str, Any]:
    """Fill in the parsed cluster file `content` with the values that it inherits through `based_on`, recursively.

    `descendants` lists the files that inherit from `source`, in order to detect cycles.
    """
    base = content.pop("based_on", None)
    if base is None:
        return content
    if not isinstance(base, str):
        raise UsageError(f'{source}: based_on must be a cluster name or a path, such as "ethernet-1g", got {base!r}.')
    base_source, base_content, base_folder = _read(base, folder)
    if base_source in (chain := (*descendants, source)):
        raise UsageError(
            f"{source} is based on {base}, which creates a cycle. Remove based_on from one of {', '.join(chain)}."
        )
    merged_base = _resolve_inheritance(base_content, base_source, base_folder, chain)
    cluster_from_tables(
        merged_base, base_source
    )  # Validate the base on its own, so that an error names the file that contains it.
    return _merge_tables(_expand_accelerator(merged_base, base_source), content)


def _expand_accelerator(content: dict[str, Any], source: str) -> dict[str, Any]:
    """Return the parsed cluster file `content` with the name of a GPU, if it has one, replaced by its data sheet."""
    nodes = content.get("nodes")
    if not isinstance(nodes, dict) or not isinstance(name := nodes.get("accelerator"), str):
        return content
    try:
        return {**content, "nodes": {**nodes, "accelerator": dump_dataclass(get_accelerator(name))}}
    except UsageError as error:
        raise UsageError(f"{source}, [nodes]: {error} Describe another GPU under [nodes.accelerator].") from error


def _merge_tables(base: dict[str, Any], overrides: dict[str, Any]) -> dict[str, Any]:
    """Return the dict `base` updated with `overrides`. Nested dicts are merged key by key, and lists are replaced."""
    merged = dict(base)
    for name, value in overrides.items():
        old = base.get(name)
        merged[name] = _merge_tables(old, value) if isinstance(old, dict) and isinstance(value, dict) else value
    return merged
