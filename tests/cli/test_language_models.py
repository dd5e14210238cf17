"""`--model gpt`, `--model transformer:SIZES` and `--model hf:NAME`, from the text file to the exported model."""

import json
import math
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from cli_helpers import error_message_of, interrupting_training, resume, summary
from torch.nn import functional as F

import anabranch
from anabranch.cli.main import main
from anabranch.errors import UsageError
from anabranch.planning import profile_model
from anabranch.training.config.model import ModelDescription
from anabranch.training.config.schema import Config
from anabranch.training.inputs.data import load_data
from anabranch.utils.notices import Notice

WORDS = ["one", "two", "three", "four", "five", "six", "seven"]
TEXT = " ".join(WORDS[n * n % 7] + " " + WORDS[n % 7] for n in range(200))
GPT = "gpt:layers=1,width=16,heads=2,context=16"
TRANSFORMER = "transformer:layers=1,hidden=16,heads=2,vocabulary=256,sequence_length=16"


@pytest.fixture(scope="module")
def book(tmp_path_factory):
    path = tmp_path_factory.mktemp("text") / "book.txt"
    path.write_text(TEXT)
    return str(path)


@pytest.fixture(scope="module")
def tiny(tmp_path_factory):
    """A folder with a tiny GPT-2 and a tokenizer of words."""
    transformers, tokenizers = pytest.importorskip("transformers"), pytest.importorskip("tokenizers")
    folder = tmp_path_factory.mktemp("tiny")
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({w: n for n, w in enumerate(["?", *WORDS])}, "?"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    transformers.PreTrainedTokenizerFast(tokenizer_object=words, unk_token="?").save_pretrained(folder)
    sizes = {"n_positions": 8, "n_embd": 8, "n_layer": 1, "n_head": 2, "bos_token_id": 0, "eos_token_id": 0}
    torch.manual_seed(0)
    transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=8, **sizes)).save_pretrained(folder)
    return folder


@pytest.fixture(params=["gpt", "transformer", "hf"])
def model(request):
    return {"gpt": GPT, "transformer": TRANSFORMER}.get(request.param) or f"hf:{request.getfixturevalue('tiny')}"


def arguments(book, model, out, *options):
    return ["--data", book, "--model", model, "--epochs", "2", "--threads", "1", "--out", str(out), *options]


def train(book, model, out, *options):
    assert main(["train", *arguments(book, model, out, *options)]) == 0
    return out


@pytest.fixture(scope="module")
def gpt_run(book, tmp_path_factory):
    return train(book, GPT, tmp_path_factory.mktemp("gpt") / "run", "--epochs", "12", "--lr", "0.02")


def run_printed_code(output):
    namespace = {}
    exec(output.partition("load it with:")[2], namespace)
    return namespace


def mean_test_loss(model, tokens, context):
    """Compute the loss on the last fifth of the windows by hand."""
    windows = torch.tensor(tokens[: len(tokens) // context * context]).view(-1, context)
    windows = windows[-round(len(windows) / 5) :]
    with torch.no_grad():
        return float(F.cross_entropy(model.eval()(windows)["logits"][:, :-1].mT, windows[:, 1:]))


@pytest.mark.parametrize("options", [{}, {"patience": 2}, {"validation_fraction": 0.25}])
def test_splits_are_consecutive_parts_of_the_text(book, options):
    data = load_data(Config().with_options(data=book, model=GPT, **options))
    parts = [part.features for part in (data.train, data.validation, data.test) if part is not None]
    joined, windows = bytes(torch.cat(parts).flatten().tolist()).decode(), len(TEXT) // 16
    unseen = round(windows / 5) if "validation_fraction" in options else 0  # A tuning run leaves out the test set.
    assert joined == TEXT[: 16 * (windows - unseen)]
    assert len(parts) == 2 + ("patience" in options)


@pytest.mark.parametrize(
    ("content", "name", "options", "expected"),
    [
        (b"", "a.txt", [], "a.txt is empty"),
        (b"x" * 21, "a.txt", [], "has 21 bytes, too few for 2 windows"),
        (b"x" * 99, "a.jsonl.zst", [], "Decompress it"),
        (None, "a.txt", [], "is not an existing file"),
        (b"x" * 99, "a.txt", ["--scale", "standard"], "--scale cannot be used"),
        (b"x" * 99, "a.txt", ["--test-fraction", "1"], "--test-fraction must be at least 0"),
        (b"x" * 99, "a.txt", ["--model", "gpt:width=30"], "not divisible by its 4 heads"),
        (b"x" * 99, "a.txt", ["--model", "gpt:depth=3"], "Invalid size 'depth=3'"),
        (b"x" * 99, "a.txt", ["--model", "gpt:context=1"], "context of 2 or more"),
        (b"x" * 99, "a.txt", ["--model", "transformer"], "needs at least layers and hidden"),
        (b"x" * 99, "a.txt", ["--model", "7"], "must be at least 1M"),
        (b"x" * 99, "a.txt", ["--model", "transformer:layers=1,hidden=8,seq=1"], "sequence_length of 2 or more"),
        (b"x" * 99, "a.txt", ["--model", "transformer:layers=1,hidden=8,vocab=255"], "has only 255 tokens"),
        (b"x" * 99, "a.txt", ["--model", "transformer:layers=1,hidden=1048576,vocab=256,seq=8"], "--parallelism fsdp"),
        (b"x" * 99, "a.txt", ["--model", "hf"], "names no model"),
        (b"x" * 99, "a.txt", ["--model", "hf:./missing"], "folder ./missing does not exist"),
    ],
)
def test_bad_input_is_explained(tmp_path, capsys, content, name, options, expected):
    if content is not None:
        (tmp_path / name).write_bytes(content)
    command = arguments(str(tmp_path / name), GPT, tmp_path / "run", *options)
    code = 1 if "empty" in expected or "too few" in expected else 2  # Bad data, or bad usage.
    assert expected in error_message_of(capsys, code, "train", *command)


def test_gpt_reads_other_encodings_as_bytes(tmp_path):
    (path := tmp_path / "latin.txt").write_bytes("é".encode("latin1") * 32)
    with pytest.warns(Notice, match="not UTF-8"):
        data = load_data(Config().with_options(data=str(path), model=GPT))
    assert data.train.features.tolist() == data.test.features.tolist() == [[0xE9] * 16]


def test_other_models_read_a_txt_file_as_a_table(tmp_path):
    (path := tmp_path / "table.txt").write_text(
        "a b label\n" + "".join(f"0.{n} 0.{n * n} {n % 2}\n" for n in range(20))
    )
    data = load_data(Config().with_options(data=str(path), model="mlp"))
    assert (data.train.width, data.classes) == (2, 2)


@pytest.mark.slow
@pytest.mark.parametrize("module", ["hf", "gpt", "transformer"])
def test_a_users_module_of_the_same_name_is_still_called(tmp_path, monkeypatch, capsys, module):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    assert ModelDescription.parse("hf:build").kind == "hf"
    (source := tmp_path / f"{module}.py").write_text("import torch\ndef build(): return torch.nn.Linear(64, 10)\n")
    sys.path_importer_cache.clear()
    try:
        assert summary(train("digits", f"{module}:build", tmp_path / "run"))["test_error"] < 0.5
    finally:
        sys.modules.pop(module, None)
    source.unlink()
    sys.path_importer_cache.clear()
    assert f"Cannot import '{module}'" in error_message_of(capsys, 2, "evaluate", "run")


def test_hf_without_transformers_names_the_extra(book, tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "transformers", None)
    assert "pip install transformers" in error_message_of(
        capsys, 2, "train", *arguments(book, "hf:a/b", tmp_path / "run")
    )


@pytest.mark.slow
def test_gpt_learns_and_all_commands_agree_on_its_loss(gpt_run, tmp_path, capsys):
    result = summary(gpt_run)
    assert result["test_loss"] < 1
    assert main(["export", str(gpt_run)]) == 0
    exported = run_printed_code(capsys.readouterr().out)["model"]
    assert result["test_loss"] == pytest.approx(mean_test_loss(exported, list(TEXT.encode()), 16), rel=1e-5)
    assert main(["evaluate", str(gpt_run), "--json", str(tmp_path / "scores.json")]) == 0
    scores = json.loads((tmp_path / "scores.json").read_text())
    assert scores["loss"] == pytest.approx(result["test_loss"], rel=1e-5)
    assert scores["perplexity"] == pytest.approx(math.exp(result["test_loss"]), rel=1e-5)
    assert main(["report", str(gpt_run)]) == 0
    assert f"perplexity {scores['perplexity']:,.2f}" in (gpt_run / "report.html").read_text()


@pytest.mark.slow
def test_sample_continues_the_prompt_beyond_the_context(gpt_run, capsys):
    def sample(*options):
        capsys.readouterr()
        assert main(["sample", str(gpt_run), "--prompt", "one one t", "--length", "40", *options]) == 0
        return capsys.readouterr().out.removesuffix("\n")

    greedy = sample("--temperature", "0")
    assert greedy.startswith("one one two ")
    assert len(greedy) == 49
    assert set(greedy.split()[:-1]) <= set(WORDS)
    assert sample("--temperature", "3") == sample("--temperature", "3") != sample("--temperature", "3", "--seed", "1")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (["predict", "digits"], "does not predict rows"),
        (["export", "--format", "onnx"], "cannot be exported as ONNX"),
        (["sample", "--class", "3"], "--class does not apply"),
        (["sample", "--prompt", ""], "has no tokens"),
        (["sample", "--temperature", "nan"], "must be 0 or more"),
        (["evaluate", "--scale", "none"], "--scale does not apply"),
        (["evaluate", "--part", "validation"], "has no validation set"),
    ],
)
def test_commands_reject_what_a_language_model_cannot_do(gpt_run, capsys, command, expected):
    assert expected in error_message_of(capsys, 2, command[0], str(gpt_run), *command[1:])


@pytest.mark.core
@pytest.mark.slow
def test_fit_and_a_resumed_run_equal_an_uninterrupted_run(book, model, tmp_path, monkeypatch):
    options = ["--workers", "3", "--strategy", "diloco", "--checkpoint-seconds", "0"]
    expected = summary(train(book, model, tmp_path / "whole", *options))["weights_sha256"]
    with interrupting_training(monkeypatch, saves=2):
        assert main(["train", *arguments(book, model, tmp_path / "parts", *options)]) == 130
    assert resume(tmp_path / "parts", "--model", model) == 0
    assert summary(tmp_path / "parts")["weights_sha256"] == expected
    result = anabranch.fit(model, Path(book), workers=3, strategy="diloco", epochs=2, threads=1, progress=False)
    assert result.summary["weights_sha256"] == expected
    with pytest.raises(UsageError, match="does not predict rows"):
        result.predict([[1, 2]])


@pytest.mark.slow
def test_defaults_are_adamw_and_small_batches_and_yield_to_max_steps(tmp_path):
    (path := tmp_path / "long.txt").write_text(TEXT * 20)
    assert main(["train", "--data", str(path), "--model", GPT, "--max-steps", "3", "--out", str(tmp_path / "run")]) == 0
    assert summary(tmp_path / "run")["examples"] == 3 * 16
    assert 'optimizer = "adamw"' in (tmp_path / "run/config.toml").read_text()


@pytest.mark.slow
def test_convergence_monitors_the_training_loss(book, tmp_path):
    assert summary(train(book, GPT, tmp_path / "run", "--stop", "convergence"))["tasks"][0]["quantity"] == "loss"


@pytest.mark.slow
def test_timing_only_predicts_the_time_of_a_full_simulation(book, model, tmp_path):
    rows = []
    for name, options in (("full", []), ("timed", ["--timing-only"])):
        assert (
            main(["simulate", *arguments(book, model, tmp_path / name, "--workers", "2", "--trace", "0", *options)])
            == 0
        )
        rows += json.loads((tmp_path / name / "sweep.json").read_text())[-1:]
    assert rows[0]["test_loss"] > 0
    assert rows[0]["virtual_seconds"] == pytest.approx(rows[1]["virtual_seconds"])


@pytest.mark.slow
def test_simulated_time_per_epoch_counts_a_partial_epoch_as_a_fraction(book, tmp_path):
    times = []
    for number, options in enumerate([[], ["--max-steps", "2"], ["--max-steps", "2", "--timing-only"]]):
        common = arguments(book, GPT, tmp_path / str(number), "--workers", "1", "--batch-size", "20", "--trace", "0")
        assert main(["simulate", *common, *options]) == 0
        times.append(json.loads((tmp_path / str(number) / "sweep.json").read_text())[-1]["seconds_per_epoch"])
    assert times[1] == pytest.approx(times[2])
    assert times[1] == pytest.approx(times[0], rel=0.05)  # The batches of an epoch differ slightly in size.


@pytest.mark.slow
def test_fine_tuned_model_opens_with_from_pretrained(book, tiny, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tiny.parent)
    run = train(book, f"hf:{tiny.name}", tmp_path / "run", "--lr", "0.02")
    monkeypatch.chdir(tmp_path)  # The run must find its relative folder from elsewhere.
    assert "already exists" in error_message_of(capsys, 2, "export", str(run), "--out", str(tiny))
    assert main(["export", str(run)]) == 0
    assert len({file.stat().st_mode for file in run.rglob("*") if file.suffix in (".json", ".safetensors")}) == 1
    loaded = run_printed_code(capsys.readouterr().out)
    loss = mean_test_loss(loaded["model"], loaded["tokenizer"](TEXT)["input_ids"], 8)
    assert loss == pytest.approx(summary(run)["test_loss"], rel=1e-5)
    assert loss < math.log(8) - 0.1
    capsys.readouterr()
    assert main(["sample", str(run), "--prompt", "one two", "--length", "5", "--temperature", "0"]) == 0
    tokens = loaded["model"].generate(torch.tensor([[1, 2]]), max_new_tokens=5, do_sample=False)
    assert capsys.readouterr().out.strip() == loaded["tokenizer"].decode(tokens[0])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sizes", "options", "kind"),
    [
        ("heads=2", [], "ArceeForCausalLM"),
        ("heads=4,kv_heads=2,gated,tied_embeddings=false", ["--dtype", "float64"], "LlamaForCausalLM"),
        ("heads=3,head_size=5", [], "Transformer"),
    ],
)
def test_exported_transformer_has_the_loss_of_its_run(book, tmp_path, capsys, sizes, options, kind):
    pytest.importorskip("transformers")
    model = f"transformer:layers=1,hidden=16,vocabulary=256,sequence_length=16,{sizes}"
    run = train(book, model, tmp_path / "run", "--lr", "0.02", *options)
    assert main(["evaluate", str(run), "--json", str(tmp_path / "scores.json")]) == 0
    assert main(["export", str(run)]) == 0
    output = capsys.readouterr()
    loaded, loss = run_printed_code(output.out), json.loads((tmp_path / "scores.json").read_text())["loss"]
    assert type(loaded["model"]).__name__ == kind
    assert mean_test_loss(loaded["model"], list(TEXT.encode()), 16) == pytest.approx(loss, rel=1e-5)
    assert summary(run)["test_loss"] == pytest.approx(loss, rel=1e-5)
    assert loss < 3
    if kind == "Transformer":
        assert "needs an even head_size" in output.err
        return
    text = " né 日本 <0x41> .\n"
    assert loaded["tokenizer"](text)["input_ids"] == list(text.encode())
    assert loaded["tokenizer"].decode(list(text.encode())) == text
    assert main(["sample", str(run), "--prompt", "one t", "--length", "8", "--temperature", "0"]) == 0
    tokens = loaded["model"].generate(torch.tensor([list(b"one t")]), max_new_tokens=8, do_sample=False)
    assert capsys.readouterr().out == loaded["tokenizer"].decode(tokens[0]) + "\n"


@pytest.mark.slow
def test_a_parameter_count_trains_on_bytes_and_samples_only_bytes(tmp_path, capsys):
    (path := tmp_path / "long.txt").write_text(TEXT * 3)
    run = train(str(path), "1M", tmp_path / "run", "--max-steps", "1", "--batch-size", "1")
    assert "use only 256 of the model's 1,302 tokens" in capsys.readouterr().err
    assert f'model = "{profile_model("1M").transformer}"' in (run / "config.toml").read_text()
    assert main(["sample", str(run), "--prompt", "one", "--length", "20"]) == 0
    assert capsys.readouterr().out.startswith("one")


@pytest.mark.slow
@pytest.mark.parametrize("vocabulary", [128, 256, 300])
def test_a_run_on_token_ids_never_decodes_them_silently(tmp_path, capsys, vocabulary):
    np.save(path := tmp_path / "ids.npy", np.arange(4000, dtype=np.uint16) % 7 + 97)
    run = str(train(str(path), TRANSFORMER.replace("256", str(vocabulary)), tmp_path / "run", "--lr", "0.02"))
    capsys.readouterr()
    command = ["sample", run, "--length", "3", "--temperature", "0", "--prompt"]
    assert main([*command, "101, 102"]) == 0
    output = capsys.readouterr()
    assert (output.out, "the output is token ids" in output.err) == ("101 102 103 97 98\n", True)
    assert "has the id 300" in error_message_of(capsys, 2, *command, "300")
    if vocabulary == 256:
        assert main([*command, "ef"]) == 0
        output = capsys.readouterr()
        assert (output.out, "assumed to be bytes" in output.err) == ("efgab\n", True)
    else:
        assert "Pass token ids" in error_message_of(capsys, 2, *command, "ef")
    assert main(["export", run]) == 0
    assert {file.name for file in Path(run, "exported").iterdir()} == {"config.json", "model.safetensors"}


def edit_config(folder, **changes):
    path = folder / "config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))


def use_pickle(folder, name="pytorch_model.bin"):
    from safetensors.torch import load_file

    weights = load_file(folder / "model.safetensors")
    torch.save(weights, folder / name)
    (folder / "model.safetensors").unlink()
    return weights


def use_pickled_shard(folder):
    index = {"metadata": {}, "weight_map": dict.fromkeys(use_pickle(folder), "pytorch_model.bin")}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index))


def use_named_pickle(folder):
    use_pickle(folder, "adapter_model.bin")
    edit_config(folder, transformers_weights="adapter_model.bin")


def use_remote_code(folder):
    (folder / "own.py").write_text(f"open({str(folder / 'ran')!r}, 'w').close()\n")
    edit_config(folder, model_type="own", auto_map={"AutoConfig": "own.Config", "AutoModelForCausalLM": "own.Model"})


def use_bert(folder):
    from transformers import BertConfig, BertForMaskedLM

    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
    BertForMaskedLM(BertConfig(vocab_size=8, max_position_embeddings=8, **sizes)).save_pretrained(folder)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (use_pickle, "a pickle can execute"),
        (use_pickled_shard, "a pickle can execute"),
        (use_named_pickle, "keeps its weights in adapter_model.bin"),
        (use_remote_code, "needs its own Python code"),
        (use_bert, "not a causal language model"),
        (lambda folder: [file.unlink() for file in folder.glob("tokenizer*")], "has no tokenizer"),
        (lambda folder: edit_config(folder, vocab_size=4), "has only 4 tokens"),
        (lambda folder: (folder / "model.safetensors").write_bytes(b"cut"), "Cannot load the weights"),
        (lambda folder: (folder / "book.txt").write_bytes(b"one \xff"), "not UTF-8 (at byte 4)"),
    ],
)
def test_unsafe_or_unsuitable_models_are_rejected(tiny, tmp_path, capsys, change, expected):
    folder = shutil.copytree(tiny, tmp_path / "model")
    (folder / "book.txt").write_text(TEXT)
    change(folder)
    command = arguments(str(folder / "book.txt"), f"hf:{folder}", tmp_path / "run")
    assert expected in error_message_of(capsys, 1 if "UTF-8" in expected else 2, "train", *command)
    assert not (folder / "ran").exists()


@pytest.mark.slow
def test_kernels_that_a_configuration_names_are_not_loaded(tiny, tmp_path):
    from anabranch.models.pretrained import load_causal_model

    folder = shutil.copytree(tiny, tmp_path / "model")
    edit_config(folder, attn_implementation="someone/kernel")
    assert load_causal_model(str(folder)).config._attn_implementation == "sdpa"
