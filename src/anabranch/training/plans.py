"""From settled options to the phases of a run: how many workers train, on which minibatches, and by what strategy."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Generic, TypeVar, cast

from anabranch.comm.base import Communicator
from anabranch.objectives.evaluation.measures import CHUNK
from anabranch.optim import Rule
from anabranch.seeding import derive_seed
from anabranch.strategies import Strategy
from anabranch.strategies.catalogue import UserStrategy, make_strategy
from anabranch.strategies.declaration import Capabilities
from anabranch.training.config.phase import Draw, PhaseOptions
from anabranch.training.config.schema import Config
from anabranch.training.pretrain import Pretraining
from anabranch.training.supervise import Supervision

FINE_TUNING, TRAINING = "fine-tuning", "training"  # names of tasks

_LAYERS = int.from_bytes(b"layers")
Plan = TypeVar("Plan", Pretraining, Supervision)
C = TypeVar("C", bound=Communicator)


def taking_part(comm: C, workers: int, servers: int) -> C | None:
    """Those ranks of `comm` that serve and work in a phase: the first ones. None for the others. Collective."""
    count = min(servers + workers, comm.size)
    return comm if count == comm.size else cast(C | None, comm.split(0 if comm.rank < count else None))


@dataclass(frozen=True)
class Phase(Generic[Plan]):
    """A part of a run.

    Attributes:
        plan: how the layers of a DBN, or a network, are trained.
        batch: examples of an update, on each worker; at most.
        workers: how many take part.
        servers: ranks that serve them; they come first.
        entry: the capabilities of the strategy.
        make: another strategy object like the plan's.
    """

    plan: Plan
    batch: int
    workers: int
    servers: int
    entry: Capabilities
    make: Callable[[], Strategy]

    def own(self) -> "Phase[Plan]":
        """As one rank has it, with a strategy object of its own: one of a user's class may keep something in itself."""
        return replace(self, plan=replace(self.plan, strategy=self.make()))


def pretraining(config: Config, given: UserStrategy | None = None) -> Phase[Pretraining]:
    """Plan the training of a DBN's layers, as RBMs or denoising autoencoders. `given` is as in `strategy_factory`."""
    options, phase = config.training, PhaseOptions.of(config.training)
    name = config.parallel.strategy
    make = strategy_factory(config, name, phase.rule, given)
    plan = Pretraining(
        strategy=make(),
        stopping=phase.stopping,
        k=options.gibbs_steps,
        chains=phase.batch if options.persistent else 0,
        weight_cost=options.weight_cost,
        precision=options.precision,
        seed=derive_seed(options.seed, _LAYERS),
        accumulate=phase.accumulate,
        draw=Draw.parse(options.draw),
        corruption=options.corruption if options.pretraining == "denoising" else None,
        centred=options.centred,
        temperatures=options.temperatures,
        biased=options.bias_start == "data",
        keep_best=options.keep == "best",
    )
    workers = config.parallel.workers
    return Phase(plan, phase.batch * phase.accumulate, workers, _servers(config, name), config.capabilities(name), make)


def training(config: Config, given: UserStrategy | None = None) -> Phase[Supervision]:
    """Plan the training of a model other than a DBN, by back-propagation. `given` is as in `strategy_factory`."""
    options, parallel = PhaseOptions.of(config.training), config.parallel
    return _supervised(config, options, parallel.strategy, parallel.workers, given, config.training.penalty)


def evaluation_batch_size(config: Config, examples: int | None = None) -> int | None:
    """Return the most examples in a forward pass of a user's module, or None for a built-in model.

    The memory that such a module needs is unknown, but a training batch is known to fit. `examples` is the size of the
    training set, which may make the batches smaller than the option says.
    """
    size = config.training.batch_size
    if config.model.description.layered or size is None:
        return None
    if examples is not None:
        shard = -(-examples // config.parallel.workers)
        size = -(-shard // -(-shard // size))
    return min(size, CHUNK)


def finetuning(config: Config, given: UserStrategy | None = None) -> Phase[Supervision]:
    """Plan the fine-tuning of a pretrained DBN as a classifier. `given` is as in `strategy_factory`."""
    options = PhaseOptions.of(config.finetuning)
    return _supervised(config, options, config.finetuning_strategy, config.finetuning_workers, given)


def _supervised(
    config: Config, phase: PhaseOptions, name: str, workers: int, given: UserStrategy | None, penalty: float = 0.0
) -> Phase[Supervision]:
    make = strategy_factory(config, name, phase.rule, given)
    plan = Supervision(
        strategy=make(),
        stopping=phase.stopping,
        outputs=config.model.outputs,
        penalty=penalty,
        precision=config.training.precision,
        seed=config.training.seed,
        by_error=phase.stop == "convergence",
        keep_best=phase.keep == "best",
        accumulate=phase.accumulate,
        max_batch=evaluation_batch_size(config),
    )
    return Phase(plan, phase.batch * phase.accumulate, workers, _servers(config, name), config.capabilities(name), make)


def strategy_factory(config: Config, name: str, rule: Rule, given: UserStrategy | None) -> Callable[[], Strategy]:
    """Return a function that creates the run's strategy `name`.

    `given` is the object or class that `config.user_strategy` describes, if there is one.
    """
    return partial(
        make_strategy, name, rule, config.strategy_options(name), given if config.is_user_strategy(name) else None
    )


def _servers(config: Config, name: str) -> int:
    return config.layout.servers if config.capabilities(name).hosted else 0
