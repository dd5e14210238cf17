"""RBMs as density models: likelihoods, imputation of missing values, and sampling."""

import json
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import anabranch
from anabranch.cli.main import main

pytestmark = pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
RBM = "train --model dbn:64-8 --finetune-epochs 0 --epochs 3 --subsample 0.3 --likelihood-each 2 --out run"


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(command, result="run/summary.json"):
    assert main(command.split()) == 0
    return json.loads(Path(result).read_text())


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        "--binarise sampled --persistent --temperatures 3 --centred --bias-start data --workers 3 --every 4",
        "--units learnt-gaussian --model dbn:64-8-5 --bias-start data --strategy allreduce --workers 2 "
        "--push sufficient-factors",
        "--binarise inverted --patience 2 --keep best --workers 2",
        "--persistent --strategy sampled-averaging --workers 2",
    ],
)
def test_evaluate_command_reproduces_the_rbm_likelihood_reported_by_training(options, capsys):
    summary = run(f"{RBM} {options} --checkpoint-seconds 0")
    assert capsys.readouterr().out.splitlines()[-1].startswith("test log-likelihood")
    last = json.loads(Path("run/steps.jsonl").read_text().splitlines()[-1])
    assert last["log_likelihood"] == pytest.approx(summary["likelihood"]["log_likelihood"])
    assert (
        run("evaluate run --json e.json", "e.json")["likelihood"]["parts"]["test"]
        == summary["likelihood"]["parts"]["test"]
    )
    Path("run/summary.json").unlink()
    shutil.rmtree(max(Path("run/checkpoints").iterdir()))
    assert run("train --resume run")["weights_sha256"] == summary["weights_sha256"]


def test_early_stopping_keeps_epoch_with_best_likelihood():
    summary = run(f"{RBM} --binarise threshold --subsample 0.02 --epochs 400 --lr 0.5 --patience 4 --keep best")
    lines = [json.loads(line) for line in Path("run/steps.jsonl").read_text().splitlines()]
    best = min((line for line in lines if line["kind"] == "epoch"), key=lambda line: line["error"])
    assert summary["tasks"][0]["epochs"] == best["epoch"] + 5
    assert summary["likelihood"]["log_likelihood"] == pytest.approx(best["log_likelihood"])


@pytest.mark.parametrize(
    "options",
    [
        "--temperatures 3",
        "--centred --dtype bf16-mixed",
        "--model-parallel 2",
        "--patience 1",
        "--groups 4",
        "--units potts --groups 4",
    ],
)
def test_incompatible_rbm_options_are_usage_errors(options):
    assert main(f"{RBM} {options}".split()) == 2


@pytest.mark.slow
@pytest.mark.parametrize("order", ["by position", "by content"])
def test_potts_rbm_can_score_impute_and_sample_categorical_data(order):
    kind = np.random.default_rng(0).integers(0, 3, 300)
    table = pd.DataFrame({"kind": np.array(["fish", "bird", "dog"])[kind], "legs": 2 * kind, "wet": (kind == 0) * 1})
    seeds = "012"  # The score of so short a run varies by 0.1 between seeds, so the median one counts.
    holdout = "auto"
    if order == "by position":
        seeds, holdout = "0", "stratified"
    for seed in seeds:
        options = {"labels": "none", "units": "potts", "centred": True, "holdout": holdout, "progress": False}
        anabranch.fit("dbn", table, seed=int(seed), out=seed, **options)
    ranked = sorted(map(anabranch.Density.load, seeds), key=lambda each: each.score_samples(table).mean())
    density = ranked[len(ranked) // 2]
    assert -1.4 < density.score_samples(table).mean() < -1.08  # The optimum is -log 3.
    assert density.probabilities(table[["wet", "legs"]], "kind").idxmax(axis=1).tolist() == table.kind.tolist()
    filled = density.impute(table[:30].mask(np.eye(3, dtype=bool)[np.arange(30) % 3]), steps=100).round()
    assert filled.to_numpy().tolist() == table[:30].to_numpy().tolist()
    assert density.free_energy({"kind": "fish", "legs": 4, "wet": 0}) > density.free_energy(table).max()
    assert len(density.sample(50, steps=50).merge(table.drop_duplicates())) > 40


@pytest.mark.slow
def test_bernoulli_rbm_estimator_can_score_impute_and_sample():
    x = np.repeat([[1.0, 1, 0, 0], [0, 0, 1, 1]], 50, 0)
    rbm = anabranch.BernoulliRBM(
        3, learning_rate=0.5, n_iter=40, centred=True, temperatures=3, bias_start="data", random_state=0
    )
    assert -1 < rbm.fit(x).score(x) < -np.log(2)
    assert np.exp(rbm.score_samples(list(np.ndindex(2, 2, 2, 2)), rbm.log_partition())).sum() == pytest.approx(1)
    assert rbm.impute([[1, np.nan, 0, np.nan]]).round().tolist() == [[1, 1, 0, 0]]
    assert (rbm.sample(50, steps=20).sum(1) == 2).mean() > 0.8
