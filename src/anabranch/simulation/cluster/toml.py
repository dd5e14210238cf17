"""Clusters as TOML files: those that Anabranch ships, and a user's own, which may be based on another."""

import tomllib
from dataclasses import replace
from importlib import resources
from pathlib import Path
from typing import Any

import tomli_w

from anabranch.errors import CheckpointError, UsageError, unknown_name
from anabranch.simulation.cluster.collectives import OPERATIONS
from anabranch.simulation.cluster.description import Cluster
from anabranch.utils.toml import dump_dataclass, load_dataclass, read_tables

ENDING = ".toml"
_IF_MISSING = 'add it, or take it from a shipped cluster with based_on, such as based_on = "ethernet-1g"'
_SHIPPED = resources.files("anabranch.simulation.cluster") / "examples"


def shipped() -> list[str]:
    """The names of the clusters that Anabranch ships."""
    return sorted(entry.name.removesuffix(ENDING) for entry in _SHIPPED.iterdir() if entry.name.endswith(ENDING))


def load_cluster(name_or_path: str) -> Cluster:
    """The cluster that Anabranch ships under this name, or that a file ending in .toml describes.

    Raises:
        UsageError: no such name or file, no TOML, or an option that is missing, does not exist or cannot be.
    """
    source, content, folder = _read(name_or_path, Path())
    return from_tables(_merged(content, source, folder, ()), source)


def from_tables(content: dict[str, Any], source: str) -> Cluster:
    """The cluster that complete tables describe, without `based_on`."""
    cluster = load_dataclass(Cluster, content, source, _IF_MISSING)
    for measured in cluster.measured:
        if measured.operation not in (known := ["allreduce", *OPERATIONS]):
            raise unknown_name(f"operation in {source}, [[measured]]:", measured.operation, known)
    return cluster


def to_toml(cluster: Cluster) -> str:
    """`cluster` as a file, from which `load_cluster` makes the same again."""
    content = dump_dataclass(cluster)
    # As several lines for people; TOML would make \r\n the same as \n there.
    return tomli_w.dumps(content, multiline_strings="\r" not in cluster.name + cluster.about)


def is_kept(cluster: Cluster, path: Path, *, augmented: bool = True) -> bool:
    """Whether the file that an earlier start has kept at `path`, made by `to_toml`, describes `cluster`.

    Without pictures that are `augmented`, their price does not matter.
    """
    try:
        content = read_tables(path, "cluster")
    except UsageError as error:
        raise _damaged(path) from error
    return is_same(cluster, content, path, augmented=augmented)


def is_same(cluster: Cluster, content: dict[str, Any], path: Path, *, augmented: bool = True) -> bool:
    """Whether `content`, the complete tables that an earlier start has kept at `path`, describes `cluster`.

    Clusters are compared, and not what is written of them: options that are newer than the file have their defaults.
    What `about` tells people does not matter, nor does the price of augmentation where nothing is `augmented`.
    """
    try:
        then = from_tables(content, str(path))
    except (UsageError, TypeError) as error:
        raise _damaged(path) from error
    now = from_tables(
        dump_dataclass(cluster), cluster.name
    )  # a program may have made it of lists, where files make tuples
    price = now.augmentation if augmented else then.augmentation
    return replace(then, about="") == replace(now, about="", augmentation=price)


def _damaged(path: Path) -> CheckpointError:
    return CheckpointError(f"{path} cannot be read: begin anew in another folder, or delete {path.parent}.")


def _read(name: str, folder: Path) -> tuple[str, dict[str, Any], Path]:
    """Where the description `name` is found, its tables, and the folder to which its own paths are relative."""
    if name.lower().endswith(ENDING):
        path = folder / name
        return str(path), read_tables(path, "cluster"), path.parent
    if name not in shipped():
        raise unknown_name("cluster", name, shipped())
    text = (_SHIPPED / f"{name}{ENDING}").read_text(encoding="utf-8")
    return f"the shipped cluster {name}", tomllib.loads(text), folder


def _merged(content: dict[str, Any], source: str, folder: Path, users: tuple[str, ...]) -> dict[str, Any]:
    """The tables `content` of `source`, over those that it is based on. `users` are the files that are based on it."""
    base = content.pop("based_on", None)
    if base is None:
        return content
    if not isinstance(base, str):
        raise UsageError(f'{source}: based_on = {base!r} must be a name or a path, such as "ethernet-1g".')
    found, base_content, base_folder = _read(base, folder)
    if found in (chain := (*users, source)):
        raise UsageError(f"{source} is based on {base}, in a circle: let one of {', '.join(chain)} stand alone.")
    below = _merged(base_content, found, base_folder, chain)
    from_tables(below, found)  # so that a mistake is reported of the file in which it is
    return _over(below, content)


def _over(below: dict[str, Any], above: dict[str, Any]) -> dict[str, Any]:
    """`below`, with what `above` names changed: tables option by option, lists as a whole."""
    both = dict(below)
    for name, value in above.items():
        old = below.get(name)
        both[name] = _over(old, value) if isinstance(old, dict) and isinstance(value, dict) else value
    return both
