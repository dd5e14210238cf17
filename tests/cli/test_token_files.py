"""Language models on files of token ids: the formats of other tools, bad files, and files too large to read."""

import json
import pickle
import struct
import warnings

import numpy as np
import pytest
import torch
from cli_helpers import interrupting_training, resume, summary

import anabranch
from anabranch.cli.main import main
from anabranch.data import DataRecord, tokens
from anabranch.data.formats.token_files import inspect_token_files
from anabranch.data.preparation import TextReading
from anabranch.errors import DataError, UsageError
from anabranch.strategies import Shard
from anabranch.training.config.schema import Config
from anabranch.training.inputs import text_data
from anabranch.training.inputs.text_data import load_text_data

GPT = "gpt:layers=1,width=8,heads=2,context=8"
TEXT = " ".join(f"{n} leaves the river and joins it again." for n in range(150)).encode()[:5600]
IDS = np.frombuffer(TEXT, np.uint8)


def load(data, test=None, model=GPT, **options):
    return load_text_data(Config().with_options(model=model, **options), data, test)


def read_all(examples):
    return torch.cat([batch.x for batch in examples.chunks()]).flatten().tolist()


def llm_c(ids, magic=20240520, count=None):
    return np.array([magic, 1, count or len(ids), *[0] * 253], "<i4").tobytes() + ids.tobytes()


def write(folder, name, content):
    (folder / name).write_bytes(content if isinstance(content, bytes) else content.tobytes())
    return str(folder / name)


def save(folder, array):
    np.save(folder / "ids.npy", array)
    return str(folder / "ids.npy")


def megatron(folder, ids):
    header = struct.pack("<9sQBQQ", b"MMIDIDX\0\0", 1, 4, 2, 3)
    write(folder, "ids.idx", header + struct.pack("<2i2q3q", 600, len(IDS) - 600, 0, 2400, 0, 1, 2))
    return write(folder, "ids.bin", ids.astype("<i4"))


def shards(folder):
    for name, part in zip(("c.bin", "a.bin", "b.bin"), (IDS[4000:], IDS[:800], IDS[800:4000]), strict=True):
        write(folder, name, part.astype("<u2"))
    return str(folder)


FORMS = {
    "uint16 ids)": lambda folder: save(folder, IDS.astype(">u2")),
    "int64 ids)": lambda folder: save(folder, np.asfortranarray(IDS.astype(np.int64).reshape(-1, 16))),
    "uint8 ids, because a sample is text": lambda folder: write(folder, "ids.bin", IDS),
    "uint16 ids, because the even and odd": lambda folder: write(folder, "ids.bin", IDS.astype("<u2")),
    "uint32 ids, because": lambda folder: write(folder, "ids.bin", IDS.astype("<u4")),
    "int64 ids, because": lambda folder: write(folder, "ids.bin", IDS.astype("<i8")),
    "uint16 ids, as the llm.c header": lambda folder: write(folder, "ids.bin", llm_c(IDS.astype("<u2"))),
    "uint32 ids, as the llm.c header": lambda folder: write(folder, "ids.bin", llm_c(IDS.astype("<u4"), 20240801)),
    "int32 ids, as Megatron": lambda folder: megatron(folder, IDS),
    "3 files of uint16 ids": shards,
    "(uint32 ids)": lambda folder: np.memmap(write(folder, "ids", IDS.astype("<u4")), "<u4", "r"),
}


@pytest.mark.parametrize("says", FORMS)
def test_every_form_gives_the_windows_of_the_text(says, tmp_path):
    dataset = load(
        FORMS[says](tmp_path), reader=6 if FORMS[says] is shards else None
    )  # 6 holds out the end of the last shard.
    assert says in dataset.preparation.description
    assert (read_all(dataset.train), read_all(dataset.test)) == (list(TEXT[:4480]), list(TEXT[4480:]))


@pytest.mark.parametrize(
    ("dtype", "largest", "vocabulary"),
    [
        *(("uint16", 50257, vocabulary) for vocabulary in (256, 50257, 128256)),
        *(("uint32", largest, 65536) for largest in (27, 50257, 256000)),
        *(("uint8", 65, vocabulary) for vocabulary in (256, 50257)),
        ("uint16", 27, 256000),
        ("uint16", 65536, 65536),
        ("int64", 256000, 256000),
    ],
)
@pytest.mark.parametrize("is_uniform", [True, False])
def test_the_type_is_detected_even_if_the_ids_do_not_fit_the_model(dtype, largest, vocabulary, is_uniform, tmp_path):
    rng = np.random.default_rng(0)
    ids = rng.integers(largest, size=40000) if is_uniform else rng.zipf(1.2, 40000) % largest
    write(tmp_path, "ids.bin", ids.astype(dtype))
    assert inspect_token_files([tmp_path / "ids.bin"], None, vocabulary)[0].dtype == dtype


def test_the_user_sets_the_type(tmp_path):
    path = write(tmp_path, "ids.bin", IDS.astype("<u2"))
    with pytest.warns(UserWarning, match="read as uint8, but a sample of it looks like uint16"):
        assert read_all(load(path, token_dtype="uint8").train)[:4] == [TEXT[0], 0, TEXT[1], 0]
    assert read_all(load(write(tmp_path, "raw.npy", IDS.astype("<u2")), token_dtype="uint16").test) == list(TEXT[4480:])
    with pytest.raises(UsageError, match="states that it holds uint8"):
        load(save(tmp_path, IDS), token_dtype="uint16")


def with_id(position, value):
    ids = IDS.astype(np.int32)
    ids[position] = value
    return ids


def truncated(path):
    with open(path, "r+b") as file:  # noqa: PTH123
        file.truncate(2000)
    return path


BAD = {
    "holds float32 values": lambda folder: save(folder, IDS.astype(np.float32)),
    "never unpickled": lambda folder: save(folder, np.array([[1], [2, 3]], object)),
    "seems to be a pickle": lambda folder: write(folder, "ids.bin", pickle.dumps(IDS)),
    r"has the shape \[2, 2, 1400\]": lambda folder: save(folder, IDS.reshape(2, 2, -1)),
    "rows of .* have 4 tokens": lambda folder: save(folder, IDS.reshape(-1, 4)),
    "2,000 bytes of the 5,728 that its header": lambda folder: truncated(save(folder, IDS)),
    "header of .* is damaged": lambda folder: write(folder, "ids.npy", b"\x93NUMPY\x01\x00\x76\x00{'de"),
    "that its llm.c header": lambda folder: write(folder, "ids.bin", llm_c(IDS.astype("<u2"), count=9000)),
    "that ids.idx states": lambda folder: megatron(folder, IDS[:-1]),
    "uint32 .* ends with 2 bytes": lambda folder: write(folder, "ids.bin", IDS.astype("<u4").tobytes()[:-2]),
    "has 0 tokens": lambda folder: write(folder, "ids.bin", b""),
    "has 9 tokens": lambda folder: save(folder, IDS[:9]),
    "ids.npy has the id 256 at position 5,000, .* 0 to 255": lambda folder: save(folder, with_id(5000, 256)),
    "id -100 at position 8 of row 312": lambda folder: save(folder, with_id(5000, -100).reshape(-1, 16)),
    "ids.bin has the id .* does not hold": lambda folder: write(folder, "ids.bin", np.linspace(1, 9, 800, dtype="f4")),
}


@pytest.mark.parametrize("message", BAD)
def test_a_bad_file_is_rejected(message, tmp_path):
    with pytest.raises(DataError, match=message):
        load(BAD[message](tmp_path), model="transformer:layers=1,hidden=8,heads=1,vocabulary=256,sequence_length=8")


@pytest.mark.slow
def test_an_invalid_id_that_only_training_meets_is_a_clear_error(tmp_path, capsys):
    path = save(tmp_path, with_id(25, 999))
    assert main(["train", path, "--model", GPT, "--workers", "3", "--epochs", "1", "--out", str(tmp_path / "run")]) == 1
    assert "has the id 999 at position 25," in " ".join(capsys.readouterr().err.split())


def test_a_folder_keeps_its_validation_file_out_of_training(tmp_path):
    for name, part in (("train.bin", IDS[:4000]), ("val.bin", IDS[4000:]), ("meta.pkl", IDS)):
        write(tmp_path, name, part.astype("<u2"))
    with pytest.warns(UserWarning, match=r"Ignoring meta\.pkl"):
        dataset = load(str(tmp_path))
    assert (read_all(dataset.train), read_all(dataset.test)) == (list(TEXT[:4000]), list(TEXT[4000:]))


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 3, 16])
def test_a_text_and_its_ids_give_the_same_weights(workers, tmp_path):
    options = {"workers": workers, "max_steps": 4, "every": 2, "batch_size": 2, "subsample": 0.7, "keep": "best"}
    with warnings.catch_warnings(action="ignore"):
        text, ids = (
            anabranch.fit(GPT, data, strategy=strategy, progress=False, **options)
            for data, strategy in (
                (write(tmp_path, "book.txt", TEXT), "diloco"),
                (write(tmp_path, "ids.bin", IDS.astype("<i4")), "diloco --token-dtype int32"),
            )
        )
    assert text.test_loss == ids.test_loss
    assert all(map(torch.equal, text.model.parameters(), ids.model.parameters()))


@pytest.mark.slow
def test_a_run_that_read_a_bin_file_as_bytes_resumes_so(tmp_path, monkeypatch):
    path = write(tmp_path, "ids.bin", IDS.astype("<u2") % 32)  # The ids of a text would be read as UTF-16.
    command = [
        "train",
        path,
        "--model",
        GPT,
        "--epochs",
        "3",
        "--batch-size",
        "100",
        "--checkpoint-seconds",
        "0",
        "--out",
    ]
    with monkeypatch.context() as patch:
        patch.setattr(text_data, "get_text_reading", lambda *_: TextReading(converted=True))
        assert main([*command, str(tmp_path / "whole")]) == 0
        with interrupting_training(monkeypatch, saves=1):
            assert main([*command, str(tmp_path / "old")]) != 0
    assert resume(tmp_path / "old") == 0
    assert summary(tmp_path / "old")["test_loss"] == summary(tmp_path / "whole")["test_loss"]
    assert main([*command, str(tmp_path / "new")]) == 0
    old, new = ((tmp_path / name / "data.json").read_text() for name in ("old", "new"))
    assert [(json.loads(text)["format"], json.loads(text)["examples"]) for text in (old, new)] == [
        (13, 1120),
        (13, 560),
    ]
    assert DataRecord.from_json(new).preparation.text == TextReading(converted=True, token_files=True)


@pytest.fixture
def terabyte(tmp_path, monkeypatch):
    """The path of a sparse file of 2^39 ids, and a list with the number of windows in each read of it."""
    path, reads, read = tmp_path / "huge.bin", [], tokens.Corpus.read
    with path.open("wb") as file:
        file.write(IDS.astype("<u2").tobytes())
        file.truncate(1 << 40)
    monkeypatch.setattr(tokens, "EVALUATED_TOKENS", 1024)
    monkeypatch.setattr(tokens.Corpus, "read", lambda self, rows: reads.append(len(rows)) or read(self, rows))
    yield str(path), reads
    path.unlink()


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["diloco --every 2", "allreduce"])
def test_training_resuming_and_evaluating_read_little_of_a_terabyte(strategy, terabyte, tmp_path, capsys, monkeypatch):
    path, reads = terabyte
    options = f"--strategy {strategy} --workers 3 --batch-size 2 --max-steps 6 --eval-every 2 --keep best".split()
    run = tmp_path / "run"
    with interrupting_training(monkeypatch, saves=1):
        assert main(["train", path, "--model", GPT, *options, "--checkpoint-seconds", "0", "--out", str(run)]) != 0
    assert resume(run) == 0
    for extra in ([], ["--part", "train"], ["--data", path, "--tokens", "80"]):
        assert main(["evaluate", str(run), *extra]) == 0
    output = " ".join("".join(capsys.readouterr()).split())
    assert "2,097,152 test windows of 8 tokens; evaluation uses a sample of 128 validation" in output
    assert "10 windows of 8 tokens This is a sample of 68,719,476,736 windows" in output
    assert sum(reads) < 6000


def test_computed_shards_cover_the_data_once_and_resume_in_mid_epoch(tmp_path, monkeypatch):
    monkeypatch.setattr(tokens, "MAX_STORED_ORDER", 10)
    ids = np.repeat(np.arange(250, dtype=np.uint8), 8)
    train = load(ids).train
    ranks = [type("Rank", (), {"rank": rank, "size": 3}) for rank in range(3)]
    parts = [Shard.for_rank(train, rank, 7, seed=0) for rank in ranks]

    def visit(shard, epoch, start=0):
        return [batch.x[:, 0].tolist() for batch in shard.batches(epoch, start)]

    assert not isinstance(parts[0].members, torch.Tensor)
    for workers in (parts, [shard.redistribute(frozenset({1})) for shard in parts[::2]]):
        assert sorted(row for shard in workers for batch in visit(shard, 1) for row in batch) == list(range(200))
    assert visit(parts[0], 0) != visit(parts[0], 1)
    assert visit(parts[0], 1, 4) == visit(parts[0], 1)[4:]
