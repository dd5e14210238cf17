"""Options that are out of range, that the run would not use, or that do not go together: refused in a sentence."""

from typing import get_args

from anabranch.errors import UsageError, flag
from anabranch.objectives import check_penalty
from anabranch.optim import DEFAULT_RULE
from anabranch.strategies import Strategy
from anabranch.strategies.catalogue import CATALOGUE, make_strategy
from anabranch.strategies.declaration import capabilities_of
from anabranch.training.config.declaration import Need
from anabranch.training.config.phase import Draw, PhaseOptions, usual_momentum
from anabranch.training.config.schema import TERMS, Config
from anabranch.training.config.sharing import check_data_servers, check_sharing_out
from anabranch.training.config.tables import with_usual

MOST_THREADS = 1024  # with thousands the system refuses them, and the process dies without a word


def check_before_launch(config: Config) -> None:
    """Refuse what is wrong whatever the data are: before ranks are started.

    Raises:
        UsageError: naming it.
    """
    check_ranges(config)
    if config.data.target and config.data.labels:
        raise UsageError(f"{flag('target')} and {flag('labels')} both name what is predicted: leave one out.")
    check_data_servers(config)
    _check_needs(config, "parameter server")
    if config.parallel.survive and config.layout.hosting:
        raise UsageError(
            f"{flag('survive')} is for strategies in step: with {flag('server')} ranks:1 this one outlives its "
            f"workers, "
            f"and with {flag('copies')} 2 any rank."
        )
    for name in sorted(config.strategy_names):
        if not config.is_user_strategy(name):  # which `fit` has checked
            make_strategy(name, DEFAULT_RULE, config.strategy_options(name))


def check_settled(config: Config, strategy: Strategy) -> None:
    """Reject invalid combinations in a fully resolved config, whose first phase trains with `strategy`."""
    name, options = config.parallel.strategy, config.training
    PhaseOptions.of(options).check_momenta()
    if options.decay != "all" and options.optimizer != "adamw":
        raise UsageError(
            f"{flag('decay')} {options.decay} is for adamw, but the update rule is {options.optimizer}: leave it out "
            f"({flag('penalty')} is on weights alone in any case)."
        )
    _check_needs(config, *get_args(Need), asynchronous=capabilities_of(strategy).asynchronous)
    check_sharing_out(config)
    if config.model.description.kind != "dbn":
        check_penalty(options.penalty)
        return
    _check_drawn(config)
    _check_likelihood(config)
    if config.capabilities().minimises and options.pretraining == "contrastive":
        raise UsageError(
            f"{flag('strategy')} {name} minimises a function, and contrastive divergence is none: use "
            f"{flag('pretraining')} denoising, {flag('model')} mlp, or another strategy (it can be the "
            f"{flag('finetune_strategy')})."
        )
    if options.penalty:
        raise UsageError(
            f"{flag('penalty')} {options.penalty} is for an mlp or a module: an RBM has {flag('weight_cost')}."
        )


def check_pretraining(config: Config) -> None:
    """Refuse options of one way to train the layers of a DBN where the other is chosen."""
    _check_needs(config, "denoising", "contrastive")


def check_ranges(config: Config) -> None:
    """Refuse numbers below the least that their fields allow."""
    for name, terms in TERMS.items():
        value, least = config[name], terms.least
        if least is not None and isinstance(value, int | float) and not value >= least:  # NaN, too
            plain = f"{flag(name)} must be {least} or more, not {value}."
            reasoned = f"{terms.reason}, not {value}: use {flag(name)} {least} or more."
            raise UsageError(reasoned if terms.reason else plain)
    if (threads := config.parallel.threads or 1) > MOST_THREADS:
        raise UsageError(
            f"{threads} threads are more than any processor runs: use {flag('threads')} {MOST_THREADS} or fewer."
        )


def _check_needs(config: Config, *needs: Need, asynchronous: bool = False) -> None:
    """Refuse options that were changed, and need one of these things, which the run lacks."""
    finetuning = config.capabilities(config.finetuning_strategy)
    usual = with_usual(Config(), config.model.model, config.data.target).changed(
        momentum=usual_momentum(config.training.optimizer, config.capabilities()),
        finetune_momentum=usual_momentum(config.finetuning.finetune_optimizer, finetuning),
    )
    for need in needs:
        changed = [name for name, terms in TERMS.items() if need in terms.needs and config[name] != usual[name]]
        words = [flag(name) if config[name] is True else f"{flag(name)} {config[name]}" for name in changed]
        if words and (sentence := _refusal(config, need, words, asynchronous=asynchronous)):
            raise UsageError(sentence)


def _refusal(config: Config, need: Need, options: list[str], *, asynchronous: bool) -> str | None:
    """Of `options` as they were given; None if the run has what they `need`."""
    model, layers, name = config.model.description, config.training.pretraining, config.parallel.strategy
    dbn, under, first = model.kind == "dbn", f"{flag('strategy')} {name}", options[0]

    def unused(purpose: str) -> str:
        verb, pronoun = ("is", "it") if len(options) == 1 else ("are", "them")
        return f"{', '.join(options)} {verb} for {purpose}: leave {pronoun} out."

    match need:
        case "dbn" if not dbn:
            return unused(f"the layers of a dbn, of which {model} has none")
        case "fine-tuning" if not dbn:
            return unused(f"the fine-tuning of a dbn, which {model} is not")
        case "network" if dbn and not config.training.likelihood_each:
            return unused(f"an mlp or a module, which {model} is not")
        case "denoising" | "contrastive" if layers != need:
            return unused(f"{flag('pretraining')} {need}, and this run has {layers}")
        case "activation" if not model.activated:
            return unused(f"an mlp or a cnn, which {model} is not")
        case "mlp" if model.kind != "mlp":
            return unused(f"an mlp, which {model} is not")
        case "adamw" if config.training.optimizer != "adamw":
            return unused("adamw")
        case "update rule" if not config.capabilities().ruled:
            return unused(f"an update rule, and {under} has none")
        case "parameter server" if config.layout.hosting is None:
            hosted = ", ".join(name for name, entry in sorted(CATALOGUE.items()) if entry.hosted)
            return f"{first} does not go with {under}: it goes with {hosted}."
        case "no parts" if config.layout.parts is not None:
            under = f"{flag('strategy')} {config.finetuning_strategy}"
            return f"{first} does not go with {under}, which cuts the network into {flag('parts')}: leave it out."
        case "split" if config.parallel.split == 1:
            return f"{first} is for a network that several ranks share: add {flag('split')} 2."
        case "whole layers" if config.layout.span > 1:
            return unused("layers that are not shared out over several ranks")
        case "in step" if asynchronous:
            return (
                f"{first} needs workers in step, but those of {under} go at their own pace: choose another strategy, "
                "such as averaging."
            )
    return None


def _check_likelihood(config: Config) -> None:
    """Refuse what `MaximumLikelihood` cannot do, and an early stop that would not see its likelihood."""
    units, options = config.model.units, config.training
    other_units = units in ("potts", "learnt-gaussian")
    if other_units and (options.pretraining != "contrastive" or config.layout.span > 1):
        raise UsageError(f"{flag('units', units)} is for RBMs on one rank each: leave out denoising, and any split.")
    if options.temperatures > 1 and not options.persistent:
        raise UsageError(f"{flag('temperatures')} is for chains that go on: add {flag('persistent')}.")
    if (other_units or options.centred or options.temperatures > 1) and options.dtype == "bf16-mixed":
        raise UsageError(
            f"centring, tempering and such units have no bfloat16 products: use {flag('dtype', 'float32')}."
        )
    if options.patience is not None and options.patience < (each := options.likelihood_each or 1):
        raise UsageError(f"{flag('patience')} {options.patience} ends before the next likelihood: use {each} or more.")


def _check_drawn(config: Config) -> None:
    """Refuse to draw what a run has not, or draws in any case."""
    model, options = config.model, config.training
    draw = Draw.parse(options.draw)
    if draw.outputs and len(model.description.sizes) == 2:
        raise UsageError(f"{flag('draw')} outputs is for a next layer, and {model.model} has one alone: leave it out.")
    if draw.reconstruction and model.units != "bernoulli":
        raise UsageError(
            f"{flag('draw')} reconstruction is for binary visible units, and {flag('units')} {model.units} have no "
            "binary states: leave it out."
        )
    if draw.reconstruction and options.persistent:
        raise UsageError(
            f"{flag('draw')} reconstruction says nothing new: {flag('persistent')} chains draw their visible units in "
            "any case. Leave it out."
        )
