"""Trained RBMs as a model of their data: likelihoods, outliers, missing values, samples."""

import os
import warnings
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Self

import numpy as np
import torch
from torch import Tensor

from anabranch.api.loading import read_trained
from anabranch.api.predictor import Predictor
from anabranch.data import Examples
from anabranch.data.encoding import Column, Encoder
from anabranch.data.formats.content import Content
from anabranch.data.program.frames import is_frame
from anabranch.data.tensors import Array
from anabranch.errors import UsageError, speaking_python, unknown_name
from anabranch.models import DBN
from anabranch.models.gibbs import Gibbs, imputed, tempered_states
from anabranch.objectives.evaluation.partition import RUNS, STEPS, LogPartition, possible, scores, top_partition
from anabranch.training.config.schema import Config
from anabranch.utils.global_state import exclusive
from anabranch.utils.notices import Notice
from anabranch.utils.status import with_progress
from anabranch.utils.torch_modes import with_default_modes


def generative_model(model: object, config: Config) -> DBN:
    """`model`, if it has a distribution."""
    if not isinstance(model, DBN) or config.training.pretraining != "contrastive":
        raise UsageError(
            "only RBMs are a model of their data: train a dbn by contrastive divergence, without fine-tuning."
        )
    return model


class Density:
    """What `Fit.density` and `Density.load(folder)` give. Rows are as a `Predictor` takes them.

    Likelihoods and samples are of the whole DBN; the other methods use its lowest RBM. Tables come back as data frames,
    with the columns that were learnt; others as arrays [n, features].
    """

    @with_default_modes
    def __init__(self, predictor: Predictor) -> None:
        self._predictor, self._dbn = predictor, generative_model(predictor.model, predictor.config)
        self._rbm, self._known = self._dbn.layers[0], predictor.preparation
        self._columns = self._known.encoding or tuple(map(Column, self._known.columns or [""] * self._rbm.visible))
        self._source = Encoder(self._columns).source  # the column of each unit

    @classmethod
    @with_default_modes
    def load(cls, folder: str | os.PathLike[str]) -> Self:
        """That of the finished run in `folder`, before any fine-tuning."""
        trained = read_trained(Path(folder))
        return cls(replace(Predictor.of(trained), model=generative_model(trained.dbn, trained.config)))

    @with_default_modes
    def log_partition(self, rows: Any = None, *, runs: int = RUNS, steps: int = STEPS, seed: int = 0) -> LogPartition:
        """Of the top RBM. Typical `rows` make an estimate better, and its check sharper."""
        examples = None if rows is None else Examples(self._inputs(rows))
        return top_partition(self._dbn, examples, runs=runs, steps=steps, seed=seed)

    @with_default_modes
    def score_samples(self, rows: Any, log_partition: LogPartition | None = None) -> Array:
        """The log-likelihood of each row in nats, [n]; of a DBN a lower bound. Log Z is found anew unless given."""
        return scores(self._dbn, Examples(self._inputs(rows)), log_partition).numpy()

    @with_default_modes
    def free_energy(self, rows: Any) -> Array:
        """[n]; the highest are the least likely rows. It needs no partition function."""
        v = self._inputs(rows)
        return self._rbm.free_energy(v).where(possible(self._rbm.groups, v), torch.inf).numpy()

    @with_default_modes
    def impute(self, rows: Any, *, steps: int = 500, seed: int = 0) -> Any:
        """The rows with their gaps filled in: a number by its mean given the rest, a category by the likeliest."""
        gibbs, parts = Gibbs(self._rbm, seed), []
        with speaking_python():
            for content in self._predictor.contents(rows, gaps=True):
                cells = content.x.astype(object)
                for at, words in (content.words or {}).items():
                    cells[:, at] = np.array([word or np.nan for word in words], object)[content.x[:, at].astype(int)]
                gaps = cells != cells
                v = self._scaled(replace(content, x=np.nan_to_num(content.x)), quiet=True)
                v[torch.from_numpy(gaps)[:, self._source]] = torch.nan
                parts.append(np.where(gaps, self._cells(imputed(gibbs, v, steps)), cells))
        return self._table(np.concatenate(parts), rows.index if is_frame(rows) else None)

    @with_default_modes
    def probabilities(self, rows: Any, column: str) -> Any:
        """Of each category of a `column` of Potts units, such as the labels, given all others: exact, in a frame."""
        import pandas as pd

        found = {one.name: at for at, one in enumerate(self._columns) if one.categories and self._rbm.groups}
        if column not in found:
            raise unknown_name("column of Potts units", column, found or ["(there is none)"])
        categories, units = self._columns[found[column]].categories, self._source == found[column]
        v, energies = self._inputs(rows.assign(**{column: categories[0]}) if is_frame(rows) else rows), []
        for state in torch.eye(len(categories), dtype=v.dtype):
            v[:, units] = state
            energies.append(self._rbm.free_energy(v))
        chances = torch.stack(energies, 1).double().neg().softmax(1).numpy()
        return pd.DataFrame(chances, rows.index if is_frame(rows) else None, categories)

    @with_default_modes
    def sample(self, count: int, *, steps: int = 1000, temperatures: int = 10, seed: int = 0) -> Any:
        """New rows, each from a ladder of its own after so many `steps` of parallel tempering in the top RBM."""
        gibbs = Gibbs(self._dbn.layers[-1], seed)
        states = tempered_states(gibbs, count, temperatures, with_progress(range(steps), steps, "sampling"))
        for rbm in reversed(self._dbn.layers):
            states = rbm.sample_visible(states, gibbs.generator)
        return self._table(self._cells(states, gaps=True), None)

    def _inputs(self, rows: Any) -> Tensor:
        with speaking_python():
            return torch.cat([self._scaled(content) for content in self._predictor.contents(rows)])

    def _scaled(self, content: Content, *, quiet: bool = False) -> Tensor:
        with exclusive(warnings.catch_warnings()):
            if quiet:  # of gaps, which are expected
                warnings.filterwarnings("ignore", ".*such as ''", Notice)
            examples = self._predictor.examples(content, drawn=True)
        return examples.take(torch.arange(len(examples)), self._rbm.weight.dtype).x

    def _cells(self, v: Tensor, *, gaps: bool = False) -> Array:
        """[n, columns] of objects, for units [n, visible]; with `gaps` where these say so."""
        values = self._known.scaling.undone(1 - v if self._known.scaling.binary == "inverted" else v)
        cells = np.empty((len(v), len(self._columns)), object)
        for at, column in enumerate(self._columns):
            own = values[:, self._source == at].numpy()
            if column.categories:
                allowed = np.where([gaps or bool(word) for word in column.categories], own, -np.inf)
                cells[:, at] = np.array([word or np.nan for word in column.categories], object)[allowed.argmax(1)]
            else:
                cells[:, at] = np.where(gaps and column.indicator and own[:, -1] > 0.5, np.nan, own[:, 0])
        return cells

    def _table(self, cells: Array, index: Any) -> Any:
        import pandas as pd

        frame = pd.DataFrame(cells, index)
        for at, column in enumerate(self._columns):
            with suppress(ValueError):  # words, though all here may look like numbers
                pd.to_numeric(list(column.categories))
                frame[at] = pd.to_numeric(frame[at])
        return frame.set_axis(self._known.columns, axis=1) if self._known.columns else frame.to_numpy()
