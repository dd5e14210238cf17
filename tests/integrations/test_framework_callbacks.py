"""The callbacks for the trainers of transformers and Lightning, on two processes that import each framework once."""

import shutil

import pytest
import torch
from framework_runs import run_lightning_with, run_transformers
from safetensors.torch import load_file, save_file

from anabranch.integrations.frameworks.attachment import FORMAT
from anabranch.models import extra_state

DILOCO = {"strategy": "diloco", "every": 4}
STREAMING = {"strategy": "streaming-diloco", "every": 4, "fragments": 2, "delay": 1}
EVALUATING = {"eval_strategy": "steps", "eval_steps": 2}
TIMEOUT = 300  # includes importing a framework on a busy machine


@pytest.fixture(scope="module")
def hf(ranks, warm_transformers):
    return lambda *arguments: ranks.run(run_transformers, *arguments, timeout=TIMEOUT)


@pytest.fixture(scope="module")
def lit(ranks):
    return lambda *arguments, **options: ranks.run(run_lightning_with, options, *arguments, timeout=TIMEOUT)


@pytest.fixture(scope="module")
def hf_diloco(hf, tmp_path_factory):
    folder = tmp_path_factory.mktemp("transformers")
    return folder, hf(folder, DILOCO, None, EVALUATING)


@pytest.fixture(scope="module")
def lit_diloco(lit, tmp_path_factory):
    folder = tmp_path_factory.mktemp("lightning")
    return folder, lit(folder, DILOCO)


def assert_equal(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


def assert_same_models(*results):
    for result in results:
        assert (result.get("error"), result["warnings"]) == (None, [])
        assert_equal(result["state"], results[0]["state"])


def assert_errors(results, text):
    assert all(result["error"].startswith("CheckpointError") and text in result["error"] for result in results), results


@pytest.mark.core
@pytest.mark.parametrize("step", [2, 4, 6])  # in a round, at its end, and in a round at the end of an epoch
def test_transformers_resumes_diloco_exactly_from_another_folder(hf, hf_diloco, tmp_path, step):
    folder, whole = hf_diloco
    assert_same_models(*whole, *hf(tmp_path, DILOCO, folder / f"checkpoint-{step}", EVALUATING))
    assert [result["allreduces"] for result in whole] == [0, 0]


@pytest.mark.parametrize(
    ("spread", "lora"), [(STREAMING, False), ({"strategy": "allreduce", "compress": "int8"}, False), (DILOCO, True)]
)
def test_transformers_resumes_exactly_after_rotating_checkpoints(hf, tmp_path, spread, lora):
    whole = hf(tmp_path, spread, None, {"save_total_limit": 2}, lora)
    assert sorted(path.name for path in tmp_path.glob("checkpoint-*")) == ["checkpoint-10", "checkpoint-12"]
    unsaved = hf(tmp_path / "unsaved", spread, None, {"save_strategy": "no"}, lora)
    assert_same_models(*whole, *unsaved, *hf(tmp_path / "resumed", spread, tmp_path / "checkpoint-10", None, lora))


def test_transformers_allreduce_equals_ddp_with_clipping_and_accumulation(hf, tmp_path):
    ddp, spread = hf(tmp_path / "ddp", None), hf(tmp_path, {"strategy": "allreduce"})
    assert_same_models(*ddp, *spread, *hf(tmp_path / "resumed", {"strategy": "allreduce"}, tmp_path / "checkpoint-4"))
    assert (ddp[0]["allreduces"], spread[0]["allreduces"]) == (12, 0)
    assert_errors(hf(tmp_path, DILOCO, tmp_path / "ddp/checkpoint-4"), "saved without SpreadCallback")


def test_transformers_evaluates_and_saves_the_model_that_stopping_would_give(hf, hf_diloco, tmp_path):
    folder, whole = hf_diloco
    stopped, _ = hf(tmp_path, DILOCO, None, EVALUATING | {"max_steps": 6, "save_strategy": "no"})
    saved = load_file(folder / "checkpoint-6/model.safetensors")
    torch.testing.assert_close(saved, load_file(tmp_path / "final/model.safetensors"), rtol=0, atol=1e-6)
    assert whole[0]["losses"][6] == pytest.approx(stopped["final loss"], abs=1e-6)


@pytest.mark.parametrize("saving", ["steps", "best"])
def test_transformers_ends_with_the_best_checkpoint(hf, tmp_path, saving):
    best = {"load_best_model_at_end": True, "metric_for_best_model": "loss", "greater_is_better": True}
    arguments = EVALUATING | best | {"save_strategy": saving, "save_total_limit": 1, "max_steps": 10}
    results = hf(tmp_path, DILOCO, None, arguments)
    assert_same_models(*results)
    assert not results[0]["best"].endswith("-10")
    assert results[0]["final loss"] == max(results[0]["losses"].values())
    assert_equal(load_file(tmp_path / "final/model.safetensors"), load_file(f"{results[0]['best']}/model.safetensors"))


@pytest.mark.parametrize("fault", ["incomplete", "damaged", "other weights", "newer Anabranch"])
def test_transformers_reports_a_state_that_only_one_rank_cannot_use(hf, hf_diloco, tmp_path, fault):
    checkpoint = shutil.copytree(hf_diloco[0] / "checkpoint-6", tmp_path / "checkpoint-6")
    path = checkpoint / "anabranch_state_1.safetensors"
    if fault == "incomplete":
        path.unlink()
    elif fault == "damaged":
        path.write_bytes(path.read_bytes()[:-9])
    elif fault == "other weights":
        shutil.copy(hf_diloco[0] / "checkpoint-2" / path.name, path)
    else:
        save_file({"header": extra_state.encode("header", {"format": FORMAT + 1})}, path)
    assert_errors(hf(tmp_path, DILOCO, checkpoint), fault)


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"every": 3}, "saved with every=4, but this run has every=3"),
        ({"outer_momentum": 0.5, "compress": "int8"}, "outer_momentum=0.9, compress='none', but"),
        ({"strategy": "bmuf"}, "saved with strategy='diloco', but this run has strategy='bmuf'."),
    ],
)
def test_trainers_reject_a_resume_with_other_strategy_options(hf, hf_diloco, lit, lit_diloco, tmp_path, changes, text):
    assert_errors(hf(tmp_path, DILOCO | changes, hf_diloco[0] / "checkpoint-6"), text)
    assert_errors(lit(tmp_path, DILOCO | changes, lit_diloco[0] / "epoch=1.ckpt"), text)


@pytest.mark.parametrize(("number", "missing"), [(1, ["options", "sites", "copies"]), (2, ["sites", "copies"])])
def test_transformers_resumes_from_a_state_of_an_older_format(hf, hf_diloco, tmp_path, number, missing):
    checkpoint = shutil.copytree(hf_diloco[0] / "checkpoint-6", tmp_path / "old/checkpoint-6")
    for path in checkpoint.glob("anabranch_state_*"):
        tensors = {name: tensor.clone() for name, tensor in load_file(path).items()}
        header = extra_state.decode(tensors["header"], torch.device("cpu")) | {"format": number}
        for key in missing:
            del header[key]
        save_file(tensors | {"header": extra_state.encode("header", header)}, path)
    assert_same_models(*hf_diloco[1], *hf(tmp_path, DILOCO, checkpoint, EVALUATING))


def test_transformers_evaluation_loss_is_the_same_during_and_after_training(hf, tmp_path):
    for result in hf(tmp_path, DILOCO, None, EVALUATING | {"max_steps": 4, "save_strategy": "no"}, False, True):
        assert result["losses"][4] == result["final loss"]


@pytest.mark.core
@pytest.mark.parametrize("epoch", [0, 1])
def test_lightning_resumes_diloco_exactly_within_a_round(lit, lit_diloco, tmp_path, epoch):
    folder, whole = lit_diloco
    assert_same_models(*whole, *lit(tmp_path, DILOCO, folder / f"epoch={epoch}.ckpt"))
    assert [result["allreduces"] for result in whole] == [0, 0]


@pytest.mark.parametrize(
    ("spread", "options"),
    [
        (DILOCO | {"every": 3}, {}),  # saves at the end of a round
        ({"strategy": "averaging"}, {}),  # averages once per epoch
        (STREAMING, {}),
        (DILOCO | {"every": 5}, {"manual": True}),
        (DILOCO, {"scaled": True}),
    ],
)
def test_lightning_resumes_exactly(lit, tmp_path, spread, options):
    whole = lit(tmp_path, spread, **options)
    assert_same_models(*whole, *lit(tmp_path / "resumed", spread, tmp_path / "epoch=1.ckpt", **options))
    assert whole[0]["allreduces"] == 0


@pytest.mark.parametrize("scaled", [False, True])
def test_lightning_allreduce_equals_ddp_with_clipping_and_accumulation(lit, tmp_path, scaled):
    ddp, spread = lit(tmp_path / "ddp", None, scaled=scaled), lit(tmp_path, {"strategy": "allreduce"}, scaled=scaled)
    resumed = lit(tmp_path / "resumed", {"strategy": "allreduce"}, tmp_path / "epoch=1.ckpt", scaled=scaled)
    assert_same_models(ddp[0], *spread, *resumed)
    assert (ddp[0]["allreduces"], spread[0]["allreduces"]) == (12, 0)


def test_lightning_validates_and_saves_the_model_that_stopping_gives(lit, lit_diloco, tmp_path):
    folder, whole = lit_diloco
    stopped, _ = lit(tmp_path, DILOCO, None, {"max_epochs": 2}, weights_only=True)
    saved = [torch.load(path / "epoch=1.ckpt", weights_only=True)["state_dict"] for path in (folder, tmp_path)]
    for state in (*saved, whole[0]["validated"][1], whole[1]["validated"][1]):
        torch.testing.assert_close(state, stopped["state"], rtol=0, atol=1e-6)


def test_lightning_resumes_exactly_from_a_checkpoint_saved_after_fit(lit, lit_diloco, tmp_path):
    lit(tmp_path, DILOCO, None, {"max_epochs": 2})
    assert_same_models(*lit_diloco[1], *lit(tmp_path / "resumed", DILOCO, tmp_path / "final.ckpt"))


def test_lightning_reports_a_checkpoint_without_state_or_from_other_ranks(lit, lit_diloco, tmp_path):
    checkpoint, path = torch.load(lit_diloco[0] / "epoch=1.ckpt", weights_only=True), tmp_path / "changed.ckpt"
    states = checkpoint.pop("anabranch")
    torch.save(checkpoint, path)
    assert_errors(lit(tmp_path, DILOCO, path), "saved without SpreadCallback")

    (tmp_path / "state").write_bytes(states[0].numpy().tobytes())
    header = extra_state.decode(load_file(tmp_path / "state")["header"], torch.device("cpu"))
    save_file({"header": extra_state.encode("header", header | {"ranks": 1})}, tmp_path / "state")
    state = torch.frombuffer(bytearray((tmp_path / "state").read_bytes()), dtype=torch.uint8)
    torch.save(checkpoint | {"anabranch": [state]}, path)
    assert_errors(lit(tmp_path, DILOCO, path), "saved by 1 rank(s), but this run has 2")

    first, second = lit(tmp_path, DILOCO | {"strict": False}, path)
    assert_equal(first["state"], second["state"])
    assert ["restarts from the checkpoint's model" in text for text in first["warnings"]] == [True]
