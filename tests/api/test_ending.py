"""When training ends and whose weights remain: patience, the best epoch, and the word of `on_epoch`."""

import copy
import io
import json
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn import functional as F

sys.path.insert(0, str(Path(__file__).parent.parent / "cli"))
sys.path.insert(0, str(Path(__file__).parent.parent / "support"))  # ranks import this file, too

from cli_helpers import broken_off, resume, summary, train, write_data
from launching import find_mpirun, run_mpi

import anabranch
from anabranch import Epoch, Rule
from anabranch.data import load, with_validation_split
from anabranch.errors import UsageError
from anabranch.strategies import Downpour, Hosting

OPTIONS: dict[str, Any] = {"batch_size": 8, "threads": 1, "progress": False}
WATCHED: dict[str, Any] = OPTIONS | {"epochs": 12, "learning_rate": 0.5, "validation_fraction": 0.25}
WORDS = ["--epochs", "12", "--learning-rate", "0.5", "--validation-fraction", "0.25", "--model", "mlp:16-8-3"]


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> str:
    return write_data(tmp_path_factory.mktemp("data"))


def network(*, normalised: bool = False) -> nn.Module:
    torch.manual_seed(0)
    middle = nn.BatchNorm1d(8) if normalised else nn.Identity()
    return nn.Sequential(nn.Linear(16, 8), middle, nn.ReLU(), nn.Linear(8, 3))


def validation_loss(module: nn.Module, weights: dict[str, Tensor], data: str) -> float:
    """By torch alone."""
    found = with_validation_split(load(data), 0.25, 0).validation
    assert found is not None
    batch = found.take(torch.arange(len(found)), torch.float32)
    module.load_state_dict(weights)
    module.eval()
    assert batch.y is not None
    return float(F.cross_entropy(module(batch.x), batch.y).detach())


# --- patience


def test_it_ends_after_epochs_without_a_new_lowest_loss(data: str) -> None:
    errors = anabranch.fit(network(), data, patience=1, **WATCHED | {"epochs": 60}).errors
    assert 2 < len(errors) < 60
    assert min(errors) == errors[-2]
    whole = anabranch.fit(network(), data, keep="best", **WATCHED | {"epochs": 60}).errors
    assert whole[: len(errors)] == errors


@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize("normalised", [False, True])
@pytest.mark.parametrize("strategy", ["allreduce", "easgd-sync", "post-local"])
def test_what_is_watched_is_the_loss_of_what_would_remain(
    data: str, strategy: str, workers: int, normalised: bool
) -> None:
    """Of the weights that the run would end in after that epoch, on examples that nobody has learnt from."""
    seen: list[dict[str, Tensor]] = []
    module = network(normalised=normalised)
    fitted = anabranch.fit(
        module,
        data,
        workers=workers,
        strategy=strategy,
        keep="best",
        on_epoch=lambda _: seen.append(copy.deepcopy(module.state_dict())),
        **WATCHED | {"batch_size": 6, "epochs": 4},
    )
    assert {epoch.quantity for epoch in fitted.epochs} == {"validation loss"}
    found = [validation_loss(network(normalised=normalised), weights, data) for weights in seen]
    assert fitted.errors == pytest.approx(found, rel=1e-5)


def test_the_result_is_that_of_the_test_part(data: str, tmp_path: Path) -> None:
    assert train(data, tmp_path / "run", *WORDS, "--patience", "3") == 0
    fitted = anabranch.fit("mlp:16-8-3", data, patience=3, **WATCHED)
    found = summary(tmp_path / "run")
    assert found["measured_on"] == "test"
    assert found["weights_sha256"] == fitted.summary["weights_sha256"]
    module, test = fitted.model, load(data).test.take(torch.arange(12), torch.float32)
    module.eval()
    assert found["test_error"] == float((module(test.x).argmax(1) != test.y).double().mean())
    assert sum(epoch.examples for epoch in fitted.epochs) == 36 * len(fitted.epochs)  # of 48, a quarter held out


# --- the best epoch


@pytest.mark.parametrize("workers", [1, 3])
def test_the_weights_of_the_best_epoch_remain(data: str, tmp_path: Path, workers: int) -> None:
    seen: list[dict[str, Tensor]] = []
    module = network(normalised=True)
    out = tmp_path / "run"
    fitted = anabranch.fit(
        module,
        data,
        keep="best",
        workers=workers,
        out=out,
        on_epoch=lambda _: seen.append(copy.deepcopy(module.state_dict())),
        **WATCHED | {"batch_size": 6, "epochs": 30},
    )
    best = fitted.errors.index(min(fitted.errors))
    assert best < 29, "else it tells nothing"
    assert summary(out)["tasks"][0]["kept_epoch"] == best + 1
    written = load_file(out / "model.safetensors")
    for name, tensor in module.state_dict().items():
        assert torch.equal(tensor, seen[best][name])
        assert torch.equal(tensor, written[f"network.{name}"])


@pytest.mark.slow
def test_a_resumed_run_keeps_the_same_epoch(
    data: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    words = [
        *WORDS,
        "--epochs",
        "30",
        "--keep",
        "best",
        "--patience",
        "4",
        "--workers",
        "2",
        "--checkpoint-seconds",
        "0",
    ]
    assert train(data, tmp_path / "whole", *words) == 0
    whole = summary(tmp_path / "whole")
    kept, epochs = (whole["tasks"][0][key] for key in ("kept_epoch", "epochs"))
    assert epochs == kept + 4
    assert f"weights of epoch {kept} kept" in capsys.readouterr().out
    for saves in (kept - 1, kept + 2, epochs):  # before the best epoch, after it, and behind the last
        out = tmp_path / f"broken-{saves}"
        with broken_off(monkeypatch, saves=saves):
            train(data, out, *words)
        assert resume(out) == 0
        again = summary(out)
        assert again["weights_sha256"] == whole["weights_sha256"]
        assert again["tasks"][0]["kept_epoch"] == kept


# --- the word of on_epoch


def test_what_a_logs_write_returns_ends_nothing(data: str) -> None:
    log = io.StringIO()
    fitted = anabranch.fit(network(), data, epochs=3, on_epoch=lambda epoch: log.write(f"{epoch.loss}\n"), **OPTIONS)
    assert len(fitted.epochs) == len(log.getvalue().splitlines()) == 3


@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize("strategy", ["averaging", "bmuf", "sampled-averaging", "downpour", "easgd", "hogwild"])
def test_a_true_value_ends_the_run_after_that_epoch(data: str, strategy: str, workers: int) -> None:
    told: list[int] = []

    def enough(epoch: Epoch) -> bool:
        told.append(epoch.number)
        return epoch.number >= 3

    options = OPTIONS | {"strategy": strategy, "workers": workers, "learning_rate": None}
    fitted = anabranch.fit(network(), data, epochs=50, on_epoch=enough, **options)
    assert told == [epoch.number for epoch in fitted.epochs]
    assert told == [1, 2, 3] or strategy in ("downpour", "easgd", "hogwild")  # where one push may end several
    assert told[-1] < 10


def test_it_ends_where_a_shorter_run_does(data: str) -> None:
    short = anabranch.fit(network(), data, epochs=3, workers=2, **OPTIONS)
    ended = anabranch.fit(network(), data, epochs=9, workers=2, on_epoch=lambda epoch: epoch.number == 3, **OPTIONS)
    assert ended.summary["weights_sha256"] == short.summary["weights_sha256"]


SERVED = Downpour(Rule("sgd", 0.1), hosting=Hosting("ranks", 2))


@pytest.mark.parametrize("strategy", ["allreduce", "downpour", "easgd", "hogwild", SERVED], ids=str)
def test_a_run_that_was_ended_has_nothing_left_to_do(data: str, tmp_path: Path, strategy: Any) -> None:
    options = OPTIONS | {"epochs": 9, "workers": 2, "out": tmp_path / "run", "strategy": strategy}
    ended = anabranch.fit(network(), data, on_epoch=lambda epoch: epoch.number == 3, **options)
    again = anabranch.fit(network(), data, resume=True, **options)
    assert again.epochs == ()
    assert again.summary["weights_sha256"] == ended.summary["weights_sha256"]
    assert again.summary["tasks"][0]["epochs"] == ended.summary["tasks"][0]["epochs"] < 9


SCRIPT = """
import json, sys
from pathlib import Path
sys.path.insert(0, sys.argv[2])
import anabranch
from test_ending import OPTIONS, WATCHED, network

rank, found = anabranch.mpi().rank, []
ended = dict(epochs=9, on_epoch=(lambda epoch: epoch.number == 3) if rank == 0 else None, **OPTIONS)
for options in (ended, ended | {"strategy": "downpour"}, WATCHED | {"keep": "best", "patience": 3, "batch_size": 6}):
    fitted = anabranch.fit(module := network(normalised=True), sys.argv[3], **options)
    found.append([len(fitted.epochs), [tensor.tolist() for tensor in module.state_dict().values()]])
Path(sys.argv[1] + str(rank)).write_text(json.dumps(found))
"""


@pytest.mark.processes
@pytest.mark.skipif(find_mpirun() is None, reason="no mpirun beside this Python or on the path")
def test_all_ranks_end_together_with_the_same_weights(data: str, tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    done = run_mpi(2, tmp_path / "script.py", [str(tmp_path / "out"), str(Path(__file__).parent), data], tmp_path)
    assert done.returncode == 0, done.stderr
    first, second = (json.loads((tmp_path / f"out{rank}").read_text()) for rank in range(2))
    assert first == second
    assert first[0][0] == 3
    assert first[1][0] < 9
    module = network(normalised=True)
    fitted = anabranch.fit(module, data, workers=2, keep="best", patience=3, **WATCHED | {"batch_size": 6})
    assert first[2] == [len(fitted.epochs), [tensor.tolist() for tensor in module.state_dict().values()]]


# --- what does not go together


@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        ({"patience": 2, "strategy": "easgd"}, "patience 2 needs workers in step, but those of strategy easgd go at"),
        ({"keep": "best", "strategy": "hogwild"}, "keep best needs workers in step"),
        ({"patience": 0}, "patience must be 1 epoch or more, not 0"),
        ({"validation_fraction": 0.2}, "validation_fraction is of what patience and keep best look at"),
        ({"patience": 2, "validation_fraction": 1.5}, "the validation fraction is 1.5: it must be above 0 and below 1"),
    ],
)
def test_options_that_do_not_go_together(data: str, options: dict[str, Any], sentence: str) -> None:
    with pytest.raises(UsageError, match=sentence):
        anabranch.fit(network(), data, **OPTIONS | options)


def test_a_dbn_has_no_loss_to_watch(data: str) -> None:
    with pytest.raises(UsageError, match=r"patience 2 is for an mlp or a module, which dbn:16-8 is not: leave it out"):
        anabranch.fit("dbn:16-8", data, patience=2, **OPTIONS)
