"""What must be equal for two tables with different rows to train one model."""

import json

import numpy as np
import pandas as pd
import pytest

from anabranch.data import load

pytestmark = pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")

ROWS = 120


def keep(table, _):
    return table


def with_gaps(table, _):
    return table.assign(girth=table.girth.mask(table.index % 5 == 0))


def with_dates(table, site):
    days = np.random.default_rng(site).integers(0, 50, ROWS)
    return table.assign(seen=pd.Timestamp(2020 + site, 1, 1) + pd.to_timedelta(days, "D"))


def with_soils(*by_site):
    return lambda table, site: table.assign(soil=np.random.default_rng(site).choice(by_site[site], ROWS))


@pytest.mark.parametrize(
    ("change", "options", "topics"),
    [
        (keep, {}, []),
        (keep, {"scale": "standard"}, ["scaling"]),
        (keep, {"scale": "auto"}, ["scaling"]),
        (with_soils(["clay", "sand"], ["sand", "clay"]), {}, []),
        (with_soils(["clay", "sand"], ["clay", "loam"]), {}, ["categories"]),
        (with_gaps, {}, ["fill values"]),
        (with_dates, {}, ["dates"]),
        (with_dates, {"ignore": ["seen"]}, []),
        (lambda table, site: table[["height", "girth", "kind"]] if site else table, {}, ["columns"]),
        (lambda table, site: table.replace("oak", "elm") if site else table, {}, ["classes"]),
        (lambda table, _: table.assign(kind=table.girth + table.height), {"problem": "regression"}, ["target scaling"]),
    ],
)
def test_tables_differ_only_in_what_changes_their_training_rows(change, options, topics, tmp_path):
    meanings = []
    for site in range(2):
        table = pd.DataFrame(np.random.default_rng(site).normal(size=(ROWS, 2)).round(3), columns=["girth", "height"])
        table["kind"] = np.where(table.girth > table.height, "oak", "ash")
        change(table, site).to_csv(path := tmp_path / f"{site}.csv", index=False)
        dataset = load(str(path), target="kind", **{"scale": "none"} | options)
        meanings.append({topic: json.dumps(x) for topic, x in dataset.preparation.describe_meaning().items()})
    assert [topic for topic in meanings[0] if meanings[0][topic] != meanings[1][topic]] == topics
