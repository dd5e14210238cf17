"""Steps that suit what is trained, where nobody names a learning rate: its rate, momentum, minibatch and clipping.

They are chosen together, by what is known before a run begins. `benchmarks/README.md` has what they reach.

- A gradient of back-propagation longer than 1 is scaled down to that. One of a few examples, of inputs with outliers or
  through several layers would else now and then be a leap that leaves all units of a layer dead. Those of
  filters on full minibatches are longer without being leaps: they may have a length of 5.
- Workers that step alone have a minibatch as large as an epoch of their own wants, but at least 5 examples: with fewer
  each step is mostly noise. Where all make one step together, they share out the minibatch of one process.
- Where updates gain a momentum when workers meet, a worker's own is the less for it, for the two multiply.
- Where updates come late, by about one for each other worker, rate times workers is bounded: lateness acts like a
  momentum (Mitliagkas et al. 2016, "Asynchrony begets momentum").
- Workers meet at least once an epoch, where a paper's hundreds of steps would be more than there are (`diloco`); and
  more often the more they are, where each one's spring is the weaker for it (`easgd`, `easgd-sync`).
- Line searches make few steps. So those of `sampled-averaging` go along conjugate directions, and its workers draw no
  more together than four would: more of the same examples cost time and tell nothing new. Who names the directions or
  the draws keeps the paper's minibatch. The warm start of `sandblaster` has some hundred steps, with a little momentum.
- Thousands of inputs that are all above 0 push every unit the same way, at the usual rate below 0 for good. So the rate
  falls with the squared length of their mean, if that is above 400 (28 x 28 digits have about 40).
- adam, adamw and adagrad scale the step of each parameter by themselves, and have lower rates. So do signs.
- Gaussian units learn at a rate that falls with their inputs' variance, persistent chains at half the rate, without
  momentum: they must keep up with the weights (Tieleman 2008).
- Learned variances make the loss much steeper where they shrink, and explode with a momentum of 0.9. They get 0.5. A
  higher momentum, given or from the strategy, lowers the rate in proportion. Their gradients are clipped, because a
  single outlier in a column of small variance would multiply that variance by many orders of magnitude.
- Sigmoid units pass on at most a quarter of a gradient, so an MLP or CNN of them gets four times the rate; with SGD a
  CNN gets the MLP's rate instead of half of it. Fine-tuning a DBN with an adaptive optimizer also gets four times the
  rate.
- Adam's steps do not grow with the gradient, so in these networks and in a user's small module they are up to eight
  times longer when an epoch has few of them. A large module may be pretrained, and long steps would ruin it.
- A DBN that learns in few steps begins with larger weights (0.1, as Hinton & Salakhutdinov 2006; 0.3 with persistent
  chains, and where a strategy has no learning rate) and is fine-tuned at a lower rate: else its layers hardly pass
  anything on, and noise drowns that. Dozens of late or elastic workers move it little: they begin at 0.3, too, and
  fine-tune at the usual rate.
"""

from collections.abc import Collection
from dataclasses import dataclass, field

from anabranch.data.config import CURRENT, Behavior
from anabranch.optim import RuleName
from anabranch.strategies.declaration import SIGNED_RULE, Capabilities
from anabranch.utils.formatting import counted
from anabranch.utils.notices import notice

LEAST_BATCH = 20  # over all workers: with smaller ones the usual rates leave many units dead or saturated
LEAST_STEPS = 8  # an epoch, however few the examples are
TRIAL = 100  # examples: with fewer somebody tries the program, and no network
SMALL_MODULE = 100_000  # parameters
FEW_STEPS = 5000  # of one process, in a layer of a DBN
EAGER_STD, CAUTIOUS_RATE = 0.1, 0.2  # of such a DBN: of its first weights, and of its fine-tuning
BOLD_STD = 0.3  # of one with persistent chains, which mix the better for it, or whose strategy has no learning rate

USUAL_BATCH = 100  # Hinton's guide, section 6
USUAL_STEPS = 64  # an epoch of few examples, where the batch size is ours to choose
LEAST_ALONE = 5  # examples of a worker's own step
_MOMENTUM = 0.9  # Hinton's guide, section 9
_VARIANCE_MOMENTUM = 0.5  # of an RBM that learns its variances
_CLIPPED, _CLIPPED_FILTERS = 1.0, 5.0
_CLIPPED_VARIANCE = 100.0  # at the usual rate of 0.01, a step changes a log-variance by at most 1
_RATES: dict[RuleName, float] = {"adam": 0.001, "adamw": 0.001, "adagrad": 0.02}  # where sgd has 0.1 or so
_SIGMOID_FACTOR = 4  # on the learning rate: the slope of a sigmoid is at most 1/4
_LATE, _PUNCTUAL = 10, 3.0  # workers for whose late updates the usual rate suits; most times that, for fewer
_SERVED = 4  # workers of an RBM around a server, for which the usual rate suits
_OFFSET = 400.0  # squared length of the inputs' mean for which the usual rate suits
_SPRINGS = 80  # workers times the steps between two meetings: at most
_SAMPLE, _SAMPLERS = 0.9, 4  # of the data, in a minibatch of line searches; most workers that draw as much
_WARM_STEPS, _WARM_MOMENTUM = 320, 0.5  # of a warm start, whose gradients are not clipped

WORTHWHILE = LEAST_ALONE * USUAL_STEPS
"""Examples of a worker: with fewer its minibatch can shrink no further, and its epochs have fewer steps."""


@dataclass(frozen=True)
class StepRules:
    """What a phase trains, as far as it tells which steps suit: a network, by back-propagation.

    Attributes:
        entry: of its strategy.
        workers: that share the examples.
        examples: of all.
        offset: squared length of their mean.
        convolutional: whether the network is.
        sigmoid: whether it is an MLP or a CNN with sigmoid units.
        pretrained: whether it is a DBN that is being fine-tuned. Its units are sigmoid too.
        small_module: whether it is a user's module with fewer than `SMALL_MODULE` parameters.
    """

    entry: Capabilities
    workers: int
    examples: int
    offset: float = 0.0
    convolutional: bool = False
    sigmoid: bool = field(default=False, kw_only=True)
    pretrained: bool = field(default=False, kw_only=True)
    small_module: bool = field(default=False, kw_only=True)

    @property
    def sluggish(self) -> bool:
        """Whether so many workers have low rates, or weak springs, that an epoch moves the weights little."""
        return self.workers > 2 * _LATE and self.entry.steps in ("late", "on springs")

    def rate(self, rule: RuleName, usual: float, momentum: float) -> float:
        """The learning rate at the start, where the `usual` one is for sgd, whose `momentum` may be a high one."""
        high = rule == "sgd" and _MOMENTUM < momentum < 1  # what is out of range is refused by name, as what it is
        rate = usual * (1 - momentum) / (1 - _MOMENTUM) if high else min(usual, _RATES.get(rule, usual))
        rate *= self._sigmoid_factor(rule) * self._adam_factor(rule)
        if self.entry.signed:
            rate = min(rate, SIGNED_RULE.learning_rate * self._short_epoch_factor())
        if self.entry.steps == "late":
            rate *= min(_PUNCTUAL, _LATE / self.workers)
        if rule == "sgd" and self.offset > _OFFSET:
            rate *= _OFFSET / self.offset
        return float(f"{rate:.3g}")

    def _sigmoid_factor(self, rule: RuleName) -> float:
        """Return how many times the learning rate is raised for sigmoid units."""
        if not self.entry.ruled or not (self.sigmoid or self.pretrained):
            return 1
        if rule != "sgd":
            return _SIGMOID_FACTOR
        if self.pretrained:  # the usual SGD rate of fine-tuning is already one for sigmoid units
            return 1
        return _SIGMOID_FACTOR * (2 if self.convolutional else 1)

    def _adam_factor(self, rule: RuleName) -> float:
        """Return how many times Adam's learning rate is raised for short epochs."""
        applies = self.entry.ruled and (self.sigmoid or self.pretrained or self.small_module)
        return self._short_epoch_factor() if applies and rule in ("adam", "adamw") else 1

    def _short_epoch_factor(self) -> float:
        """Return how many times longer a fixed-length step must be to make up for an epoch with few steps."""
        return max(1, USUAL_STEPS / max(LEAST_STEPS, self.examples / self.workers / self.batch()))

    def momentum(self, rule: RuleName) -> float:
        """Of sgd."""
        if rule == "sgd" and self.entry.minimises:
            return _WARM_MOMENTUM
        if rule != "sgd" or self.entry.signed or self.entry.steps in ("late", "otherwise"):
            return 0.0
        return round(max(0.0, 1 - (1 - _MOMENTUM) * self._outer_gain()), 3)

    def _outer_gain(self) -> float:
        """Return how many times the strategy's own momentum multiplies an update."""
        return (self.entry.gain or self.workers) if self.entry.steps == "in rounds" else 1

    def clipping(self, batch: int) -> float | None:
        """The greatest norm of the gradient of so many examples."""
        if not self.entry.ruled or self.entry.signed or self.entry.steps == "otherwise":
            return None
        steady = self.convolutional and batch >= USUAL_BATCH and self.entry.steps in ("together", "alone")
        return _CLIPPED_FILTERS if steady else _CLIPPED

    def batch(self) -> int:
        """Examples of a minibatch, on each worker."""
        if self.entry.steps in ("together", "otherwise"):
            # A batch of which all compute portions is not shared out.
            return fitting_batch(self.examples, 1 if self.entry.minimises else self.workers)
        return _batch(self.examples // self.workers, LEAST_BATCH if self.workers == 1 else LEAST_ALONE)

    def options(self, epochs: int, given: Collection[str]) -> dict[str, float | str]:
        """Those of the strategy that are not `given`, and whose defaults do not suit; by their flags."""
        found: dict[str, float | str] = {}
        if every := self._every():
            found["every"] = every
        if self.entry.minimises and (warm := min(epochs // 4, round(_WARM_STEPS * self.batch() / self.examples))) > 1:
            found["warm_start"] = float(warm)
        if self.entry.steps == "otherwise" and "directions" in self.entry.takes and "directions" not in given:
            found["directions"] = "conjugate-gradient"
            sample = max(_SAMPLE * _SAMPLERS / self.workers, USUAL_BATCH / self.examples)
            if sample < _SAMPLE and "draws" not in given:
                found["sample"] = float(f"{sample:.2g}")
        return {name: value for name, value in found.items() if name not in given}

    def _every(self) -> int | None:
        """Steps between two meetings, where the strategy's own default would be too many; None where it will do."""
        usual = self.entry.defaults.get("every")
        if not isinstance(usual, int):
            return None
        epoch = -(-self.examples // self.workers // self.batch())
        most = {"in rounds": epoch, "on springs": _SPRINGS // self.workers}.get(self.entry.steps, usual)
        return max(1, most) if most < usual else None


@dataclass(frozen=True)
class RBMStepRules(StepRules):
    """Restricted Boltzmann machines by contrastive divergence, or the autoencoders that take their place.

    Attributes:
        persistent: whether their chains are.
        variance: of the inputs of Gaussian units; None: the units are binary.
        served: whether ranks serve the parameters. Updates are up to four times as late there as in windows.
        learns_variance: whether the Gaussian units learn their variance.
    """

    persistent: bool = False
    variance: float | None = None
    served: bool = False
    learns_variance: bool = False

    def rate(self, rule: RuleName, usual: float, momentum: float) -> float:
        """As of a network; but few workers have the usual one, for there is nothing to clip."""
        rate = min(usual, super().rate(rule, usual, momentum))
        if not self.entry.ruled:
            return rate
        if self.served and self.entry.steps == "late":
            rate *= min(1, _SERVED / min(self.workers, _LATE))
        if self.variance is not None:
            rate = min(rate, rate / 10 / max(self.variance, 1e-9))
        if self.learns_variance and rule == "sgd" and 0 <= momentum < 1:
            rate *= min(1, (1 - min(momentum, _MOMENTUM)) / (1 - _VARIANCE_MOMENTUM) / self._outer_gain())
        return float(f"{rate / (2 if self.persistent else 1):.3g}")

    def momentum(self, rule: RuleName) -> float:
        """Return the momentum of a network, but none with persistent chains and less with learned variances."""
        if self.persistent:
            return 0.0
        return min(super().momentum(rule), _VARIANCE_MOMENTUM if self.learns_variance else 1.0)

    def clipping(self, batch: int) -> float | None:
        """Return the largest gradient norm. Only learned variances need one."""
        return _CLIPPED_VARIANCE if self.learns_variance and super().clipping(batch) else None

    def batch(self) -> int:
        """As of a network; persistent chains are as many, and need company."""
        company = _batch(self.examples // self.workers, LEAST_BATCH) if self.persistent else 0
        return max(super().batch(), company)


def fitting_batch(examples: int, workers: int, behavior: Behavior = CURRENT) -> int:
    """Examples of a minibatch on each worker, where all share out one.

    It is 100; of few examples, over all workers, a 64th, but at least 20, or an eighth of fewer than 160. Without
    `behavior.minimum_batch` it is a 64th of however few.
    """
    return _batch(examples // workers, LEAST_BATCH // workers if behavior.minimum_batch else 0)


def _batch(share: int, least: int) -> int:
    """Of a worker with a `share` of the examples: `least`, unless its epochs would have too few steps."""
    return max(min(USUAL_BATCH, max(share // USUAL_STEPS, min(least, share // LEAST_STEPS))), min(2, share), 1)


def tell_idle(examples: int, workers: int, entry: Capabilities) -> None:
    """A notice if fewer of the `workers` that share the `examples` would learn as much."""
    if examples < TRIAL:
        return
    paying = max(1, examples // WORTHWHILE)
    if workers > 1 and entry.overwrites:
        notice(f"under {entry.name} workers overwrite what others learn, so that 1 would do as well: use fetch-add.")
    elif workers > paying:
        notice(
            f"{workers} workers have {counted(examples // workers, 'example')} each: {paying} would do as well, and "
            "sooner."
        )
