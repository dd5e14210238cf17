"""Checks for every page: the code blocks run and the links resolve.

Pages that another test module runs, named by its PAGE or FOLDER, are not run again here.
"""

import re
from pathlib import Path

import pytest
from markdown_pages import ROOT, anchors, blocks, links, pages, read
from running import run_page

FILES = [path.read_text() for path in Path(__file__).parent.glob("test_*.py")]


def run_elsewhere(name: str, by: str) -> list[str]:
    """Return the values of the constant `name` in the test modules that contain the text `by`."""
    matches = [re.search(rf'^{name} = "(.*)"$', text, re.MULTILINE) for text in FILES if by in text]
    return [item[1] for item in matches if item]


PAGES_WITH_TESTS, FOLDERS = run_elsewhere("PAGE", by="ran: Ran"), run_elsewhere("FOLDER", by="run_page(")
OTHERS = [page for page in pages() if page not in PAGES_WITH_TESTS and not page.startswith(tuple(FOLDERS))]


def test_documentation_tests_cover_the_readme_and_the_main_pages() -> None:
    assert {"README.md", "CONTRIBUTING.md", "benchmarks/README.md", "docs/python.md"} <= set(pages())
    assert set(pages()) >= {*PAGES_WITH_TESTS}


@pytest.mark.parametrize("page", OTHERS)
def test_code_blocks_of_every_page_run_without_error(page: str, tmp_path: Path) -> None:
    result = run_page(page, tmp_path / "stage").steps
    assert len(result) >= len(blocks(page, "python"))


@pytest.mark.parametrize("page", pages())
def test_code_blocks_declare_a_language(page: str) -> None:
    assert [block.location for block in blocks(page) if not block.language] == []


@pytest.mark.parametrize("page", [page for page in pages() if page != "docs/ecosystem.md"])  # it has its own launch
def test_scripts_that_the_page_runner_only_compiles_are_started_by_a_command(page: str) -> None:
    commands = " ".join(block.text for block in blocks(page, "sh")).split()
    compiled = [block for block in blocks(page, "python") if "\n# needs " in block.text]
    assert [block.location for block in compiled if block.file not in commands] == []


@pytest.mark.parametrize("page", pages())
def test_internal_links_resolve(page: str) -> None:
    targets = [(link.line, link.target) for link in links(page)]
    assert [f"{page}:{line}: {target}" for line, target in targets if not link_resolves(page, target)] == []


@pytest.mark.parametrize("page", pages())
def test_pages_have_no_sphinx_markup(page: str) -> None:
    """GitHub would show it as raw text. docs/site_pages.py adds it for the site."""
    assert re.findall(r"^(?:```|:::+)\{.*|\{[\w:-]+\}`[^`\s]+`", read(page), re.MULTILINE) == []


def link_resolves(page: str, target: str) -> bool:
    if re.match(r"(https?|mailto):", target):
        return True
    path, _, anchor = target.partition("#")
    resolved = ((ROOT / page).parent / path).resolve() if path else ROOT / page
    if not resolved.exists():
        return False
    return not anchor or anchor in anchors(str(resolved.relative_to(ROOT)))


def test_the_guides_have_at_most_15500_words() -> None:
    assert sum(len(path.read_text(encoding="utf-8").split()) for path in (ROOT / "docs").glob("*.md")) <= 15_500
