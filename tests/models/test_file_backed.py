"""A model that is built in files has its usual values, and takes none of the process's private memory."""

import os
from pathlib import Path

import pytest
import torch
from torch import nn

from anabranch.models.file_backed import allocating_in_files
from anabranch.models.pretrained import build_meta_model, load_causal_model, map_pretrained_weights
from anabranch.models.transformer import GPT

pytestmark = pytest.mark.skipif(not Path("/proc/self/maps").exists(), reason="reads the mappings of Linux")


def is_in_file(x, folder):
    for line in Path("/proc/self/maps").read_text().splitlines():
        start, stop = (int(bound, 16) for bound in line.split()[0].split("-"))
        if start <= x.data_ptr() < stop:
            return str(folder) in line
    return False


def make_tied():
    model = nn.Sequential(nn.Embedding(600, 512), nn.Linear(512, 600))
    model[1].weight = model[0].weight
    return model.double()


def check_built_in_files(build, folder):
    torch.manual_seed(0)
    expected = build()
    torch.manual_seed(0)
    with allocating_in_files(folder):
        model = build()
    torch.testing.assert_close(dict(model.named_parameters()), dict(expected.named_parameters()), rtol=0, atol=0)
    large = [p for p in model.parameters() if p.nbytes >= 2**20]
    assert large
    assert all(is_in_file(p, folder) for p in large)


@pytest.mark.parametrize(
    "build",
    [
        make_tied,
        lambda: GPT(512, 1, 2, 8),
        lambda: nn.TransformerEncoder(nn.TransformerEncoderLayer(256, 2, batch_first=True), 2),  # copies its layer
    ],
)
def test_weights_are_in_files_and_have_their_usual_values(build, tmp_path):
    descriptors = len(list(Path("/proc/self/fd").iterdir()))
    check_built_in_files(build, tmp_path)
    assert not list(tmp_path.iterdir())
    with allocating_in_files(tmp_path):
        model = build()
    assert len(list(Path("/proc/self/fd").iterdir())) <= descriptors, model


@pytest.mark.slow
def test_pretrained_weights_that_transformers_converts_are_in_files(tmp_path):
    import transformers

    sizes = {"vocab_size": 1100, "hidden_size": 256, "intermediate_size": 512, "num_hidden_layers": 1}
    config = transformers.MixtralConfig(**sizes, num_attention_heads=2, num_key_value_heads=2, num_local_experts=4)
    transformers.MixtralForCausalLM(config).bfloat16().save_pretrained(name := str(tmp_path / "experts"))
    assert map_pretrained_weights(name, build_meta_model(name, real_buffers=True)) is None
    (folder := tmp_path / "scratch").mkdir()
    before = dict(os.environ)
    check_built_in_files(lambda: load_causal_model(name), folder)
    assert dict(os.environ) == before


def test_without_room_for_files_the_model_is_built_in_memory_with_a_notice(tmp_path):
    with pytest.warns(UserWarning, match="built in memory"), allocating_in_files(tmp_path / "missing"):
        model = make_tied()
    assert model(torch.tensor([1])).shape == (1, 600)
