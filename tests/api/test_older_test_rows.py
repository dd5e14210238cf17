"""A run that has held out other rows than `load(target=...)` now does is never silently tested on its own."""

import random
import re

import pytest

import anabranch
from anabranch.data.legacy import target_rows
from anabranch.utils.notices import Notice

pytestmark = pytest.mark.slow
MODEL = "mlp:2-4-2"


@pytest.fixture
def older(tmp_path, monkeypatch):
    """The `Fit` of a run in the folder `run`, with the rules of release 0.6."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(target_rows, "_older_models", {})
    monkeypatch.setattr(target_rows, "_loaders", type(target_rows._loaders)())
    rng = random.Random(0)
    rows = [f"{rng.random():.3f},{rng.random():.3f},{rng.choice(['elm', 'oak'])}" for _ in range(100)]
    (tmp_path / "rows.csv").write_text("\n".join(["a,b,tree", *rows]))
    result = fit(load(rules=8), out="run")
    config = tmp_path / "run" / "config.toml"
    config.write_text(re.sub(r"rules = \d+", "rules = 8", config.read_text()))
    return result


def load(**options):
    return anabranch.load("rows.csv", target="tree", **options)


def fit(data, **options):
    return anabranch.fit(MODEL, data, max_steps=16, progress=False, **options)


def test_run_resumes_on_its_own_rows_and_says_so(older):
    with pytest.warns(Notice, match="pass rules=8 to load"):
        assert fit(load(), out="run", resume=True).test_loss == older.test_loss


def test_run_that_starts_from_it_keeps_its_rows(older):
    expected = fit(load(rules=8), init_from="run")
    with pytest.warns(Notice, match="pass rules=8 to load"):
        assert fit(load(), init_from="run").test_loss == expected.test_loss


@pytest.mark.parametrize("is_model_first", [False, True])
def test_its_model_gets_a_notice_beside_the_other_rows(is_model_first, older):
    loaders = [load, lambda: anabranch.Predictor.load("run")][:: -1 if is_model_first else 1]
    first = loaders[0]()
    with pytest.warns(Notice, match="pass rules=8 to load"):
        assert loaders[1]().preparation.columns == first.preparation.columns


def test_its_model_gets_no_notice_beside_its_own_rows(older, recwarn):
    assert load(rules=8).preparation.columns == anabranch.Predictor.load("run").preparation.columns
    assert not recwarn
