"""Heuristics for the default learning rate, momentum, batch size and gradient clipping.

They apply when the user sets no learning rate. The values are chosen together, from facts that are known before the run
starts. `benchmarks/README.md` reports the errors that they reach.

- Backpropagated gradients are clipped to norm 1. Otherwise a small batch, an outlier or a deep network occasionally
  causes a step that kills all units of a layer. Convolutional networks with full-size batches have larger gradients
  without that risk, and are clipped to norm 5.
- Workers that take local steps get a batch size that fits their own shard, but at least 5, because smaller batches are
  mostly noise. Workers that take every step together divide the batch of a single process between them.
- If the strategy applies an outer momentum, the local momentum is reduced, because their effects multiply.
- In asynchronous training, staleness is about one update per other worker and acts like momentum (Mitliagkas et al.
  2016, "Asynchrony begets momentum"). The product of the learning rate and the number of workers is therefore bounded.
- Workers synchronize at least once per epoch, even if a paper's interval of hundreds of steps is longer (`diloco`).
  Elastic workers synchronize more often as their number grows, because each one's pull gets weaker (`easgd`,
  `easgd-sync`).
- Line searches take few steps, so `sampled-averaging` uses conjugate directions. Together its workers sample no more
  data than four workers would, since repeated examples cost time and add no information. A user who sets the directions
  or the draws keeps the paper's batch size. The warm start of `sandblaster` gets 320 steps and a low momentum.
- Thousands of positive inputs push every unit in the same direction, and at the standard learning rate the units die.
  The rate is therefore divided by the squared norm of the mean input once that exceeds 400 (28 x 28 digits have about
  40).
- At the standard SGD rate, the default MLP for tables memorizes the noise in a few hundred regression targets, so it
  gets a fifth of that rate. Several workers average out noise and take fewer steps, so the rate returns to the standard
  by five. Classifiers keep the standard rate, because they underfit at the lower one.
- Adam, AdamW, Adagrad and sign-based strategies normalize the step of each parameter, and get lower learning rates.
- The learning rate of Gaussian units falls with the variance of their inputs. Persistent chains get half the rate and
  no momentum, because the chains must keep up with the weights (Tieleman 2008).
- Learned variances make the loss much steeper as they shrink, and diverge with a momentum of 0.9, so they get 0.5. A
  higher momentum, from the user or the strategy, lowers the rate in proportion. Their gradients are clipped, because a
  single outlier in a column of small variance would multiply that variance by many orders of magnitude.
- Sigmoid units pass on at most a quarter of a gradient, so a sigmoid MLP or CNN gets four times the rate. With SGD, a
  sigmoid CNN gets the MLP's rate instead of half of it. Fine-tuning a DBN with an adaptive optimizer also gets four
  times the rate.
- Adam's steps do not grow with the gradient. For sigmoid networks and small custom modules, its rate is therefore up to
  eight times higher when an epoch has few steps. A large module may be pretrained, and large steps would ruin it.
- A DBN that trains for few steps starts with larger weights and is fine-tuned at a lower rate. Otherwise its layers
  pass on so little signal that noise drowns it. The standard deviation is 0.1, as in Hinton & Salakhutdinov 2006, or
  0.3 with persistent chains or a strategy without a learning rate. Dozens of asynchronous or elastic workers move the
  weights little, so they also start at 0.3, and fine-tune at the standard rate.
"""

from collections.abc import Collection
from dataclasses import dataclass, field

from anabranch.optim import RuleName
from anabranch.optim.settings import ADAMS
from anabranch.strategies.registry.declaration import SIGNED_RULE, Capabilities
from anabranch.utils.formatting import format_count
from anabranch.utils.notices import notice

MIN_BATCH = 20  # Summed over workers. With smaller batches, the default rates leave many units dead or saturated.
MIN_EPOCH_STEPS = 8  # Applies however small the dataset is.
SMOKE_TEST_EXAMPLES = 100  # Smaller datasets are treated as smoke tests and get no warnings about training quality.
SMALL_MODULE = 100_000  # A custom module with fewer parameters is assumed not to be pretrained.
FEW_STEPS = 5000  # A DBN with fewer single-process steps per layer counts as a short run.
SHORT_RUN_STD, SHORT_RUN_FINETUNE_RATE = (
    0.1,
    0.2,
)  # Initial weight scale and fine-tuning learning rate of a short DBN run.
SHORT_RUN_LARGE_STD = 0.3  # For short runs with persistent chains, which then mix better, or without a learning rate.

TABLE_MLP_SIZES = (128, 128)
"""Default hidden sizes of an MLP on a table with column types. One layer learns interactions of columns too slowly."""

DEFAULT_BATCH_SIZE = 100  # Hinton's guide, section 6
TARGET_EPOCH_STEPS = 64  # Steps per epoch that the default batch size aims for on small datasets.
MIN_LOCAL_BATCH = 5  # For a worker that takes local steps.
_MOMENTUM = 0.9  # Hinton's guide, section 9
_VARIANCE_MOMENTUM = 0.5  # For an RBM that learns its variances.
_CLIP_NORM, _CNN_CLIP_NORM = 1.0, 5.0
_VARIANCE_CLIP_NORM = 100.0  # At the default rate of 0.01, a step changes a log-variance by at most 1.
_RATES: dict[RuleName, float] = {"adam": 0.001, "adamw": 0.001, "muon": 0.001, "adagrad": 0.02}  # SGD: about 0.1
_SIGMOID_FACTOR = 4  # Multiplies the learning rate, because the slope of a sigmoid is at most 1/4.
_ASYNC_WORKERS = 10  # Number of asynchronous workers that the base learning rate suits.
_MAX_ASYNC_FACTOR = 3.0  # With fewer asynchronous workers, the rate is raised by at most this factor.
_RBM_SERVER_WORKERS = 4  # Number of RBM workers that the base rate suits with a dedicated parameter server.
_SMALL_TABLE, _SMALL_TABLE_FACTOR = 1000, 0.2  # Below this many training rows, the SGD rate is lowered.
_SMALL_TABLE_EPOCHS = 20  # A shorter run has less time to memorize, so its rate is lowered proportionally less.
_OFFSET = 400.0  # Largest squared norm of the mean input that the base rate suits.
_MAX_ELASTIC_STEPS = 80  # Upper bound on the number of workers times the synchronization interval.
_SAMPLE, _SAMPLERS = 0.9, 4  # Line searches: each of up to 4 workers samples this fraction of the data per batch.
_WARM_STEPS, _WARM_MOMENTUM = 320, 0.5  # For a warm start, whose gradients are not clipped.

MIN_WORKER_EXAMPLES = MIN_LOCAL_BATCH * TARGET_EPOCH_STEPS
"""Number of examples per worker below which the batch size cannot shrink further, so that epochs have fewer steps."""


@dataclass(frozen=True)
class Heuristics:
    """Heuristics that choose default hyperparameters for a network trained by backpropagation.

    Attributes:
        entry: Capabilities of the strategy.
        workers: Number of workers.
        examples: Number of training examples over all workers.
        offset: Squared norm of the mean training example.
        convolutional: Whether the network is convolutional.
        sigmoid: Whether the network is an MLP or a CNN with sigmoid units.
        pretrained: Whether the network is a DBN that is being fine-tuned. Its units are sigmoid too.
        small_module: Whether the network is a custom module with fewer than `SMALL_MODULE` parameters.
        table_epochs: Number of epochs if the network is the default MLP for a regression on a table.
    """

    entry: Capabilities
    workers: int
    examples: int
    offset: float = 0.0
    convolutional: bool = False
    sigmoid: bool = field(default=False, kw_only=True)
    pretrained: bool = field(default=False, kw_only=True)
    small_module: bool = field(default=False, kw_only=True)
    table_epochs: int | None = field(default=None, kw_only=True)

    @property
    def learns_slowly(self) -> bool:
        """Whether the run is expected to learn slowly because it has many asynchronous or elastic-averaging workers."""
        return self.workers > 2 * _ASYNC_WORKERS and self.entry.steps in ("late", "elastic")

    def choose_learning_rate(self, rule: RuleName, base_rate: float, momentum: float) -> float:
        """Return the initial learning rate for the optimizer `rule`, starting from `base_rate`, the default for SGD."""
        high_momentum = rule == "sgd" and _MOMENTUM < momentum < 1  # An out-of-range momentum gets its own error later.
        rate = (
            base_rate * (1 - momentum) / (1 - _MOMENTUM)
            if high_momentum
            else min(base_rate, _RATES.get(rule, base_rate))
        )
        rate *= self._sigmoid_factor(rule) * self._adam_factor(rule)
        if self.entry.signed:
            rate = min(rate, SIGNED_RULE.learning_rate * self._short_epoch_factor())
        if self.entry.steps == "late":
            rate *= min(_MAX_ASYNC_FACTOR, _ASYNC_WORKERS / self.workers)
        if rule == "sgd" and self.table_epochs and self.examples < _SMALL_TABLE and not self.entry.signed:
            rate *= min(1, _SMALL_TABLE_FACTOR * self.workers * max(1, _SMALL_TABLE_EPOCHS / self.table_epochs))
        if rule == "sgd" and self.offset > _OFFSET:
            rate *= _OFFSET / self.offset
        return float(f"{rate:.3g}")

    def _sigmoid_factor(self, rule: RuleName) -> float:
        """Return the learning rate multiplier for networks with sigmoid activations, or 1 if none applies."""
        if not self.entry.ruled or not (self.sigmoid or self.pretrained):
            return 1
        if rule != "sgd":
            return _SIGMOID_FACTOR
        if self.pretrained:  # The default SGD rate for fine-tuning already assumes sigmoid units.
            return 1
        return _SIGMOID_FACTOR * (2 if self.convolutional else 1)

    def _adam_factor(self, rule: RuleName) -> float:
        """Return the multiplier that raises Adam's default learning rate when epochs are short, otherwise 1."""
        applies = self.entry.ruled and (self.sigmoid or self.pretrained or self.small_module)
        return self._short_epoch_factor() if applies and rule in ADAMS else 1

    def _short_epoch_factor(self) -> float:
        """Return the learning rate multiplier (at least 1) that compensates for having few steps per epoch.

        It applies to optimizers whose steps have a fixed length.
        """
        return max(
            1, TARGET_EPOCH_STEPS / max(MIN_EPOCH_STEPS, self.examples / self.workers / self.choose_batch_size())
        )

    def choose_momentum(self, rule: RuleName) -> float:
        """Return the default momentum for the optimizer `rule`. Only SGD gets a nonzero momentum."""
        if rule == "sgd" and self.entry.minimises:
            return _WARM_MOMENTUM
        if rule != "sgd" or self.entry.signed or self.entry.steps in ("late", "otherwise"):
            return 0.0
        return round(max(0.0, 1 - (1 - _MOMENTUM) * self._outer_gain()), 3)

    def _outer_gain(self) -> float:
        """Return the factor by which the strategy's outer momentum amplifies an update."""
        return (self.entry.gain or self.workers) if self.entry.steps == "in rounds" else 1

    def choose_clip_norm(self, batch: int) -> float | None:
        """Return the gradient clipping norm for the batch size `batch`, or None for no clipping."""
        if not self.entry.ruled or self.entry.signed or self.entry.steps == "otherwise":
            return None
        steady = self.convolutional and batch >= DEFAULT_BATCH_SIZE and self.entry.steps in ("together", "alone")
        return _CNN_CLIP_NORM if steady else _CLIP_NORM

    def choose_batch_size(self) -> int:
        """Return the default batch size per worker."""
        if self.entry.steps in ("together", "otherwise"):
            # Strategies that minimize a function split each batch themselves, so it is not divided here.
            return default_batch_size(self.examples, 1 if self.entry.minimises else self.workers)
        return _batch_for_shard(self.examples // self.workers, MIN_BATCH if self.workers == 1 else MIN_LOCAL_BATCH)

    def choose_strategy_options(self, epochs: int, user_options: Collection[str]) -> dict[str, float | str]:
        """Return heuristic defaults for strategy options, such as the synchronization interval, by option name.

        Options that are in `user_options` are omitted.
        """
        chosen: dict[str, float | str] = {}
        if every := self._sync_interval():
            chosen["every"] = every
        if (
            self.entry.minimises
            and (warm_epochs := min(epochs // 4, round(_WARM_STEPS * self.choose_batch_size() / self.examples))) > 1
        ):
            chosen["warm_start"] = float(warm_epochs)
        if self.entry.steps == "otherwise" and "directions" in self.entry.takes and "directions" not in user_options:
            chosen["directions"] = "conjugate-gradient"
            sample = max(_SAMPLE * _SAMPLERS / self.workers, DEFAULT_BATCH_SIZE / self.examples)
            if sample < _SAMPLE and "draws" not in user_options:
                chosen["sample"] = float(f"{sample:.2g}")
        return {name: value for name, value in chosen.items() if name not in user_options}

    def _sync_interval(self) -> int | None:
        """Return the number of steps between worker synchronizations, or None to keep the strategy's default."""
        default = self.entry.defaults.get("every")
        if not isinstance(default, int):
            return None
        epoch_steps = -(-self.examples // self.workers // self.choose_batch_size())
        limit = {"in rounds": epoch_steps, "elastic": _MAX_ELASTIC_STEPS // self.workers}.get(self.entry.steps, default)
        return max(1, limit) if limit < default else None


@dataclass(frozen=True)
class RBMHeuristics(Heuristics):
    """Heuristics that choose default hyperparameters for pretraining a DBN layer: an RBM or a denoising autoencoder.

    Attributes:
        persistent: Whether the Gibbs chains are persistent.
        variance: Variance of the inputs of Gaussian units. None for binary units.
        served: Whether dedicated server ranks hold the parameters. Staleness is then up to four times as high as with
            MPI windows.
        learns_variance: Whether the Gaussian units learn their variance.
    """

    persistent: bool = False
    variance: float | None = None
    served: bool = False
    learns_variance: bool = False

    def choose_learning_rate(self, rule: RuleName, base_rate: float, momentum: float) -> float:
        """Return the initial learning rate for pretraining a DBN layer.

        It is at most `base_rate`, because gradients are not clipped.
        """
        rate = min(base_rate, super().choose_learning_rate(rule, base_rate, momentum))
        if not self.entry.ruled:
            return rate
        if self.served and self.entry.steps == "late":
            rate *= min(1, _RBM_SERVER_WORKERS / min(self.workers, _ASYNC_WORKERS))
        if self.variance is not None:
            rate = min(rate, rate / 10 / max(self.variance, 1e-9))
        if self.learns_variance and rule == "sgd" and 0 <= momentum < 1:
            rate *= min(1, (1 - min(momentum, _MOMENTUM)) / (1 - _VARIANCE_MOMENTUM) / self._outer_gain())
        return float(f"{rate / (2 if self.persistent else 1):.3g}")

    def choose_momentum(self, rule: RuleName) -> float:
        """Return the default momentum for pretraining a DBN layer.

        It is 0 with persistent chains, and at most 0.5 with learned variances.
        """
        if self.persistent:
            return 0.0
        return min(super().choose_momentum(rule), _VARIANCE_MOMENTUM if self.learns_variance else 1.0)

    def choose_clip_norm(self, batch: int) -> float | None:
        """Return the gradient clipping norm for an RBM with learned variances, and None for any other layer."""
        return _VARIANCE_CLIP_NORM if self.learns_variance and super().choose_clip_norm(batch) else None

    def choose_batch_size(self) -> int:
        """Return the default batch size per worker for pretraining a DBN layer.

        With persistent chains the batch size is raised, so that there are enough chains.
        """
        min_chains = _batch_for_shard(self.examples // self.workers, MIN_BATCH) if self.persistent else 0
        return max(super().choose_batch_size(), min_chains)


def default_batch_size(examples: int, workers: int) -> int:
    """Return the default per-worker batch size for synchronous training with `workers` workers.

    The batch size is 100. For small datasets, the global batch is 1/64 of the examples but at least 20, or 1/8 of the
    examples if there are fewer than 160.
    """
    return _batch_for_shard(examples // workers, MIN_BATCH // workers)


def _batch_for_shard(shard_size: int, minimum: int) -> int:
    """Return the default batch size for a worker that has `shard_size` training examples.

    The batch size is at least `minimum`, unless that would leave too few steps per epoch.
    """
    return max(
        min(DEFAULT_BATCH_SIZE, max(shard_size // TARGET_EPOCH_STEPS, min(minimum, shard_size // MIN_EPOCH_STEPS))),
        min(2, shard_size),
        1,
    )


def warn_of_excess_workers(examples: int, workers: int, entry: Capabilities) -> None:
    """Warn if the run has more workers than it can benefit from.

    This is the case if the dataset is small, or if the workers overwrite each other's updates.
    """
    if examples < SMOKE_TEST_EXAMPLES:
        return
    useful_workers = max(1, examples // MIN_WORKER_EXAMPLES)
    if workers > 1 and entry.overwrites:
        notice(
            f"With {entry.name}, workers overwrite each other's updates, so 1 worker would train equally well. "
            "Use fetch-add instead."
        )
    elif workers > useful_workers:
        notice(
            f"Each of the {workers} workers has only {format_count(examples // workers, 'example')}. "
            f"{format_count(useful_workers, 'worker')} would train equally well in less time."
        )
