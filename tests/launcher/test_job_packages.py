"""The packages that a job imports, and the environment in which a friend gets them."""

import json
import os
import subprocess
import sys
import zipfile
from importlib import metadata

import pytest
from launched import PYTHON

from anabranch.launcher.check import run_check
from anabranch.launcher.environment import JobPackages, using_environment
from anabranch.launcher.packages import add_packages, list_differences
from anabranch.sites import Offer

pytestmark = pytest.mark.slow

LOOP = """\
import importlib, anabranch, torch, made_up, from_url
importlib.import_module("edited")
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
replica = anabranch.spread(model, optimizer)
for x in replica.prepare(torch.utils.data.DataLoader(torch.randn(400, 1), 8)):
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
replica.finish()
"""


def describe_package(name, version, requires=""):
    info = f"{name}-{version}.dist-info"
    files = {
        f"{name}/__init__.py": f"version = {version!r}",
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{requires}",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    return files | {f"{info}/RECORD": "".join(f"{path},,\n" for path in files)}


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


@pytest.mark.processes
def test_check_records_the_imported_packages_and_where_they_are_from(tmp_path, monkeypatch):
    packages = tmp_path / "site-packages"
    for name in ("made_up", "unused", "from_url"):
        write(packages, describe_package(name, "1.2+cpu"))
    editable = {"url": (tmp_path / "checkout").as_uri(), "dir_info": {"editable": True}}
    write(packages, {"from_url-1.2+cpu.dist-info/direct_url.json": "{}"})
    write(
        packages / "edited-3.dist-info",
        {"METADATA": "Name: Edited\nVersion: 3", "direct_url.json": json.dumps(editable)},
    )
    write(tmp_path, {"checkout/edited.py": "", "job/train.py": LOOP})
    monkeypatch.chdir(tmp_path / "job")
    monkeypatch.setenv("PYTHONPATH", f"{packages}{os.pathsep}{tmp_path / 'checkout'}", prepend=os.pathsep)
    settings = {"watched": str(tmp_path / "job")}
    report = run_check([PYTHON, "train.py"], times_steps=False, allows_other_steps=False, settings=settings)
    offer = Offer.parse(add_packages(Offer(["python"]), report.accesses).text)
    assert offer.versions["numpy"] == metadata.version("numpy")
    assert not {"torch", "anabranch", "unused", "pytest"} & {*offer.versions}
    assert list_differences(offer) == [
        ("edited", "3", "", True),
        ("from-url", "1.2", "", True),
        ("made-up", "1.2", "", False),
    ]


def test_only_plain_names_and_versions_are_accepted_and_torch_is_never_wanted():
    versions = dict.fromkeys(["--pre", "a/b", "a @ b", "a.whl", "torch", "nvidia-cublas", "triton", "good"], "1.0rc1")
    versions |= {"b": "1.zip", "c": "1 --pre", "d": "1\n", "torchvision": "0.1"}
    wanted = [each.requirement for each in list_differences(Offer.parse(Offer(["python"], versions=versions).text))]
    _, minor, patch = metadata.version("torch").partition("+")[0].split(".")
    is_missing = not any(metadata.distributions(name="torchvision"))
    assert wanted == ["good==1.0rc1", *([f"torchvision==0.{int(minor) + 15}.{patch}"] if is_missing else [])]


@pytest.mark.processes
def test_packages_go_to_an_environment_that_keeps_torch_and_serves_later_jobs(tmp_path, monkeypatch, capsys):
    wheels = [
        ("made_up", "1.2", "Requires-Dist: torch\n"),
        ("iniconfig", "0.1", ""),
        ("picky", "1", "Requires-Dist: torch<1\n"),
    ]
    for name, version, requires in [*wheels, ("torch", "0.5", ""), ("private", "1", "")]:
        with zipfile.ZipFile(tmp_path / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
            for path, text in describe_package(name, version, requires).items():
                wheel.writestr(path, text)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    monkeypatch.setattr(sys, "stdin", None)
    own = [metadata.version(name) for name in ("iniconfig", "torch")]
    versions = {"made-up": "1.2", "iniconfig": "0.1", "picky": "1", "nowhere": "1", "private": "1"}
    packages = JobPackages(offer := Offer(["python"], versions=versions, unindexed=["private"]))
    assert packages.prepare(is_agreed=False, is_attended=True) is None
    environment = packages.prepare(is_agreed=True, is_attended=True)
    assert "nowhere could not be installed" in capsys.readouterr().err
    assert [each.name for each in list_differences(offer, environment.packages)] == ["nowhere", "private"]
    code = "import iniconfig, importlib.metadata as m; print(iniconfig.version, m.version('torch'))"
    with using_environment(environment):
        for python in (environment.python, PYTHON):
            assert subprocess.check_output([python, "-c", code], text=True).split() == ["0.1", own[1]]
    assert [metadata.version(name) for name in ("iniconfig", "torch")] == own
    later = JobPackages(Offer(["python"], versions={"made-up": "1.2"}))
    assert later.prepare(is_agreed=False, is_attended=True) == environment
