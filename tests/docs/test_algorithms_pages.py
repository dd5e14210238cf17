"""docs/algorithms: every strategy has a page and an index row, and the quoted code exists."""

import ast
import re
from pathlib import Path

import pytest
from markdown_pages import ROOT, expand, pages
from markdown_pages import read as read_page
from running import run_page

import anabranch
from anabranch.optim import DEFAULT_RULE
from anabranch.strategies import CATALOGUE, DiLoCo, Elastic, ElasticSync, PostLocal, SampledAveraging
from anabranch.utils.fields import options_of

FOLDER = "docs/algorithms"
INDEX = read_page(f"{FOLDER}/index.md")
OVERVIEWS = "index", "families"
PAGES = sorted(Path(page).stem for page in pages() if page.startswith(FOLDER) and Path(page).stem not in OVERVIEWS)


def read(page: str) -> str:
    return read_page(f"{FOLDER}/{page}.md")


def expanded(page: str) -> str:
    return expand(f"{FOLDER}/{page}.md")


def rows(page: str) -> dict[str, list[str]]:
    """Map each strategy named in the first column of a table to the cells of its row."""
    cells = [[cell.strip() for cell in line.strip("|").split("|")] for line in page.splitlines() if line[:1] == "|"]
    return {name: row for row in cells for name in re.findall(r"`([a-z-]+)`", row[0]) if name in CATALOGUE}


def page_of(name: str) -> str:
    """Return the page that the index links to for the strategy `name`."""
    (target,) = re.findall(r"\]\(([a-z-]+)\.md\)", rows(INDEX)[name][0])
    return str(target)


def quotes(page: str) -> list[tuple[Path, str]]:
    """Return the file and object name of each piece of code that a page includes."""
    includes = re.findall(r"\{literalinclude\} (\S+)\n:pyobject: (\S+)", expanded(page))
    return [(ROOT / FOLDER / path, name) for path, name in includes]


def defined(path: Path) -> set[str]:
    """Return the names of a module's classes, functions and methods (as `Class.method`)."""
    kinds = (ast.ClassDef, ast.FunctionDef)
    outer = [node for node in ast.parse(path.read_text(encoding="utf-8")).body if isinstance(node, kinds)]
    inner = [(node.name, item) for node in outer for item in node.body if isinstance(item, kinds)]
    return {node.name for node in outer} | {f"{name}.{item.name}" for name, item in inner}


@pytest.mark.parametrize("page", [page for page in pages() if page.startswith(FOLDER)])
def test_documented_train_commands_run_and_print_a_test_error(page: str, tmp_path: Path) -> None:
    for item in run_page(page, tmp_path / "stage").command_results("anabranch", "train"):
        assert "test error" in item.output, item.command


def test_every_strategy_has_an_index_row_and_a_page() -> None:
    assert set(rows(INDEX)) == set(CATALOGUE)
    assert {page_of(name) for name in CATALOGUE} == set(PAGES) - {"contrastive-divergence", "pretraining"}


def test_all_pages_are_in_the_table_of_contents() -> None:
    (listed,) = re.findall(r"\{toctree\}([^`]*)", expanded("index"))
    assert sorted(line for line in listed.split() if line != ":hidden:") == sorted([*PAGES, "families"])
    assert all(f"]({page}.md)" in INDEX for page in PAGES)


@pytest.mark.parametrize("name", CATALOGUE)
def test_strategy_page_cites_the_paper_listed_in_the_index(name: str) -> None:
    source = rows(INDEX)[name][-1]
    page = " ".join(read(page_of(name)).split())
    for work in source.split("; "):
        author, year = re.findall(r"^(.+?)(?:,| &| et al\.| (?=\d))", work)[0], re.findall(r"\d{4}", work)[0]
        assert re.search(rf"\b{author}\b.{{0,60}}? {year}\b", page), work


@pytest.mark.parametrize("page", PAGES)
def test_algorithm_page_has_a_citation_valid_code_excerpts_and_required_sections(page: str) -> None:
    source = read(page).partition("\n\n```sh")[0].split("\n\n")[-1]
    assert re.search(r"\b(19|20)\d\d\b", source)
    assert quotes(page)
    for path, name in quotes(page):
        assert name in defined(path), f"{name} is not in {path.name}"
    for section in ("## Differences from the paper\n", r"\*\*What is tested", r"\*\*(Choose|Use|Try) "):
        assert re.search(f"\n{section}", read(page)), section


@pytest.mark.parametrize("name", CATALOGUE)
def test_strategy_page_shows_a_train_command_and_quotes_the_strategy_class(name: str) -> None:
    page = page_of(name)
    assert re.search(rf"^anabranch train --strategy {name} --workers \d", read(page), flags=re.MULTILINE)
    kind = type(CATALOGUE[name].make(DEFAULT_RULE)).__name__
    assert any(quoted.startswith(f"{kind}.") for _, quoted in quotes(page))
    assert f"{{py:class}}`anabranch.{kind}`" in expanded(page)


@pytest.mark.parametrize("name", CATALOGUE)
def test_option_table_lists_all_declared_strategy_options(name: str) -> None:
    section = expanded(page_of(name)).partition(f"\n## Options of {name}\n")[2].partition("\n## ")[0]
    options = [option for option in options_of(CATALOGUE[name].kind) if option.name not in ("rule", "hosting")]
    declared = [option.name for option in options]
    listed = re.findall(r"^\|[^|]*\| `(\w+)` \|", section, flags=re.MULTILINE)
    assert listed == declared, f"{page_of(name)}.md needs: Options: `anabranch train --help {name}`"


@pytest.mark.parametrize("page", PAGES)
def test_page_shows_pseudocode_beside_the_implementation(page: str) -> None:
    paper, implementation = re.findall(r"^:::\{grid-item\}$(.*?)^:::$", expanded(page), flags=re.MULTILINE | re.DOTALL)
    assert "```text" in paper
    assert implementation.count("{literalinclude}") == implementation.count(":dedent:") > 0


@pytest.mark.parametrize("page", [*PAGES, "index"])
def test_classes_referenced_in_algorithm_pages_exist(page: str) -> None:
    for name in re.findall(r"\{py:class\}`anabranch\.(\w+)`", expanded(page)):
        assert hasattr(anabranch, name), name


def test_sync_intervals_in_the_index_match_strategy_defaults() -> None:
    rounds = {
        "diloco": DiLoCo().every,
        "post-local": PostLocal().every,
        "easgd": Elastic().every,
        "easgd-sync": ElasticSync().every,
        "sampled-averaging": SampledAveraging().iterations,
    }
    for name, every in rounds.items():
        assert re.search(rf"H is {every}\b", rows(INDEX)[name][2])
