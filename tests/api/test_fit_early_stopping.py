"""Tests of early stopping: `patience`, `keep="best"` and the return value of `on_epoch`."""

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

from cli_helpers import interrupting_training, resume, summary, train, write_data
from launching import find_mpirun, run_mpi

import anabranch
from anabranch import Epoch, Rule
from anabranch.data import load, with_validation_split
from anabranch.errors import UsageError
from anabranch.strategies import Downpour, Hosting

OPTIONS: dict[str, Any] = {"batch_size": 8, "threads": 1, "progress": False}
VALIDATED: dict[str, Any] = OPTIONS | {"epochs": 12, "learning_rate": 0.5, "validation_fraction": 0.25}
ARGUMENTS = ["--epochs", "12", "--learning-rate", "0.5", "--validation-fraction", "0.25", "--model", "mlp:16-8-3"]


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> str:
    return write_data(tmp_path_factory.mktemp("data"))


def network(*, batch_norm: bool = False) -> nn.Module:
    torch.manual_seed(0)
    middle = nn.BatchNorm1d(8) if batch_norm else nn.Identity()
    return nn.Sequential(nn.Linear(16, 8), middle, nn.ReLU(), nn.Linear(8, 3))


def validation_loss(module: nn.Module, weights: dict[str, Tensor], data: str) -> float:
    """Compute the validation loss of `weights` with plain PyTorch."""
    validation = with_validation_split(load(data), 0.25, 0).validation
    assert validation is not None
    batch = validation.take(torch.arange(len(validation)), torch.float32)
    module.load_state_dict(weights)
    module.eval()
    assert batch.y is not None
    return float(F.cross_entropy(module(batch.x), batch.y).detach())


# --- patience


@pytest.mark.slow
def test_early_stopping_ends_training_when_validation_loss_stops_improving(data: str) -> None:
    errors = anabranch.fit(network(), data, patience=1, **VALIDATED | {"epochs": 60}).errors
    assert 2 < len(errors) < 60
    assert min(errors) == errors[-2]
    all_errors = anabranch.fit(network(), data, keep="best", **VALIDATED | {"epochs": 60}).errors
    assert all_errors[: len(errors)] == errors


@pytest.mark.sampled(for_each="strategy")
@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize("batch_norm", [False, True])
@pytest.mark.parametrize("strategy", ["allreduce", "easgd-sync", "post-local"])
@pytest.mark.slow
def test_early_stopping_monitors_the_validation_loss_of_the_current_weights(
    data: str, strategy: str, workers: int, batch_norm: bool
) -> None:
    seen: list[dict[str, Tensor]] = []
    module = network(batch_norm=batch_norm)
    fitted = anabranch.fit(
        module,
        data,
        workers=workers,
        strategy=strategy,
        keep="best",
        on_epoch=lambda _: seen.append(copy.deepcopy(module.state_dict())),
        **VALIDATED | {"batch_size": 6, "epochs": 4},
    )
    assert {epoch.quantity for epoch in fitted.epochs} == {"validation loss"}
    expected = [validation_loss(network(batch_norm=batch_norm), weights, data) for weights in seen]
    assert fitted.errors == pytest.approx(expected, rel=1e-5)


@pytest.mark.slow
def test_early_stopped_run_reports_error_on_the_test_set(data: str, tmp_path: Path) -> None:
    assert train(data, tmp_path / "run", *ARGUMENTS, "--patience", "3") == 0
    fitted = anabranch.fit("mlp:16-8-3", data, patience=3, **VALIDATED)
    cli_summary = summary(tmp_path / "run")
    assert cli_summary["measured_on"] == "test"
    assert cli_summary["weights_sha256"] == fitted.summary["weights_sha256"]
    module, test = fitted.model, load(data).test.take(torch.arange(12), torch.float32)
    module.eval()
    assert cli_summary["test_error"] == float((module(test.x).argmax(1) != test.y).double().mean())
    assert sum(epoch.examples for epoch in fitted.epochs) == 36 * len(fitted.epochs)  # 25% of the 48 are held out


# --- keep="best"


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 3])
def test_keep_best_option_restores_and_saves_the_weights_of_the_best_epoch(
    data: str, tmp_path: Path, workers: int
) -> None:
    seen: list[dict[str, Tensor]] = []
    module = network(batch_norm=True)
    out = tmp_path / "run"
    fitted = anabranch.fit(
        module,
        data,
        keep="best",
        workers=workers,
        out=out,
        on_epoch=lambda _: seen.append(copy.deepcopy(module.state_dict())),
        **VALIDATED | {"batch_size": 6, "epochs": 30},
    )
    best = fitted.errors.index(min(fitted.errors))
    assert best < 29, "the best epoch must not be the last one"
    assert summary(out)["tasks"][0]["kept_epoch"] == best + 1
    written = load_file(out / "model.safetensors")
    for name, tensor in module.state_dict().items():
        assert torch.equal(tensor, seen[best][name])
        assert torch.equal(tensor, written[f"network.{name}"])


@pytest.mark.slow
def test_resumed_run_selects_the_same_best_epoch(
    data: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    arguments = [
        *ARGUMENTS,
        "--epochs",
        "30",
        "--keep",
        "best",
        "--patience",
        "4",
        "--seed",
        "2",
        "--workers",
        "2",
        "--checkpoint-seconds",
        "0",
    ]
    assert train(data, tmp_path / "whole", *arguments) == 0
    uninterrupted = summary(tmp_path / "whole")
    best_epoch, epochs = (uninterrupted["tasks"][0][key] for key in ("kept_epoch", "epochs"))
    assert epochs == best_epoch + 4
    assert f"kept epoch {best_epoch}" in capsys.readouterr().out
    for saves in (best_epoch - 1, best_epoch + 2, epochs):  # before the best epoch, after it, and after the last
        out = tmp_path / f"broken-{saves}"
        with interrupting_training(monkeypatch, saves=saves):
            train(data, out, *arguments)
        assert resume(out) == 0
        resumed = summary(out)
        assert resumed["weights_sha256"] == uninterrupted["weights_sha256"]
        assert resumed["tasks"][0]["kept_epoch"] == best_epoch


# --- stopping from on_epoch


def test_epoch_callback_returning_an_integer_does_not_stop_training(data: str) -> None:
    log = io.StringIO()
    fitted = anabranch.fit(network(), data, epochs=3, on_epoch=lambda epoch: log.write(f"{epoch.loss}\n"), **OPTIONS)
    assert len(fitted.epochs) == len(log.getvalue().splitlines()) == 3


@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize("strategy", ["averaging", "bmuf", "sampled-averaging", "downpour", "easgd", "hogwild"])
def test_epoch_callback_returning_true_stops_training(data: str, strategy: str, workers: int) -> None:
    reported: list[int] = []

    def should_stop(epoch: Epoch) -> bool:
        reported.append(epoch.number)
        return epoch.number >= 3

    options = OPTIONS | {"strategy": strategy, "workers": workers, "learning_rate": None}
    fitted = anabranch.fit(network(), data, epochs=50, on_epoch=should_stop, **options)
    assert reported == [epoch.number for epoch in fitted.epochs]
    assert reported == [1, 2, 3] or strategy in ("downpour", "easgd", "hogwild")  # one push may end several epochs
    assert reported[-1] < 10


def test_run_stopped_by_epoch_callback_equals_a_run_with_fewer_epochs(data: str) -> None:
    short = anabranch.fit(network(), data, epochs=3, workers=2, **OPTIONS)
    stopped = anabranch.fit(network(), data, epochs=9, workers=2, on_epoch=lambda epoch: epoch.number == 3, **OPTIONS)
    assert stopped.summary["weights_sha256"] == short.summary["weights_sha256"]


DOWNPOUR_WITH_SERVERS = Downpour(Rule("sgd", 0.1), hosting=Hosting("ranks", 2))


@pytest.mark.parametrize("strategy", ["allreduce", "downpour", "easgd", "hogwild", DOWNPOUR_WITH_SERVERS], ids=str)
@pytest.mark.slow
def test_resuming_a_run_stopped_by_epoch_callback_trains_no_further(data: str, tmp_path: Path, strategy: Any) -> None:
    options = OPTIONS | {"epochs": 9, "workers": 2, "out": tmp_path / "run", "strategy": strategy}
    stopped = anabranch.fit(network(), data, on_epoch=lambda epoch: epoch.number == 3, **options)
    resumed = anabranch.fit(network(), data, resume=True, **options)
    assert resumed.epochs == ()
    assert resumed.summary["weights_sha256"] == stopped.summary["weights_sha256"]
    assert resumed.summary["tasks"][0]["epochs"] == stopped.summary["tasks"][0]["epochs"] < 9


SCRIPT = """
import json, sys
from pathlib import Path
sys.path.insert(0, sys.argv[2])
import anabranch
from test_fit_early_stopping import OPTIONS, VALIDATED, network

rank, results = anabranch.mpi().rank, []
stop = dict(epochs=9, on_epoch=(lambda epoch: epoch.number == 3) if rank == 0 else None, **OPTIONS)
for options in (stop, stop | {"strategy": "downpour"}, VALIDATED | {"keep": "best", "patience": 3, "batch_size": 6}):
    fitted = anabranch.fit(module := network(batch_norm=True), sys.argv[3], **options)
    results.append([len(fitted.epochs), [tensor.tolist() for tensor in module.state_dict().values()]])
Path(sys.argv[1] + str(rank)).write_text(json.dumps(results))
"""


@pytest.mark.processes
@pytest.mark.skipif(find_mpirun() is None, reason="no mpirun beside this Python or on the path")
def test_mpi_ranks_stop_early_at_the_same_epoch_with_the_same_weights(data: str, tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    done = run_mpi(2, tmp_path / "script.py", [str(tmp_path / "out"), str(Path(__file__).parent), data], tmp_path)
    assert done.returncode == 0, done.stderr
    first, second = (json.loads((tmp_path / f"out{rank}").read_text()) for rank in range(2))
    assert first == second
    assert first[0][0] == 3
    assert first[1][0] < 9
    module = network(batch_norm=True)
    fitted = anabranch.fit(module, data, workers=2, keep="best", patience=3, **VALIDATED | {"batch_size": 6})
    assert first[2] == [len(fitted.epochs), [tensor.tolist() for tensor in module.state_dict().values()]]


# --- invalid options


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"patience": 2, "strategy": "easgd"}, "patience 2 requires a synchronous strategy, but strategy easgd"),
        ({"keep": "best", "strategy": "hogwild"}, "keep.*best.* requires a synchronous strategy"),
        ({"patience": 0}, "patience must be at least 1 epoch, but got 0"),
        ({"validation_fraction": 0.2}, "validation_fraction requires patience or keep='best'"),
        ({"patience": 2, "validation_fraction": 1.5}, r"validation fraction must be at least 0 and below 1, got 1\.5"),
    ],
)
def test_invalid_early_stopping_options_raise_usage_error(data: str, options: dict[str, Any], message: str) -> None:
    with pytest.raises(UsageError, match=message):
        anabranch.fit(network(), data, **OPTIONS | options)


def test_early_stopping_patience_is_rejected_for_a_deep_belief_network(data: str) -> None:
    with pytest.raises(UsageError, match=r"patience 2 only applies to an MLP.* the model is dbn:16-8\. Remove"):
        anabranch.fit("dbn:16-8", data, patience=2, **OPTIONS)
