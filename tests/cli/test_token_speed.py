"""Tokens per second and MFU, checked against torch's FLOP counter, `plan` and the data sheets."""

import json
from functools import partial

import pytest
import torch
from cli_helpers import assert_same_result, interrupting_training, read_step_log, resume, summary
from torch import nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils.checkpoint import checkpoint
from torch.utils.flop_counter import FlopCounterMode

import anabranch
from anabranch.cli.main import main
from anabranch.models.meta import copy_to_meta
from anabranch.models.transformer import GPT
from anabranch.objectives.model_loss import ModelLoss
from anabranch.planning.model_sources import profile_model
from anabranch.training import tokens
from anabranch.training.callbacks.progress import PlainDisplay
from anabranch.training.tokens import Processor, count_step_flops, find_peak
from anabranch.types import Batch

pytestmark = pytest.mark.slow

MODEL = "gpt:layers=1,width=16,heads=2,context=8"
IDS = torch.randint(256, (64, 8), generator=torch.Generator().manual_seed(0))


def count_with_torch(module, *args):
    with sdpa_kernel(SDPBackend.MATH), FlopCounterMode(display=False) as counter:
        output = module(*args)
        (output["loss"] if isinstance(output, dict) else output.sum()).backward()
    return counter.get_total_flops() / len(args[0])


@pytest.fixture
def text(tmp_path):
    (path := tmp_path / "text.txt").write_text("to be, or not to be, that is the question. " * 100)
    return str(path)


@pytest.mark.sampled
@pytest.mark.parametrize("frozen", [False, True])
@pytest.mark.parametrize("reentrant", [None, False, True])
def test_flops_equal_torchs_count_without_recomputation(reentrant, frozen):
    module = GPT(16, 2, 2, 8)
    module.decoder.layers[0].requires_grad_(not frozen)
    expected = count_with_torch(module, IDS, IDS)
    module, _ = copy_to_meta(module, None)
    for layer in module.decoder.layers if reentrant is not None else ():
        layer.forward = partial(checkpoint, layer.forward, use_reentrant=reentrant)
    assert count_step_flops(module, Batch(IDS, IDS), ModelLoss()) == expected


def on_gpu(name, host="a", index=0):
    return Processor(host, 1, 1, [0], {}, name, str(index))


def test_gpu_peak_is_the_data_sheets_for_each_distinct_device():
    h100 = partial(on_gpu, "NVIDIA H100 80GB HBM3")
    peak = find_peak([h100(), h100(), h100(index=1), h100(host="b"), on_gpu("NVIDIA L4", "c")], "bf16-mixed")
    assert peak.flop_per_second == 3 * 989e12 + 121e12
    assert peak.source == "data sheet of 3 x H100 SXM 80 GB and 1 x L4 24 GB"
    assert find_peak([h100()], "float32").flop_per_second == 67e12
    assert find_peak([on_gpu("AMD Instinct MI300X")], "bf16-mixed").flop_per_second == 1307e12
    for name in ("NVIDIA H100 NVL", "NVIDIA A100-SXM4-40GB MIG 1g.5gb", "AMD Instinct MI250X", ""):
        assert find_peak([h100(), on_gpu(name, index=1)], "bf16-mixed") is None


def test_cpu_peak_counts_the_cores_that_can_work_at_once():
    def count(*processors):
        one = find_peak([Processor("a", 1, 1, [0], {})], "float32")
        return find_peak(processors, "float32").flop_per_second / one.flop_per_second

    cores = [0, 1, 2, 3]
    assert count(*[Processor("a", 1, 2, cores, {})] * 16) == pytest.approx(2)  # ranks in one process
    assert count(*(Processor("a", pid, 2, cores, {}) for pid in range(3))) == pytest.approx(4)
    assert count(*(Processor(host, 1, 4, cores, {"group": 3.0}) for host in "ab")) == pytest.approx(6)


@pytest.mark.parametrize("workers", [1, 3, 16])
def test_language_model_reports_tokens_and_mfu(workers, text):
    options = {"strategy": "allreduce", "max_steps": 4, "batch_size": 2, "threads": 1, "progress": False}
    result = anabranch.fit(MODEL, text, workers=workers, **options)
    summary, flop = result.summary, count_with_torch(GPT(16, 1, 2, 8), IDS, IDS)
    assert summary["tokens"] == 8 * summary["examples"]
    assert result.tokens_per_second == pytest.approx(summary["tokens"] / result.seconds, rel=1e-3)
    layers = profile_model(MODEL).layers
    assert 8 * summary["flop_per_token"] == flop == sum(x.forward_flops + x.backward_flops for x in layers)
    achieved = flop * summary["examples"] / result.seconds
    assert result.mfu == pytest.approx(achieved / summary["mfu_peak_flop_per_second"], rel=2e-3)
    assert summary["mfu_peak_source"] == "measured matmul rate of 1 CPU core"
    assert "tokens/s, MFU" in repr(result)


class Tagger(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.output = nn.Embedding(256, 4), nn.Linear(4, 256)

    def forward(self, x):
        return self.output(self.embedding(x)).transpose(1, 2)


@pytest.mark.parametrize("as_dicts", [False, True])
def test_users_module_on_tokens_reports_them(as_dicts, monkeypatch):
    monkeypatch.setattr(tokens, "MIN_COUNTED_SECONDS", 0.0)
    if as_dicts:
        module, data, options = GPT(16, 1, 2, 8), [{"input_ids": row, "labels": row} for row in IDS], {}
    else:
        module, data, options = Tagger(), (IDS, IDS), {"loss": nn.functional.cross_entropy}
    flop = count_with_torch(module, *[IDS] * (1 + as_dicts))
    result = anabranch.fit(module, data, epochs=1, progress=False, **options)
    assert result.summary["tokens"] == 8 * result.summary["examples"]
    assert result.summary["flop_per_token"] == flop / 8
    assert 0 < result.mfu < 1


def test_categorical_columns_are_not_tokens():
    module = nn.Sequential(nn.Embedding(256, 4), nn.Flatten(), nn.Linear(32, 2))
    result = anabranch.fit(module, (IDS, IDS[:, 0] % 2), epochs=1, progress=False)
    assert result.tokens_per_second is result.mfu is None


def test_train_shows_tokens_in_progress_lines_summary_tensorboard_and_report(text, tmp_path, capsys, monkeypatch):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    monkeypatch.setattr(PlainDisplay, "pause", 0.0)
    out, options = tmp_path / "run", ["--max-steps", "6", "--eval-every", "3", "--batch-size", "2", "--tensorboard"]
    assert main(["train", text, "--model", MODEL, *options, "--out", str(out)]) == 0
    lines = capsys.readouterr().out.splitlines()
    progress = [line for line in lines if line.startswith("training: step ")]
    assert len(progress) == 6 + 2
    assert ["mean loss" in line for line in progress] == [False, False, False, True] * 2
    assert all(len(line) <= 80 and ("tokens/s" in line or "tok/s" in line) for line in progress)
    assert any(line.startswith("MFU ") and "measured matmul rate" in line for line in lines)
    events = EventAccumulator(str(out / "tensorboard")).Reload()
    steps = [x for x in map(json.loads, (out / "steps.jsonl").read_text().splitlines()) if x["kind"] == "step"]
    for tag, key in (("step_loss", "loss"), ("gradient_norm", "gradient_norm")):
        logged = {event.step: event.value for event in events.Scalars(f"training/{tag}")}
        assert logged == pytest.approx({line["step"] + 1: line[key] for line in steps})
    for tag in ("tokens_per_second", "mfu"):
        assert [event.step for event in events.Scalars(f"training/{tag}")] == [3, 6]
    assert main(["report", str(out)]) == 0
    page = (out / "report.html").read_text(encoding="utf-8")
    assert all(words in page for words in ("Gradient norm", "tokens per second", "measured matmul rate"))


def test_resumed_run_logs_the_same_steps(text, tmp_path, monkeypatch):
    options = ["--strategy", "diloco", "--every", "2", "--workers", "3", "--max-steps", "8", "--eval-every", "3"]
    command = ["train", text, "--model", MODEL, *options, "--batch-size", "2", "--checkpoint-seconds", "0", "--out"]
    assert main([*command, str(tmp_path / "whole")]) == 0
    with interrupting_training(monkeypatch, steps=5):
        assert main([*command, str(tmp_path / "run")]) == 130
    assert resume(tmp_path / "run") == 0
    assert_same_result(tmp_path / "whole", tmp_path / "run")
    assert sum("gradient_norm" in line for line in read_step_log(tmp_path / "run")) == 8
    assert summary(tmp_path / "run")["tokens"] == 8 * 3 * 2 * 8


def test_run_that_resumes_in_its_last_epoch_reports_the_mfu(text, tmp_path, monkeypatch):
    monkeypatch.setattr("anabranch.training.journal.MIN_INTERRUPT_SECONDS", 0)
    monkeypatch.setattr("anabranch.training.journal.POLL_SECONDS", 1e-9)
    options = ["--model", MODEL, "--max-steps", "8", "--batch-size", "2", "--checkpoint-seconds", "0"]
    with interrupting_training(monkeypatch, saves=1):
        assert main(["train", text, *options, "--out", str(tmp_path / "run")]) == 130
    assert resume(tmp_path / "run") == 0
    assert summary(tmp_path / "run")["tasks"][0]["epochs"] == 1
    assert 0 < summary(tmp_path / "run")["mfu"] < 1
