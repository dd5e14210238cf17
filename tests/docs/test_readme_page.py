"""README.md: the install commands are on the first screen, and the examples print what the page shows."""

import ast
import json
import re
import subprocess
import sys
from dataclasses import replace
from importlib.metadata import distributions

import pytest
import torch
from markdown_pages import ROOT, blocks, read, texts
from packaging.specifiers import SpecifierSet
from running import Ran
from site_threads import RelayCoordinator, start
from time_limits import scale_timeout
from torch.utils.data import DataLoader, TensorDataset

PAGE = "README.md"
TRAIN = "anabranch train --model mlp --epochs 3"

pytestmark = pytest.mark.core


def test_readme_is_short_and_begins_with_the_install_and_test_commands_and_two_sites() -> None:
    lines = read(PAGE).splitlines()
    assert len(lines) < 134
    assert re.findall(r"!\[.*\]\((.*)\)", read(PAGE)) == ["docs/site/paced.png"]
    commands, two_sites = blocks(PAGE)[:2]
    assert two_sites.text.splitlines() == [f"anabranch host --try-sites 2 -- {TRAIN}", TRAIN]
    assert lines.index("```sh") < 15
    assert "docs/index.md" in lines[3]
    assert max(len(line) for block in blocks(PAGE) for line in block.text.splitlines()) <= 80
    assert commands.text.splitlines() == [
        "pip install -c constraints.txt . && anabranch train",
        'pip install -c constraints.txt -e ".[test]" && pytest -n 2 --dist loadfile',
    ]


@pytest.mark.filterwarnings("ignore:.*alone would probably finish sooner")
def test_changed_loop_keeps_its_epochs_at_two_unequal_sites(tmp_path) -> None:
    code = "\n".join(line[1:] for line in blocks(PAGE, "diff")[0].text.splitlines() if not line.startswith("-"))
    relay = RelayCoordinator(tmp_path)

    def run(name, rows):
        model, x = torch.nn.Linear(20, 1), torch.randn(rows, 20)
        names = {"model": model, "loss_function": torch.nn.MSELoss()}
        names["optimizer"] = torch.optim.SGD(model.parameters(), lr=0.05)
        names["scheduler"] = torch.optim.lr_scheduler.StepLR(names["optimizer"], 1, 0.9)
        names["loader"] = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=32, shuffle=True)
        (tmp_path / name).write_text(replace(relay.keys.invite(name), address=relay.address).reveal())
        epochs = []
        model.register_forward_hook(lambda *_: epochs.append(names["scheduler"].last_epoch))
        site = f"token_file={str(tmp_path / name)!r}, start_sites=2, split_batches=True"  # as from `host`
        exec(code.replace("spread(model, optimizer)", f"spread(model, optimizer, {site})"), names)
        assert epochs == sorted(list(range(10)) * 12)
        return model.weight

    try:
        east, west = (each.result(scale_timeout(90)) for each in [start(run, "east", 384), start(run, "west", 256)])
    finally:
        relay.stop()
    assert torch.equal(east, west)
    assert (east - 1).abs().max() < 0.1


def test_first_command_prints_the_test_error_and_creates_a_run_directory(ran: Ran) -> None:
    result, *_ = ran.command_results("anabranch", "train")
    assert "test error" in result.output
    assert list(ran.folder.glob("runs/*/model.safetensors"))


@pytest.mark.parametrize("data", ["mnist", "pictures"])
def test_dbn_trains_on_two_mpi_ranks(ran: Ran, data: str) -> None:
    (path,) = ran.folder.glob(f"runs/{data}-*/summary.json")
    summary = json.loads(path.read_text())
    assert (summary["world"], summary["workers"]) == ("mpi", 2)


def test_shown_output_has_the_words_of_the_source() -> None:
    folders = ("launcher", "sites", "loop", "feed", "cli")
    files = [path for folder in folders for path in (ROOT / "src/anabranch" / folder).rglob("*.py")]
    nodes = (node for path in files for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))))
    source = " ".join(node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str))
    lines = [line for text in texts(PAGE, "console") for line in text.splitlines()]
    shown = " ".join(line.removeprefix("anabranch:") for line in lines if not re.search("trl sft|anabranch4", line))
    values = r"\S*\d\S*|\b(?:host|roughly|saved|Two|compressed|y|files|kB|examples|s|your link)\b|[.,:?]"
    phrases = [" ".join(phrase.split()) for phrase in re.split(values, shown) if len(phrase.split()) > 1]
    assert len(phrases) > 15
    assert [phrase for phrase in phrases if phrase not in source] == []


def test_two_sites_end_with_the_test_error_of_one_machine(ran: Ran, tmp_path) -> None:
    # The page's own run of this command is shortened, unlike those of the sites.
    alone = subprocess.check_output([sys.executable, "-m", *TRAIN.split()], cwd=tmp_path, text=True)
    together = (ran.folder / ".anabranch/job-1/site2/output.log").read_text()
    assert "split each batch of 22 examples by their speeds." in " ".join(together.split())
    own, shared = (float(re.findall(r"test error (\S+)%", output)[0]) for output in (alone, together))
    assert own == shared < 15
    output = ran.command_results("anabranch", "host")[0].output
    assert "anabranch: The result would be the same on several machines.\n" in output


def test_pinned_packages_install_on_the_oldest_python_that_the_readme_names() -> None:
    assert "With Python 3.14 or newer" in read(PAGE)
    pins = set(read("constraints.txt").splitlines())
    pinned = [each.metadata for each in distributions() if f"{each.name}=={each.version}" in pins]
    assert pinned
    assert [each["Name"] for each in pinned if "3.14.0" not in SpecifierSet(each.get("Requires-Python", ""))] == []
