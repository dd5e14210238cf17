"""Copies of the same data that were sorted or saved in another way."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
import torch

import anabranch
from anabranch.cli.main import main
from anabranch.training.config.schema import Config
from anabranch.training.inputs.text_data import load_text_data
from anabranch.training.joining.examples_hash import DataMarks, hash_training_examples

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")]


def make_table(rows=300):
    rng = np.random.default_rng(0)
    columns = {"x": rng.normal(size=rows).round(3), "color": rng.choice(["red", "green", "blue", ""], rows)}
    return pd.DataFrame(columns | {"z": rng.normal(size=rows).round(3), "label": rng.choice(["no", "yes"], rows)})


def load(frame, path, **options):
    frame.to_csv(path, index=False)
    return anabranch.load(str(path), target="label", **options)


def mark(dataset):
    return DataMarks.measure(dataset, hash_training_examples(dataset))


def list_rows(examples):
    return {tuple(row) for row in examples.features.tolist()}


@pytest.mark.parametrize("column", ["x", "color", "label"])
def test_sorted_table_is_the_same_data_unless_its_rows_are_held_out_by_position(column, tmp_path):
    table = pd.concat([make_table(), make_table()[:20]])
    copy = table.sort_values(column, ascending=False)
    first = load(table, tmp_path / "a.csv")
    second = load(copy, tmp_path / "b.csv", shared=first.preparation)
    assert torch.equal(first.train.features, second.train.features)
    assert mark(first) == mark(second)
    old = [mark(load(x, tmp_path / "c.csv", holdout="stratified", shared=first.preparation)) for x in (table, copy)]
    assert old[0].may_leak(old[1])
    assert "its copy has another order" in old[0].explain(old[1], is_text=False)


def test_seed_chooses_other_test_rows_and_an_edit_moves_few(tmp_path):
    first = load(make_table(), tmp_path / "a.csv")
    reseeded = load(make_table(), tmp_path / "a.csv", seed=1, shared=replace(first.preparation, holdout=None))
    shorter = load(make_table()[3:], tmp_path / "b.csv", shared=first.preparation)
    assert len(list_rows(first.test) & list_rows(reseeded.test)) < 25
    assert len(list_rows(first.test) & list_rows(shorter.train)) <= 3
    assert "rows were added or removed" in mark(first).explain(mark(shorter), is_text=False)


def test_rows_that_are_equal_by_chance_are_spread_over_both_sets(tmp_path):
    rng = np.random.default_rng(0)
    table = pd.DataFrame(rng.integers(2, size=(800, 4)), columns=["a", "b", "c", "label"])
    dataset = load(table, tmp_path / "a.csv")
    assert list_rows(dataset.test) == list_rows(dataset.train)


def test_rounded_copy_is_told_from_the_original(tmp_path):
    first = load(make_table(), tmp_path / "a.csv")
    rounded = mark(load(make_table().round(2), tmp_path / "b.csv", shared=first.preparation))
    assert "rounding by a spreadsheet" in mark(first).explain(rounded, is_text=False)
    assert mark(first).may_leak(rounded)


@pytest.mark.parametrize(("reader", "is_same"), [(None, True), (8, False)])
def test_byte_order_mark_is_no_part_of_a_text_of_a_new_run(reader, is_same, tmp_path):
    config = Config().with_options(model="gpt:layers=1,width=16,heads=2,context=16", reader=reader)
    marks = []
    for encoding in ("utf-8", "utf-8-sig"):
        (tmp_path / "book.txt").write_text("".join(f"Boat {n} passes the mill.\n" for n in range(50)), encoding)
        marks.append(mark(load_text_data(config, str(tmp_path / "book.txt"))))
    assert (marks[0] == marks[1]) == is_same


def test_run_that_starts_from_another_keeps_its_test_rows(tmp_path):
    make_table().to_csv(tmp_path / "a.csv", index=False)
    command = ["train", str(tmp_path / "a.csv"), "--target", "label", "--epochs", "1"]
    assert main([*command, "--holdout", "stratified", "--out", str(tmp_path / "old")]) == 0
    assert main([*command, "--init-from", str(tmp_path / "old"), "--out", str(tmp_path / "new")]) == 0
    assert 'holdout = "stratified"' in (tmp_path / "new/config.toml").read_text()
