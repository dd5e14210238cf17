"""Validation of a `Config`: options that are out of range, would have no effect, or conflict with each other."""

from typing import Literal, get_args

from anabranch.errors import UsageError, flag
from anabranch.models.parallel.layout import WORD
from anabranch.models.parallel.plan import Cut
from anabranch.objectives import check_penalty
from anabranch.optim import DEFAULT_RULE
from anabranch.strategies import Strategy
from anabranch.strategies.catalogue import CATALOGUE, make_strategy
from anabranch.strategies.declaration import capabilities_of
from anabranch.training.config.model import ModelDescription
from anabranch.training.config.phase import Draw, PhaseOptions, usual_momentum
from anabranch.training.config.schema import TERMS, Config, TrainingOptions
from anabranch.training.config.tables import with_usual

Need = Literal[
    "dbn",
    "fine-tuning",
    "network",
    "denoising",
    "contrastive",
    "activation",
    "mlp",
    "adamw",
    "update rule",
    "parameter server",
    "no parts",
    "split",
    "whole layers",
    "in step",
]
"""The values of `option(needs=...)`. `_unmet_need_message` decides whether a run meets each."""

MOST_THREADS = 1024  # with several thousand, thread creation fails and the process dies silently


def check_before_launch(config: Config) -> None:
    """Reject the errors that do not depend on the data, so that they are reported before any rank is started."""
    check_minimums(config)
    if config.data.target and config.data.labels:
        raise UsageError(f"{flag('target')} and {flag('labels')} both name what is predicted: leave one out.")
    _check_data_servers(config)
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
    _check_model_parallelism(config)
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
    """Reject the options of the pretraining method that was not chosen."""
    _check_needs(config, "denoising", "contrastive")


def check_minimums(config: Config) -> None:
    """Reject values below their declared minimum, and too many threads."""
    for name, option in TERMS.items():
        value, least = config[name], option.range.least
        if least is not None and isinstance(value, int | float) and not value >= least:  # NaN, too
            plain = f"{flag(name)} must be {least} or more, not {value}."
            reasoned = f"{option.reason}, not {value}: use {flag(name)} {least} or more."
            raise UsageError(reasoned if option.reason else plain)
    if (threads := config.parallel.threads or 1) > MOST_THREADS:
        raise UsageError(
            f"{threads} threads are more than any processor runs: use {flag('threads')} {MOST_THREADS} or fewer."
        )


def _check_needs(config: Config, *needs: Need, asynchronous: bool = False) -> None:
    """Reject non-default options that have one of these `needs`, if the run does not meet it."""
    finetuning = config.capabilities(config.finetuning_strategy)
    usual = with_usual(Config(), config.model.model, config.data.target).changed(
        momentum=usual_momentum(config.training.optimizer, config.capabilities()),
        finetune_momentum=usual_momentum(config.finetuning.finetune_optimizer, finetuning),
    )
    for need in needs:
        changed = [name for name, option in TERMS.items() if need in option.needs and config[name] != usual[name]]
        words = [flag(name) if config[name] is True else f"{flag(name)} {config[name]}" for name in changed]
        if words and (sentence := _unmet_need_message(config, need, words, asynchronous=asynchronous)):
            raise UsageError(sentence)


def _unmet_need_message(config: Config, need: Need, options: list[str], *, asynchronous: bool) -> str | None:
    """Return the error message for the given `options`, or None if the run meets their `need`."""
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
    """Reject options that `MaximumLikelihood` does not support, and a patience shorter than its evaluation interval."""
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
    """Reject `--draw` for states that the run does not have or samples anyway."""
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


def _check_model_parallelism(config: Config) -> None:
    """Reject options that conflict with dividing the network between ranks."""
    if config.layout.parts is not None:
        _check_parts(config, config.layout.parts)
    if config.parallel.split != 1:
        _check_cut(config)
    if config.layout.span > 1:
        _check_ranks(config, config.layout.span, "split" if config.layout.parts is None else "parts")


def _check_cut(config: Config) -> None:
    """Reject a `--cut` that does not suit the model or the pipeline options."""
    p = config.parallel
    if p.cut != "layers" and p.microbatches > 1:
        raise UsageError(
            f"{flag('microbatches')} {p.microbatches} keep ranks busy that have layers of their own: add {flag('cut')} "
            "layers, or leave it out."
        )
    check_recomputing(p.cut, p.microbatches, recompute=p.recompute)
    if config.model.description.kind == "dbn" and p.cut != "units":
        raise UsageError(f"the layers of a dbn are cut by units: leave {flag('cut')} {p.cut} out.")


def _check_ranks(config: Config, ranks: int, option: str) -> None:
    """Reject what a worker with several `ranks` cannot do. `option` is the one that asked for those ranks."""
    _check_width(config.model.description, ranks, option)
    if alone := next((name for name in config.strategy_names if config.capabilities(name).one_node), None):
        raise UsageError(
            f"the workers of {flag('strategy')} {alone} share one memory, which those of {flag(option)} {ranks} "
            "cannot: use downpour."
        )
    if (several := config.layout.workers_per_replica) > 1:
        raise UsageError(
            f"{flag('workers_per_replica')} {several} is for workers of one process each, and {flag(option)} {ranks} "
            "gives them more: leave one of them out."
        )
    if config.parallel.server == "window":
        raise UsageError(
            f"workers of {flag(option)} {ranks} keep in step through ranks that serve them: use {flag('server')} "
            "ranks:1."
        )


def check_recomputing(cut: Cut, microbatches: int, *, recompute: bool) -> None:
    """Reject `--recompute` without a pipeline of microbatches, where it would save no memory."""
    if recompute and (cut != "layers" or microbatches == 1):
        raise UsageError(
            f"{flag('recompute')} spares the memory of microbatches that wait for others: add {flag('cut')} layers "
            f"and {flag('microbatches')} 8, or leave it out."
        )


def _check_width(model: ModelDescription, ranks: int, option: str) -> None:
    """Reject a DBN so narrow that a rank would get no units. Hidden units are divided in groups of four."""
    most = max(model.sizes[1:], default=0) // WORD if model.kind == "dbn" else ranks
    if most < ranks:
        fewer = most > 1 or option == "parts"  # which are two unless given
        remedy = f"use {flag(option)} {max(most, 1)} or less" if fewer else f"leave {flag(option)} out"
        raise UsageError(f"{model} is too narrow for {ranks} ranks, which have 4 units of a layer or more: {remedy}.")


def _check_parts(config: Config, count: int) -> None:
    """Reject options that conflict with training `count` parts of the network separately."""
    p, t = config.parallel, config.training
    kind = config.model.description.kind
    if kind == "dbn" and config.capabilities().parts is not None:
        raise UsageError(
            f"{flag('strategy')} {p.strategy} trains the parts of a network, and an RBM is one layer: use another one, "
            f"and {flag('finetune_strategy')} {p.strategy}."
        )
    name = config.finetuning_strategy if kind == "dbn" else p.strategy
    if kind == "dbn" and count > len(layers := config.model.description.sizes):  # with that of the classes
        raise UsageError(
            f"the classifier that {config.model.model} becomes has {len(layers)} layers for {flag('parts')} {count}: "
            f"use {flag('parts')} {len(layers)} or less."
        )
    plain = TrainingOptions()
    for option, why in (
        ("penalty", "is of the weights of a whole network"),
        ("clip_norm", "wants the norm of a whole gradient"),
        ("accumulate", "is for updates of a whole network"),
    ):
        if (value := getattr(t, option)) != getattr(plain, option):
            raise UsageError(
                f"{flag(option)} {value} {why}, and {flag('strategy')} {name} trains its parts: leave it out."
            )
    if config.data.augment is not None:
        raise UsageError(
            f"{flag('strategy')} {name} keeps copies of what each example excites, and {flag('augment')} "
            f"{config.data.augment} makes another example of it in each epoch: leave one of them out."
        )


def _check_data_servers(config: Config) -> None:
    """Reject data servers where batches cannot be prepared in advance."""
    count, strategy = config.parallel.data_servers, config.parallel.strategy
    if not count:
        return
    asked, remedy = f"{flag('data_servers')} {count}", f"leave {flag('data_servers')} out"
    if config.model.description.kind == "dbn":
        raise UsageError(
            f"{asked} makes pictures ahead, but the upper layers of a dbn learn from what the workers compute: "
            f"{remedy}, or use {flag('model')} mlp."
        )
    if config.layout.span > 1:
        raise UsageError(f"{asked} feeds workers of one rank, and here each has {config.layout.span}: {remedy}.")
    if not config.capabilities().foreseen:
        raise UsageError(
            f"{asked} makes the minibatches of an epoch ahead, and {flag('strategy')} {strategy} has none: {remedy}."
        )
    if config.parallel.of_strategy().get("balance"):
        raise UsageError(
            f"{asked} makes minibatches ahead, and with {flag('balance')} each step says who gets which examples: "
            "leave one of them out."
        )
