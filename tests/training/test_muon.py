"""`--optimizer muon`, against torch's Muon and AdamW."""

import numpy as np
import pytest
import torch
from torch import nn

import anabranch
from anabranch.errors import UsageError
from anabranch.models.llama import Transformer, TransformerShape
from anabranch.models.transformer import GPT
from anabranch.optim import muon
from anabranch.strategies.sync import sharded_update
from anabranch.training.muon import find_hidden_matrices
from anabranch.utils.notices import Notice

MODEL = "transformer:layers=2,hidden=16,heads=2,vocabulary=256,sequence_length=8"
TEXT = np.frombuffer(" ".join(f"{n} times {n} is {n**2}." for n in range(150)).encode(), np.uint8)


def fit(**options):
    return anabranch.fit(MODEL, TEXT, **{"max_steps": 6, "batch_size": 4, "progress": False} | options)


def flatten(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def list_hidden(module):
    names = [name for name, p in module.named_parameters() if p.requires_grad]
    return [names[index] for index in find_hidden_matrices(module).shapes]


def train_with_torch(decay):
    def make_optimizers(module):
        matrices = [p for p in module.model.layers.parameters() if p.ndim == 2]
        vectors = {"params": [p for p in module.parameters() if p.ndim == 1], "weight_decay": 0.3 * (decay == "all")}
        return [
            torch.optim.Muon(matrices, 0.01, weight_decay=0.3, adjust_lr_fn="match_rms_adamw"),
            torch.optim.AdamW(
                [{"params": module.model.embed_tokens.weight}, vectors], 0.01, (0.9, 0.9), 1e-8, 0.3, fused=True
            ),
        ]

    return flatten(fit(optimizer=make_optimizers, schedule="wsd").model)


def train_with_ours(decay):
    options = {"learning_rate": 0.01, "weight_decay": 0.3, "decay": decay, "schedule": "wsd"}
    return flatten(fit(strategy="averaging --beta2 0.9", optimizer="muon", **options).model)


@pytest.mark.slow
def test_weights_equal_those_of_torch_in_its_precision(monkeypatch):
    monkeypatch.setattr(muon, "_choose_dtype", lambda _: torch.bfloat16)
    assert torch.equal(train_with_ours("all"), train_with_torch("all"))


@pytest.mark.slow
@pytest.mark.parametrize("decay", ["all", "weights"])
def test_float32_iteration_differs_from_torch_by_rounding(decay):
    ours, theirs, start = train_with_ours(decay), train_with_torch(decay), flatten(fit(learning_rate=1e-30).model)
    assert (ours - theirs).norm() < 0.05 * (theirs - start).norm()


@pytest.mark.parametrize("shape", [(8, 30), (30, 8), (1, 5)])
def test_orthogonalization_keeps_singular_vectors_and_evens_out_the_values(shape):
    matrix = torch.randn(shape, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    left, _, right = torch.linalg.svd(matrix, full_matrices=False)
    core = left.T @ muon.orthogonalize(matrix) @ right.T
    torch.testing.assert_close(core, core.diagonal().diag())
    assert 0.6 < core.diagonal().min() <= core.diagonal().max() < 1.25
    assert not muon.orthogonalize(torch.zeros(shape)).any()


@pytest.mark.parametrize("rank", [1, 4, 32])
def test_cheaper_order_for_oblong_matrices_gives_the_result_of_the_plain_iteration(rank):
    generator = torch.Generator().manual_seed(0)
    matrix = torch.randn(32, rank, generator=generator) @ torch.randn(rank, 128, generator=generator)
    square = torch.cat([matrix, torch.zeros(96, 128)]).double()  # Rows of zeros change nothing but the order.
    torch.testing.assert_close(muon.orthogonalize(matrix), muon.orthogonalize(square)[:32].float(), rtol=0, atol=1e-4)


def test_embeddings_and_output_layers_are_left_to_adamw():
    for sizes in ("", ",tied_embeddings=false,gated,qk_norm"):
        model = Transformer(TransformerShape.parse(MODEL + sizes))
        assert list_hidden(model) == [name for name, _ in model.named_parameters() if "_proj" in name]
    assert {name.split(".")[1] for name in list_hidden(GPT(16, 1, 2, 8))} == {"layers"}
    assert list_hidden(nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 8), nn.Linear(8, 2))) == ["0.weight", "1.weight"]
    tied = nn.Sequential(nn.Embedding(9, 4), nn.Linear(4, 4), nn.Linear(4, 9))
    tied[2].weight = tied[0].weight
    assert list_hidden(tied) == ["1.weight"]
    nested = nn.Sequential(nn.Embedding(9, 4), nn.Sequential(nn.Linear(4, 4)), nn.Sequential(nn.Linear(4, 9)))
    assert list_hidden(nested) == ["1.0.weight"]


@pytest.mark.slow
@pytest.mark.parametrize("family", ["gpt2", "llama", "gpt_neox", "opt"])
def test_models_of_transformers_give_muon_the_matrices_of_their_blocks(family):
    transformers = pytest.importorskip("transformers")
    with torch.device("meta"):
        model = transformers.AutoModelForCausalLM.from_config(
            transformers.AutoConfig.for_model(family, num_hidden_layers=2)
        )
    matrices = [name for name, p in model.named_parameters() if p.ndim == 2]
    assert list_hidden(model) == [name for name in matrices if ".0." in name or ".1." in name]


@pytest.mark.slow
@pytest.mark.parametrize(("strategy", "workers"), [("averaging", 1), ("allreduce", 3), ("diloco --every 5", 16)])
def test_defaults_learn(strategy, workers):
    result = anabranch.fit(
        "mlp", "digits", optimizer="muon", strategy=strategy, workers=workers, epochs=2, progress=False
    )
    assert result.test_error < 0.2


@pytest.mark.slow
def test_sharded_update_has_the_bits_of_a_whole_one(monkeypatch):
    options = {"optimizer": "muon", "strategy": "allreduce", "workers": 2, "clip_norm": 1}
    whole, stepped = flatten(fit(**options).model), []
    monkeypatch.setattr(sharded_update, "MIN_BYTES", 0)
    orthogonalize = muon.orthogonalize
    monkeypatch.setattr(muon, "orthogonalize", lambda x, dtype: stepped.append(x) or orthogonalize(x, dtype))
    assert torch.equal(flatten(fit(**options).model), whole)
    assert len(stepped) == 6 * 12  # Each matrix is updated by only one of the workers.


@pytest.mark.slow
def test_resumed_run_equals_an_uninterrupted_one(tmp_path):
    options = {"optimizer": "muon", "strategy": "diloco --every 5", "workers": 2, "max_steps": None, "epochs": 2}
    options |= {"batch_size": 16}
    with pytest.warns(Notice, match="The time limit ended training"):
        fit(out=tmp_path, max_seconds=0, **options)
    assert torch.equal(flatten(fit(out=tmp_path, resume=True, **options).model), flatten(fit(**options).model))


@pytest.mark.parametrize(
    ("model", "options", "message"),
    [
        ("dbn", {}, "Muon cannot be combined with a DBN"),
        ("mlp", {"strategy": "downpour", "workers": 2}, "Muon cannot be combined with strategy downpour"),
        ("mlp", {"model_parallel": 2}, "Muon cannot be combined with parallelism='tensor'"),
        ("mlp:64-10", {}, "the model trains none"),
        ("mlp", {"momentum": 0.5}, "requires the sgd optimizer"),
    ],
)
def test_unsuitable_run_is_refused(model, options, message):
    with pytest.raises(UsageError, match=message):
        anabranch.fit(model, "digits", optimizer="muon", epochs=1, progress=False, **options)


def test_rule_alone_cannot_know_the_layers():
    with pytest.raises(UsageError, match="needs to know the model's layers"):
        anabranch.Rule("muon").build(torch.zeros(4))
