"""Validation of a `Config`: options that are out of range, would have no effect, or conflict with each other."""

from typing import Literal, get_args

from anabranch.errors import UsageError, flag
from anabranch.job.shared_settings import check_suits_sites, describe_strategy, with_period
from anabranch.models.compiling import check_compiler
from anabranch.models.parallel.layout import UNIT_ALIGNMENT
from anabranch.models.parallel.plan import Parallelism
from anabranch.objectives import check_penalty
from anabranch.optim import DEFAULT_RULE
from anabranch.optim.settings import ADAMS, DECAYING
from anabranch.sites import (
    Coordinator,
    check_no_token,
    check_site_options,
    is_relay_address,
    parse_relay_address,
)
from anabranch.strategies import Strategy
from anabranch.strategies.registry.catalogue import CATALOGUE, make_strategy
from anabranch.strategies.registry.declaration import Capabilities, capabilities_of
from anabranch.training.config.model import ModelDescription
from anabranch.training.config.parallel import parse_site_part
from anabranch.training.config.phase import Draw, PhaseOptions, fixed_default_momentum
from anabranch.training.config.schema import OPTION_DECLARATIONS, Config, TrainingOptions
from anabranch.training.config.tables import with_model_defaults
from anabranch.utils.files import check_local_path
from anabranch.utils.notices import notice

Need = Literal[
    "dbn",
    "fine-tuning",
    "network",
    "denoising",
    "contrastive",
    "activation",
    "mlp",
    "adam",
    "adamw",
    "muon",
    "optimizer",
    "parameter server",
    "no parts",
    "model_parallel",
    "unsharded layers",
    "synchronous",
    "steps",
]
"""The values of `option(needs=...)`. `_unmet_need_message` decides whether a run meets each requirement."""

MAX_THREADS = 1024  # With several thousand threads, thread creation fails and the process dies silently.
_PATH_OPTIONS = ("data", "test_data", "tokenizer", "token_file", "out")
_SPLITTING_STRATEGIES = ("allreduce", "averaging")


def check_own_options(config: Config) -> None:
    """Validate what no job can change, before a site asks its coordinator for the other options."""
    check_minimums(config)
    for name in _PATH_OPTIONS:
        check_local_path(str(config[name]), flag(name))
    _check_site(config)


def check_before_launch(config: Config) -> None:
    """Validate the options that do not depend on the dataset, before any rank is started."""
    check_own_options(config)
    if config.data.target and config.data.labels:
        raise UsageError(f"{flag('target')} and {flag('labels')} both name the column to predict. Remove one of them.")
    _check_join(config)
    _check_data_servers(config)
    _check_needs(config, "parameter server", "steps")
    if config.parallel.parallelism == "fsdp":
        _check_fsdp(config)
    _check_muon(config)
    _check_compile(config)
    if config.parallel.survive and config.layout.hosting:
        raise UsageError(
            f"{flag('survive')} requires a synchronous strategy, but this run uses an asynchronous one. Remove it. To "
            f"tolerate failed workers, use {flag('server')} ranks:1 instead. To tolerate failed servers too, use "
            f"{flag('copies')} 2."
        )
    for name in sorted(config.strategy_names):
        if not config.is_user_strategy(name):  # `fit` has already validated a user's strategy.
            make_strategy(name, DEFAULT_RULE, config.strategy_options(name))


def check_resolved_config(config: Config, strategy: Strategy) -> None:
    """Raise `UsageError` for conflicting options in `config`, after all defaults have been filled in.

    `strategy` is the strategy of the first training phase.
    """
    name, options = config.parallel.strategy, config.training
    PhaseOptions.of(options).check_momentum()
    if options.decay != "all" and options.optimizer not in DECAYING:
        raise UsageError(
            f"{flag('decay', options.decay)} requires the adamw or muon optimizer, not {options.optimizer}. Remove "
            f"{flag('decay')}: {options.optimizer} already excludes biases from weight decay ({flag('penalty')})."
        )
    _check_needs(config, *get_args(Need), asynchronous=capabilities_of(strategy).asynchronous)
    _check_model_parallelism(config)
    _check_join(config)
    _check_muon(config)
    _check_compile(config)
    if config.parallel.join is not None:
        describe_strategy(with_period(strategy, 1) if config.model.description.kind == "dbn" else strategy, "join")
    if (
        config.parallel.parallelism == "fsdp"
    ):  # The backend and the number of processes may not have been known at the launch.
        _check_fsdp(config)
        _check_runs_on_shards(config, strategy)
    if config.model.description.kind != "dbn":
        check_penalty(options.penalty)
        return
    _check_draw(config)
    _check_likelihood(config)
    if config.capabilities().minimises and options.pretraining == "contrastive":
        raise UsageError(
            f"{flag('strategy')} {name} needs a loss function to minimize, which contrastive divergence does not have. "
            f"Use {flag('pretraining')} denoising or {flag('model')} mlp, or pretrain with another strategy and pass "
            f"{flag('finetune_strategy')} {name}."
        )
    if options.penalty:
        raise UsageError(
            f"{flag('penalty')} {options.penalty} does not apply to RBMs. Use {flag('weight_cost')} instead."
        )


def trains_by_steps(strategy: Capabilities) -> bool:
    """Return whether `strategy` supports `max_steps`, `warm_up_steps` and `eval_every`.

    Its workers must make one update per batch, in step with each other. For a user's synchronous strategy, the task
    checks this during training.
    """
    return not strategy.asynchronous and (strategy.self_contained or strategy.kind is None)


def check_pretraining(config: Config) -> None:
    """Reject options that belong to the unused pretraining method (denoising or contrastive divergence)."""
    _check_needs(config, "denoising", "contrastive")


def check_minimums(config: Config) -> None:
    """Reject numeric options that are below their minimum, and a thread count above `MAX_THREADS`."""
    for name, option in OPTION_DECLARATIONS.items():
        value, minimum = config[name], option.range.least
        if minimum is not None and isinstance(value, int | float) and not value >= minimum:  # NaN, too
            message = f"{flag(name)} must be {minimum} or more, not {value}."
            reason = option.reason[:1].upper() + option.reason[1:]
            raise UsageError(f"{reason}, not {value}. Use {flag(name)} {minimum} or more." if reason else message)
    if (threads := config.parallel.threads or 1) > MAX_THREADS:
        raise UsageError(
            f"Cannot start {threads} threads in one process. Use {flag('threads')} {MAX_THREADS} or fewer."
        )


def get_model_defaults(config: Config) -> Config:
    """Return the default options for the model and the target of `config`."""
    return with_model_defaults(Config(), config.model.model, config.data.target)


def _check_needs(config: Config, *needs: Need, asynchronous: bool = False) -> None:
    """Reject options that the user set but that do not apply to this run, such as DBN options for an MLP.

    Only the requirements listed in `needs` are checked. An option counts as set if it differs from its default.
    """
    finetuning = config.capabilities(config.finetuning_strategy)
    defaults = get_model_defaults(config).with_options(
        momentum=fixed_default_momentum(config.training.optimizer, config.capabilities()),
        finetune_momentum=fixed_default_momentum(config.finetuning.finetune_optimizer, finetuning),
    )
    for need in needs:
        changed = [
            name
            for name, option in OPTION_DECLARATIONS.items()
            if need in option.needs and config[name] != defaults[name]
        ]
        changed_flags = [flag(name) if config[name] is True else f"{flag(name)} {config[name]}" for name in changed]
        if changed_flags and (message := _unmet_need_message(config, need, changed_flags, asynchronous=asynchronous)):
            raise UsageError(message)


def _unmet_need_message(config: Config, need: Need, options: list[str], *, asynchronous: bool) -> str | None:
    """Return an error message if the run does not meet `need`, a requirement of the given `options`, else None.

    `need` is the requirement that the options share, such as "dbn".
    """
    model, pretraining, name = config.model.description, config.training.pretraining, config.parallel.strategy
    is_dbn, strategy_flag, first_option = model.kind == "dbn", f"{flag('strategy')} {name}", options[0]

    def format_unused(purpose: str) -> str:
        verb, pronoun = ("applies", "it") if len(options) == 1 else ("apply", "them")
        return f"{', '.join(options)} only {verb} to {purpose}. Remove {pronoun}."

    match need:
        case "dbn" if not is_dbn:
            return format_unused(f"the layers of a DBN, but the model is {model}")
        case "fine-tuning" if not is_dbn:
            return format_unused(f"the fine-tuning of a DBN, but the model is {model}")
        case "network" if is_dbn and not config.training.likelihood_each:
            return format_unused(f"an MLP, a CNN or a custom module, but the model is {model}")
        case "denoising" | "contrastive" if pretraining != need:
            return format_unused(f"{flag('pretraining')} {need}, but this run uses {pretraining}")
        case "activation" if not model.has_activation_option:
            return format_unused(f"an MLP or a CNN with a configurable activation, but the model is {model}")
        case "mlp" if model.kind != "mlp":
            return format_unused(f"an MLP, but the model is {model}")
        case "adam" if config.training.optimizer not in ADAMS:
            return format_unused(f"{flag('optimizer')} adam, adamw and muon")
        case "adamw" if config.training.optimizer not in DECAYING:
            return format_unused(f"{flag('optimizer')} adamw and muon")
        case "muon" if config.training.optimizer != "muon":
            return format_unused(f"{flag('optimizer')} muon")
        case "optimizer" if not config.capabilities().ruled:
            return format_unused(f"strategies that use an optimizer, and {strategy_flag} does not")
        case "parameter server" if config.layout.hosting is None:
            supported = ", ".join(name for name, entry in sorted(CATALOGUE.items()) if entry.hosted)
            return (
                f"{first_option} cannot be combined with {strategy_flag}. Remove it, or use one of these strategies: "
                f"{supported}."
            )
        case "no parts" if config.layout.parts is not None:
            strategy_flag = f"{flag('strategy')} {config.finetuning_strategy}"
            return (
                f"{first_option} cannot be combined with {strategy_flag}, which divides the network itself "
                f"according to {flag('parts')}. Remove {first_option}."
            )
        case "model_parallel" if config.parallel.model_parallel == 1 and config.parallel.parallelism != "fsdp":
            return f"{first_option} requires model parallelism. Add {flag('model_parallel')} 2."
        case "unsharded layers" if config.layout.span > 1:
            return format_unused("layers that are not sharded across ranks")
        case "steps" if is_dbn:
            unused = format_unused(f"models other than a DBN, which trains by epochs, but the model is {model}")
            return f"{unused[:-1]}, or choose another model, such as {flag('model', 'gpt')} for text."
        case "steps" if not trains_by_steps(config.capabilities()):
            return (
                f"{first_option} requires workers that take their steps together, one per batch, which those of "
                f"{strategy_flag} do not. Remove it and use {flag('epochs')}, or choose a strategy such as averaging."
            )
        case "steps" if config.parallel.explicit_strategy_options().get("balance"):
            return f"{first_option} cannot be combined with {flag('balance')}. Remove one of them."
        case "synchronous" if asynchronous:
            return (
                f"{first_option} requires a synchronous strategy, but {strategy_flag} is asynchronous. "
                "Choose another strategy, such as averaging."
            )
    return None


def _check_likelihood(config: Config) -> None:
    """Reject unsupported combinations of advanced RBM options, such as parallel tempering with bf16-mixed.

    This covers Potts units, learned variances, centering, tempering and likelihood monitoring. The options must be
    supported by `MaximumLikelihood`, and the patience must not be shorter than the interval between log-likelihood
    estimates.
    """
    units, options = config.model.units, config.training
    has_special_units = units in ("potts", "learnt-gaussian", "mixed")
    if has_special_units and (options.pretraining != "contrastive" or config.layout.span > 1):
        raise UsageError(
            f"{flag('units', units)} cannot be combined with denoising pretraining or model parallelism. Use "
            f"{flag('pretraining')} contrastive with one rank per worker."
        )
    if options.temperatures > 1 and not options.persistent:
        raise UsageError(f"{flag('temperatures')} requires persistent chains. Add {flag('persistent')}.")
    if (has_special_units or options.centred or options.temperatures > 1) and options.dtype == "bf16-mixed":
        raise UsageError(
            f"{flag('dtype', 'bf16-mixed')} cannot train an RBM that uses centering, parallel tempering, Potts or "
            f"mixed units, or learned variances. Use {flag('dtype', 'float32')}."
        )
    if options.patience is not None and options.patience < (interval := options.likelihood_each or 1):
        raise UsageError(
            f"{flag('patience')} {options.patience} is too short for early stopping, because the log-likelihood is "
            f"only estimated every {interval} epochs. Use {flag('patience')} {interval} or more."
        )


def _check_draw(config: Config) -> None:
    """Reject values of `--draw` (which RBM units to sample) that are unsupported or would have no effect."""
    model, options = config.model, config.training
    draw = Draw.parse(options.draw)
    if draw.outputs and len(model.description.sizes) == 2:
        raise UsageError(
            f"{flag('draw', 'outputs')} samples the activations that one RBM passes to the next, but {model.model} has "
            "only one layer. Remove the option."
        )
    if draw.reconstruction and model.units != "bernoulli":
        raise UsageError(
            f"{flag('draw')} reconstruction requires binary visible units, not {flag('units')} {model.units}. Remove "
            "one of the two options."
        )
    if draw.reconstruction and options.persistent:
        raise UsageError(
            f"{flag('draw', 'reconstruction')} has no effect with {flag('persistent')}, because persistent Gibbs "
            "chains always sample the visible units. Remove one of the two options."
        )


def _check_model_parallelism(config: Config) -> None:
    """Reject options that conflict with dividing the network between ranks."""
    if config.layout.parts is not None:
        _check_parts(config, config.layout.parts)
    if config.parallel.model_parallel != 1 or config.parallel.parallelism == "fsdp":
        _check_parallelism(config)
    if config.parallel.recompute and config.model.description.kind == "dbn":
        raise UsageError(f"{flag('recompute')} does not apply to a DBN, whose layers are pretrained singly. Remove it.")
    if config.layout.span > 1:
        _check_ranks(config, config.layout.span, "model_parallel" if config.layout.parts is None else "parts")


def _check_parallelism(config: Config) -> None:
    """Reject a `--parallelism` that conflicts with the model or with the pipeline options."""
    parallel = config.parallel
    if parallel.parallelism != "pipeline" and parallel.microbatches > 1:
        raise UsageError(
            f"{flag('microbatches')} {parallel.microbatches} requires pipeline parallelism. "
            f"Add {flag('parallelism', 'pipeline')}, or remove {flag('microbatches')}."
        )
    if parallel.parallelism != "fsdp":
        check_recomputing(parallel.parallelism, parallel.microbatches, recompute=parallel.recompute)
    if config.model.description.kind == "dbn" and parallel.parallelism != "tensor":
        raise UsageError(f"A DBN supports only tensor parallelism. Remove {flag('parallelism', parallel.parallelism)}.")


def _check_muon(config: Config) -> None:
    """Reject Muon where no process has whole matrices to update, or can gather them."""
    if "muon" not in (config.training.optimizer, config.finetuning.finetune_optimizer):
        return
    parallel, capabilities = config.parallel, config.capabilities()
    has_other_steps = capabilities.asynchronous or capabilities.parts is not None or capabilities.minimises
    conflicts = {
        "a DBN": config.model.description.kind == "dbn",
        f"{flag('strategy')} {parallel.strategy}": has_other_steps,
        flag("parallelism", parallel.parallelism): parallel.model_parallel != 1 and parallel.parallelism != "fsdp",
    }
    if conflict := next((name for name, applies in conflicts.items() if applies), None):
        raise UsageError(
            f"Muon cannot be combined with {conflict}. It needs synchronous workers that each step a whole network, "
            f"which FSDP may shard. Use {flag('optimizer', 'adamw')}."
        )


def _check_compile(config: Config) -> None:
    if not config.parallel.compile:
        return
    if config.model.description.is_built_in or (
        config.parallel.model_parallel != 1 and config.parallel.parallelism != "fsdp"
    ):
        raise UsageError(
            f"{flag('compile')} applies only to a language model or a custom module, which only FSDP may shard. "
            "Remove it."
        )
    check_compiler()


def _check_join(config: Config) -> None:
    """Reject a model or a strategy with which a site cannot start a job."""
    _check_site(config)
    parallel = config.parallel
    if parallel.join is None:
        if parallel.start_sites:  # A program that runs a plan's command alone may remove only the older options.
            notice(f"{flag('start_sites')} has no effect without {flag('token_file')} or {flag('join')}.")
        return
    if config.model.description.kind == "dbn" and parallel.strategy == "allreduce":
        raise UsageError(
            f"A DBN, which is the default model, cannot pretrain across sites with allreduce. Use "
            f"{flag('strategy', 'auto')} or averaging, or another {flag('model')}."
        )


def find_split_conflict(config: Config) -> str:
    """Return why the sites or the workers of `config` cannot divide each batch and what to do, or "" if they can."""
    split = flag("split_batches")
    parallel = config.parallel
    if config["weight_by_examples"] and parallel.join is None:
        return f"With {split}, all workers have the same data. Remove {flag('weight_by_examples')}."
    if config.training.penalty:
        return (
            f"{flag('penalty')} is divided by the size of a local batch, which {split} changes. Use "
            f"{flag('weight_decay')} instead."
        )
    unsuited: dict[str, object] = {"push": "gradients", "client_fraction": 1}  # each with the one value that suits
    if parallel.strategy == "allreduce":
        unsuited["overlap"] = False
    if parallel.join is None:
        if others := [each.name for each in config.all_capabilities if each.name not in _SPLITTING_STRATEGIES]:
            return f"Workers can use {split} only with allreduce or averaging, and not with {others[0]}."
        unsuited |= {
            name: Config()[name] for name in ("model_parallel", "data_servers", "partition", "finetune_workers")
        }
    if names := [name for name, value in unsuited.items() if config[name] and config[name] != value]:
        return f"{split} cannot be combined with {flag(names[0])}. Remove one of them."
    return ""


def check_adds_batches(config: Config, command: str) -> None:
    """Raise a `UsageError` for split batches in a `command` whose figures assume a batch for each worker."""
    if config.parallel.split_batches:
        raise UsageError(
            f"`anabranch {command}` gives each worker a batch of its own, so it cannot use {flag('split_batches')}. "
            f"Remove that option, or pass it to `anabranch train` with {flag('workers')}."
        )


def _check_split_batches(config: Config) -> None:
    parallel = config.parallel
    if parallel.split_batches and (parallel.join or parallel.workers > 1) and (problem := find_split_conflict(config)):
        raise UsageError(problem)


def _check_site(config: Config) -> None:
    """Reject options that do not suit a site of a job, or that only a site can use."""
    parallel, join = config.parallel, flag("join")
    if parallel.join is None:
        _check_split_batches(config)
        if unused := [name for name in ("site", "token_file", "min_sites", "deadline") if config[name] is not None]:
            raise UsageError(f"{flag(unused[0])} has no effect without {join}. Pass both or neither.")
        return
    if is_relay_address(parallel.join):
        parse_relay_address(parallel.join)
    else:
        Coordinator.find(parallel.join)
        check_no_token(token_file=parallel.token_file)
    check_site_options(parallel.site, parallel.min_sites, parallel.deadline, parallel.start_sites)
    if parallel.site is None:
        raise UsageError(f"{join} needs a name for this site, which selects its data. Add {flag('site')}.")
    parse_site_part(parallel.site)
    _check_split_batches(config)
    if parallel.strategy in CATALOGUE:  # A parameter server would otherwise be blamed on the backend.
        check_suits_sites(CATALOGUE[parallel.strategy].make(DEFAULT_RULE), "join")
    if parallel.workers > 1:
        raise UsageError(
            f"A site is one worker, but this one has {parallel.workers}. To divide its work among "
            f"{parallel.workers} processes, use {flag('parallelism', 'fsdp')} and {flag('model_parallel')} "
            f"{parallel.workers} instead."
        )
    training = config.training
    conflicts = {  # Each site would take these decisions on its own.
        flag("survive"): parallel.survive,
        flag("parallelism", parallel.parallelism): parallel.model_parallel != 1 and parallel.parallelism != "fsdp",
        flag("allreduce", "native"): parallel.allreduce == "native",
        flag("data_servers"): parallel.data_servers,
        flag("keep", "best"): training.keep == "best",
        flag("max_seconds"): config.run.max_seconds is not None,
        "simulated workers": parallel.backend == "simulated",
    }
    if conflict := next((name for name, applies in conflicts.items() if applies), None):
        raise UsageError(f"{join} cannot be combined with {conflict}. Remove one of them.")


def _check_fsdp(config: Config) -> None:
    """Reject a strategy or a way of running that FSDP does not support."""
    parallel, capabilities, fsdp = config.parallel, config.capabilities(), flag("parallelism", "fsdp")
    if not trains_by_steps(capabilities) or capabilities.parts is not None:
        raise UsageError(
            f"{fsdp} requires workers that take their steps together, which those of {flag('strategy')} "
            f"{parallel.strategy} do not. Use a strategy such as allreduce or diloco, or another {flag('parallelism')}."
        )
    if config.layout.span > 1 and parallel.survive:
        raise UsageError(f"{fsdp} cannot be combined with {flag('survive')}. Remove one of them.")
    if config.layout.span > 1 and config.layout.processes < config.layout.ranks:
        raise UsageError(
            f"{fsdp} needs one process for each of the {config.layout.ranks} shards of all workers, but there are "
            f"{config.layout.processes}. Start {config.layout.ranks}, or use fewer workers."
        )


def _check_runs_on_shards(config: Config, strategy: Strategy) -> None:
    """Reject a strategy that needs the full model, also where FSDP is only simulated. The real run would fail."""
    feature = capabilities_of(strategy).exchange.find_full_model_feature(config.layout.workers)
    if config.parallel.model_parallel != 1 and feature:
        raise UsageError(
            f"{flag('parallelism', 'fsdp')} cannot be combined with {feature}, which needs the full model on "
            f"each rank. Choose another, or remove {flag('parallelism')} and {flag('model_parallel')}."
        )


def _check_ranks(config: Config, ranks: int, option: str) -> None:
    """Reject options that conflict with sharding each worker's model across `ranks` ranks.

    `option` is the name of the option that set the number of ranks, for use in error messages.
    """
    _check_width(config.model.description, ranks, option)
    if shared_memory_strategy := next(
        (name for name in config.strategy_names if config.capabilities(name).one_node), None
    ):
        raise UsageError(
            f"{flag('strategy')} {shared_memory_strategy} needs workers in shared memory, so it cannot be combined "
            f"with {flag(option)} {ranks}. Use {flag('strategy', 'downpour')} instead."
        )
    if (per_replica := config.layout.workers_per_replica) > 1:
        raise UsageError(
            f"{flag('workers_per_replica')} {per_replica} requires one process per worker, so it cannot be combined "
            f"with {flag(option)} {ranks}. Remove one of them."
        )
    if config.parallel.server == "window":
        raise UsageError(
            f"{flag(option)} {ranks} requires dedicated parameter servers, but {flag('server', 'window')} stores the "
            f"parameters on the workers. Use {flag('server')} ranks:1."
        )


def check_recomputing(parallelism: Parallelism, microbatches: int, *, recompute: bool) -> None:
    """Reject `--recompute` without a pipeline of microbatches, where it would save no memory."""
    if recompute and (parallelism != "pipeline" or microbatches == 1):
        raise UsageError(
            f"{flag('recompute')} saves no memory with this kind of model parallelism. Add "
            f"{flag('parallelism', 'pipeline')} and {flag('microbatches')} 8, or remove {flag('recompute')}."
        )


def _check_width(model: ModelDescription, ranks: int, option: str) -> None:
    """Reject a DBN whose hidden layers are too narrow to shard across `ranks` ranks.

    Hidden units are divided in groups of four, and every rank needs at least one group.
    """
    max_ranks = max(model.sizes[1:], default=0) // UNIT_ALIGNMENT if model.kind == "dbn" else ranks
    if max_ranks < ranks:
        suggest_fewer = max_ranks > 1 or option == "parts"  # Removing --parts would not help, because its default is 2.
        remedy = f"Use {flag(option)} {max(max_ranks, 1)} or less" if suggest_fewer else f"Remove {flag(option)}"
        raise UsageError(
            f"{model} is too narrow for {ranks} ranks: each rank needs at least 4 units of a hidden layer. {remedy}."
        )


def _check_parts(config: Config, count: int) -> None:
    """Reject options that conflict with training the network as `count` separate groups of layers, as ADMM does."""
    parallel, training = config.parallel, config.training
    kind = config.model.description.kind
    if kind == "dbn" and config.capabilities().parts is not None:
        raise UsageError(
            f"{flag('strategy')} {parallel.strategy} needs several layers to distribute across ranks, but each stage "
            "of DBN pretraining trains a single-layer RBM. Pretrain with another strategy and pass "
            f"{flag('finetune_strategy')} {parallel.strategy}."
        )
    name = config.finetuning_strategy if kind == "dbn" else parallel.strategy
    # The classifier has one layer per entry of `sizes`: the hidden layers and the output layer.
    if kind == "dbn" and count > len(layers := config.model.description.sizes):
        raise UsageError(
            f"{flag('parts')} {count} exceeds the {len(layers)} layers of the classifier built from "
            f"{config.model.model}. Use {flag('parts')} {len(layers)} or less."
        )
    defaults = TrainingOptions()
    for option, reason in (
        ("penalty", "applies to the weights of the full network"),
        ("clip_norm", "needs the norm of the full gradient"),
        ("accumulate", "applies to updates of the full network"),
    ):
        if (value := getattr(training, option)) != getattr(defaults, option):
            raise UsageError(
                f"{flag(option)} {value} {reason}, but {flag('strategy')} {name} trains parts of the network "
                f"separately. Remove {flag(option)}."
            )
    if config.data.augment is not None:
        raise UsageError(
            f"{flag('strategy')} {name} stores the activations of each example, but {flag('augment')} "
            f"{config.data.augment} changes the examples in every epoch. Remove one of the two options."
        )


def _check_data_servers(config: Config) -> None:
    """Reject `--data-servers` if the model, strategy or other options do not allow prefetching minibatches."""
    count, strategy = config.parallel.data_servers, config.parallel.strategy
    if not count:
        return
    option = f"{flag('data_servers')} {count}"
    if config.model.description.kind == "dbn":
        raise UsageError(
            f"{option} cannot prepare batches for a DBN, whose upper layers train on activations that the workers "
            f"compute. Remove {flag('data_servers')}, or use {flag('model')} mlp."
        )
    if config.layout.span > 1:
        raise UsageError(
            f"{option} requires one rank per worker, but each worker has {config.layout.span} ranks. "
            f"Remove {flag('data_servers')}."
        )
    if not config.capabilities().prefetchable:
        raise UsageError(
            f"{option} prepares minibatches in advance, which {flag('strategy')} {strategy} does not allow. "
            f"Remove {flag('data_servers')}."
        )
    if config.parallel.explicit_strategy_options().get("balance"):
        raise UsageError(
            f"{option} prepares minibatches in advance, but {flag('balance')} reassigns the examples at every step. "
            "Remove one of the two options."
        )
