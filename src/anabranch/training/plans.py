"""Planning of a run's training phases from its resolved options: strategy, batch size and number of workers."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import cast

from anabranch.comm.base import Communicator
from anabranch.objectives.evaluation.measures import EVAL_BATCH_SIZE
from anabranch.optim import Rule
from anabranch.seeding import derive_seed
from anabranch.strategies import Strategy
from anabranch.strategies.registry.catalogue import UserStrategy, make_strategy
from anabranch.strategies.registry.declaration import Capabilities
from anabranch.training.config.phase import Draw, PhaseOptions
from anabranch.training.config.schema import Config
from anabranch.training.pretrain import Pretraining
from anabranch.training.supervise import Supervision

FINE_TUNING, TRAINING = "fine-tuning", "training"  # task names, which are stored in checkpoints and summaries

_LAYER_SEED_TAG = int.from_bytes(b"layers")


def split_phase_ranks[C: Communicator](comm: C, workers: int, servers: int) -> C | None:
    """Create a communicator for the ranks that take part in training or fine-tuning. Collective.

    These are the first `servers + workers` ranks of `comm`. The other ranks get None.
    """
    count = min(servers + workers, comm.size)
    return comm if count == comm.size else cast(C | None, comm.split(0 if comm.rank < count else None))


@dataclass(frozen=True)
class Phase[Plan: (Pretraining, Supervision)]:
    """One training phase of a run: pretraining, supervised training or fine-tuning.

    Attributes:
        plan: Settings for pretraining the layers of a DBN, or for supervised training of a network.
        batch: Maximum number of examples per update on each worker, including gradient accumulation.
        workers: Number of workers in this phase.
        servers: Number of parameter servers. Their ranks come before the workers' ranks.
        capabilities: Capabilities of the strategy.
        strategy_factory: Factory that creates another instance of the plan's strategy.
    """

    plan: Plan
    batch: int
    workers: int
    servers: int
    capabilities: Capabilities
    strategy_factory: Callable[[], Strategy]

    def with_new_strategy(self) -> "Phase[Plan]":
        """Return a copy of the phase with a new strategy instance for one rank. User strategies may be stateful."""
        return replace(self, plan=replace(self.plan, strategy=self.strategy_factory()))


def plan_pretraining(config: Config, user_strategy: UserStrategy | None = None) -> Phase[Pretraining]:
    """Plan the layer-wise pretraining of a DBN's layers, as RBMs or denoising autoencoders."""
    options, phase = config.training, PhaseOptions.of(config.training)
    name = config.parallel.strategy
    make = strategy_factory(config, name, phase.rule, user_strategy)
    plan = Pretraining(
        strategy=make(),
        stopping=phase.stopping,
        k=options.gibbs_steps,
        chains=phase.batch if options.persistent else 0,
        weight_cost=options.weight_cost,
        precision=options.precision,
        seed=derive_seed(options.seed, _LAYER_SEED_TAG),
        accumulate=phase.accumulate,
        draw=Draw.parse(options.draw),
        corruption=options.corruption if options.pretraining == "denoising" else None,
        centred=options.centred,
        temperatures=options.temperatures,
        init_bias_from_data=options.bias_start == "data",
        keep_best=options.keep == "best",
    )
    workers = config.parallel.workers
    return Phase(
        plan, phase.batch * phase.accumulate, workers, _count_servers(config, name), config.capabilities(name), make
    )


def plan_training(config: Config, user_strategy: UserStrategy | None = None) -> Phase[Supervision]:
    """Plan the supervised training of a model other than a DBN, by back-propagation."""
    options, parallel = PhaseOptions.of(config.training), config.parallel
    return _plan_supervised(
        config, options, parallel.strategy, parallel.workers, user_strategy, config.training.penalty
    )


def evaluation_batch_size(config: Config, examples: int | None = None) -> int | None:
    """Return the maximum batch size for evaluating a user's module, or None for a built-in model.

    The memory that such a module needs is unknown, but a process's part of a training batch is known to fit. `examples`
    is the size of the training set. Dividing it evenly among workers and steps can make the batches smaller.
    """
    size = config.parallel.microbatch_size or config.training.batch_size
    if config.model.description.is_built_in or size is None:
        return None
    if examples is not None:
        shard_size = -(-examples // config.parallel.workers)
        size = -(-shard_size // -(-shard_size // size))
    if config.parallel.parallelism == "fsdp":
        size = -(-size // config.parallel.model_parallel_size)
    return min(size, EVAL_BATCH_SIZE)


def plan_finetuning(config: Config, user_strategy: UserStrategy | None = None) -> Phase[Supervision]:
    """Plan the fine-tuning of a pretrained DBN as a classifier."""
    options = PhaseOptions.of(config.finetuning)
    return _plan_supervised(config, options, config.finetuning_strategy, config.finetuning_workers, user_strategy)


def _plan_supervised(
    config: Config,
    phase: PhaseOptions,
    name: str,
    workers: int,
    user_strategy: UserStrategy | None,
    penalty: float = 0.0,
) -> Phase[Supervision]:
    make = strategy_factory(config, name, phase.rule, user_strategy)
    plan = Supervision(
        strategy=make(),
        stopping=phase.stopping,
        outputs=config.model.outputs,
        penalty=penalty,
        precision=config.training.precision,
        seed=config.training.seed,
        monitor_rms_error=phase.stop == "convergence",
        keep_best=phase.keep == "best",
        accumulate=phase.accumulate,
        max_batch=evaluation_batch_size(config),
    )
    return Phase(
        plan, phase.batch * phase.accumulate, workers, _count_servers(config, name), config.capabilities(name), make
    )


def strategy_factory(
    config: Config, name: str, rule: Rule, user_strategy: UserStrategy | None
) -> Callable[[], Strategy]:
    """Return a function that creates an instance of the strategy called `name`, with the options in `config`.

    `user_strategy` is the object or class that `config.user_strategy` describes, if there is one.
    """
    return partial(
        make_strategy,
        name,
        rule,
        config.strategy_options(name),
        user_strategy if config.is_user_strategy(name) else None,
    )


def _count_servers(config: Config, name: str) -> int:
    return config.layout.servers if config.capabilities(name).hosted else 0
