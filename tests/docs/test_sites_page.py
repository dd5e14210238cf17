"""docs/sites.md: a comparison feeds a plan, and two sharded sites train a model that transformers loads."""

import json

import pytest
from running import Ran
from safetensors.torch import load_file

PAGE = "docs/sites.md"
pytestmark = pytest.mark.usefixtures("warm_transformers")


def test_plan_uses_the_compared_strategies(ran: Ran) -> None:
    compared = json.loads((ran.folder / "comparison/comparison.json").read_text())["results"]
    rows = json.loads((ran.folder / "plan/plan.json").read_text())["rows"]
    assert {row["strategy"] for row in rows} == set(compared) - {"one process"}


def test_sites_end_with_the_same_weights_and_transformers_loads_them(ran: Ran) -> None:
    from transformers import AutoModelForCausalLM

    first, second = (load_file(ran.folder / f"runs/site{site}/model.safetensors") for site in range(2))
    assert all(tensor.equal(second[name]) for name, tensor in first.items())
    embedding = AutoModelForCausalLM.from_pretrained(ran.folder / "trained").get_input_embeddings().weight
    assert any(tensor.equal(embedding) for tensor in first.values())
