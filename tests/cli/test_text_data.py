"""The text that a language model gets from JSON, compressed and UTF-16 files, and the start token of its windows."""

import bz2
import gzip
import json
import lzma
import re

import pandas as pd
import pytest
import torch
from cli_helpers import interrupting_training, resume, summary

import anabranch
from anabranch.cli.main import main
from anabranch.data import DataRecord
from anabranch.data.formats.plain_text import ByteTokenizer, iter_text_chunks, read_text
from anabranch.data.preparation import TextReading
from anabranch.errors import DataError, UsageError
from anabranch.training.config.schema import Config
from anabranch.training.inputs import text_data
from anabranch.training.inputs.data import load_data
from anabranch.utils.notices import Notice

GPT = "gpt:layers=1,width=8,heads=2,context=8"
STORIES = [f'Il était "là".\n{n}\u2028Fin.' for n in range(12)]
RECORDS = [{"id": f"s{n}", "text": story} for n, story in enumerate(STORIES)]
JOINED = "".join(story + "\n\n" for story in STORIES)


def as_lines(records, **options):
    return "".join(json.dumps(record, **options) + "\n" for record in records)


@pytest.fixture
def write(tmp_path):
    def write(name, content):
        (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else content)
        return str(tmp_path / name)

    return write


def read(path, field=None):
    return bytes(read_text(path, ByteTokenizer(), field).tokens.tolist()).decode()


FILES = {
    "lines.jsonl": as_lines(RECORDS),
    "windows.NDJSON": "\ufeff" + as_lines(RECORDS, ensure_ascii=False).replace("\n", "\r\n\r\n"),
    "lines.json": as_lines(RECORDS),
    "lines.txt": as_lines(RECORDS),
    "indented.jsonl": as_lines(RECORDS, indent=2),
    "array.json": json.dumps(RECORDS, indent=2),
    "strings.json": json.dumps(STORIES),
    "nested.json": json.dumps({"version": "1", "data": RECORDS}),
    "pandas.json": pd.DataFrame(RECORDS).to_json(),
    "content.jsonl": as_lines({"n": 1, "content": story} for story in STORIES),
    "lines.jsonl.gz": gzip.compress(as_lines(RECORDS).encode(), mtime=0),
    "lines.xz": lzma.compress(as_lines(RECORDS).encode()),
    "wide.jsonl": as_lines(RECORDS).encode("utf-16"),
    "plain.txt.bz2": bz2.compress(JOINED.encode()),
}


@pytest.mark.parametrize("name", FILES)
def test_every_form_of_a_file_gives_the_same_text(write, name):
    assert read(write(name, FILES[name])) == JOINED


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        ('{"title": "a", "body": "b"}\n' * 2, "no field 'text', but has text in 'title', 'body'"),
        ('{"id": "a", "messages": [{"content": "b"}]}\n' * 2, "has text in 'id', 'messages'"),
        ('{"input_ids": [1, 2]}\n' * 2, "has no field 'text'"),
        ('{"text": "a"}\n{"text": ["b"]}\n', 'Record 2 of .* has \\["b"\\]'),
        ('{"text": "a"}\n{"text": "b\n{"text": "c"}\n', "not valid JSON from line 2"),
        ('{"text": null}\n' * 2, "has no text in the field 'text'"),
        ("[]", "has no text"),
    ],
)
def test_json_without_a_clear_text_is_rejected(write, content, expected):
    with pytest.raises(DataError, match=expected):
        read(write("a.jsonl", content))


def test_skipped_records_and_text_that_only_looks_like_json_get_a_notice(write):
    with pytest.warns(Notice, match="Skipped 2 records of the 14"):
        assert read(write("a.jsonl", as_lines([{"text": None}, *RECORDS, {"id": "x"}]))) == JOINED
    with pytest.warns(Notice, match="looks like JSON, but is read as plain text"):
        assert read(write("a.txt", '{"a": 1} is an object.')) == '{"a": 1} is an object.'


@pytest.mark.parametrize("codec", ["utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-le", "utf-32-be"])
@pytest.mark.parametrize("word", ["café", "слово", "一个很长很长的中文句子"])
def test_utf_16_and_32_are_decoded_in_texts_and_tables(write, codec, word):
    text = f"{word}\n" * 9
    assert read(write("a.txt", text.encode(codec))) == text
    table = "x,label\n" + "".join(f"{n}.5,{word}{n % 2}\n" for n in range(20))
    assert anabranch.load(write("a.csv", table.encode(codec))).class_names == (f"{word}0", f"{word}1")


def test_stray_zero_bytes_do_not_make_a_text_utf_16(write):
    text = "The first document.\n\0" * 10
    assert read(write("a.txt", text)) == text


def test_text_in_another_encoding_gets_the_advice_to_convert_it():
    with pytest.raises(DataError, match=r"not UTF-8 .* iconv"):
        next(iter_text_chunks("Un café noir".encode("latin1"), "a.txt"))


def train(data, model, out, *options):
    return main(
        ["train", "--data", data, "--model", model, "--epochs", "2", "--threads", "1", "--out", str(out), *options]
    )


def evaluate(run, *options):
    assert main(["evaluate", str(run), "--json", str(run.parent / "scores.json"), *options]) == 0
    return json.loads((run.parent / "scores.json").read_text())["loss"]


@pytest.mark.slow
def test_named_field_is_used_for_training_test_data_and_evaluate(write, tmp_path):
    records = write("a.jsonl", as_lines({"title": "t", "body": story} for story in STORIES))
    plain = write("a.txt", JOINED)
    assert train(records, GPT, tmp_path / "json", "--target", "body", "--test-data", records) == 0
    assert train(plain, GPT, tmp_path / "plain", "--test-data", plain) == 0
    expected = summary(tmp_path / "plain")
    assert summary(tmp_path / "json")["weights_sha256"] == expected["weights_sha256"]
    losses = [
        evaluate(tmp_path / "json"),
        evaluate(tmp_path / "json", "--data", records),
        evaluate(tmp_path / "plain", "--data", write("b.jsonl", as_lines(RECORDS))),
    ]
    assert losses == pytest.approx([expected["test_loss"]] * 3, rel=1e-5)
    stored = [(tmp_path / run / "data.json").read_text() for run in ("json", "plain")]
    assert [json.loads(text)["format"] for text in stored] == [13, 13]
    assert DataRecord.from_json(stored[0]).as_json() == stored[0].strip()
    with pytest.raises(UsageError, match="names the text field of a JSON file"):
        anabranch.fit(GPT, plain, target="body")


@pytest.fixture(scope="module")
def llama(tmp_path_factory):
    """A folder with a tiny Llama, whose tokenizer puts the token 1 before a text and has the end token 2."""
    transformers, tokenizers = pytest.importorskip("transformers"), pytest.importorskip("tokenizers")
    folder, names = tmp_path_factory.mktemp("llama"), ["?", "<s>", "</s>", *"abcde"]
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({name: n for n, name in enumerate(names)}, "?"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    words.post_processor = tokenizers.processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 1)])
    transformers.PreTrainedTokenizerFast(tokenizer_object=words, bos_token="<s>", eos_token="</s>").save_pretrained(
        folder
    )
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=8, **sizes)).save_pretrained(folder)
    return f"hf:{folder},context=5"


@pytest.mark.slow
def test_windows_begin_with_the_start_token_and_records_end_with_the_end_token(write, llama):
    data = load_data(Config().with_options(data=write("a.jsonl", as_lines([{"text": "a b"}] * 4)), model=llama))
    assert data.train.features.tolist() + data.test.features.tolist() == [
        [1, 3, 4, 2, 3],
        [1, 4, 2, 3, 4],
        [1, 2, 3, 4, 2],
    ]


def record_windows(*command):
    windows = []

    def record(module, inputs):
        if isinstance(module, torch.nn.Embedding):
            windows.extend(inputs[0].tolist())

    with torch.nn.modules.module.register_module_forward_pre_hook(record):
        assert main(list(map(str, command))) == 0
    return windows


@pytest.mark.slow
def test_evaluate_and_sample_give_the_model_its_start_token(write, llama, tmp_path, capsys):
    run = tmp_path / "run"
    assert train(write("a.txt", "a b c d e\n" * 20), llama, run) == 0
    assert evaluate(run) == pytest.approx(summary(run)["test_loss"], rel=1e-5)
    assert record_windows("evaluate", run, "--data", write("b.txt", "e d c b"))[-1] == [1, 7, 6, 5, 4]
    for prompt in ("a b", "<s> a b"):
        capsys.readouterr()
        windows = record_windows("sample", run, "--prompt", prompt, "--length", "4")[-4:]
        assert windows[0] == [1, 3, 4]
        assert [(window[0], len(window)) for window in windows[1:]] == [(1, 4)] * 3
        assert re.match("a b ", capsys.readouterr().out)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["json", "start token"])
def test_run_of_release_0_2_resumes_and_evaluates_as_it_was_trained(write, request, tmp_path, monkeypatch, kind):
    data = write("a.jsonl", as_lines(RECORDS)) if kind == "json" else write("a.txt", "a b c d e\n" * 40)
    model = GPT if kind == "json" else request.getfixturevalue("llama")
    with monkeypatch.context() as release:
        release.setattr(text_data, "get_text_reading", lambda *_: TextReading())
        assert train(data, model, tmp_path / "whole") == 0
        with interrupting_training(monkeypatch, saves=1):
            assert train(data, model, tmp_path / "parts", "--checkpoint-seconds", "0") == 130
    assert DataRecord.from_json((tmp_path / "parts/data.json").read_text()).preparation.text in (None, TextReading())
    assert resume(tmp_path / "parts") == 0
    expected = summary(tmp_path / "whole")
    assert summary(tmp_path / "parts")["weights_sha256"] == expected["weights_sha256"]
    assert evaluate(tmp_path / "parts") == pytest.approx(expected["test_loss"], rel=1e-5)
