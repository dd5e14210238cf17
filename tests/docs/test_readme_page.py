"""README.md: the install commands are present, and the examples run."""

import re

from markdown_pages import read, texts
from running import Ran

from anabranch.cli.main import COMMANDS

PAGE = "README.md"


def test_readme_has_the_install_and_test_commands() -> None:
    lines = [line for text in texts(PAGE, "sh") for line in text.splitlines()]
    assert "pip install -c constraints.txt . && anabranch train" in lines
    assert 'pip install -c constraints.txt -e ".[test]" && pytest -n 2 --dist loadfile' in lines


def test_train_commands_print_test_error_and_create_a_run_directory(ran: Ran) -> None:
    results = ran.command_results("anabranch", "train")
    assert results
    for item in results:
        assert "test error" in item.output, item.command
    assert list(ran.folder.glob("runs/*"))


def test_python_example_reaches_low_test_error(ran: Ran) -> None:
    (fitting,) = (item.output for item in ran.python_results())
    (error,) = re.findall(r"test error (\d+\.\d)%", fitting)
    assert float(error) < 15


def test_readme_uses_only_existing_commands(ran: Ran) -> None:
    named = {item.command[1] for item in ran.command_results("anabranch") if not item.command[1].startswith("-")}
    assert {"train", "export"} <= named <= set(COMMANDS)
    assert "docs/commands.md" in read(PAGE)
