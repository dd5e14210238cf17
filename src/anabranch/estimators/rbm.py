"""`BernoulliRBM`: takes the place of scikit-learn's."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Literal, Self

import numpy as np
import torch
from sklearn.base import BaseEstimator, ClassNamePrefixFeaturesOutMixin, TransformerMixin
from sklearn.utils import check_random_state
from sklearn.utils.validation import check_is_fitted, validate_data
from torch import Tensor

from anabranch.errors import UsageError
from anabranch.estimators.boltzmann import Learner
from anabranch.estimators.inputs import CHUNK, Matrix, as_tensor, rows_of, tell_range
from anabranch.estimators.parameters import (
    Arithmetic,
    RandomState,
    accepted,
    choice,
    chosen,
    draw_seed,
    fitting,
    get_parameter,
    in_its_manner,
    precision,
    real,
    seed_of,
    strategy_name,
    whole,
)
from anabranch.estimators.persistence import Kept
from anabranch.estimators.workers import Workers, workers_of
from anabranch.kernels import Array
from anabranch.models import DBN, RBM
from anabranch.models.gibbs import Gibbs, imputed, tempered_states
from anabranch.objectives.evaluation.partition import RUNS, STEPS, LogPartition, scores, top_partition
from anabranch.objectives.likelihood import start_at
from anabranch.optim import Rule
from anabranch.strategies import SampledAveraging, Strategy, strategy
from anabranch.strategies.catalogue import Options
from anabranch.training.callbacks.base import Epoch
from anabranch.training.config.schema import BiasStart, Config, Device, TrainingOptions, World
from anabranch.training.device import using_device, with_device
from anabranch.utils.cores import using_threads
from anabranch.utils.launch_info import IN_ONE_PROCESS
from anabranch.utils.status import printing_status
from anabranch.utils.torch_modes import with_default_modes

Algorithm = Literal["pcd", "cd"]
INITIAL_STD = 0.01  # of weights, as in scikit-learn


class BernoulliRBM(ClassNamePrefixFeaturesOutMixin, TransformerMixin, Kept, BaseEstimator):
    """A restricted Boltzmann machine with binary units, in the place of `sklearn.neural_network.BernoulliRBM`.

    The parameters up to `random_state` and all attributes are scikit-learn's. So is the algorithm where the others are
    left alone: persistent contrastive divergence (Tieleman 2008) with `batch_size` chains, each of which takes one
    Gibbs step for a minibatch; plain gradient descent; initial weights that are the same for the same `random_state`.
    It differs in that examples are shuffled in each epoch, unless `shuffle` is False, and that minibatches of an epoch
    differ in size by one at most. Values outside [0, 1] are taken as they come, but mean nothing to a binary unit.

    Args:
        n_components: hidden units.
        learning_rate: of plain gradient descent, on the mean over a minibatch.
        batch_size: examples of a minibatch on each worker, and persistent chains; the smallest shard, if that is less.
        n_iter: epochs of `fit`; 0 leaves the initial weights.
        verbose: whether `fit` prints the pseudo-likelihood after each epoch.
        random_state: a whole number makes every fit the same, bit for bit.
        algorithm: pcd: persistent chains. cd: contrastive divergence as in Hinton's guide (2010), on probabilities.
        gibbs_steps: of each update (k of CD-k).
        momentum: of gradient descent.
        weight_cost: L2 penalty's factor on the weights.
        shuffle: whether each epoch has an order of its own; scikit-learn takes the examples as they come.
        dtype: of the arithmetic. input: float32 where X is of that type, else float64, as scikit-learn has it. float32:
            about twice as fast as float64. bf16-mixed: bfloat16 products, faster where the processor has them.
        strategy: how workers learn together: a name of `anabranch train --strategy`, or an object such as
            `Averaging(every=16)`, which gets its update rule from the parameters here.
        workers: simulated workers of `fit`, all in this process: what MPI would give, bit for bit where they go in
            step.
        device: where it learns: cuda: on a GPU; auto: there, if torch sees one. What was learnt is on the CPU.
        matmul: who multiplies matrices, as `anabranch train --products`.
        products: Deprecated name of `matmul`.
        backend: of `fit`, as of `MLPClassifier`.
        world: Deprecated name of `backend`.
        partitioned: likewise.
        centred: whether `fit` centres all units at their means, which gives a better likelihood.
        temperatures: of parallel tempering in `fit`, under pcd.
        bias_start: "data": the visible biases begin at the log-odds of the data's means.

    Attributes:
        components_: weights [n_components, n_features].
        intercept_hidden_: biases of the hidden units [n_components].
        intercept_visible_: biases of the visible units [n_features].
        h_samples_: binary hidden states of the persistent chains [batch_size, n_components], the first worker's; no
            rows under cd.
        n_features_in_: features seen by `fit`.
        feature_names_in_: their names, if X has names.
    """

    world: World | None = None
    partitioned: bool = False
    centred: bool = False
    temperatures: int = 1
    bias_start: BiasStart = "zero"
    _velocity: Array | None = None  # of momentum, between two calls of `partial_fit`
    products = "auto"

    def __init__(
        self,
        n_components: int = 256,
        *,
        learning_rate: float = 0.1,
        batch_size: int = 10,
        n_iter: int = 10,
        verbose: int = 0,
        random_state: RandomState = None,
        algorithm: Algorithm = "pcd",
        gibbs_steps: int = 1,
        momentum: float = 0.0,
        weight_cost: float = 0.0,
        shuffle: bool = True,
        dtype: Arithmetic = "input",
        strategy: str | Strategy = "averaging",
        workers: int = 1,
        device: Device = "cpu",
        products: str = "auto",
        world: World | None = None,
        partitioned: bool = False,
        centred: bool = False,
        temperatures: int = 1,
        bias_start: BiasStart = "zero",
        matmul: str | None = None,
        backend: World | None = None,
    ) -> None:
        self.n_components = n_components
        self.learning_rate = learning_rate
        self.batch_size = batch_size
        self.n_iter = n_iter
        self.verbose = verbose
        self.random_state = random_state
        self.algorithm = algorithm
        self.gibbs_steps = gibbs_steps
        self.momentum = momentum
        self.weight_cost = weight_cost
        self.shuffle = shuffle
        self.dtype = dtype
        self.strategy = strategy
        self.workers = workers
        self.device = device
        self.products = products
        self.world = world
        self.matmul = matmul
        self.backend = backend
        self.partitioned = partitioned
        self.centred = centred
        self.temperatures = temperatures
        self.bias_start = bias_start

    @with_default_modes
    def fit(self, X: Matrix, y: object = None) -> Self:  # noqa: ARG002 - for pipelines
        """Train from the beginning on X [n, n_features], dense or CSR; sparse rows are made dense batch by batch.

        Raises:
            ValueError: a parameter or X is none that can be used, or the training diverged.
        """
        with in_its_manner(self, "learning_rate"), workers_of(self) as workers:
            x = self._checked(X, accepted(choice(self, "dtype", Arithmetic)), reset=True)
            workers = workers.on(x, None, partitioned=self.partitioned)
            learner, epochs = self._learner(x.shape[0], x.dtype, workers), whole(self, "n_iter", 0)
            chance = check_random_state(workers.seed(self.random_state))
            rbm = self._initial(chance, x)
            states = learner.silent(rbm)
            if epochs:
                describe = partial(self._describe_epoch, x) if self.verbose else None
                rbm, states = learner.fit(rbm, rows_of(x), epochs, draw_seed(chance), describe)
            workers.share([states])
        return self._take(rbm, states, None)

    @with_default_modes
    def partial_fit(self, X: Matrix, y: object = None) -> Self:  # noqa: ARG002
        """Go on with one step, of one worker: all of X is one minibatch.

        Raises:
            ValueError: as `fit`.
        """
        first = not hasattr(self, "components_")
        with in_its_manner(self, "learning_rate"), using_device(self.device):
            kinds = accepted(choice(self, "dtype", Arithmetic)) if first else [self.components_.dtype]
            x = self._checked(X, kinds, reset=first)
            if self.partitioned or get_parameter(self, "world") not in (None, *IN_ONE_PROCESS):
                raise UsageError("partial_fit is one step of one worker: leave world and partitioned out, or use fit.")
            if self.centred or self.temperatures != 1:
                raise UsageError(
                    "partial_fit keeps no offsets and no hot chains: leave out centred and temperatures, or use fit."
                )
            learner, chance = self._learner(x.shape[0], x.dtype, Workers.alone()), self._stream()
            rbm = self._initial(chance, x) if first else self._machine(x.dtype)
            states = learner.silent(rbm) if first else as_tensor(self.h_samples_)
            if bool(len(states)) != bool(learner.chains):  # the algorithm is another one than before
                states = learner.silent(rbm)
            velocity = None if first or self._velocity is None else as_tensor(self._velocity)
            (batch,) = rows_of(x).chunks(x.shape[0], rbm.weight.dtype)
            learner = replace(learner, chains=len(states))
            states, velocity = learner.step(rbm, batch, states, velocity, draw_seed(chance))
        return self._take(rbm, states, velocity)

    @with_default_modes
    def transform(self, X: Matrix) -> Array:
        """The hidden units' probabilities, P(h = 1 | v = X): [n, n_features] to [n, n_components]."""
        x = self._given(X)
        return _pass(self._machine(x.dtype), x)

    @with_default_modes
    def gibbs(self, v: Matrix) -> Array:
        """Visible states, bool, after one Gibbs step from `v` [n, n_features] or [n_features].

        Random numbers are drawn as scikit-learn draws them, from one stream for all calls.
        """
        one = np.ndim(v) == 1
        x = self._given(np.reshape(v, (1, -1)) if one else v)
        rbm, chance = self._machine(x.dtype), self._stream()
        h = _draw(_pass(rbm, x), chance).astype(x.dtype)
        states = _draw(_pass(rbm.visible_mean, h), chance)
        return states[0] if one else states

    @with_default_modes
    def free_energy(self, X: Matrix) -> Array:
        """F(v) = -log Σ_h exp(-E(v, h)) of each row: [n, n_features] to [n]."""
        x = self._given(X)
        return _pass(self._machine(x.dtype).free_energy, x)

    @with_default_modes
    def score_samples(self, X: Matrix, log_partition: LogPartition | None = None) -> Array:
        """Pseudo-likelihood of each row of X [n, n_features], which should be binary: [n], in nats.

        As in scikit-learn one random unit of each row is flipped, the same ones for the same `random_state`.
        Given the machine's `log_partition`, it is the log-likelihood itself.
        """
        x = self._given(X)
        rbm = self._machine(x.dtype)
        return scores(DBN.of([rbm]), rows_of(x), log_partition).numpy() if log_partition else self._scores(rbm, x)

    def score(self, X: Matrix, y: object = None) -> float:  # noqa: ARG002
        """The mean log-likelihood of the rows, in nats: what a search maximises."""
        return float(self.score_samples(X, self.log_partition(X)).mean())

    @with_default_modes
    def log_partition(self, X: Matrix = None, *, runs: int = RUNS, steps: int = STEPS) -> LogPartition:
        """Log Z, as `anabranch.log_partition` finds it, with typical rows X if there are some."""
        rows = None if X is None else rows_of(self._given(X))
        with self._sampling(runs) as gibbs:
            return top_partition(DBN.of([gibbs.rbm]), rows, runs=runs, steps=steps, seed=seed_of(self.random_state))

    @with_default_modes
    def impute(self, X: Matrix, *, steps: int = 500) -> Array:
        """X with each NaN replaced by its probability given the rest of its row, by so many Gibbs steps."""
        with self._sampling(len(X)) as gibbs:
            x = validate_data(self, X, ensure_all_finite="allow-nan", dtype=self.components_.dtype, reset=False)
            return torch.cat([imputed(gibbs, part, steps) for part in torch.split(as_tensor(x), CHUNK)]).numpy()

    @with_default_modes
    def sample(self, n_samples: int = 1, *, steps: int = 1000, temperatures: int = 10) -> Array:
        """Independent visible states [n_samples, n_features], bool, by parallel tempering."""
        with self._sampling(n_samples * temperatures) as gibbs:
            return gibbs.visible(tempered_states(gibbs, n_samples, temperatures, range(steps))).bool().numpy()

    @contextmanager
    def _sampling(self, chains: int) -> Iterator[Gibbs]:
        check_is_fitted(self, "components_")
        rbm = self._machine(self.components_.dtype)
        with in_its_manner(self), using_threads(Workers.alone().threads(rbm, chains)):
            yield Gibbs(rbm, seed_of(self.random_state))

    @classmethod
    def _of(cls, rbm: RBM, learning_rate: float) -> Self:
        """A fitted estimator with the weights of `rbm`, which are shared, and chains that are silent."""
        estimator = cls(rbm.hidden, learning_rate=learning_rate)
        estimator.n_features_in_ = rbm.visible
        states = torch.zeros(estimator.batch_size, rbm.hidden, dtype=rbm.weight.dtype)
        return estimator._take(rbm, states, None)

    def _scores(self, rbm: RBM, x: Any) -> Array:
        units = torch.from_numpy(check_random_state(self.random_state).randint(0, x.shape[1], x.shape[0]))
        parts = zip(rows_of(x).chunks(CHUNK, rbm.weight.dtype), torch.split(units, CHUNK), strict=True)
        return torch.cat([rbm.pseudo_likelihood_at(batch.x, unit) for batch, unit in parts]).numpy()

    def _describe_epoch(self, x: Any, rbm: RBM, epoch: Epoch, seconds: float) -> str:
        score = float(self._scores(RBM.of(*(p.cpu() for p in rbm.parameters())), x).mean())
        name = type(self).__name__
        return f"[{name}] Iteration {epoch.number}, pseudo-likelihood = {score:.2f}, time = {seconds:.2f}s"

    def _learner(self, examples: int, dtype: np.dtype[Any], workers: Workers) -> Learner:
        name, batch = strategy_name(self.strategy), whole(self, "batch_size", 1)
        rule = Rule("sgd", real(self, "learning_rate", positive=True), real(self, "momentum", below=1))
        named = strategy(name, rule, Options())
        if isinstance(named, SampledAveraging):
            raise UsageError(f"{name} goes down a loss, and contrastive divergence has none: use another strategy.")
        arithmetic = TrainingOptions(dtype=precision(self.dtype, dtype), device=choice(self, "device", Device))
        config = Config(training=arithmetic).changed(products=str(get_parameter(self, "products")))
        with printing_status(print if self.verbose else None):
            config = with_device(config)
        centred, temperatures = bool(self.centred), whole(self, "temperatures", 1)
        if (temperatures > 1 and self.algorithm == "cd") or (
            (centred or temperatures > 1) and self.dtype == "bf16-mixed"
        ):
            raise UsageError("temperatures need algorithm='pcd'; they and centred need another dtype than bf16-mixed.")
        return Learner(
            centred=centred,
            temperatures=temperatures,
            strategy=workers.check(chosen(self.strategy, named)),
            capabilities=config.capabilities(name),
            rule=rule,
            workers=workers,
            batch_size=fitting(batch, workers.examples(examples), workers.count),
            k=whole(self, "gibbs_steps", 1),
            chains=batch if choice(self, "algorithm", Algorithm) == "pcd" else 0,
            weight_cost=real(self, "weight_cost"),
            numerics=config.training.numerics,
        )

    def _initial(self, chance: np.random.RandomState, x: Any) -> RBM:
        """With weights as scikit-learn draws them."""
        hidden, visible = whole(self, "n_components", 1), x.shape[1]
        weights = chance.normal(0, INITIAL_STD, (hidden, visible)).astype(x.dtype)
        rbm = RBM.of(torch.from_numpy(weights), *(torch.zeros(n, dtype=_torch(x.dtype)) for n in (visible, hidden)))
        if choice(self, "bias_start", BiasStart) == "data":
            start_at(rbm, as_tensor(np.asarray(x.mean(0), x.dtype).ravel()), centred=bool(self.centred))
        return rbm

    def _take(self, rbm: RBM, states: Tensor, velocity: Tensor | None) -> Self:
        self.components_, self.intercept_visible_, self.intercept_hidden_ = (p.cpu().numpy() for p in rbm.parameters())
        self.h_samples_ = states.numpy()
        self._velocity = None if velocity is None else velocity.numpy()
        return self

    def _machine(self, dtype: np.dtype[Any]) -> RBM:
        """The model that the attributes describe."""
        kept = (self.components_, self.intercept_visible_, self.intercept_hidden_)
        return RBM.of(*(as_tensor(np.asarray(array, dtype)) for array in kept))

    def _given(self, X: Matrix) -> Any:
        """X, checked, in its own type or that of the weights, whichever is wider."""
        check_is_fitted(self, "components_")
        x = self._checked(X, [np.float64, np.float32], reset=False)
        return x.astype(np.result_type(x.dtype, self.components_.dtype), copy=False)

    def _checked(self, X: Matrix, kinds: list[Any], *, reset: bool) -> Any:
        x = validate_data(self, X, accept_sparse="csr", dtype=kinds, reset=reset)
        if reset:
            tell_range(x, binary=True)
        return x

    def _stream(self) -> np.random.RandomState:
        if not hasattr(self, "random_state_"):
            self.random_state_: np.random.RandomState = check_random_state(self.random_state)
        return self.random_state_

    @property
    def _n_features_out(self) -> int:
        return len(self.components_)

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.input_tags.sparse = True
        tags.transformer_tags.preserves_dtype = ["float64"] if self.dtype == "float64" else ["float64", "float32"]
        return tags


@torch.no_grad()
def _pass(function: Callable[[Tensor], Tensor], x: Any) -> Array:
    """`function` of all rows of x, some at a time."""
    return torch.cat([function(batch.x) for batch in rows_of(x).chunks(CHUNK, _torch(x.dtype))]).numpy()


def _draw(probability: Array, chance: np.random.RandomState) -> Array:
    return chance.uniform(size=probability.shape) < probability


def _torch(dtype: np.dtype[Any]) -> torch.dtype:
    return torch.float32 if dtype == np.float32 else torch.float64
