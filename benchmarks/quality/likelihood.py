"""Check AIS likelihood estimates, compare likelihoods across strategies, and evaluate RBM imputation.

python benchmarks/quality/likelihood.py coverage      # AIS against the exact partition function of 100 trained RBMs
python benchmarks/quality/likelihood.py strategies    # 784-16 on MNIST: one process, and 4 workers per strategy
python benchmarks/quality/likelihood.py imputation    # 20% of the test values missing, against scikit-learn's imputers
python benchmarks/quality/likelihood.py rbms          # 784-500 on MNIST with the rbms package (pip install rbms)
"""

import argparse
import time
import warnings
from collections import Counter
from types import SimpleNamespace

import numpy as np
import torch
from sklearn.datasets import load_digits, load_wine
from sklearn.experimental import enable_iterative_imputer  # noqa: F401
from sklearn.impute import IterativeImputer, KNNImputer, SimpleImputer
from sklearn.model_selection import train_test_split

import anabranch
from anabranch.errors import UsageError
from anabranch.models import DBN, RBM
from anabranch.objectives.evaluation.partition import summarize_likelihood
from anabranch.strategies import CATALOGUE
from anabranch.utils.formatting import format_likelihood_lines

RECIPE = {"persistent": True, "centred": True, "bias_start": "data", "finetune_epochs": 0, "progress": False}


def coverage(_):
    x, counts = (load_digits().data > 8).astype(np.float32), Counter()
    for seed in range(100):
        trained = anabranch.BernoulliRBM(16, n_iter=20, algorithm=("pcd", "cd")[seed % 2], random_state=seed).fit(x)
        rbm = RBM.from_parameters(
            *map(torch.tensor, (trained.components_, trained.intercept_visible_, trained.intercept_hidden_))
        )
        sampled = anabranch.log_partition(rbm, torch.tensor(x), steps=2000, seed=seed, max_exact_units=0)
        covered = sampled.interval[0] <= trained.log_partition().value <= sampled.interval[1]
        counts["covered" if covered else "not covered", sampled.doubt or "bounds agree"] += 1
    print(counts)


def strategies(_):
    data = anabranch.load("mnist", binarise="threshold")
    for name, workers in [("averaging", 1), *((name, 4) for name in CATALOGUE)]:
        try:
            trained = anabranch.fit(
                "dbn:784-16", data, strategy=name, workers=workers, epochs=10, likelihood_each=10, **RECIPE
            )
            print(f"{name}, {workers}: {trained.summary['likelihood']['log_likelihood']:.1f}", flush=True)
        except UsageError as error:
            print(f"{name}: {error}")


def make_survey():
    """Generate synthetic yes/no answers of 2,000 people to 24 questions, from four latent factors."""
    rng = np.random.default_rng(0)
    return (rng.normal(size=(2000, 4)) @ rng.normal(0, 1.5, (4, 24)) > rng.logistic(size=(2000, 24))) * 1.0


def imputation(_):
    wine = load_wine().data
    tables = {
        "digits": (load_digits().data / 16, {"units": "learnt-gaussian", "epochs": 300}),
        "wine": ((wine - wine.mean(0)) / wine.std(0), {"units": "learnt-gaussian", "epochs": 1000}),
        "yes and no": (make_survey(), {"epochs": 100}),
    }
    for name, (table, options) in tables.items():
        known, truth = train_test_split(table, random_state=0)
        hidden = np.random.default_rng(0).random(truth.shape) < 0.2
        incomplete = np.where(hidden, np.nan, truth)
        trained = anabranch.fit(
            f"dbn:{table.shape[1]}-100", (known, None), test=(known, None), schedule="linear", **RECIPE | options
        )
        filled = {"RBM": trained.density.impute(incomplete)}
        filled |= {
            kind.__name__: kind().fit(known).transform(incomplete)
            for kind in (IterativeImputer, KNNImputer, SimpleImputer)
        }
        print(
            name,
            {method: f"{np.sqrt(np.mean((x - truth)[hidden] ** 2)):.3f}" for method, x in filled.items()},
            flush=True,
        )


@torch.no_grad()
def rbms(options):
    """Train with the update step of the rbms package, which normalizes the gradient, at a constant learning rate."""
    from rbms.bernoulli_bernoulli.classes import BBRBM
    from rbms.training.pcd import fit_batch_pcd

    data = anabranch.load("mnist", binarise="sampled")
    x = data.train.features.float()
    for batch, steps, rate in ((2000, 100, 0.01), (100, 1, 0.01), (100, 1, 0.1)):  # package defaults first
        torch.manual_seed(0)
        model = BBRBM.init_parameters(500, SimpleNamespace(data=x), "cpu", torch.float32)
        for p in model.parameters():
            p.grad = torch.zeros_like(p)
        chains, optimizer = model.init_chains(batch), torch.optim.SGD(model.parameters(), rate, maximize=True)
        deadline, updates = time.monotonic() + options.seconds, 0
        while time.monotonic() < deadline:
            chains, _ = fit_batch_pcd((x[torch.randint(len(x), [batch])], torch.ones(batch)), chains, model, steps, 1.0)
            optimizer.step()
            updates += 1
        rbm = RBM.from_parameters(model.weight_matrix.T.contiguous(), model.vbias, model.hbias)
        result = summarize_likelihood(DBN.from_rbms([rbm]), {"test": data.test})
        print(
            f"batch {batch}, {steps} Gibbs steps, rate {rate}: {updates} updates,",
            *format_likelihood_lines(result),
            flush=True,
        )


if __name__ == "__main__":
    parts = {part.__name__: part for part in (coverage, strategies, imputation, rbms)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=parts)
    parser.add_argument("--seconds", type=float, default=120)
    arguments = parser.parse_args()
    warnings.simplefilter("ignore")
    parts[arguments.part](arguments)
