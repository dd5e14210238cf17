"""What goes with a network on several ranks, or with ranks that make minibatches, and what does not."""

from anabranch.errors import UsageError, flag
from anabranch.models.parallel.layout import WORD
from anabranch.models.parallel.plan import Cut
from anabranch.training.config.model import ModelDescription
from anabranch.training.config.schema import Config, TrainingOptions


def check_sharing_out(config: Config) -> None:
    """Refuse options that would do something else than they say, or nothing.

    Raises:
        UsageError: naming them.
    """
    if config.layout.parts is not None:
        _check_parts(config, config.layout.parts)
    if config.parallel.split != 1:
        _check_cut(config)
    if config.layout.span > 1:
        _check_ranks(config, config.layout.span, "split" if config.layout.parts is None else "parts")


def _check_cut(config: Config) -> None:
    """Refuse what cannot be cut so, or cannot be trained by those who have a part of it."""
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
    """Refuse what a worker of several ranks cannot do, which this option gives it."""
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
    """Refuse to compute again what is differentiated at once.

    Raises:
        UsageError: there are no microbatches that wait for others.
    """
    if recompute and (cut != "layers" or microbatches == 1):
        raise UsageError(
            f"{flag('recompute')} spares the memory of microbatches that wait for others: add {flag('cut')} layers "
            f"and {flag('microbatches')} 8, or leave it out."
        )


def _check_width(model: ModelDescription, ranks: int, option: str) -> None:
    """Refuse a DBN of which some rank would have nothing: its hidden units are parted by fours."""
    most = max(model.sizes[1:], default=0) // WORD if model.kind == "dbn" else ranks
    if most < ranks:
        fewer = most > 1 or option == "parts"  # which are two unless given
        remedy = f"use {flag(option)} {max(most, 1)} or less" if fewer else f"leave {flag(option)} out"
        raise UsageError(f"{model} is too narrow for {ranks} ranks, which have 4 units of a layer or more: {remedy}.")


def _check_parts(config: Config, count: int) -> None:
    """Refuse what a network cannot do whose parts, so many, are trained each by itself."""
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


def check_data_servers(config: Config) -> None:
    """Refuse workers whose minibatches nobody can make ahead.

    Raises:
        UsageError: naming what does not go together.
    """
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
