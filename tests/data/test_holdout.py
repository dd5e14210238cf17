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
from anabranch.comm import SimulatedWorld
from anabranch.data import Dataset, Examples, as_dataset, from_torch, with_validation_split
from anabranch.data.adoption import parse_shared_preparation
from anabranch.data.holdout.hashing import hash_rows
from anabranch.data.holdout.plan import HoldoutPlan
from anabranch.errors import CheckpointError, UsageError
from anabranch.training.inputs.partitions import PartitionPool, with_partition_info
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
        (tmp_path / "a/learned.npz").unlink()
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


def test_hashes_of_a_later_release_are_refused(tmp_path):
    data = draw_arrays(60)
    anabranch.fit("mlp", data, out=tmp_path, **QUICK)
    np.savez(tmp_path / "learned.npz", format=2)
    with pytest.raises(CheckpointError, match="has format 2"):
        anabranch.fit("mlp", data, init_from=tmp_path, **QUICK)


@pytest.mark.parametrize("kind", ["total", "extreme targets", "weight"])
def test_measurement_names_groups_only_if_it_gives_away_the_target(kind):
    rng = np.random.default_rng(0)
    if kind == "total":  # A few rates of tips make most totals unique to one tip.
        fare = rng.integers(10, 90, 2000) / 2
        y = (fare * rng.choice([0, 0.15, 0.2, 0.25], 2000)).round(2)
        column = (fare + y).round(2)
    elif kind == "extreme targets":
        column, y = rng.lognormal(size=600).round(2), rng.normal(size=600)
        column[:3], y[:3] = np.nan, 1e4
    else:
        weights = rng.normal(70, 10, 100)
        column, y = np.repeat([weights, weights + rng.normal(0, 20, 100)], 4, axis=1)
    table = pd.DataFrame({"a": column, "b": rng.normal(size=len(y)), "y": y})
    plan = as_dataset(table, labels="y", problem="regression", log_target="no")[0].preparation.holdout
    assert plan.rule == ("groups" if kind == "weight" else "hash")


def draw_arrays(count):
    return np.random.default_rng(0).normal(size=(count, 4)).astype(np.float32), np.arange(count) % 2


def list_firsts(examples):
    return set(examples.take(torch.arange(len(examples))).x[:, 0].tolist())


def load_partitions(rows, **options):
    x, y = draw_arrays(400)

    def load(comm):
        data = x[rows[comm.rank]], y[rows[comm.rank]]
        return with_partition_info(as_dataset(data, pool=PartitionPool(comm), own_module=True, **options)[0], comm)

    return SimulatedWorld(2).run(load)


def test_no_rank_trains_on_a_copy_of_a_test_example():
    x, y = draw_arrays(400)
    for each in load_partitions([slice(100), slice(100, 200)], test=(x[80:250], y[80:250])):
        assert list_firsts(each.test) == set(x[200:250, 0].tolist())
    first, second = load_partitions([slice(300), slice(200, 260)])
    assert len(first.test) > 50
    assert not list_firsts(first.test) & (list_firsts(first.train) | list_firsts(second.train))


@pytest.mark.parametrize("holdout", ["auto", "random"])
def test_partitions_are_not_tested_on_what_was_learned_even_in_a_resume(holdout):
    earlier = load_partitions([slice(100), slice(100, 200)], test_fraction=0)[0]
    source, rows = HoldoutPlan("auto", 0, learned=earlier.ranking.list_learned()), [slice(200), slice(200, 400)]
    later = load_partitions(rows, source=source, holdout=holdout)[0]
    assert len(later.test) == 40
    assert list_firsts(later.test) < set(draw_arrays(400)[0][200:, 0].tolist())
    assert load_partitions(rows, shared=later.preparation, holdout=holdout)[0].fingerprint == later.fingerprint
    with pytest.raises(UsageError, match="has learned all"):
        load_partitions([slice(50), slice(50, 200)], source=source, holdout=holdout)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_constructed_dataset_is_not_tested_on_what_was_learned(dtype, tmp_path):
    x, y = map(torch.from_numpy, draw_arrays(100))

    def construct(train, test):
        return Dataset("mine", *(Examples(x[rows].to(dtype), y[rows]) for rows in (train, test)), classes=2)

    with pytest.warns(Notice, match="10 of the 30 test examples are copies"):
        anabranch.fit("mlp", construct(slice(40), slice(30, 60)), out=tmp_path / "a", **QUICK)
    later, options = construct(slice(60, 100), slice(25, 65)), {"out": tmp_path / "b", "progress": False}
    anabranch.fit("mlp", later, init_from=tmp_path / "a", epochs=1, **options)
    anabranch.fit("mlp", later, resume=True, epochs=2, **options)
    assert RunDirectory(tmp_path / "b").read_data_record().fingerprint.test_examples == 20


@pytest.mark.parametrize("is_random", [False, True])
def test_copies_of_collated_items_stay_together_unless_they_vary(is_random):
    rng = np.random.default_rng(0)
    items = [(torch.from_numpy(rng.normal(size=2 + index % 7)), index % 2) for index in range(50)] * 3

    def collate(batch):
        x = torch.nn.utils.rnn.pad_sequence([x for x, _ in batch], batch_first=True)
        return x + torch.rand(()) if is_random else x, torch.tensor([y for _, y in batch])

    dataset = as_dataset(items, collate_fn=collate, own_module=True, reload_each_epoch=True)[0]
    assert bool(set(list_rows(dataset.train) % 50) & set(list_rows(dataset.test) % 50)) == is_random
    assert ("Copies cannot be recognized" in dataset.preparation.file_roles[-1]) == is_random
