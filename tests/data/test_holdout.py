"""Held-out examples have no copy, no group and no later row in the training set, whatever the format."""

import json
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image
from torch.utils.data import Subset

import anabranch
from anabranch.api.selection import load_run_split
from anabranch.cli.main import main
from anabranch.data import as_dataset, from_torch, with_validation_split
from anabranch.data.adoption import parse_shared_preparation
from anabranch.data.holdout.hashing import hash_rows
from anabranch.errors import UsageError
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.notices import Notice

pytestmark = pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
QUICK = {"epochs": 1, "progress": False}


def draw(kind, seed):
    """Return a table, and the number of the copied example, the group or the moment to which each row belongs."""
    rng = np.random.default_rng(seed)
    count, classes = rng.integers(80, 160), rng.integers(2, 5)
    units = np.repeat(np.arange(count), rng.integers(1, 6, count))
    units = units if kind == "times" else rng.permutation(units)
    if kind == "pictures":
        x = rng.integers(0, 256, (count, 64))[units]
    elif kind == "copies":
        x = rng.normal(size=(count, rng.integers(2, 9))).astype(np.float32)[units]
    else:
        x = rng.normal(size=(len(units), 3)).astype(np.float32)
    table = pd.DataFrame(x).add_prefix("x")
    if kind == "groups":
        table["subject"] = rng.permutation(count)[units]
    if kind == "times":
        table["time"] = pd.Timestamp("2024-01-01") + pd.to_timedelta(units, "h")
    return table.assign(label=rng.integers(classes, size=count)[units]), units


def save(table, path):
    x, y = table.drop(columns="label"), table["label"].to_numpy()
    if path.suffix == ".csv":
        table.to_csv(path, index=False)
    elif path.suffix == ".npz":
        np.savez(path, x=x.to_numpy(), y=y)
    else:
        for row, pixels in enumerate(x.to_numpy(np.uint8)):
            (path / str(y[row])).mkdir(parents=True, exist_ok=True)
            Image.fromarray(pixels.reshape(8, 8)).save(path / str(y[row]) / f"{row:04}.png")
    return str(path)


def list_rows(examples):
    places = examples.origin.places
    if examples.origin.kind == "file":
        return np.array([int(name[-8:-4]) for name in places])
    return places - 2 * (examples.origin.kind == "line")


def list_run_rows(run, part):
    folder = RunDirectory(run)
    return list_rows(load_run_split(folder.read_config(), part, data_note=folder.read_data_record()).examples)


FORMATS = {"pictures": (".csv", ".npz", ""), "copies": (".csv", ".npz"), "groups": (".csv", ".npz"), "times": (".csv",)}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("kind", FORMATS)
def test_held_out_examples_are_unrelated_to_all_that_was_learned(kind, seed, tmp_path):
    table, units = draw(kind, seed)
    held_out = []
    for suffix in FORMATS[kind]:
        path = save(table, tmp_path / f"all{suffix}")
        dataset = with_validation_split(anabranch.load(path, seed=seed), 0.2, seed)
        train, validation, test = (units[list_rows(x)] for x in (dataset.train, dataset.validation, dataset.test))
        assert len({*train, *validation, *test}) == len({*train}) + len({*validation}) + len({*test})
        assert len(test) == pytest.approx(0.2 * len(table), abs=5)
        if kind == "times":
            assert train.max() < validation.min() <= validation.max() < test.min()
        else:
            assert dataset.test.labels.bincount().numpy() == pytest.approx(0.2 * np.bincount(table["label"]), abs=5)
        held_out.append(set(test))

        first, second = tmp_path / f"first{suffix}.run", tmp_path / f"second{suffix}.run"
        anabranch.fit("mlp", save(table[: len(table) * 2 // 3], tmp_path / f"some{suffix}"), out=first, **QUICK)
        options = {"seed": seed, "test_fraction": 0.3, "keep": "best", "init_from": first, "out": second, **QUICK}
        anabranch.fit("mlp", path, **options)
        assert not set(units[list_run_rows(first, "train")]) & set(units[list_run_rows(second, "test")])
    assert all(each == held_out[0] for each in held_out)


def test_hashes_of_stored_runs_stay_the_same():
    assert hash_rows(np.array([[0, 1, 2**40 + 1], [0.1, np.nan, -0.0]])).tolist() == [
        3953122707836587433,
        1622432528949351878,
    ]
    assert list_rows(as_dataset((np.arange(40).reshape(20, 2), np.arange(20) % 2))[0].test).tolist() == [6, 9, 12, 19]


def test_mapped_arrays_and_torch_datasets_hold_out_the_examples_of_an_array(tmp_path):
    table = draw("copies", 0)[0]
    x, y = table.drop(columns="label").to_numpy(), table["label"].to_numpy()
    np.save(tmp_path / "x.npy", x)
    items = Subset(list(zip(x, y, strict=True)), range(len(x)))
    sources = (x, y), (np.load(tmp_path / "x.npy", mmap_mode="r"), y), items
    rows = [list_rows(as_dataset(data, own_module=True, reload_each_epoch=True)[0].test).tolist() for data in sources]
    assert rows == [rows[0]] * 3


@pytest.mark.parametrize(("kind", "column"), [("groups", "subject"), ("times", "time")])
def test_ignored_column_still_ties_rows_together(kind, column, tmp_path):
    table, units = draw(kind, 0)
    dataset = anabranch.load(save(table, tmp_path / "a.csv"), ignore=[column])
    assert dataset.preparation.holdout.column == column
    assert not set(units[list_rows(dataset.train)]) & set(units[list_rows(dataset.test)])


@pytest.mark.slow
def test_output_names_the_rule_and_one_option_gives_random_rows(tmp_path, capsys):
    command = ["train", save(draw("times", 0)[0], tmp_path / "a.csv"), "--model", "mlp", "--epochs", "1", "--out"]
    for name, words in (("auto", "the latest rows by 'time'"), ("random", "random examples")):
        assert main([*command, str(tmp_path / name), "--holdout", name]) == 0
        assert f"The test set has {words}" in " ".join("".join(capsys.readouterr()).split())
    assert list_run_rows(tmp_path / "random", "test").min() < 50 < list_run_rows(tmp_path / "auto", "test").min()


@pytest.mark.parametrize("kind", ["copies", "groups"])
def test_later_site_with_other_rows_adopts_the_cut(kind, tmp_path):
    table, units = draw(kind, 1)
    first = anabranch.load(save(table, tmp_path / "a.csv"))
    shared = parse_shared_preparation(first.preparation.as_json())
    site = anabranch.load(save(table[:60], tmp_path / "b.csv"), shared=shared)
    assert set(list_rows(site.test)) == {row for row in list_rows(first.test) if row < 60}
    assert not set(units[list_rows(site.train)]) & set(units[list_rows(first.test)])


def test_copies_are_left_out_of_the_users_test_set_unless_none_would_remain():
    x, y = np.random.default_rng(0).normal(size=(60, 4)), np.arange(60) % 2
    with pytest.warns(Notice, match="10 of the 30 test examples are copies"):
        assert list_rows(as_dataset((x[:40], y[:40]), (x[30:], y[30:]))[0].test).tolist() == list(range(10, 30))
    assert len(as_dataset((x[:40], y[:40]), (x[30:], y[30:]), holdout="random")[0].test) == 30
    dataset = as_dataset((x, y), (x[30:], y[30:]))[0]
    assert len(dataset.test) == 30
    assert "All 30 test examples are copies" in dataset.preparation.file_roles[0]
    bits = (x > 0).astype(float)
    assert len(as_dataset((bits[:40], y[:40]), (bits[40:], y[40:]))[0].test) == 20


@pytest.mark.slow
@pytest.mark.parametrize("has_hashes", [True, False])
def test_init_from_avoids_what_a_run_with_random_rows_has_learned(has_hashes, tmp_path):
    table, units = draw("copies", 0)
    anabranch.fit("mlp", save(table[:150], tmp_path / "a.npz"), holdout="random", out=tmp_path / "a", **QUICK)
    if not has_hashes:  # as in release 0.8
        (tmp_path / "a/learned.npy").unlink()
        record = json.loads((tmp_path / "a/data.json").read_text())
        del record["holdout"]
        (tmp_path / "a/data.json").write_text(json.dumps(record | {"format": 11}))
    anabranch.fit("mlp", save(table, tmp_path / "b.npz"), init_from=tmp_path / "a", out=tmp_path / "b", **QUICK)
    assert not set(units[list_run_rows(tmp_path / "a", "train")]) & set(units[list_run_rows(tmp_path / "b", "test")])


@pytest.mark.slow
def test_init_from_is_refused_if_everything_was_learned(tmp_path):
    path = save(draw("copies", 0)[0], tmp_path / "a.npz")
    anabranch.fit("mlp", path, test_fraction=0, out=tmp_path / "a", **QUICK)
    with pytest.raises(UsageError, match="has learned all of these examples"):
        anabranch.fit("mlp", path, init_from=tmp_path / "a", **QUICK)


@pytest.mark.slow
@pytest.mark.parametrize("keep", ["last", "best"])
def test_run_with_random_rows_resumes_on_a_dataset_that_is_now_split_otherwise(keep, tmp_path):
    x, y = torch.rand(80, 4, generator=torch.Generator().manual_seed(0)), torch.arange(80) % 2
    options = {"out": tmp_path, "keep": keep, "progress": False}
    old = as_dataset((x, y), own_module=True, holdout="random")[0]
    old = replace(old, preparation=replace(old.preparation, holdout=None))
    first = anabranch.fit("mlp", old, holdout="random", epochs=1, **options)
    second = anabranch.fit("mlp", from_torch(torch.utils.data.TensorDataset(x, y)), epochs=2, resume=True, **options)
    assert [each.summary["tasks"][0]["epochs"] for each in (first, second)] == [1, 2]
