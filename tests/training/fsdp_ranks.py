"""Runs of `fit` with FSDP on every rank, each beside its unsharded twin. `test_fsdp.py` launches this script."""

import json
import os
import sys
import traceback
import warnings
from functools import partial
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule, fully_shard

import anabranch
from anabranch.errors import AnabranchError
from anabranch.strategies import DiLoCo

TRANSFORMER = "transformer:layers=2,hidden=20,heads=2,vocabulary=256,sequence_length=12"


class Awkward(nn.Module):
    """Uneven and empty shards, tied and frozen weights, an unused layer, and one that only some examples use."""

    def __init__(self):
        super().__init__()
        self.words, self.head = nn.Embedding(11, 7), nn.Linear(7, 11, bias=False)
        self.blocks = nn.ModuleList(nn.Sequential(nn.Linear(7, 5), nn.Tanh(), nn.Linear(5, 7)) for _ in range(3))
        self.blocks[0][0].requires_grad_(False)
        self.blocks[2][2].weight = self.blocks[1][2].weight
        self.head.weight, self.gate = self.words.weight, nn.Parameter(torch.ones(1))
        self.unused, self.rare = nn.Linear(3, 3), nn.Linear(7, 7)
        self.register_buffer("offset", torch.randn(7))

    def forward(self, input_ids, labels=None):
        stream = self.words(input_ids) + self.offset
        if (is_rare := input_ids[:, 0] < 2).any():
            stream = stream + is_rare[:, None, None] * self.rare(stream)
        for block in self.blocks:
            stream = stream + self.gate * block(stream)
        logits = self.head(stream)
        if labels is None:
            return {"logits": logits}
        return {"loss": nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten()), "logits": logits}


class Routed(nn.Module):
    """Each example takes one of two layers, so the processes of a worker often use different ones."""

    def __init__(self, outputs):
        super().__init__()
        self.first, self.second = nn.Linear(12, outputs), nn.Linear(12, outputs)

    def forward(self, x):
        return torch.stack([(self.first if row[0] > 0 else self.second)(row).tanh() for row in x.flatten(1)])


class RoutedBlocks(nn.Module):
    def __init__(self):
        super().__init__()
        self.blocks, self.head = nn.ModuleList(Routed(12) for _ in range(2)), Routed(2)

    def forward(self, x):
        return self.head(self.blocks[1](self.blocks[0](x)))


def make_tokens(*, padded=False):
    tokens = torch.randint(11, (50, 6), generator=torch.Generator().manual_seed(0))
    lengths = torch.arange(50) % 7  # Some examples have no label at all.
    tokens[lengths == 0, 0] = 5  # A process skips them, so they must not be the only users of the rare layer.
    return tokens, ((tokens + 1) % 11).masked_fill(padded & (torch.arange(6) >= lengths[:, None]), -100)


def make_vectors():
    x = torch.randn(50, 3, 4, generator=torch.Generator().manual_seed(0))
    return x, (x.sum((1, 2)) > 0).long()


def make_in_place():
    return nn.Sequential(nn.Linear(4, 5), nn.ReLU(inplace=True), nn.Flatten(), nn.Linear(15, 2))


def make_wide():
    """Return a model for `module:function`. Sharding must never put its large layer into private memory."""
    model = nn.Sequential(nn.Flatten(), nn.Linear(12, 512), nn.Tanh(), nn.Linear(512, 512), nn.Linear(512, 2))
    if os.environ.get("IS_SHARDED"):
        assert not model[3].weight.untyped_storage().resizable(), "the weights are not mapped from a file"
    return model


def make_grouped_adamw(module):
    groups = [[p for p in module.parameters() if p.requires_grad and p.dim() == dim] for dim in (1, 2)]
    return torch.optim.AdamW([{"params": groups[0], "weight_decay": 0}, {"params": groups[1]}], lr=0.01)


def list_cases(folder):
    text, awkward = str(folder / "book.txt"), {"model": Awkward, "data": make_tokens(), "optimizer": "adamw"}
    language = {"data": text, "max_steps": 7, "strategy": "diloco --every 3"}
    routed = {"model": RoutedBlocks, "data": make_vectors(), "batch_size": 4, "epochs": 1, "optimizer": "adamw"}
    outer_adam = DiLoCo(every=3, outer_optimizer=partial(torch.optim.Adam, lr=0.01))
    strategies = ["allreduce", "allreduce --overlap", "averaging --every 2", "diloco --every 3", "bmuf --every 2"]
    strategies += ["slowmo --every 2", "gossip", "post-local --every 2", "streaming-diloco --every 4 --compress none"]
    strategies += ["streaming-diloco --carry --every 2 --compress none"]
    return {name: awkward | {"strategy": name} for name in strategies} | {
        **{name: awkward | {"strategy": name, "optimizer": "sgd"} for name in ("signsgd", "easgd-sync")},
        "clipping": awkward | {"clip_norm": 0.05, "optimizer": "sgd"},
        "padding and accumulation": awkward | {"data": make_tokens(padded=True), "accumulate": 2},
        "a batch of one": awkward | {"batch_size": 1, "epochs": 1},
        "early stopping": awkward | {"patience": 1, "epochs": 3},
        "a scheduler": awkward | {"scheduler": partial(torch.optim.lr_scheduler.ExponentialLR, gamma=0.9)},
        "an optimizer function": awkward | {"optimizer": make_grouped_adamw},
        "an outer optimizer": awkward | {"strategy": outer_adam, "optimizer": None},
        "recomputation": awkward | {"recompute": True},
        "a layer in place": {"model": make_in_place, "data": make_vectors(), "recompute": True},
        "routed layers": routed,
        "routed layers on older torch": routed,
        "recomputed routed layers on older torch": routed | {"recompute": True},
        "a function": {"model": "fsdp_ranks:make_wide", "data": make_vectors(), "epochs": 1, "batch_size": 20},
        "mlp": {"model": "mlp:64-9-10", "data": "digits", "batch_size": 250},
        "transformer": language | {"model": TRANSFORMER, "eval_every": 2, "recompute": True},
        "gpt": language | {"model": "gpt:layers=1,width=10,heads=1,context=12"},
        "llama": language | {"model": f"hf:{folder / 'llama'}", "recompute": True},
        "gpt2": language | {"model": f"hf:{folder / 'gpt2'}"},
    }


def train(options, **more):
    options = {"epochs": None if "max_steps" in options else 2, "batch_size": 5, "strategy": "allreduce"} | options
    torch.manual_seed(0)
    model = model if isinstance(model := options.pop("model"), str) else model()
    seen = []  # A callback must see the weights that are evaluated.
    watch = None if isinstance(model, str) else lambda _: seen.append(flatten(model))
    options = {name: value for name, value in options.items() if value is not None}
    result = anabranch.fit(model, **options | more, on_epoch=watch, dtype="float64", progress=False)
    losses = [*result.losses, result.test_loss or 0, *(epoch.test_loss or 0 for epoch in result.epochs)]
    return torch.cat([flatten(result.model), torch.tensor(losses, dtype=torch.float64), *seen])


def flatten(module):
    return torch.cat([x.detach().double().flatten() for x in module.state_dict().values()])


def compare(options, parts, workers):
    os.environ["IS_SHARDED"] = "1"
    sharded = train(options, backend="torch", model_parallel=parts, parallelism="fsdp")
    del os.environ["IS_SHARDED"]
    if int(os.environ["RANK"]):
        return None
    whole = train(options, backend="simulated", workers=workers, recompute=False)
    return float((sharded - whole).abs().max())


class Skipping(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(12, 2) for _ in range(2))

    def forward(self, x):
        return sum(layer(x.flatten(1)) for layer in self.layers[:: 1 if int(os.environ["RANK"]) else -1])


def make_scalar():
    model = make_in_place()
    model[0].scale = nn.Parameter(torch.tensor(1.0))
    return model


def list_errors(folder):
    vectors = {"model": make_in_place, "data": make_vectors()}
    return {
        "blocks in another order": vectors | {"model": Skipping},
        "scalar": vectors | {"model": make_scalar},
        "powersgd": vectors | {"strategy": "allreduce --compress powersgd"},
        "demo": vectors | {"strategy": "demo"},
        "downpour": vectors | {"strategy": "downpour"},
        "adafactor": vectors | {"optimizer": lambda module: torch.optim.Adafactor(module.parameters())},
        "already sharded": vectors | {"model": lambda: fully_shard(make_in_place())},
        "divergence": vectors | {"learning_rate": 1e300},
        "encoder": {"model": f"hf:{folder / 'bert'}", "data": str(folder / "book.txt"), "max_steps": 2},
    }


def main(folder, parts, selected):
    warnings.simplefilter("ignore")
    workers, results = int(os.environ["WORLD_SIZE"]) // parts, {}
    if workers == 1:  # The other launch has no process group of the user's.
        torch.distributed.init_process_group(
            "gloo", f"file://{folder}/group", rank=int(os.environ["RANK"]), world_size=parts
        )
    for name, options in (list_cases(folder) | list_errors(folder)).items():
        if name in selected:
            try:
                with pytest.MonkeyPatch.context() as patch:
                    if name.endswith("on older torch"):
                        patch.delattr(FSDPModule, "set_reduce_scatter_unused_params", raising=False)
                    results[name] = compare(options, parts, workers)
            except AnabranchError as error:
                results[name] = str(error)
            except Exception:
                results[name] = traceback.format_exc(limit=-6)
    (folder / f"{parts}-{os.environ['RANK']}.json").write_text(json.dumps(results))


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3:])
