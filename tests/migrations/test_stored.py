"""The files that earlier releases wrote still open. `stored/README.md` explains the folders."""

import json
import shlex
import shutil
from pathlib import Path

import pytest
from forked import call_in_folder, run_program
from safetensors.torch import load_file

from anabranch.cli.main import main

FOLDERS = sorted(path.parent for path in Path(__file__).parent.glob("stored/*/opened.json"))


@pytest.mark.stored
@pytest.mark.parametrize("folder", FOLDERS, ids=lambda folder: folder.name)
def test_files_open_as_their_release_left_them(folder, tmp_path):
    call_in_folder(shutil.copytree(folder, tmp_path / "work"), open_folder)


def open_folder():
    for step in json.loads(Path("opened.json").read_text(encoding="utf-8"))["open"]:
        program, *words = shlex.split(step["run"])
        if program == "python":
            run_program(words[0])
        else:
            assert not main(words), step["run"]
        for name, expected in step.get("gives", {}).items():
            assert Path(name).stat().st_size, name
            if name.endswith(".safetensors") and expected:
                check_weights(name, **expected)
            elif expected:
                check_values(json.loads(Path(name).read_text(encoding="utf-8")), expected, name)


def check_values(found, expected, where):
    if isinstance(expected, dict):
        for name, value in expected.items():
            check_values(found[int(name) if isinstance(found, list) else name], value, f"{where}, {name}")
    elif isinstance(expected, list):
        assert found == pytest.approx(expected[0], abs=expected[1]), (where, found)
    elif not where.endswith("sha256"):  # A hash holds only on one kind of processor.
        assert found == expected, (where, found)


def check_weights(path, like, within):
    found = load_file(path)
    for name, tensor in load_file(like).items():
        assert found[name].shape == tensor.shape, name
        distance = (found[name] - tensor).double().norm() / (tensor.double().norm() + 1e-9)
        assert distance <= within, (path, name, distance)
