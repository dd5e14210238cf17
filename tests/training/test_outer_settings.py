"""The outer settings that a language model's DiLoCo gets by default."""

import tomllib

import numpy as np
import pytest
import torch
from site_threads import Coordinator, start, wait_until
from time_limits import scale_timeout
from torch import nn

import anabranch
from anabranch.errors import UsageError
from anabranch.models.transformer import GPT
from anabranch.sites.log.events import PROTOCOL
from anabranch.training.config.schema import Config
from anabranch.training.outer_settings import (
    OUTER_OPTIONS,
    choose_outer_settings,
    resolve_outer_settings,
    resolve_period,
)

MODEL = "transformer:layers=1,hidden=8,heads=1,vocabulary=256,sequence_length=8"
TEXT = np.frombuffer(" ".join(f"{n} times {n} is {n**2}." for n in range(150)).encode(), np.uint8)
RUN = {"strategy": "diloco", "every": 10, "max_steps": 500, "batch_size": 4, "learning_rate": 0.002}


def resolve(module=None, **options):
    config = resolve_outer_settings(Config().with_options(**RUN | options), module or GPT(8, 1, 1, 8), 4000)
    return tuple(config[name] for name in OUTER_OPTIONS)


def fit(strategy="diloco --every 1", **options):
    return anabranch.fit(
        MODEL, TEXT, strategy=strategy, **{"max_steps": 30, "batch_size": 2, "progress": False} | options
    )


def read_settings(run):
    parallel = tomllib.loads((run / "config.toml").read_text())["parallel"]
    return tuple(parallel.get(name) for name in OUTER_OPTIONS)


def flatten(result):
    return nn.utils.parameters_to_vector(result.model.parameters())


@pytest.mark.parametrize(("sites", "rate"), [(1, 0.4), (2, 0.6), (4, 0.6), (8, 0.8), (16, 0.8)])
def test_settings_go_from_averaging_to_the_published_ones(sites, rate):
    settings = [choose_outer_settings(rounds, sites) for rounds in (1, 10, 50, 200, 1000, 10_000)]
    assert (settings[0], settings[-1]) == ((1, 0), (rate, 0.9))
    assert settings == sorted(settings, key=lambda pair: (pair[1], -pair[0]))


@pytest.mark.parametrize(
    ("options", "rounds", "sites"),
    [
        ({"workers": 3}, 50, 3),
        ({"workers": 2, "strategy": "streaming-diloco", "every": None, "max_steps": 9000}, 90, 2),
        ({"workers": 2, "max_steps": None, "epochs": 3, "accumulate": 2}, 75, 2),
        ({"workers": 2, "max_steps": 9000, "epochs": 1}, 50, 2),
        ({"site": "1/8", "min_sites": 3}, 50, 8),
        ({"site": "east", "min_sites": 3}, 50, 3),
        ({"site": "east"}, 50, 2),
        ({"site": "east", "max_steps": None, "epochs": 1}, 100, 2),
    ],
)
def test_rounds_and_sites_are_counted(options, rounds, sites):
    assert resolve(**options) == choose_outer_settings(rounds, sites)


def test_short_period_gets_little_momentum():
    assert resolve(workers=2, every=2) == (0.93, 0.17)


@pytest.mark.parametrize(
    ("options", "every"),
    [
        ({}, 12),
        ({"max_steps": 100_000}, 500),
        ({"strategy": "streaming-diloco", "fragments": 8, "delay": 3}, 24),
        ({"every": 400}, 400),
        ({"defaults": "plain"}, None),
    ],
)
def test_default_period_fits_the_length_of_a_new_run(options, every):
    config = Config().with_options(**RUN | {"every": None, "workers": 2} | options)
    assert resolve_period(config, GPT(8, 1, 1, 8), 4000, config["every"])["every"] == every


def test_other_runs_keep_their_values():
    assert resolve(defaults="plain") == resolve(strategy="slowmo") == (None, None)
    assert resolve(nn.Linear(2, 2)) == (None, None)
    assert resolve(outer_momentum=0.3) == (None, 0.3)


@pytest.mark.slow
def test_chosen_settings_are_said_stored_and_used_but_not_by_a_class(tmp_path, capsys):
    rate, momentum = choose_outer_settings(30, 2)
    chosen = fit(workers=2, out=tmp_path, progress=True)
    output = " ".join("".join(capsys.readouterr()).split())
    assert f"For 30 rounds of 2 workers: outer learning rate {rate}, outer momentum {momentum}." in output
    assert read_settings(tmp_path) == (rate, momentum)
    explicit = fit(f"diloco --every 1 --outer-learning-rate {rate} --outer-momentum {momentum}", workers=2)
    assert torch.equal(flatten(chosen), flatten(explicit))
    published = fit("diloco --every 1 --outer-learning-rate 0.7", workers=2)
    assert torch.equal(flatten(fit(anabranch.DiLoCo, every=1, workers=2)), flatten(published))


@pytest.mark.slow
def test_winner_of_a_comparison_chooses_again_for_its_own_length(tmp_path):
    options = {"model": MODEL, "workers": 2, "max_steps": 30, "batch_size": 2, "timing_only": True, "progress": False}
    (tmp_path / "book.txt").write_bytes(TEXT.tobytes())
    result = anabranch.compare(str(tmp_path / "book.txt"), {"winner": "diloco --every 1"}, **options)
    anabranch.fit(MODEL, TEXT, max_steps=20, out=tmp_path / "run", progress=False, **result.fit_arguments("winner"))
    assert read_settings(tmp_path / "run") == choose_outer_settings(20, 2)


@pytest.mark.slow
def test_newcomer_adopts_the_settings_of_the_job_unless_it_has_its_own(tmp_path):
    coordinator = Coordinator()
    site = {"join": coordinator.address, "min_sites": 2, "max_steps": 4, "optimizer": "muon"}
    strategy = "diloco --every 2 --outer-learning-rate 0.9 --outer-momentum"
    waiting = start(fit, f"{strategy} 0.25", site="first", **site)
    key = f"anabranch sites 1/log {PROTOCOL}"
    wait_until(lambda: b"first" in coordinator.store.compare_set(key, "?", "?").partition(b"claim")[2])
    with pytest.raises(UsageError, match=r"outer_momentum is 0\.5 here, but 0\.25 in the job"):
        fit(f"{strategy} 0.5", site="stubborn", **site)
    newcomer = fit("diloco --every 2", site="late", out=tmp_path, **site)
    assert read_settings(tmp_path) == (0.9, 0.25)
    assert torch.equal(flatten(newcomer), flatten(waiting.result(scale_timeout(60))))
