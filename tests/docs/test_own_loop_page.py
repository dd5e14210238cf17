"""docs/own-loop.md: the converted loop learns on two processes, and the checkpoint example resumes exactly."""

import math
import re
import textwrap
from pathlib import Path

import pytest
import torch
from markdown_pages import texts
from running import Ran

PAGE = "docs/own-loop.md"
BEFORE, AFTER, _, CHECKPOINTS, _ = texts(PAGE, "python")


def test_converted_loop_saves_an_accurate_model_under_torchrun(ran: Ran) -> None:
    names, model = ran.python_results()[1].names, torch.nn.Linear(20, 2)
    model.load_state_dict(torch.load(ran.folder / "model.pt"))
    x, y = names["data"].tensors
    assert (model(x).argmax(1) == y).float().mean() > 0.9
    assert not model.weight.equal(names["model"].weight)  # that is the model of the run without a launcher


def test_two_sites_save_the_same_trained_average(ran: Ran) -> None:
    east, west = (torch.load(ran.folder / f"{name}.pt")["weight"] for name in ("east", "west"))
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
