"""Folders of token ids: which files are trained on, held out and ignored, and the formats of other tools."""

import tracemalloc
import warnings

import datasets
import numpy as np
import pyarrow as pa
import pytest
import torch
from pyarrow import feather, parquet

from anabranch.cli.main import main
from anabranch.data.formats import token_files
from anabranch.errors import AnabranchError, DataError, UsageError
from anabranch.training.config.schema import Config
from anabranch.training.inputs.text_data import load_text_data
from anabranch.utils.notices import Notice

CONTEXT, IDS_PER_FILE = 16, 1000
MODEL = f"transformer:layers=1,hidden=8,heads=1,vocabulary=50000,sequence_length={CONTEXT}"
GPT = "gpt:layers=1,width=8,heads=2,context=8"
SOURCES = ("books", "code", "web", "wiki", "medieval", "contest", "devops", "shard", "c4-en", "values", "meta_math")
HELD_OUT = ("val", "Valid", "validation", "eval", "dev", "held_out", "hold-out", "valSet", "devset", "test")
MASKS = ("loss_mask", "labels_mask", "attentionMask", "aux")
INDEXES = ("doc_offsets", "index", "sample_idx", "extra")


@pytest.fixture(autouse=True)
def _own_cache(tmp_path_factory, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("cache")))


def load(data, test=None, model=MODEL, **options):
    return load_text_data(Config().with_options(model=model, **options), str(data), test and str(test))


def load_with_notices(data, test=None, **options):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        dataset = load(data, test, **options)
    return dataset, " ".join(str(each.message) for each in caught)


def read_all(examples):
    return torch.cat([batch.x for batch in examples.chunks()]).flatten().numpy()


def draw(number, count=800):
    """Return ids that tell the `number` of their file."""
    return (number + 1) * IDS_PER_FILE + np.random.default_rng(number).zipf(1.2, count) % IDS_PER_FILE


def find_files(examples):
    return set((read_all(examples) // IDS_PER_FILE - 1).tolist())


def write(path, ids, dtype="<u2"):
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.suffix == ".npy":
        np.save(path, ids.astype(dtype))
    elif path.suffix in (".parquet", ".arrow"):
        table = pa.table({"input_ids": [row.tolist() for row in np.array_split(ids, 3)]})
        (parquet.write_table if path.suffix == ".parquet" else feather.write_feather)(table, path)
    else:
        ids.astype(dtype).tofile(path)
    return path


def draw_folder(folder, rng):
    """Fill `folder`, and return the numbers of the files by role, and the names that a message must have."""
    dtype, suffix = rng.choice(["<u2", "<u4", "<i8"]), rng.choice([".bin", ".npy", ".ds", ".parquet", ".arrow"])
    layout = rng.choice(["sources", "named", "subfolders"])
    training, held_out, reported = set(), set(), []
    for number, source in enumerate(rng.choice(SOURCES, rng.integers(1, 12))):
        name = {"sources": f"{source}_{number}", "named": f"{source}.train{number}"}.get(
            layout, f"train/{source}{number}"
        )
        write(folder / f"{name}{suffix}", draw(number, rng.integers(200, 3000)), dtype)
        training.add(number)
        last_name = name
    word = rng.choice(HELD_OUT)
    for number in range(20, 20 + rng.integers(3)):
        name = f"{word}/part{number}" if layout == "subfolders" else f"{rng.choice(SOURCES)}-{word}_{number}"
        write(folder / f"{name}{suffix}", draw(number, rng.integers(100, 900)), dtype)
        held_out.add(number)
    side_files = {
        f"{rng.choice(MASKS)}_0.npy": (rng.integers(2, size=900), rng.choice(["u1", "?", "<i8", "<f4"])),
        f"{rng.choice(MASKS)}_1.bin": (rng.integers(2, size=900), rng.choice(["u1", "<u2", "<i4"])),
        f"{rng.choice(INDEXES)}.npy": (rng.integers(1, 90, 300).cumsum(), "<i8"),
        f"{rng.choice(INDEXES)}.bin": (rng.integers(1, 90, 300).cumsum(), rng.choice(["<u4", "<u8"])),
        "doc_lengths.npy": (rng.integers(1, 900, 300), "<i4"),
        "meta.pkl": (draw(30), "<u2"),
        f"{last_name}9{suffix}": (draw(31, 5), dtype),
    }
    for name, (values, side_dtype) in side_files.items():
        if rng.random() < 0.4:
            reported.append(write(folder / name, values, side_dtype).name)
    return training, held_out, reported


@pytest.mark.parametrize("seed", range(60))
def test_random_folder_trains_on_its_training_files_only_and_names_the_rest(seed, tmp_path):
    training, held_out, reported = draw_folder(tmp_path, np.random.default_rng(seed))
    dataset, notices = load_with_notices(tmp_path)
    assert find_files(dataset.train) == training
    assert find_files(dataset.test) == (held_out or training)
    assert [name for name in reported if name not in notices] == []
    assert bool(notices) == bool(reported)
    if not held_out:
        spans = [{part.span[index] for index in range(len(part))} for part in (dataset.train, dataset.test)]
        assert not spans[0] & spans[1]
        assert len(spans[0] | spans[1]) == len(dataset.train.corpus)


@pytest.mark.parametrize("odd", range(0, 30, 7))
@pytest.mark.parametrize(("usual", "other"), [("<u2", "<u4"), ("<u4", "<u2"), ("<u2", "<i8")])
def test_a_shard_of_another_type_is_named(odd, usual, other, tmp_path):
    for number in range(30):
        write(tmp_path / f"shard_{number:02}.bin", draw(number), other if number == odd else usual)
    with pytest.raises(DataError, match=rf"but \S*shard_{odd:02}\.bin like"):
        load(tmp_path)


def test_a_thousand_shards_are_only_sampled(tmp_path, monkeypatch):
    ids = draw(0, 1 << 12).astype("<u2").tobytes()
    for number in range(1000):
        with (tmp_path / f"shard_{number:04}.bin").open("wb") as file:
            for position in (0, (1 << 22) - 4096, (1 << 23) - len(ids)):
                file.seek(position)
                file.write(ids)
    sizes, sample = [], token_files.sample_bytes
    monkeypatch.setattr(token_files, "sample_bytes", lambda *args: sizes.append(len(part := sample(*args))) or part)
    dataset, notices = load_with_notices(tmp_path)
    assert dataset.preparation.file_roles[0] == "trained on: shard_0000.bin to shard_0999.bin (1,000 files)"
    assert sum(sizes) < 1000 * 50_000
    assert notices == ""


def test_a_run_says_which_files_it_uses(tmp_path, capsys):
    for number, name in enumerate(("train_0.bin", "train_1.bin", "eval.bin", "test.bin")):
        write(tmp_path / "ids" / name, draw(number))
    assert (
        main(["train", str(tmp_path / "ids"), "--model", MODEL, "--max-steps", "1", "--out", str(tmp_path / "run")])
        == 0
    )
    output, errors = capsys.readouterr()
    assert {"trained on: train_0.bin, train_1.bin", "held out: eval.bin"} <= set(output.splitlines())
    assert "Ignoring test.bin" in errors


@pytest.mark.parametrize(
    ("names", "training", "test", "notice"),
    [
        (("train.bin", "other.bin"), {0}, {1}, "Holding out other.bin"),
        (("train.bin", "other.bin", "val.bin"), {0}, {2}, "Ignoring other.bin"),
        (("dev_docs_train.bin", "dev_docs_val.bin"), {0}, {1}, ""),
        (("max_len_512_0.bin", "max_len_512_1.bin", "val.bin"), {0, 1}, {2}, ""),
        (("books/train.bin", "books/val.bin", "code/train.bin"), {0, 2}, {1}, ""),
        (("train/a.bin", "val/train-0.bin"), {0}, {1}, ""),
        (("a.bin", "old/b.bin"), {0}, {0}, "Ignoring old"),
    ],
)
def test_names_give_the_roles(names, training, test, notice, tmp_path):
    for number, name in enumerate(names):
        write(tmp_path / name, draw(number))
    dataset, notices = load_with_notices(tmp_path)
    assert (find_files(dataset.train), find_files(dataset.test)) == (training, test)
    assert notice in notices if notice else not notices


def test_test_data_inside_the_folder_and_links_to_them_are_not_trained_on(tmp_path):
    paths = [write(tmp_path / f"{name}.bin", draw(number)) for number, name in enumerate("abc")]
    dataset = load(tmp_path, paths[1])
    assert (find_files(dataset.train), find_files(dataset.test)) == ({0, 2}, {1})
    (tmp_path / "val.bin").symlink_to(paths[2])
    with pytest.warns(Notice, match=r"Ignoring c\.bin"):
        assert find_files(load(tmp_path).train) == {0, 1}


def test_a_folder_without_training_files_is_refused_but_can_be_a_test_set(tmp_path):
    write(tmp_path / "ids/val.bin", draw(0))
    with pytest.raises(DataError, match=r"nothing to train on.*val\.bin"):
        load(tmp_path / "ids")
    assert find_files(load(write(tmp_path / "a.bin", draw(1)), tmp_path / "ids").test) == {0}


def test_validation_and_test_sets_come_from_every_file(tmp_path):
    for number, count in enumerate((3 * CONTEXT, 8000, 160)):
        write(tmp_path / f"{number}.bin", draw(number, count))
    dataset = load(tmp_path, keep="best")
    assert [find_files(part) for part in (dataset.train, dataset.validation, dataset.test)] == [{0, 1, 2}] * 3
    assert len(dataset.test) == round(0.2 * 513)


@pytest.mark.parametrize("as_array", [False, True])
def test_an_unwritten_end_gets_a_notice(as_array, tmp_path):
    path = write(tmp_path / "train.bin", np.concatenate([draw(0, 30_000), np.zeros(70_000)]))
    with pytest.warns(Notice, match=r"zeros in \S*train\.bin \(about (6[5-9]|7[0-5])%"):
        load_text_data(Config().with_options(model=MODEL), np.memmap(path, "<u2", "r") if as_array else str(path))


@pytest.mark.parametrize("size", [2, 4])
@pytest.mark.parametrize("companion", ["metadata", "index"])
def test_datatrove_states_the_type(size, companion, tmp_path):
    ids = np.random.default_rng(0).integers(50000, size=800)
    write(tmp_path / "00000_shuffled.ds", ids, f"<u{size}")
    content = {"metadata": f"gpt2|{size}\n800\n800 T".encode(), "index": np.array([300, 800], "<u8").tobytes()}
    (tmp_path / f"00000_shuffled.ds.{companion}").write_bytes(content[companion])
    dataset = load(tmp_path)
    assert f"as datatrove's {companion}" in dataset.preparation.description
    assert read_all(dataset.train).tolist() == ids[:640].tolist()


def test_splits_that_the_library_datasets_saved_are_read_without_padding(tmp_path):
    def pad(ids):
        rows = [[*row.tolist(), 0, 0] for row in ids.reshape(-1, 20)]
        return datasets.Dataset.from_dict({"input_ids": rows, "attention_mask": [[1] * 20 + [0, 0]] * len(rows)})

    datasets.DatasetDict(train=pad(draw(0)), validation=pad(draw(1))).save_to_disk(tmp_path, num_shards={"train": 2})
    with pytest.warns(Notice, match=r"Ignoring dataset_dict\.json"):
        dataset = load(tmp_path)
    assert (read_all(dataset.train).tolist(), read_all(dataset.test).tolist()) == (draw(0).tolist(), draw(1).tolist())


@pytest.mark.parametrize("suffix", [".parquet", ".arrow"])
def test_a_table_is_copied_in_batches_and_again_when_it_changes(suffix, tmp_path):
    ids, path = np.tile(draw(0, 1 << 10).astype("<i4"), 1 << 13), tmp_path / f"ids{suffix}"
    table = pa.table({"input_ids": pa.FixedSizeListArray.from_arrays(ids, 1 << 10)})
    parquet.write_table(table, path) if suffix == ".parquet" else feather.write_feather(table, path, "uncompressed")
    tracemalloc.start()
    try:
        assert len(load(path).train.corpus) == len(ids) // CONTEXT
        assert tracemalloc.get_traced_memory()[1] < ids.nbytes / 3
    finally:
        tracemalloc.stop()
    dataset = load(write(path, draw(1)))
    assert find_files(dataset.train) == {1}
    assert len(list(dataset.train.corpus.parts[0].copy.parent.iterdir())) == 1


@pytest.mark.parametrize(
    ("columns", "message"),
    [
        ({"text": ["a"]}, "no column input_ids, only text"),
        ({"input_ids": [[0.5]]}, "Store a list of integers"),
        ({"input_ids": [[1, None]]}, "missing values"),
        ({"input_ids": [[1, -100]]}, "the id -100"),
        ({"input_ids": [[1, 70000]]}, "the id 70,000"),
    ],
)
def test_a_bad_table_is_rejected(columns, message, tmp_path):
    parquet.write_table(pa.table(columns), tmp_path / "ids.parquet")
    with pytest.raises(AnabranchError, match=message):
        load(tmp_path / "ids.parquet")


@pytest.mark.parametrize("name", ["ids.tok", "ids.dat", "ids"])
def test_another_binary_file_needs_its_type_or_a_model_of_bytes(name, tmp_path):
    ids = np.random.default_rng(0).zipf(1.2, 800) % 100
    path = write(tmp_path / name, ids)
    with pytest.raises(DataError, match="is a binary file"):
        load(path)
    assert read_all(load(path, token_dtype="uint16").train).tolist() == ids[:640].tolist()
    with pytest.warns(Notice, match="is read as bytes"):
        assert (
            bytes(read_all(load(path, model=MODEL.replace("50000", "256")).train).tolist()) == path.read_bytes()[:1280]
        )


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("ids.bin", draw(0).astype("<u2").tobytes()),
        ("odd.bin", draw(0).astype("<u2").tobytes()[:-1]),
        ("model.bin", b"\x80\x04\x95" + bytes(range(256))),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_gpt_reads_another_binary_file_as_bytes(name, content, tmp_path):
    (tmp_path / name).write_bytes(content)
    dataset, notices = load_with_notices(tmp_path / name, model=GPT)
    assert f"{name} is read as bytes" in notices
    assert content.startswith(bytes([*read_all(dataset.train), *read_all(dataset.test)]))


def test_gpt_still_refuses_a_missing_field_that_the_user_has_named(tmp_path):
    (tmp_path / "a.jsonl").write_text('{"body": "a"}\n')
    with pytest.raises((DataError, UsageError), match="no text in the field 'title'"):
        load(tmp_path / "a.jsonl", model=GPT, target="title")
