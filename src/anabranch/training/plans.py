"""From settled options to the phases of a run: how many workers train, on which minibatches, and by what strategy."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Generic, TypeVar, cast

from anabranch.comm.base import Communicator
from anabranch.objectives.evaluation.measures import CHUNK
from anabranch.seeding import derive_seed
from anabranch.strategies import Strategy, strategy
from anabranch.strategies.catalogue import find
from anabranch.strategies.declaration import Entry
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
        entry: what the catalogue says of the strategy.
        make: another strategy object like the plan's.
    """

    plan: Plan
    batch: int
    workers: int
    servers: int
    entry: Entry
    make: Callable[[], Strategy]

    def own(self) -> "Phase[Plan]":
        """As one rank has it, with a strategy object of its own: one of a user's class may keep something in itself."""
        return replace(self, plan=replace(self.plan, strategy=self.make()))


def pretraining(config: Config) -> Phase[Pretraining]:
    """Of the layers of a DBN, as RBMs or as denoising autoencoders.

    Raises:
        UsageError: an option is out of its range, or two do not go together.
    """
    options, phase = config.training, PhaseOptions.of(config.training)
    name = config.parallel.strategy
    make = _strategy(config, phase, name)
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
    return Phase(plan, phase.batch * phase.accumulate, workers, _servers(config, name), find(name), make)


def training(config: Config) -> Phase[Supervision]:
    """Of a model that is no DBN, by back-propagation.

    Raises:
        UsageError: as `pretraining`.
    """
    options, parallel = PhaseOptions.of(config.training), config.parallel
    return _supervised(config, options, parallel.strategy, parallel.workers, config.training.penalty)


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


def finetuning(config: Config) -> Phase[Supervision]:
    """Of a pretrained DBN as a classifier, by back-propagation.

    Raises:
        UsageError: as `pretraining`.
    """
    options = PhaseOptions.of(config.finetuning)
    return _supervised(config, options, config.finetuning_strategy, config.finetuning_workers)


def _supervised(
    config: Config, phase: PhaseOptions, name: str, workers: int, penalty: float = 0.0
) -> Phase[Supervision]:
    make = _strategy(config, phase, name)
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
    return Phase(plan, phase.batch * phase.accumulate, workers, _servers(config, name), find(name), make)


def _strategy(config: Config, phase: PhaseOptions, name: str) -> Callable[[], Strategy]:
    """What makes the strategy of that name, with the update rule of `phase`."""
    return partial(strategy, name, phase.rule, config.strategy_options(name))


def _servers(config: Config, name: str) -> int:
    return config.layout.servers if find(name).hosted else 0
