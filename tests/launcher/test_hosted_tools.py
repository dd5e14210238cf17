"""Other people's training tools as sites, unedited. `.ci/tools` installs those that the tests' environment lacks."""

import json
import os
import re
import sys
from pathlib import Path

import pytest
import torch
from launched import HERE, PYTHON, UNCHECKED, make_starter
from safetensors.torch import load_file
from site_threads import wait_until
from time_limits import scale_timeout

pytestmark = [pytest.mark.processes, pytest.mark.skipif(sys.platform == "win32", reason="uses signals")]

FLAGS = (
    "--output_dir out --per_device_train_batch_size 4 --gradient_accumulation_steps 2 --num_train_epochs 2 "
    "--learning_rate 1e-3 --save_steps 5 --report_to none --use_cpu true --bf16 false --gradient_checkpointing false"
)
SFT = f"sft --model_name_or_path IN/model --dataset_name IN/chats {FLAGS}"
LIGHTNING = f"{HERE}/lightning_cli.py fit --seed_everything 0 --trainer.accelerator cpu"
LLAMA_FACTORY = {
    "model_name_or_path": "IN/model",
    "stage": "sft",
    "do_train": True,
    "finetuning_type": "lora",
    "dataset_dir": "IN/alpaca",
    "dataset": "sums",
    "template": "default",
    "output_dir": "out",
    "per_device_train_batch_size": 4,
    "gradient_accumulation_steps": 2,
    "num_train_epochs": 2,
    "learning_rate": 0.001,
    "save_steps": 5,
    "report_to": "none",
    "use_cpu": True,
    "dataloader_num_workers": 1,
}
# The environment of each tool, its command, and the files in which it leaves the trained weights.
TOOLS = {
    "trl-sft": ("", f"trl {SFT}", "out*/model.safetensors"),
    "trl-dpo": (
        "",
        f"trl dpo --model_name_or_path IN/model --dataset_name IN/pairs {FLAGS} --use_peft "
        "--lora_target_modules q_proj v_proj --lora_dropout 0",
        "out*/adapter_model.safetensors",
    ),
    "lightning": ("", f"python {LIGHTNING} --trainer.max_epochs 3", "**/checkpoints/*.ckpt"),
    "llamafactory": ("llamafactory", "llamafactory-cli train IN/job.yaml", "out*/adapter_model.safetensors"),
    "swift": (
        "ms-swift",
        "swift sft --model IN/model --model_type llama --template default --dataset IN/chats/train.jsonl --tuner_type "
        "lora --lora_dropout 0 --torch_dtype float32 --fp16 false --use_hf true --check_model false "
        f"--dataloader_num_workers 0 {FLAGS}",
        "out*/*/checkpoint-16/adapter_model.safetensors",
    ),
}
# It lets a test act while an unedited tool trains.
PACING = """
import os, time
from torch.optim.optimizer import register_optimizer_step_post_hook
register_optimizer_step_post_hook(lambda *_: time.sleep({seconds} if os.path.exists("../slow") else 0))
"""


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    from tool_inputs import write_inputs

    folder = tmp_path_factory.mktemp("inputs")
    write_inputs(folder)
    (folder / "job.yaml").write_text(json.dumps(LLAMA_FACTORY, indent=2).replace("IN/", f"{folder}/"))
    return folder


@pytest.fixture
def start(request, tmp_path):
    return make_starter(request, tmp_path)


def load_weights(folder, pattern):
    return [
        torch.load(path, weights_only=True)["state_dict"] if path.suffix == ".ckpt" else load_file(path)
        for path in sorted(folder.glob(pattern))
    ]


def assert_equal(first, second):
    torch.testing.assert_close(first, second, atol=0, rtol=0)


@pytest.mark.timeout(scale_timeout(600))
@pytest.mark.parametrize("strategy", ["allreduce", pytest.param("diloco --every 6", marks=pytest.mark.full_only)])
@pytest.mark.parametrize("tool", TOOLS)
def test_unedited_tool_saves_equal_weights_at_two_sites_and_with_exact_steps_its_lone_ones(
    tool, strategy, inputs, start
):
    package, command, pattern = TOOLS[tool]
    if package and "ANABRANCH_TOOLS" not in os.environ:
        pytest.skip("run .ci/tools")
    programs = Path(os.environ["ANABRANCH_TOOLS"], package, "bin") if package else Path(PYTHON).parent
    environment = {"PATH": f"{programs}{os.pathsep}{os.environ['PATH']}"}
    words = command.replace("IN/", f"{inputs}/").split()
    launcher = (programs / "python", "-m", "anabranch")
    run = start(
        "host", "--try-sites", "2", "--strategy", strategy, "--", *words, program=launcher, environment=environment
    )
    assert "Shares of the examples" in run.finish()
    first, second = load_weights(run.folder, pattern)
    assert_equal(first, second)
    if strategy == "allreduce":
        alone = start(*words[1:], program=[programs / words[0]], place="alone", environment=environment)
        alone.finish()
        torch.testing.assert_close([first], load_weights(alone.folder, pattern), atol=1e-5, rtol=0)


@pytest.mark.full_only
@pytest.mark.timeout(scale_timeout(900))
def test_trl_job_takes_late_returning_and_larger_sites_and_resumes_after_all_were_killed(inputs, start, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(PACING.format(seconds=scale_timeout(1)))
    (tmp_path / "slow").touch()
    environment = {"PYTHONPATH": os.pathsep.join([str(tmp_path), os.environ["PYTHONPATH"]])}
    arguments = [*SFT.replace("IN/", f"{inputs}/").split(), "--max_steps", "200"]
    torchrun = ("torchrun", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2", "-m", "trl.scripts.sft")

    def start_host(*options):
        return start("host", *options, "--", "trl", *arguments, environment=environment)

    def start_friend(*command):
        return start("join", token, "--", *command, place="friend", environment=environment)

    host = start_host(*UNCHECKED)
    token = host.read_token()
    host.await_text("starts at round 0")
    friend = start_friend("trl", *arguments)
    friend.await_text("with the state of host")
    wait_until(lambda: any(friend.folder.glob("out/*/trainer_state.json")), 100)
    friend.kill()
    friend = start_friend("trl", *arguments)
    friend.await_text("with the state of host")
    assert "This site resumes from" in friend.output
    friend.kill()
    friend = start_friend(*torchrun, *arguments[1:])
    friend.await_text("with the state of host")
    wait_until(lambda: any(friend.folder.glob("out/*/anabranch_state_1.safetensors")), 100)
    wait_until(lambda: len([*friend.folder.glob("out/*/anabranch_state_1.safetensors")]) > 1, 100)
    host.kill()
    friend.kill()
    host = start_host()
    friend = start_friend(*torchrun, *arguments[1:])
    for run in (host, friend):
        run.await_text("This site resumes from out/checkpoint-")
    friend.await_text("split each batch")
    host.await_text("split each batch")
    assert "order of their own" not in host.output
    (tmp_path / "slow").unlink()
    friend.finish()
    assert host.read_token() == token
    assert "starts at round 0" not in host.finish()
    assert_equal(*(load_file(run.folder / "out/model.safetensors") for run in (host, friend)))


@pytest.mark.full_only
def test_trainer_saves_on_sigterm_and_ignores_the_checkpoints_of_an_earlier_job(inputs, start, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(PACING.format(seconds=0.3))
    environment = {"PYTHONPATH": os.pathsep.join([str(tmp_path), os.environ["PYTHONPATH"]])}
    words = ["trl", *SFT.replace("IN/", f"{inputs}/").split(), "--save_steps", "1000", "--logging_steps", "1"]
    start("host", *UNCHECKED, "--", *words).finish()
    (tmp_path / "slow").touch()
    run = start("host", *UNCHECKED, "--", *words, environment=environment)
    run.await_text("'loss'", 3)
    run.process.terminate()
    output = run.finish(143)
    assert "resumes from" not in output
    assert "from which training can resume" in output
    assert "This site resumes from out/checkpoint-" in start("host", "--", *words).finish()


def test_lightning_resumes_from_the_folder_of_its_last_start(start, tmp_path):
    (tmp_path / "slow").touch()
    command = ("--", PYTHON, *LIGHTNING.split(), "--trainer.max_epochs", "30")
    environment = {"PACKAGE": "pytorch_lightning"}
    run = start("host", *UNCHECKED, "--strategy", "allreduce", *command, environment=environment)
    wait_until(lambda: any(run.folder.glob("lightning_logs/version_0/checkpoints/epoch=[1-9]*.ckpt")), 100)
    run.process.terminate()
    run.process.wait(scale_timeout(60))
    (tmp_path / "slow").unlink()
    assert "resumes from lightning_logs/version_0/" in start("host", *command, environment=environment).finish()
    assert (run.folder / "lightning_logs/version_1/checkpoints/epoch=29-step=240.ckpt").is_file()


@pytest.mark.full_only
def test_lightnings_tuner_is_refused(start):
    finder = ("--trainer.callbacks", "LearningRateFinder")
    assert "Lightning's Tuner trains several times" in start(
        "host", *UNCHECKED, "--", PYTHON, *LIGHTNING.split(), *finder
    ).finish(2)


def test_recipe_for_accelerate_in_the_manual_saves_its_lone_weights_at_both_sites(start, tmp_path):
    page = (HERE.parents[1] / "docs/reference/launcher.md").read_text(encoding="utf-8")
    (tmp_path / "accelerated.py").write_text(re.search(r"```python\n(.*?)```", page, re.DOTALL)[1])
    script = (PYTHON, "../accelerated.py")
    host = start("host", *UNCHECKED, "--start-sites", "2", "--strategy", "allreduce", "--", *script)
    runs = [host, start("join", host.read_token(), "--", *script, place="friend"), start(program=script, place="alone")]
    for run in runs:
        run.finish()
    first, second, alone = (load_file(run.folder / "trained/model.safetensors") for run in runs)
    assert_equal(first, second)
    torch.testing.assert_close(first, alone, atol=1e-5, rtol=0)
