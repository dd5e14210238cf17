"""docs/estimators.md: the examples are accurate, and the parameters and strategies that they name exist."""

import inspect
import re

from markdown_pages import read
from running import Ran
from sklearn.neural_network import MLPClassifier as SklearnMLPClassifier

from anabranch import BernoulliRBM
from anabranch.strategies import CATALOGUE

PAGE = "docs/estimators.md"
DIFFERENCES = "docs/reference/models.md"


def test_python_examples_score_at_least_90_percent(ran: Ran) -> None:
    result = ran.python_results()
    printed = "".join(item.output for item in result)
    scores = [float(text) for text in re.findall(r"\b0\.\d\d\b", printed)]
    assert len(scores) == 5, printed
    assert min(scores) >= 0.9, printed  # two digits are printed
    assert (ran.folder / "digits.safetensors").exists()


def test_documented_parameters_of_the_rbm_estimator_exist() -> None:
    section = read(DIFFERENCES).partition("Anabranch adds")[2].partition("\n\n")[0]
    named = set(re.findall(r"`([a-z_]+)`", section)) - {"free_energy"}
    assert named <= set(BernoulliRBM().get_params())
    assert {"gibbs_steps", "momentum", "weight_cost", "dtype"} <= named


def test_table_lists_every_sklearn_mlp_parameter() -> None:
    table = read(DIFFERENCES).partition("| scikit-learn's name |")[2].partition("\n\n")[0]
    rows = " ".join(line.split("|")[1] for line in table.splitlines()[2:])
    assert set(re.findall(r"`([a-z_0-9]+)`", rows)) == set(inspect.signature(SklearnMLPClassifier).parameters)


def test_documented_strategies_exist() -> None:
    for names in re.findall(r'"strategy": \[(.*?)\]', read(PAGE)):
        assert set(re.findall(r'"([a-z-]+)"', names)) <= set(CATALOGUE)
