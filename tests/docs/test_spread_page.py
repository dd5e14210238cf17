"""docs/reference/spread-cluster.md: the sharded loop learns, and the checkpoint example resumes exactly."""

import math
import re
from pathlib import Path

import pytest
import torch
from markdown_pages import texts
from running import Ran

PAGE = "docs/reference/spread-cluster.md"
CHECKPOINTS, _ = texts(PAGE, "python")
# It has 15 steps, or one and a half rounds.
EPOCH = """for x in torch.randn(15, 20, 20, generator=torch.Generator().manual_seed(0)):
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(x), (x.sum(1) > 0).long()).backward()
            optimizer.step()"""


def test_sharded_loop_learns_one_model_on_two_sites_of_two_ranks(ran: Ran) -> None:
    losses = re.findall(r"test loss (\d\.\d{4})", ran.command_results("torchrun")[-1].output)
    assert losses == 4 * losses[:1]
    assert float(losses[0]) < math.log(2) / 3


def test_checkpoint_example_resumes_exactly_in_mid_round(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program = CHECKPOINTS.replace("...", EPOCH)

    def train(folder: str, epochs: int, seed: int) -> torch.Tensor:
        (tmp_path / folder).mkdir(exist_ok=True)
        monkeypatch.chdir(tmp_path / folder)
        torch.manual_seed(seed)
        exec(program.replace("range(start, 3)", f"range(start, {epochs})"), names := {})
        return names["model"].weight

    first = train("resumed", epochs=1, seed=0)
    resumed = train("resumed", epochs=3, seed=1)
    assert resumed.equal(train("uninterrupted", epochs=3, seed=0))
    assert not resumed.equal(first)
