"""Ids reach a user's module unscaled and in a dtype that it takes. Modules that take floats still get floats."""

import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import torch
from devices import DEVICES
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import anabranch
from anabranch.api import inputs
from anabranch.errors import DataError, Interrupted, UsageError
from anabranch.training.inspection.model_checks import run_trial_forward
from anabranch.types import Batch

Y = np.arange(40) % 2
IDS = np.random.default_rng(0).integers(0, 50, (40, 4)) + 50 * Y[:, None]
OPTIONS: dict[str, Any] = {"epochs": 3, "batch_size": 8, "threads": 1, "progress": False}

Encode = Callable[[Tensor, Tensor], Tensor]
LOOKUPS: dict[str, Encode] = {
    "embedding": lambda table, x: F.embedding(x, table).mean(1),
    "bag": lambda table, x: F.embedding_bag(x, table),
    "one_hot": lambda table, x: F.one_hot(x, 100).float().mean(1) @ table,
    "indexing": lambda table, x: table[x].mean(1),
    "long": lambda table, x: table[x.long()].mean(1),
    "sliced long": lambda table, x: table[(x[:, 1:] % 100).to(torch.int64)].mean(1),
    "comparison": lambda table, x: (x[..., None] == torch.arange(100)).float().mean(1) @ table,
}


class Lookup(nn.Module):
    """Encodes its input with a table, and records the batches that it is trained on."""

    def __init__(self, encode: Encode = LOOKUPS["embedding"]) -> None:
        super().__init__()
        self.table = nn.Parameter(torch.randn(100, 2, generator=torch.Generator().manual_seed(0)))
        self.encode, self.batches = encode, list[Tensor]()

    def forward(self, x: Tensor) -> Tensor:
        if torch.is_grad_enabled():
            self.batches.append(x)
        return self.encode(self.table, x)

    def check_inputs(self, x: Any, dtype: torch.dtype = torch.int64) -> None:
        assert {batch.dtype for batch in self.batches} == {dtype}
        assert all(row in x.tolist() for row in torch.cat(self.batches).tolist())


class Items(torch.utils.data.Dataset[Any]):
    def __init__(self, x: Any) -> None:
        self.x = x

    def __len__(self) -> int:
        return len(self.x)

    def __getitem__(self, index: int) -> Any:
        return self.x[index], Y[index]


class Stream(IterableDataset[Any]):
    def __init__(self, x: Any) -> None:
        self.x = x

    def __iter__(self) -> Iterator[Any]:
        yield from zip(self.x, Y, strict=True)


def source(kind: str, x: Any, folder: Path) -> dict[str, Any]:
    path, table = str(folder / f"ids.{kind}"), pd.DataFrame(x, columns=list("abcd")).assign(label=Y)
    if kind == "npz":
        np.savez(path, x=x, y=Y)
    elif kind in ("npy", "mapped"):
        np.save(folder / "ids.npy", x)
        np.save(folder / "ids.labels.npy", Y)
    elif kind == "pt":
        torch.save({"x": torch.tensor(x), "y": torch.tensor(Y)}, path)
    elif kind == "csv":
        table.to_csv(path, index=False)
    if kind == "stream":
        return {"data": Stream(x), "test": (x, Y), "steps_per_epoch": 3}
    if kind == "mapped":
        return {"data": (np.load(folder / "ids.npy", mmap_mode="r"), Y)}
    objects = {
        "arrays": (x, Y),
        "tensors": TensorDataset(torch.tensor(x), torch.tensor(Y)),
        "items": Items(x),
        "loader": DataLoader(Items(x), 8, shuffle=True),
        "frame": table,
    }
    return {"data": objects.get(kind, path)}


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("dtype", [np.uint8, np.int8, np.int16, np.uint16, np.int32, np.int64])
@pytest.mark.parametrize("lookup", LOOKUPS)
def test_embedding_ids_of_every_dtype_reach_the_module_as_int64(lookup: str, dtype: Any) -> None:
    module = Lookup(LOOKUPS[lookup])
    anabranch.fit(module, (IDS.astype(dtype), Y), **OPTIONS)
    module.check_inputs(IDS)


@pytest.mark.sampled
@pytest.mark.parametrize("x", [IDS.astype(np.uint8), IDS + 100 * (2**55 + 1)], ids=["bytes", "hashes"])
@pytest.mark.parametrize(
    "kind", ["arrays", "tensors", "items", "loader", "stream", "mapped", "frame", "npz", "npy", "pt", "csv"]
)
@pytest.mark.slow
def test_embedding_ids_reach_the_module_unchanged_from_every_data_source(kind: str, x: Any, tmp_path: Path) -> None:
    module = Lookup(lambda table, x: table[x.long() % 100].mean(1))
    trained = anabranch.fit(module, **source(kind, x, tmp_path), **OPTIONS)
    module.check_inputs(x)
    assert trained.predict(x).tolist() == module(torch.tensor(IDS)).argmax(1).tolist()


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("more", [{}, {"workers": 2, "keep": "best", "test_each_epoch": True}])
def test_embedding_learns_with_the_default_learning_rate(device: str, more: dict[str, Any]) -> None:
    torch.manual_seed(0)
    module = nn.Sequential(nn.Embedding(100, 8), nn.Flatten(), nn.Linear(32, 2))
    data = ((90 + IDS // 25).astype(np.uint8), Y)
    assert anabranch.fit(module, data, device=device, **OPTIONS | more | {"epochs": 10}).test_error == 0


def test_embedding_ids_reach_the_module_unchanged_on_a_simulated_cluster() -> None:
    module = Lookup()
    anabranch.fit(module, (IDS, Y), workers=2, cluster="ethernet-1g", **OPTIONS)
    module.check_inputs(IDS)


def test_embedding_ids_reach_the_module_unchanged_in_a_custom_training_loop() -> None:
    module = Lookup()

    def program(comm: anabranch.Communicator) -> None:
        task = anabranch.task(module, (IDS.astype(np.uint8), Y), comm, epochs=1, batch_size=8)
        list(anabranch.Averaging(anabranch.Rule("sgd", 0.1)).run(task, comm))

    anabranch.simulated(1).run(program)
    module.check_inputs(IDS)


def test_pipeline_parallel_embedding_network_equals_the_unsplit_network() -> None:
    def train(**more: Any) -> dict[str, Tensor]:
        torch.manual_seed(0)
        module = nn.Sequential(nn.Embedding(100, 4), nn.Flatten(), nn.Linear(16, 8), nn.ReLU(), nn.Linear(8, 2))
        return anabranch.fit(module, (IDS, Y), **OPTIONS, **more).model.state_dict()

    torch.testing.assert_close(train(model_parallel=2, parallelism="pipeline"), train())


def mixed(table: Tensor, x: Tensor) -> Tensor:
    return table[x[:, 0].long() % 100] + x[:, 1:].mean(1, keepdim=True)


@pytest.mark.parametrize(
    ("encode", "dtype"), [(LOOKUPS["long"], np.int64), (LOOKUPS["long"], float), (mixed, np.uint8)]
)
def test_magnitude_of_embedding_ids_does_not_change_the_default_learning_rate(encode: Encode, dtype: Any) -> None:
    rates = [
        anabranch.fit(Lookup(encode), (x.astype(dtype), Y), **OPTIONS).epochs[0].learning_rate for x in (IDS, IDS * 0)
    ]
    assert rates[0] == rates[1]


def test_embedding_ids_mixed_with_numeric_features_are_not_rescaled() -> None:
    module = Lookup(mixed)
    anabranch.fit(module, (IDS.astype(np.uint8), Y), **OPTIONS)
    module.check_inputs(IDS, torch.float32)


def test_embedding_ids_too_large_for_exact_float32_are_rejected() -> None:
    with pytest.raises(UsageError, match=r"float32 cannot represent ids as large as 16,777,3"):
        anabranch.fit(Lookup(mixed), (IDS + np.array([2**24, 0, 0, 0]), Y), **OPTIONS)
    anabranch.fit(Lookup(mixed), (IDS + np.array([0, 2**24, 0, 0]), Y), **OPTIONS)


@pytest.mark.parametrize(
    "encode",
    [
        lambda table, x: x @ table[:4],
        lambda table, x: x.float() @ table[:4],
        lambda table, x: table[(99 * x).long()].mean(1),
        lambda table, x: table[:2][x.round().long()].mean(1),
        lambda table, x: table[x.argmax(1)],
        lambda table, x: x @ F.embedding(torch.arange(4), table),
    ],
    ids=["linear", "float", "quantized", "rounded", "argmax", "positions"],
)
def test_uint8_inputs_are_divided_by_255_unless_used_as_embedding_ids(encode: Encode) -> None:
    module = Lookup(encode)
    anabranch.fit(module, (IDS.astype(np.uint8), Y), **OPTIONS)
    module.check_inputs(torch.tensor(IDS) * torch.tensor(1 / 255), torch.float32)


PIXELS = np.random.default_rng(0).integers(256, size=IDS.shape)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("dtype", [np.uint8, np.int64])
@pytest.mark.parametrize(
    "scale",
    [lambda x: x.float() / 255, lambda x: x * (1 / 256), lambda x: (x - 120) / torch.full((4,), 60.0)],
    ids=["division", "multiplication", "standardization"],
)
def test_module_that_scales_its_bytes_gets_bytes(scale: Callable[[Tensor], Tensor], dtype: Any) -> None:
    module = Lookup(lambda table, x: scale(x) @ table[:4])
    result = anabranch.fit(module, (PIXELS.astype(dtype), Y), **OPTIONS)
    module.check_inputs(torch.tensor(PIXELS).float(), torch.float32)
    expected = module(torch.tensor(PIXELS).float()).softmax(1).detach()
    np.testing.assert_allclose(result.predict_proba(PIXELS.astype(dtype)), expected, atol=1e-6)


@pytest.mark.parametrize("squash", [torch.tanh, lambda x: x.clamp(0, 1), lambda x: x - x.mean(), lambda x: x / 2])
def test_module_that_only_bounds_or_centers_its_input_gets_scaled_bytes(squash: Callable[[Tensor], Tensor]) -> None:
    module = Lookup(lambda table, x: squash(x) @ table[:4])
    anabranch.fit(module, (PIXELS.astype(np.uint8), Y), **OPTIONS)
    module.check_inputs(torch.tensor(PIXELS) * torch.tensor(1 / 255), torch.float32)


def test_named_data_are_scaled_once_with_the_same_default_rate() -> None:
    class Dividing(nn.Linear):
        def forward(self, x: Tensor) -> Tensor:
            return super().forward(x / 16)

    dividing, plain = Dividing(64, 10), nn.Linear(64, 10)
    plain.load_state_dict(dividing.state_dict())
    losses = [anabranch.fit(module, "digits", epochs=1, progress=False).losses for module in (dividing, plain)]
    assert losses[0] == pytest.approx(losses[1])
    with pytest.raises(UsageError, match="already scaled when it was loaded"):
        anabranch.fit(dividing, anabranch.load("digits"), progress=False)


def test_dry_run_of_the_forward_pass_does_not_change_module_state() -> None:
    class Stateful(nn.Linear):
        calls = 0

        def forward(self, x: Tensor) -> Tensor:
            self.calls, self.last = self.calls + 1, x
            return x

        def get_extra_state(self) -> int:
            return self.calls

        def set_extra_state(self, state: int) -> None:
            self.calls = state

    module, x = Stateful(1, 1), torch.ones(2)
    module.register_buffer("last", last := torch.zeros(2))
    run_trial_forward(module, Batch(x))
    assert (module.calls, module.last is last, last.tolist(), x.tolist()) == (0, True, [0, 0], [1, 1])


def test_module_that_requires_uint8_receives_uint8() -> None:
    def encode(table: Tensor, x: Tensor) -> Tensor:
        assert x.dtype == torch.uint8
        return x / 255 @ table[:4]

    module = Lookup(encode)
    anabranch.fit(module, (IDS.astype(np.uint8), Y), **OPTIONS)
    module.check_inputs(IDS, torch.uint8)


def test_int16_ids_in_a_dict_of_inputs_are_converted_to_int64() -> None:
    module = Lookup()
    anabranch.fit(module, ({"x": IDS.astype(np.int16)}, Y), **OPTIONS)
    module.check_inputs(IDS)


@pytest.mark.parametrize("lazy", [False, True])
def test_input_with_one_embedding_id_per_example_keeps_its_shape(lazy: bool) -> None:
    module, x = Lookup(lambda table, x: F.embedding(x, table)), IDS[:, 0]
    trained = anabranch.fit(module, Items(x) if lazy else (x, Y), test=(x, Y), **OPTIONS)
    module.check_inputs(x)
    assert trained.predict(x).tolist() == module.table[x].argmax(1).tolist()


def test_two_dimensional_embedding_ids_loaded_from_a_file_keep_their_shape(tmp_path: Path) -> None:
    module, x = Lookup(lambda table, x: table[x[:, :, 0]].mean(1)), IDS.reshape(40, 2, 2)
    np.savez(tmp_path / "ids.npz", x=x, y=Y)
    anabranch.fit(module, str(tmp_path / "ids.npz"), **OPTIONS)
    module.check_inputs(x)


@pytest.mark.parametrize("option", [{"scale": "minmax"}, {"scale": "standard"}, {"augment": "flip"}])
def test_options_that_would_modify_embedding_ids_are_rejected(option: dict[str, Any]) -> None:
    with pytest.raises(UsageError, match=f"Cannot use {next(iter(option))}.* would corrupt the IDs"):
        anabranch.fit(Lookup(), (IDS, Y), **OPTIONS, **option)


def test_dataset_whose_embedding_ids_were_scaled_on_loading_is_rejected(tmp_path: Path) -> None:
    path, module = source("npz", IDS, tmp_path)["data"], Lookup()
    anabranch.fit(module, anabranch.load(path, scale="none"), **OPTIONS)
    module.check_inputs(IDS)
    with pytest.raises(UsageError, match="they were scaled when the dataset"):
        anabranch.fit(Lookup(LOOKUPS["long"]), anabranch.load(path), **OPTIONS)


def test_out_of_range_embedding_id_raises_usage_error() -> None:
    with pytest.raises(UsageError, match="index out of range"):
        anabranch.fit(Lookup(), (IDS + 100, Y), **OPTIONS)


def test_predict_rejects_non_integer_embedding_ids() -> None:
    trained = anabranch.fit(Lookup(), (IDS, Y), **OPTIONS)
    assert trained.predict(IDS.astype(float)).tolist() == trained.predict(IDS).tolist()
    with pytest.raises(DataError, match=r"takes int64 inputs, but the data contain the value 0\.5"):
        trained.predict(np.full((1, 4), 0.5))


def train_one_epoch(module: nn.Module, data: Any, out: Path) -> None:
    def stop(epoch: anabranch.Epoch) -> None:
        if epoch.number == 1:
            signal.raise_signal(signal.SIGINT)

    with pytest.raises(Interrupted):
        anabranch.fit(module, data, out=out, on_epoch=stop, **OPTIONS)


def test_resumed_run_with_embedding_ids_matches_uninterrupted_run(tmp_path: Path) -> None:
    data, uninterrupted, resumed = (IDS.astype(np.uint8), Y), Lookup(), Lookup()
    anabranch.fit(uninterrupted, data, **OPTIONS)
    train_one_epoch(Lookup(), data, tmp_path)
    anabranch.fit(resumed, data, out=tmp_path, resume=True, **OPTIONS)
    assert torch.equal(resumed.table, uninterrupted.table)


def test_resumed_run_scales_integer_inputs_as_the_original_run_did(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data, module = (IDS.astype(np.uint8), Y), Lookup(LOOKUPS["long"])
    with monkeypatch.context() as patch:
        patch.setattr(inputs, "make_id_finder", lambda *_: None)
        train_one_epoch(Lookup(LOOKUPS["long"]), data, tmp_path)
    anabranch.fit(module, data, out=tmp_path, resume=True, **OPTIONS)
    module.check_inputs(torch.tensor(IDS) * torch.tensor(1 / 255), torch.float32)
