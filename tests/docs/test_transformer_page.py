"""docs/transformer.md: both examples fine-tune on two processes, and save a model that transformers loads."""

import json
import re

import pytest
from running import Ran
from stage import HUB_MODEL

PAGE = "docs/transformer.md"
pytestmark = pytest.mark.usefixtures("warm_transformers")


@pytest.mark.parametrize("folder", ["tuned", "my-model"])
def test_saved_model_has_a_lower_loss_than_the_original(ran: Ran, folder: str) -> None:
    from transformers import AutoModelForCausalLM, AutoTokenizer

    text = (ran.folder / "book.txt").read_text()[:64]
    tokens = AutoTokenizer.from_pretrained(ran.folder / folder)(text, return_tensors="pt").input_ids
    original, tuned = (AutoModelForCausalLM.from_pretrained(ran.folder / name) for name in (HUB_MODEL, folder))
    assert tuned(tokens, labels=tokens).loss < original(tokens, labels=tokens).loss


def test_command_trains_with_diloco_on_two_workers(ran: Ran) -> None:
    summary = json.loads((ran.folder / "runs/tuned/summary.json").read_text())
    assert (summary["strategy"], summary["workers"], summary["world"]) == ("diloco", 2, "torch")


def test_only_one_rank_of_the_script_reports_and_saves(ran: Ran) -> None:
    (result,) = ran.command_results("torchrun")
    assert (
        len([line for line in result.output.splitlines() if re.fullmatch(r"test loss \S+, perplexity \S+", line)]) == 1
    )
