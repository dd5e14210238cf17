"""The reference is complete, and agrees with the code: names, cluster keys, aliases, formats, defaults and version."""

import dataclasses
import importlib
import inspect
import pkgutil
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args, get_type_hints

import pytest
from markdown_pages import ROOT, expand, load_site_pages, pages, read
from test_docstrings import PUBLIC_MODULES

import anabranch
from anabranch.cli.main import COMMANDS
from anabranch.simulation.cluster import Cluster
from anabranch.simulation.cluster.toml import list_builtin_clusters
from anabranch.strategies import CATALOGUE
from anabranch.training.config.defaults import Heuristics

REFERENCE = ROOT / "docs/reference"
CLUSTER_PAGE, COMPATIBILITY_PAGE = "docs/reference/cluster-file.md", "docs/reference/compatibility.md"
API_ITEMS = [
    item for page in pages() if "/reference/" in page for item in load_site_pages()["parse_api_items"](read(page))
]
DOCUMENTED = {name: item.source for item in API_ITEMS for name in item.names}
NOT_IMPORTED = ("MpiCommunicator", "SpreadCallback")  # They start MPI or import a framework. The site's build does.


def parse_rows(page: str) -> Iterator[list[str]]:
    """Yield the cells of each table row. An empty first cell repeats the one above it."""
    first = ""
    for line in read(page).splitlines():
        if line.startswith("| "):
            cells = [cell.strip() for cell in line.split("|")[1:-1]]
            first = cells[0] or first
            yield [first, *cells[1:]]


def list_public_names(module: Any) -> list[str]:
    """Return the names that `module` exports, without the deprecated ones."""
    if module.__name__ == "anabranch.errors":
        return [name for name, value in vars(module).items() if inspect.isclass(value) and issubclass(value, Exception)]
    deprecated = re.findall(r'"(\w+)",  # deprecated', inspect.getsource(module))
    return [name for name in getattr(module, "__all__", None) or module._PUBLIC if name not in deprecated]


def list_cluster_keys(kind: type, table: str = "") -> Iterator[tuple[str, dataclasses.Field[Any]]]:
    """Yield the table and field of each key under the dataclass `kind`."""
    hints = get_type_hints(kind)
    for field in dataclasses.fields(kind):
        nested = [hint for hint in (hints[field.name], *get_args(hints[field.name])) if dataclasses.is_dataclass(hint)]
        if nested:
            yield from list_cluster_keys(nested[0], f"{table}.{field.name}".lstrip("."))
        else:
            yield table or "top level", field


@pytest.mark.parametrize(
    "module", sorted({*PUBLIC_MODULES, "anabranch.strategies.parameter_server"} - {"anabranch.seeding"})
)
def test_reference_lists_every_public_name(module: str) -> None:
    names = list_public_names(importlib.import_module(module))
    assert names
    unlisted = [f"{module}.{name}" for name in names if f"{module}.{name}" not in DOCUMENTED]
    elsewhere = [pkgutil.resolve_name(name) for name in DOCUMENTED if not name.endswith(NOT_IMPORTED)]
    assert [name for name in unlisted if not any(pkgutil.resolve_name(name) is value for value in elsewhere)] == []


def test_reference_links_each_name_to_its_source() -> None:
    for name, source in DOCUMENTED.items():
        value = None if name.endswith(NOT_IMPORTED) else pkgutil.resolve_name(name)
        if inspect.isfunction(value) or (inspect.isclass(value) and not get_args(value)):
            linked = (REFERENCE / source).resolve().relative_to(ROOT.resolve() / "src")
            assert Path(value.__module__.replace(".", "/")).is_relative_to(linked.with_suffix("")), name


def test_site_shows_the_docstrings_of_listed_names() -> None:
    page = expand("docs/reference/training.md")
    for directive in ("autofunction:: anabranch.fit", "autoclass:: anabranch.errors.UsageError"):
        assert f"\n.. {directive}\n" in page
    assert "../src/" not in page


def test_site_shows_the_help_of_every_command() -> None:
    outputs = "".join(re.findall(r"(?ms)^```text$(.*?)^```$", expand("docs/reference/command-line.md")))
    assert [command for command in COMMANDS if f"usage: anabranch {command}" not in outputs.lower()] == []


def test_site_replaces_links_to_included_files() -> None:
    assert "](../benchmarks.md#" in expand("docs/algorithms/downpour.md")
    assert expand("docs/benchmarks.md") == "```{include} ../benchmarks/README.md\n:relative-docs: ../docs/\n```\n"


def test_cluster_page_lists_every_key_with_its_default() -> None:
    rows = [row for row in parse_rows(CLUSTER_PAGE) if len(row) == 5]
    defaults = {(row[0].strip("`[]"), key): row[4] for row in rows for key in re.findall(r"`(\w+)`", row[1])}
    fields = {(table, field.name): field for table, field in list_cluster_keys(Cluster)}
    assert defaults.keys() == {*fields, ("top level", "based_on"), ("nodes", "accelerator")}
    for key, field in fields.items():
        if field.default is dataclasses.MISSING and not key[0].startswith("network.between"):  # optional tables
            assert "required" in defaults[key], key
        elif isinstance(field.default, int | float | str) and field.default not in ("", float("inf")):
            text = f"{field.default:g}" if isinstance(field.default, float) else str(field.default).lower()
            assert text in re.findall(r"[\w.]+", defaults[key]), key


def test_cluster_page_lists_every_builtin_cluster() -> None:
    listed = [name for row in parse_rows(CLUSTER_PAGE) if len(row) == 2 for name in re.findall("`(.+?)`", row[0])]
    assert sorted(listed) == list_builtin_clusters()


@pytest.mark.parametrize(
    ("file", "newest"),
    [
        ("`data.json`", "data.preparation:FORMAT"),
        ("`learned.npz`", "training.inputs.learned:FORMAT"),
        ("checkpoint", "training.checkpoint.format:FORMAT"),
        ("estimator", "estimators.persistence:FORMAT"),
        ("`Spread.state_dict`", "loop.saving.state:STATE_FORMAT"),
        ("Trainer callback", "integrations.frameworks.attachment:FORMAT"),
        ("`terms.json`", "migrations.experiments:TERMS_FORMAT"),
        ("`plan.json`", "planning.result:PLAN_FORMAT"),
        ("`config.toml`", "migrations.config:FORMAT"),
        ("a job's definition", "sites.definition:DEFINITION_FORMAT"),
    ],
)
def test_compatibility_page_lists_every_stored_format(file: str, newest: str) -> None:
    listed = [int(number) for row in parse_rows(COMPATIBILITY_PAGE) if row[0] == file for number in row[1].split(",")]
    assert listed == list(range(1, pkgutil.resolve_name(f"anabranch.{newest}") + 1))


@pytest.mark.parametrize("name", CATALOGUE)
def test_defaults_page_gives_the_rate_and_momentum_of_every_strategy(name: str) -> None:
    ((_, rate, momentum, _),) = [
        row for row in parse_rows("docs/reference/defaults.md") if len(row) == 4 and f"`{name}`" in row[0]
    ]
    if not CATALOGUE[name].ruled:
        assert rate.startswith("none")
        return
    heuristics = Heuristics(CATALOGUE[name], workers=4, examples=60_000)
    chosen = heuristics.choose_momentum("sgd")
    stated = [eval(cell.split(",")[0], {"workers": 4}) for cell in (rate, momentum)]
    assert stated == pytest.approx([heuristics.choose_learning_rate("sgd", 0.1, chosen), chosen])


def test_citation_and_changelog_name_the_current_version() -> None:
    citation = dict(re.findall(r'^([\w-]+): "?(.+?)"?$', read("CITATION.cff"), re.MULTILINE))
    assert citation["version"] == anabranch.__version__
    assert f"\n## {citation['version']} ({citation['date-released']})\n" in read("CHANGELOG.md")
