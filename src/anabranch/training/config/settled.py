"""What a run's options leave open, decided by what is trained: see `anabranch.training.config.defaults`."""

from dataclasses import replace
from typing import Any

from anabranch.training.config.defaults import (
    BOLD_STD,
    CAUTIOUS_RATE,
    EAGER_STD,
    FEW_STEPS,
    SMALL_MODULE,
    USUAL_BATCH,
    USUAL_STEPS,
    RBMStepRules,
    StepRules,
)
from anabranch.training.config.phase import PhaseOptions
from anabranch.training.config.schema import Config, FineTuningOptions, ModelOptions, ParallelOptions, TrainingOptions
from anabranch.utils.fields import Usual
from anabranch.utils.formatting import counted


def settled(
    config: Config,
    examples: int,
    *,
    layerwise: bool | None = None,
    variance: float | None = None,
    offset: float = 0.0,
    parameters: int | None = None,
) -> Config:
    """`config` with what it leaves open (steps, a validation part), for so many training examples.

    Args:
        config: all options.
        examples: of all workers.
        layerwise: whether a DBN is trained, layer by layer; by default what the model's name says.
        variance: of the examples' columns, where visible units are Gaussian.
        offset: squared length of the examples' mean, where a network gets them as rows.
        parameters: how many the model has, if that is known.
    """
    if layerwise is None:
        layerwise = config.model.description.kind == "dbn"
    if config.data.deal.startswith("dirichlet") and config.parallel.dirichlet_prior is None:
        config = config.changed(dirichlet_prior="frequencies")  # stored, because older runs without it are uniform
    of = config.capabilities(), config.parallel.workers, examples
    if layerwise:
        trained: StepRules = RBMStepRules(
            *of,
            persistent=config.training.persistent,
            variance=variance,
            served=config.layout.servers > 0,
            learns_variance=config.model.units == "learnt-gaussian",
        )
    else:
        model = config.model.description
        sigmoid = model.activated and config.model.activation == "sigmoid"
        small = not model.layered and parameters is not None and parameters < SMALL_MODULE
        # Filters see small parts of a picture, so the offset of the whole input does not matter to them.
        trained = StepRules(
            *of, 0.0 if model.of_pictures else offset, model.of_pictures, sigmoid=sigmoid, small_module=small
        )
    few = layerwise and config.training.epochs * max(USUAL_STEPS, examples // USUAL_BATCH) < FEW_STEPS
    return replace(
        config,
        data=replace(config.data, validation_fraction=config.watched_fraction or config.data.validation_fraction),
        model=_begun(config, trained) if few else config.model,
        parallel=_met(config, trained),
        training=_first(config, trained),
        finetuning=_second(config, examples, layerwise=layerwise, few=few),
    )


def _first(config: Config, trained: StepRules) -> TrainingOptions:
    """How it is trained."""
    phase = PhaseOptions.of(config.training)
    if _suits(config, phase):
        return phase.suited(trained).within(config.training)
    of = config.capabilities(), trained.workers, trained.examples
    return phase.settled(*of, config.run.behavior).within(config.training)


def _begun(config: Config, trained: StepRules) -> ModelOptions:
    """With the first weights of a DBN that learns in few steps."""
    if not (isinstance(config.model.initial_std, Usual) and _suits(config, PhaseOptions.of(config.training))):
        return config.model
    bold = config.training.persistent or trained.sluggish or not trained.entry.ruled
    return replace(config.model, initial_std=BOLD_STD if bold else EAGER_STD)


def _met(config: Config, trained: StepRules) -> ParallelOptions:
    """With the options that suit the strategy, where one has all phases."""
    options = config.parallel
    if config.finetuning_strategy != options.strategy or not _suits(config, PhaseOptions.of(config.training)):
        return options
    chosen: dict[str, Any] = trained.options(config.training.epochs, options.of_strategy())
    return replace(options, **chosen)


def _second(config: Config, examples: int, *, layerwise: bool, few: bool) -> FineTuningOptions:
    """How a DBN is fine-tuned."""
    phase = PhaseOptions.of(config.finetuning)
    strategy, workers = config.capabilities(config.finetuning_strategy), config.finetuning_workers
    if not (layerwise and _suits(config, phase)):
        return phase.settled(strategy, workers, examples, config.run.behavior).within(config.finetuning)
    trained = StepRules(strategy, workers, examples, pretrained=True)
    if few and not trained.sluggish and isinstance(phase.learning_rate, Usual):
        phase = replace(phase, learning_rate=Usual(CAUTIOUS_RATE))
    return phase.suited(trained).within(config.finetuning)


def chosen_steps(config: Config, made: Config) -> str:
    """What `made`, which is `config` settled, has chosen for its first phase, and for whom; "" if it was told all."""
    options, workers = PhaseOptions.of(made.training), made.parallel.workers
    if not (isinstance(config.training.learning_rate, Usual) and _suits(config, PhaseOptions.of(config.training))):
        return ""
    rule = {"rate": options.learning_rate, "momentum": options.momentum, "batch": options.batch}
    chosen: dict[str, Any] = rule | {"clip": options.clip_norm} if made.capabilities().ruled else {}
    given = config.parallel.of_strategy()
    chosen |= {
        name.replace("_", " "): value for name, value in made.parallel.of_strategy().items() if name not in given
    }
    said = ", ".join(f"{name} {str(value).removesuffix('.0')}" for name, value in chosen.items() if value)
    return said and f"steps for {made.parallel.strategy} with {counted(workers, 'worker')}: {said}"


def with_scale(config: Config) -> Config:
    """`config` with the scaling that Gaussian units want, if none is given."""
    wanted = config.model.units.endswith("gaussian") and config.data.scale == "auto"
    if not (wanted and _suits(config, PhaseOptions.of(config.training))):
        return config
    return config.changed(scale="standard")


def _suits(config: Config, phase: PhaseOptions) -> bool:
    """Whether what `phase` leaves open is to suit what it trains."""
    steps = config.training.steps
    if not config.run.behavior.suited_steps:
        return False
    return steps == "suited" or (steps == "auto" and isinstance(phase.learning_rate, Usual))
