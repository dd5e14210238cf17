"""The commands of a plan: they parse, carry the job, run unchanged, and keep the user's text as text."""

import json
import os
import shlex
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
from time_limits import scale_timeout

import anabranch
from anabranch.errors import UsageError
from anabranch.planning.scripts import wrap_command, wrap_for_powershell

pytestmark = [pytest.mark.slow]

TINY = "transformer:layers=1,hidden=32,vocabulary=256,sequence_length=16"
HOSTILE = "-my data --x/$(touch made) 'it's\" `x`.txt"


def make_plan(strategies="diloco --every 30", model="1B", cluster="h100", **options):
    job = {"sites": 2, "gpus": 16, "steps": 1000, "curves": False, "coordinator": "HOST:29400"}
    return anabranch.plan(model, cluster, strategies=strategies, **job | options)


def read_options(command):
    words = shlex.split(command)
    words = words[words.index("train") + 1 :]
    return {word: value for word, value in zip(words, [*words[1:], ""], strict=True) if word.startswith("--")}


@pytest.mark.parametrize(("gpus", "batch"), [(2, 14), (6, 22), (16, 512), (32, 1024)])
@pytest.mark.filterwarnings("ignore:.* does not exist on this machine")
def test_commands_carry_the_batch_the_steps_and_the_layout(gpus, batch):
    plan = make_plan(gpus=gpus, global_batch=batch, coordinator="10.0.0.1:7", data="tokens")
    coordinator, *sites = plan.rows[0].commands
    assert coordinator == "anabranch coordinator --no-keys --listen 10.0.0.1:7"
    assert [read_options(site)["--site"] for site in sites] == ["0/2", "1/2"]
    options = read_options(sites[0])
    assert 2 * int(options["--batch-size"]) * int(options["--accumulate"]) == batch
    assert (options["--max-steps"], options["--dtype"], options["--data"]) == ("1000", "bf16-mixed", "tokens")
    assert options["--checkpoint-seconds"] == "300"
    assert int(options.get("--model-parallel", 1)) == gpus // 2
    assert (
        anabranch.plan(options["--model"], "h100", gpus=8, steps=1, curves=False, strategies="allreduce").parameters
        == plan.parameters
    )
    assert ("--nnodes 2" in sites[0]) == (gpus == 32)
    assert "placeholders" not in " ".join(plan.notes)


@pytest.mark.parametrize(
    ("model", "options", "named"),
    [
        ("gpt:layers=1,context=8,width=32", {"sequence_length": 16}, "gpt:layers=1,width=32,context=16"),
        ("gpt", {"sequence_length": 16}, "gpt:context=16"),
        ("mlp:784-500-10", {}, "mlp:784-500-10"),
        ("125M", {"sequence_length": 512}, "sequence_length=512"),
        (torch.nn.Linear(4, 4), {"example": (2, 4)}, "MODULE:FUNCTION"),
    ],
)
def test_model_is_named_as_train_takes_it(model, options, named):
    assert read_options(make_plan(model=model, **options).rows[0].commands[1])["--model"].endswith(named)


@pytest.mark.parametrize(
    ("strategy", "options", "reason"),
    [
        ("diloco", {"tensor_parallel": 2}, "your own loop"),
        ("diloco", {"dtype": "fp8"}, "your own loop"),
        ("diloco", {"model": "transformer:layers=4,hidden=512,lora_rank=8"}, "your own loop"),
        ("allreduce --overlap", {}, "your own loop"),
        ("allreduce --compress powersgd", {}, "full model"),
        ("gossip", {}, "do not support"),
        ("downpour", {}, "asynchronous"),
        (anabranch.DiLoCo(every=4), {}, "no name"),
    ],
)
def test_what_train_cannot_run_has_a_time_and_a_reason_but_no_commands(strategy, options, reason):
    plan = make_plan([strategy], **options)
    assert plan.rows[0].total_seconds
    assert plan.rows[0].commands == ()
    assert any("no commands" in note and reason in note for note in plan.notes)


def test_commands_send_what_the_plan_prices():
    mixed, half = (make_plan("allreduce", dtype=dtype).rows[0] for dtype in (None, "bf16"))
    assert mixed.bytes_between_sites == pytest.approx(2 * half.bytes_between_sites, rel=1e-3)
    assert ("--compress" in mixed.commands[1], read_options(half.commands[1])["--compress"]) == (False, "bf16")
    assert read_options(make_plan("averaging").rows[0].commands[1])["--every"] == "16"
    fast = make_plan(gpus=2, bandwidth="10Gbit/s", latency="50ms").rows[0]
    assert fast.commands[1].startswith("env ANABRANCH_CONNECTIONS=30 ")  # 125 MB in flight


def test_faster_layout_of_an_own_loop_is_noted():
    plan = make_plan(model="7B", gpus=64)
    assert "ZeRO-3" in plan.layout
    assert any("In your own loop" in note for note in plan.notes)


@pytest.mark.filterwarnings("ignore:.* does not exist on this machine")
def test_scripts_pass_a_hostile_path_on_as_one_argument(tmp_path):
    plan = make_plan(gpus=32, data=HOSTILE)
    plan.save(tmp_path)
    stand_ins = {"torchrun": 'printf "%s\\0" "$@"', "srun": 'exec "$@"', "scontrol": "echo first; echo second"}
    for name, text in stand_ins.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    printed = "\n".join(wrap_command(plan.rows[0].commands[1], 78))
    scripts = tmp_path / "scripts" / "diloco-every-30"
    for arguments, variables in [
        ([scripts / "site-0.sh"], {"FIRST_NODE": "first"}),
        ([scripts / "site-0.sbatch"], {}),
        (["-c", printed], {"FIRST_NODE": "first"}),
    ]:
        environment = os.environ | variables | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
        words = subprocess.check_output(["sh", *arguments], env=environment, cwd=tmp_path, text=True).split("\0")
        assert {f"--data={HOSTILE}", "first:29500"} <= set(words)
    assert not (tmp_path / "made").exists()
    assert "--nodes=2 --ntasks-per-node=1 --exclusive --gpus-per-node=8" in (scripts / "site-1.sbatch").read_text()
    assert subprocess.run(["sh", scripts / "site-0.sh"], capture_output=True, check=False).returncode


def test_plan_for_a_relay_says_how_to_invite_and_has_no_commands_for_allreduce():
    plan = make_plan("allreduce,diloco --every 30", coordinator="https://hub.example.org")
    assert plan["diloco --every 30"].commands[0] == "anabranch coordinator --listen 0.0.0.0:443 --keys keys"
    assert not plan["allreduce"].commands
    assert "anabranch invite 0/2 --keys keys > site-0.token" in " ".join(str(plan).split())


def test_new_plan_replaces_earlier_scripts_but_not_edited_ones(tmp_path):
    make_plan("allreduce").save(tmp_path)
    (plan := make_plan()).save(tmp_path)
    assert [path.name for path in (tmp_path / "scripts").iterdir()] == ["diloco-every-30"]
    assert anabranch.Plan.load(tmp_path) == plan
    (script := tmp_path / "scripts" / "diloco-every-30" / "site-0.sh").write_text("mine")
    with pytest.raises(UsageError, match="was edited"):
        plan.save(tmp_path)
    assert script.read_text() == "mine"


@pytest.mark.processes
@pytest.mark.parametrize(
    ("sites", "scheme", "is_auto"),
    [(1, "", False), (2, "", False), (2, "https://", False), (2, "", True), (2, "https://", True)],
)
def test_scripts_train_unchanged(sites, scheme, is_auto, tmp_path):
    (text := tmp_path / "a book.txt").write_text("A river that leaves the stream and joins it again. " * 200)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"{scheme}127.0.0.1:{probe.getsockname()[1]}"
    job = {"sites": sites, "nodes": sites, "workers": 2, "gpus": None, "steps": 12, "global_batch": 8, "microbatch": 2}
    if scheme:  # These sites differ in speed.
        job |= {"step_seconds": [0.01, 0.03]}
    plan = make_plan(
        "auto" if is_auto else "diloco --every 4", TINY, "ethernet-1g", data=text, coordinator=address, **job
    )
    plan.save(tmp_path)
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "OMP_NUM_THREADS": "1"}
    if scheme:
        subprocess.run(["sh", *tmp_path.glob("scripts/*/invite.sh")], cwd=tmp_path, env=environment, check=True)
    with ExitStack() as stack:
        processes = {}
        for script in sorted(tmp_path.glob("scripts/*/*.sh")):
            if script.stem in ("invite", "restart"):
                continue
            process = processes[script.stem] = subprocess.Popen(["sh", script], cwd=tmp_path, env=environment)
            stack.callback(process.wait)
            stack.callback(process.terminate)
        codes = [process.wait(scale_timeout(120)) for name, process in processes.items() if name != "coordinator"]
        assert codes == [0] * sites
    summaries = [json.loads(path.read_text()) for path in tmp_path.glob("runs/*/summary.json")]
    assert [summary["tasks"][0]["steps"] for summary in summaries] == [12] * sites
    assert sum(summary["tokens"] for summary in summaries) == plan.tokens
    if scheme and not is_auto:
        assert sorted(summary["tokens"] for summary in summaries) == [plan.tokens // 4, 3 * plan.tokens // 4]
    assert len({summary["weights_sha256"] for summary in summaries}) == 1


def test_powershell_gets_each_argument_as_text():
    command = """anabranch train "it's $5.txt" --model gpt:layers=2,width=8 --max-steps 10"""
    lines = wrap_for_powershell(command, 40)
    assert len(lines) > 1
    joined = "\n".join(lines).replace("`\n  ", "")
    assert joined == "anabranch train 'it''s $5.txt' --model 'gpt:layers=2,width=8' --max-steps 10"
