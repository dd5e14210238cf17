"""docs/own-loop.md: the loops learn at two sites and on two processes."""

import re

import pytest
import torch
from running import Ran

PAGE = "docs/own-loop.md"


def test_two_sites_end_with_the_loss_of_the_script_alone(ran: Ran) -> None:
    alone = ran.python_results()[0].output
    together = " ".join((ran.folder / ".anabranch/job-1/site2/output.log").read_text().split())
    assert "split each batch of 20 examples by their speeds." in together
    own, shared = (float(re.findall(r"final loss (\S+)", output)[0]) for output in (alone, together))
    assert shared == pytest.approx(own, abs=1.5e-4)  # The last printed digit may be rounded the other way.


def test_converted_loop_saves_an_accurate_model_under_torchrun(ran: Ran) -> None:
    names, model = ran.python_results()[1].names, torch.nn.Linear(20, 2)
    model.load_state_dict(torch.load(ran.folder / "model.pt"))
    x, y = names["data"].tensors
    assert (model(x).argmax(1) == y).float().mean() > 0.9
    assert not model.weight.equal(names["model"].weight)  # that is the model of the run without a launcher
