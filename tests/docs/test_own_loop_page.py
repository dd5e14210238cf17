"""docs/own-loop.md: the converted loop learns on two processes, and the checkpoint example resumes exactly."""

import math
import re
import subprocess
import sys
import textwrap
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from markdown_pages import texts
from running import Ran
from site_threads import RelayCoordinator
from time_limits import scale_timeout

PAGE = "docs/own-loop.md"
BEFORE, AFTER, TWO_SITES, CHECKPOINTS, _ = texts(PAGE, "python")


def test_converted_loop_saves_an_accurate_model_under_torchrun(ran: Ran) -> None:
    names, model = ran.python_results()[1].names, torch.nn.Linear(20, 2)
    model.load_state_dict(torch.load(ran.folder / "model.pt"))
    x, y = names["data"].tensors
    assert (model(x).argmax(1) == y).float().mean() > 0.9
    assert not model.weight.equal(names["model"].weight)  # that is the model of the run without a launcher


def test_two_sites_save_the_same_trained_average(tmp_path):
    relay = RelayCoordinator(tmp_path)
    with ExitStack() as stack:
        stack.callback(relay.stop)
        sites = []
        for name in ("east", "west"):
            (tmp_path / name).mkdir()
            (tmp_path / name / "me.token").write_text(replace(relay.keys.invite(name), address=relay.address).reveal())
            sites.append(stack.enter_context(subprocess.Popen([sys.executable, "-c", TWO_SITES], cwd=tmp_path / name)))
            stack.callback(sites[-1].kill)
        assert [site.wait(scale_timeout(90)) for site in sites] == [0, 0]
    east, west = (torch.load(tmp_path / name / "model.pt")["weight"] for name in ("east", "west"))
    assert east.equal(west)
    assert (east - 1).abs().max() < 0.2


def test_sharded_loop_learns_one_model_on_two_sites_of_two_ranks(ran: Ran) -> None:
    losses = re.findall(r"test loss (\d\.\d{4})", ran.command_results("torchrun")[-1].output)
    assert losses == 4 * losses[:1]
    assert float(losses[0]) < math.log(2) / 3


def test_checkpoint_example_resumes_exactly_in_mid_round(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    setup = AFTER[: AFTER.index("with anabranch")]
    epoch = textwrap.dedent(BEFORE[BEFORE.index("    for x, y") : BEFORE.index("torch.save")])
    epoch = epoch.replace("shuffle=True", "sampler=range(300)")  # 15 steps, or one and a half rounds
    program = setup + CHECKPOINTS.replace("        ...", textwrap.indent(epoch, 8 * " "))

    def train(folder: str, epochs: int, seed: int) -> torch.Tensor:
        (tmp_path / folder).mkdir(exist_ok=True)
        monkeypatch.chdir(tmp_path / folder)
        torch.manual_seed(seed)
        exec(program.replace("range(start, 3)", f"range(start, {epochs})"), names := {})
        return names["model"].weight

    train("resumed", epochs=1, seed=0)
    assert train("resumed", epochs=3, seed=1).equal(train("uninterrupted", epochs=3, seed=0))
