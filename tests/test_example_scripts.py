"""The scripts in `examples/`."""

import json
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from site_threads import RelayCoordinator

pytestmark = pytest.mark.processes
EXAMPLES = Path(__file__).parents[1] / "examples"
SCRIPT = EXAMPLES / "finetune_distilgpt2.py"


def run_python(folder, *arguments):
    done = subprocess.run([sys.executable, *arguments], cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def run_on_processes(count, folder, *arguments):
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(count)]
    # Without --no-python, torchrun adds -u, which starts a cold Python.
    return run_python(folder, *torchrun, "--no-python", sys.executable, *arguments)


def test_every_script_is_listed_in_the_readme_and_named_here():
    for script in EXAMPLES.glob("*.py"):
        assert f"examples/{script.name}" in (EXAMPLES / "README.md").read_text()
        assert f'"{script.name}"' in Path(__file__).read_text()


@pytest.mark.usefixtures("warm_python")
def test_slower_link_delays_allreduce_more_than_diloco(tmp_path):
    output = run_python(tmp_path, EXAMPLES / "plan_cluster.py")
    allreduce, diloco = (
        list(map(float, re.findall(rf"{name}.* (\S+) h,", output))) for name in ("allreduce", "diloco")
    )
    assert len(allreduce) == len(diloco) == 3
    assert allreduce[-1] / allreduce[0] > 3 * diloco[-1] / diloco[0] > 3


@pytest.mark.usefixtures("warm_python")
def test_custom_strategy_is_ranked_with_both_values_of_its_hyperparameter(tmp_path):
    output = run_python(tmp_path, EXAMPLES / "custom_strategy.py")
    rows = re.findall(r"^(pull 0\.\d|allreduce|one process) +\d=? ", output, re.MULTILINE)
    assert sorted(rows) == ["allreduce", "one process", "pull 0.2", "pull 0.8"]


@pytest.mark.usefixtures("warm_python")
def test_own_loop_ends_with_the_same_low_error_on_both_ranks(tmp_path):
    output = run_on_processes(2, tmp_path, EXAMPLES / "own_loop.py")
    first, second = re.findall(r"rank \d of 2: test error ([\d.]+)%", output)
    assert first == second
    assert float(first) < 15


@pytest.mark.usefixtures("warm_python")
def test_hosted_loop_ends_with_the_same_low_error_at_both_sites(tmp_path):
    host = ["-m", "anabranch", "host", "--try-sites", "2", "--"]
    output = run_python(tmp_path, *host, sys.executable, EXAMPLES / "hosted_loop.py")
    (error,) = re.findall(r"test error ([\d.]+)%", output)
    assert float(error) < 15
    assert any(f"test error {error}%" in log.read_text() for log in tmp_path.glob(".anabranch/**/site2/*.log"))


# The example has a fixed model, and starts three times.
@pytest.mark.usefixtures("warm_python")
def test_pretraining_on_two_sites_resumes_in_mid_round_with_any_number_of_processes(tmp_path):
    (tmp_path / "text.txt").write_text("one two three four " * 200)

    def pretrain(processes):
        options = ["text.txt", "--steps", "10", "--every", "4", "--save-every", "6"]
        output = run_on_processes(processes, tmp_path, EXAMPLES / "pretrain_two_sites.py", *options)
        start, loss = re.search(r"from step (\d+) to 10: final loss (\S+)", output).groups()
        return int(start), float(loss)

    start, loss = pretrain(4)  # its last four steps are not saved, as if it had been killed
    assert start == 0
    assert loss < 3
    assert pretrain(4) == (6, loss)
    assert pretrain(2) == (6, pytest.approx(loss, abs=1e-4))
    assert len((EXAMPLES / "pretrain_two_sites.py").read_text().splitlines()) < 120


def finetune(folder, *arguments):
    """Run the script on two processes, and return the validation loss before and after."""
    (folder / "text.txt").write_text("one two three four " * 200)
    options = ["--text", "text.txt", "--length", "8", "--validation", "2", *arguments]
    output = run_on_processes(2, folder, SCRIPT, *options)
    figures = re.search(r"loss: (\S+) before, (\S+) after\nper step: [\d.]+ s", output)
    return tuple(map(float, figures.groups()))


@pytest.mark.usefixtures("warm_python", "warm_transformers")
@pytest.mark.parametrize("strategy", ["torch-ddp", "diloco"])
def test_finetuning_lowers_the_loss_and_saves_the_model(tmp_path, strategy):
    import tokenizers
    import transformers

    vocabulary = {word: number for number, word in enumerate(["?", "one", "two", "three", "four"])}
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "?"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    transformers.PreTrainedTokenizerFast(tokenizer_object=words, unk_token="?").save_pretrained(tmp_path / "tiny")
    sizes = {"vocab_size": 5, "n_positions": 8, "n_embd": 128, "n_layer": 1, "n_head": 2}
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))
    model.save_pretrained(tmp_path / "tiny")

    before, after = finetune(tmp_path, "--model", "tiny", "--strategy", strategy, "--steps", "20", "--out", "new")

    assert after < before / 2
    assert (tmp_path / "new" / "model.safetensors").is_file()


@pytest.mark.full_only  # It downloads and trains 82 million weights.
@pytest.mark.usefixtures("warm_python", "warm_transformers")
def test_distilgpt2_is_loaded_by_name_and_finetuned_with_allreduce(tmp_path):
    from huggingface_hub import snapshot_download

    try:
        snapshot_download("distilbert/distilgpt2", allow_patterns=["*.json", "*.txt", "model.safetensors"])
    except Exception as error:  # each HTTP client has its own classes
        pytest.skip(f"distilgpt2 cannot be downloaded: {error}")

    before, after = finetune(tmp_path, "--strategy", "allreduce", "--steps", "2", "--every", "1")

    assert after < before


def run_at_two_sites(folder, make_arguments):
    relay = RelayCoordinator(folder)

    def run_site(name):
        invitation = ["invite", name, "--keys", relay.keys.path, "--address", f"127.0.0.1:{relay.port}"]
        (folder / f"{name}.token").write_text(run_python(folder, "-m", "anabranch", *invitation))
        return run_python(folder, *make_arguments(name))

    try:
        with ThreadPoolExecutor() as pool:
            return "".join(pool.map(run_site, ["east", "west"]))
    finally:
        relay.stop()


@pytest.mark.usefixtures("warm_python")
def test_own_loop_learns_at_two_sites(tmp_path):
    output = run_at_two_sites(tmp_path, lambda name: [EXAMPLES / "own_loop.py", f"{name}.token"])
    first, second = re.findall(r"rank \d of 2: test error ([\d.]+)%", output)
    assert float(first) == float(second) < 15


@pytest.mark.usefixtures("warm_python", "warm_transformers")
@pytest.mark.parametrize("has_own_chats", [False, True])
def test_two_sites_learn_one_adapter_from_their_chats(has_own_chats, tmp_path, monkeypatch):
    import tokenizers
    import transformers

    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("HF_HUB_DISABLE_TELEMETRY", "1")
    vocabulary = {word: number for number, word in enumerate([".", "user", "assistant", "east", "west"])}
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "."))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token=".")
    tokenizer.chat_template = "{% for x in messages %}{{ x.role }} {{ x.content }} . {% endfor %}"
    tokenizer.save_pretrained(tmp_path / "tiny")
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=5, **sizes)).save_pretrained(tmp_path / "tiny")
    for name, count in (("east", 120), ("west", 40)):
        chat = {"messages": [{"role": role, "content": name} for role in ("user", "assistant")]}
        (tmp_path / f"{name}.jsonl").write_text(f"{json.dumps(chat)}\n" * count)

    script = EXAMPLES / "lora_chats.py"

    def make_command(name):
        data = [f"{name}.jsonl", "--own-chats"] if has_own_chats else ["east.jsonl"]
        return [script, f"{name}.token", *data, "--model", "tiny"]

    output = run_at_two_sites(tmp_path, make_command)

    losses = re.findall(r"(\S+) before, (\S+) after", output)
    assert [float(after) < 0.9 * float(before) for before, after in losses] == [True, True]
    east, west = tmp_path.glob("runs/*/adapter_model.safetensors")
    assert east.read_bytes() == west.read_bytes()
