"""The documentation test runner: shell parsing, command shortening and failure reports."""

from pathlib import Path

import pytest
from markdown_pages import slug
from running import run_page
from shell import Command, NeedsShell, commands
from shortened import shorten_command

SHORT_COMPARISON = "--epochs 1 --finetune-epochs 1 --strategies averaging --seeds 1 --budget 1 --model mlp --jobs 1"


def page(folder: Path, text: str) -> str:
    path = folder / "page.md"
    path.write_text(text)
    return str(path)


@pytest.mark.parametrize(
    ("text", "location", "message"),
    [
        ("# Title\n\n```sh\n# so\nunheard-of --now\n```\n", ":5: unheard-of --now", "no rule for 'unheard-of'"),
        ("```sh\nanabranch train --epoch 3\n```\n", ":2: anabranch train --epoch 3", "--epoch"),
        ("```sh\nanabranch simulate --cluster nowhere\n```\n", ":2: ", "Unknown cluster 'nowhere'"),
        ("```sh\npip install -c constraints.txt '.[nothing]'\n```\n", ":2: ", "has no extra nothing"),
        ("```sh\npip install unheard-of\n```\n", ":2: ", "constraints.txt has no unheard-of"),
        ("```sh\npython benchmarks/speed/estimators.py --fast\n```\n", ":2: ", "has no --fast"),
        ("```sh\n#!/bin/sh\nif true; then\n  unheard-of\nfi\n```\n", ":1: sh", "not found"),
        ("```sh\necho a | unheard-of\n```\n", ":1: sh", "not found"),
        ("```python\nx = 1\nassert x == 2\n```\n", ":1: Python", "AssertionError"),
        ("```toml\nunheard-of = 1\n```\n", ":1: toml", "unheard-of"),
        ("```json\n{\n```\n", ":1: json", "Expecting property name"),
        ("```cobol\nSTOP RUN.\n```\n", ":1: ", "unsupported language 'cobol'"),
        ("```{code-block} python\nx\n```\n", ":1: ", "unsupported language '{code-block}'"),
        ("```\nx\n```\n", ":1: ", "unsupported language ''"),
    ],
)
def test_failing_code_block_is_reported_with_its_location_and_cause(
    text: str, location: str, message: str, tmp_path: Path
) -> None:
    with pytest.raises(AssertionError) as caught:
        run_page(page(tmp_path, text), tmp_path / "stage")
    assert location in str(caught.value)
    assert message in str(caught.value)


def test_blocks_of_a_page_share_variables_and_files(tmp_path: Path) -> None:
    text = """
```python
# mine.py
value = 1
```
```python
value += 1
```
```sh
export NAME=mine FOLDER=sub
python $NAME.py && VALUE=3 sh -c 'echo $VALUE > output.txt'
cat output.txt
```
"""
    ran = run_page(page(tmp_path, text), tmp_path / "stage")
    assert [item.names["value"] for item in ran.python_results()] == [1, 2]
    assert (ran.folder / "output.txt").read_text() == "3\n"
    assert (ran.folder / "mine.py").read_text() == "# mine.py\nvalue = 1\n"


def test_shell_script_is_split_into_individual_commands() -> None:
    text = "export A=1\nB=2 run 'x y' \\\n  --last && again  # a remark\n"
    assert commands(text) == [
        Command(1, (("A", "1"),), ()),
        Command(2, (("B", "2"),), ("run", "x y", "--last")),
        Command(2, (), ("again",)),
    ]


@pytest.mark.parametrize("text", ["a | b", "a > b", "if a; then b; fi", "for a in b; do c; done", "a $(b)", "a <<E\nE"])
def test_pipes_redirections_and_control_flow_require_a_real_shell(text: str) -> None:
    with pytest.raises(NeedsShell):
        commands(text)


@pytest.mark.parametrize(
    ("given", "run"),
    [
        ("train", "train --epochs 1 --finetune-epochs 1"),
        ("train --epochs 50 --finetune-epochs 0", "train --epochs 1 --finetune-epochs 0"),
        ("train --resume runs/x", "train --resume runs/x"),
        ("train --help", "train --help"),
        ("compare --backend mpi", f"compare --backend simulated {SHORT_COMPARISON}"),
        ("sample runs/x --steps 100", "sample runs/x --steps 5"),
        ("simulate --model mlp:64-10 --workers 1,2,4", None),
        ("report runs/x", "report runs/x"),
    ],
)
def test_documented_commands_are_rewritten_to_run_fewer_epochs(given: str, run: str | None) -> None:
    expected = run or "simulate --model mlp:64-10 --workers 1,4 --epochs 1 --finetune-epochs 1"
    assert shorten_command(given.split()) == expected.split()


def test_heading_slugs_match_github() -> None:
    assert slug("What keeps one worker's error on 40") == "what-keeps-one-workers-error-on-40"
    assert slug("`anabranch sample RUN`: 2.1 & more") == "anabranch-sample-run-21--more"
