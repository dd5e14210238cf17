"""Trains on the CPU and on an emulated device and saves both results: `second_device_main.py LIBRARY DATA OUT.json`."""

import json
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import second_device
import torch
from torch import nn

from anabranch.data import Examples, as_dataset
from anabranch.models import RBM, mlp
from anabranch.objectives import back_propagation
from anabranch.objectives.layerwise import build_contrastive_divergence, build_denoising_autoencoder
from anabranch.optim import Rule
from anabranch.training.config.schema import Config, Device
from anabranch.training.config.tables import apply_tables
from anabranch.training.inputs.data import load_data
from anabranch.training.inputs.placed import place_on_device
from anabranch.training.inspection.input_types import make_id_finder
from anabranch.training.resolve import resolve
from anabranch.training.run import UserObjects
from anabranch.training.run_directory import RunDirectory
from anabranch.training.trainer import Trainer
from anabranch.training.world import resolve_backend

MLP: dict[str, Any] = {"model": {"model": "mlp:16-8-3"}}
CNN: dict[str, Any] = {"model": {"model": "cnn:4x4-conv3@3-max2-3"}}
DBN: dict[str, Any] = {"model": {"model": "dbn:16-8-6"}, "finetuning": {"finetune_epochs": 2}}
RUNS: dict[str, dict[str, Any]] = {
    "layers": DBN | {"training": {"dtype": "bf16-mixed"}},
    "persistent": DBN | {"training": {"persistent": True, "draw": "outputs"}},
    "denoising": DBN | {"training": {"pretraining": "denoising"}},
    "network": MLP | {"training": {"keep": "best", "patience": 2, "penalty": 0.1}},
    "adagrad": MLP | {"training": {"optimizer": "adagrad", "accumulate": 2, "stop": "convergence"}},
    "adamw": MLP | {"training": {"optimizer": "adamw", "decay": "weights", "clip_norm": 1.0}},
    "pictures": CNN | {"data": {"augment": "shift=1"}},
}
STRATEGIES = ("allreduce", "averaging", "downpour", "hogwild", "easgd", "diloco", "sampled-averaging")
STRATEGIES += ("streaming-diloco", "decoupled-diloco", "gossip", "signsgd", "demo")
RUNS |= {name: MLP | {"parallel": {"strategy": name, "workers": 3}} for name in STRATEGIES}
RUNS |= {"admm": {"model": {"model": "mlp:16-8-6-3"}, "parallel": {"strategy": "admm"}}}
RUNS |= {
    "split network": CNN | {"parallel": {"model_parallel": 2}},
    "split layers": DBN | {"parallel": {"model_parallel": 2}},
}
PIPELINE = {"model_parallel": 2, "parallelism": "pipeline", "microbatches": 4, "recompute": True}
RUNS["pipeline"] = MLP | {"training": {"dtype": "bf16-mixed"}, "parallel": PIPELINE}
RUNS["served"] = MLP | {"parallel": {"strategy": "downpour", "workers": 2, "server": "ranks:1"}}
RUNS["vectors"] = DBN | {"parallel": {"strategy": "project-adam", "workers": 2, "push": "sufficient-factors"}}
RUNS["vectors for all"] = MLP | {"parallel": {"strategy": "allreduce", "workers": 2, "push": "sufficient-factors"}}


def train_and_get_errors(options: dict[str, Any], device: str, data: str, folder: RunDirectory) -> list[float]:
    """Train on `device`, and return the final error of each phase followed by the test error."""
    sizes = {"epochs": 3, "batch_size": 8} | options.get("training", {})
    data_options = {"data": data} | options.get(
        "data", {}
    )  # 4 x 4 images, which the dense models flatten to 16 features
    config = resolve_backend(apply_tables(Config(), options | {"training": sizes, "data": data_options}, "a test"))
    config = replace(config, training=replace(config.training, device=cast(Device, device)))
    run = resolve(config, load_data(config), 1)
    folder.create(run.config)
    summary = Trainer(run, folder=folder).train()
    return [*(task["error"] for task in summary["tasks"]), summary["test_error"]]


def count_syncs(take_sync_count: Callable[[], int]) -> dict[str, int]:
    """Return the number of host-device synchronizations of each objective in an epoch of 20 steps."""
    device, counts = torch.device(second_device.NAME), {}
    rows = place_on_device(Examples(torch.rand(100, 16), torch.arange(100) % 3), device)
    objectives = {
        "contrastive divergence": build_contrastive_divergence(RBM(16, 8).to(device), k=2, precision="bf16-mixed"),
        "persistent chains": build_contrastive_divergence(RBM(16, 8).to(device), chains=5, sampled=True),
        "denoising": build_denoising_autoencoder(
            RBM(16, 8).to(device), corruption=0.3, weight_cost=0.1, precision="float32"
        ),
        "back-propagation": back_propagation(mlp([16, 8, 3], dropout=0.5).to(device), penalty=0.1),
    }
    for name, objective in objectives.items():
        optimizer = Rule("adam").build(objective.weights)
        indices = torch.split(torch.randperm(100), 5)
        take_sync_count()
        for batch in rows.take_each(indices, torch.float32):  # type: ignore[attr-defined] # Device data has it.
            objective.descend(batch, optimizer)
        counts[name] = take_sync_count()
    return counts


class Tokens(nn.Module):
    """An embedding model with a plain tensor attribute, which `Module.to` does not move."""

    def __init__(self, device: str) -> None:
        super().__init__()
        self.words = nn.Embedding.from_pretrained(torch.eye(2), freeze=False)  # type: ignore[no-untyped-call]
        self.gain = torch.ones(2).to(device)

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        return self.gain * self.words(ids)[:, 0]


def fit_tokens(device: str) -> dict[str, float | None]:
    """Train with all arrays on `device`, and return the metrics."""
    module, y = Tokens(device).to(device), torch.arange(40) % 2
    data, weights = (y[:, None].byte().to(device), y.to(device)), torch.ones(40).to(device)
    dataset, _ = as_dataset(data, own_module=True, weights=weights, find_ids=make_id_finder(lambda: module, None))
    config = resolve_backend(
        apply_tables(Config(), {"model": {"model": "python:Tokens"}, "training": {"epochs": 1}}, "a test")
    )
    config = replace(config, training=replace(config.training, device=cast(Device, device)))
    objects = UserObjects(lambda *_: module, metrics={"accuracy": lambda x, y: (x.argmax(1) == y).double().mean()})
    return dict(Trainer(resolve(config, dataset, 1, objects)).train()["metrics"])


def main(library: str, data: str, out: str) -> None:
    take_sync_count = second_device.start(Path(library))
    torch.set_num_threads(1)
    folder, devices = Path(out).parent, ("cpu", second_device.NAME)
    results = {
        name: [
            train_and_get_errors(options, device, data, RunDirectory(folder / f"{name} {device}")) for device in devices
        ]
        for name, options in RUNS.items()
    }
    Path(out).write_text(
        json.dumps({"results": results, "waits": count_syncs(take_sync_count), "metrics": fit_tokens(devices[1])})
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
