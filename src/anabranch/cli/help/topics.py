"""The help topics of `train`, `simulate` and `compare`: groups of general options, models and strategies."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

import tyro

from anabranch.cli.help.sections import Section, select_options
from anabranch.errors import UsageError, unknown_name
from anabranch.models.convolutional.catalogue import ARCHITECTURES
from anabranch.strategies.registry.catalogue import CATALOGUE, find
from anabranch.strategies.registry.declaration import AUTO
from anabranch.training.config.arguments import find_values, list_custom_options
from anabranch.training.config.model import ModelDescription
from anabranch.training.config.parallel import describe_strategies
from anabranch.training.config.schema import OPTION_DECLARATIONS
from anabranch.utils.command_options import CommandOption
from anabranch.utils.fields import options_of
from anabranch.utils.formatting import capitalize_first
from anabranch.utils.imports import is_import_path
from anabranch.utils.option_names import STRATEGY_ALIASES

# Each topic has a title and the names of its options. The overview of `train` lists the general ones.
GENERAL = {
    "data": (
        "Data",
        "data target labels problem ignore test-data test-fraction validation-fraction holdout subsample scale "
        "class-weight",
    ),
    "training": (
        "Model and training",
        "model epochs max-steps batch-size accumulate optimizer learning-rate momentum weight-decay schedule clip-norm "
        "patience keep seed dtype device",
    ),
    "distributed": (
        "Distributed training",
        "strategy workers backend processes threads partition max-restarts survive",
    ),
    "run": (
        "Run directory and logging",
        "out overwrite resume auto-resume config max-seconds eval-every checkpoint-seconds keep-every backup track "
        "tensorboard verbose",
    ),
}
# The options that only the page of a general topic adds.
ADVANCED = {
    "data": "categorical numeric header token-dtype tokenizer log-target sample-weight classes binarise augment",
    "training": "init-from defaults warm-up warm-up-steps early-momentum early-epochs decay beta2 muon-momentum "
    "penalty stop tolerance matmul compile",
    "distributed": "dirichlet-prior allreduce data-servers",
    "run": "preset test-each-epoch",
}
SPECIAL = {
    "sites": (
        "Sites that start separately, and may fail and join",
        "join token-file site start-sites split-batches min-sites deadline wait-for-job",
    ),
    "model-parallel": ("Model parallelism", "model-parallel parallelism microbatches recompute cluster"),
    "parameter-server": ("Parameter server of asynchronous strategies", "server shards copies reassign"),
}
_OWN_DEFAULTS = "CNNs and language models have their own defaults: add --model to see them."
_LANGUAGE = "max-steps eval-every warm-up-steps accumulate weight-decay decay beta2 compile"
# An example of `--model`, what it means, and the model's options.
MODELS = {
    "mlp": (
        "mlp:784-500-10",
        "A multilayer perceptron with these layer sizes, input first. Plain mlp is sized to fit the data.",
        "activation mlp-start outputs penalty",
    ),
    "cnn": (
        "cnn:28x28-conv32@5-max2-512-10",
        "A convolutional network with these layers (see docs/reference/models.md). Plain cnn is sized to fit the data. "
        f"Fixed architectures: {', '.join(name for name in ARCHITECTURES if name != 'cnn')}.",
        "activation outputs augment data-servers",
    ),
    "dbn": (
        "dbn:784-500-500-2000",
        "A deep belief network with these layer sizes, input first. Each layer is pretrained for --epochs, and then "
        "the network is fine-tuned as a classifier. Plain dbn is sized to fit the data.",
        "preset binarise",
    ),
    "gpt": (
        "gpt:layers=4,width=128,heads=4,context=128",
        "A transformer that learns to predict the next byte of a text file. The sizes are optional.",
        _LANGUAGE,
    ),
    "transformer": (
        "transformer:layers=12,hidden=768",
        "The language model that `anabranch plan` prices, for token ids or the bytes of a text. Optional sizes: heads, "
        "kv_heads, head_size, ffn, vocabulary, sequence_length, gated, qk_norm, tied_embeddings and fused_attention. "
        "A parameter count such as 7B chooses all sizes that do not follow it, as in 125M,vocabulary=50257. The "
        "default learning rate falls as the hidden size grows.",
        _LANGUAGE,
    ),
    "hf": (
        "hf:distilbert/distilgpt2,context=128",
        "A causal language model from Hugging Face, by hub name or folder, which is fine-tuned on a text file. The "
        "context length is optional. With weights=random, it is pretrained from its configuration.",
        _LANGUAGE,
    ),
}
_CLUSTER = "cluster nodes tasks-per-node threads-per-worker bandwidth latency"
# The overviews of the other commands: the title of each section, its options, and whether they are shown briefly.
OVERVIEWS = {
    "join": [
        ("This site", "data test-data device dtype batch-size accumulate threads deadline", True),
        ("Only if the token or the job needs it", "join tokenizer init-from", True),
        ("Run directory", "backup overwrite checkpoint-seconds eval-every", True),
    ],
    "simulate": [
        ("Simulation", "workers timing-only target-error trace out", False),
        ("Cluster", _CLUSTER, False),
        ("Training", "data target model strategy epochs batch-size learning-rate", True),
    ],
    "compare": [
        ("Comparison", "strategies workers seeds budget equal target-error target-loss timing-only jobs out", False),
        ("Cluster", f"{_CLUSTER} sites", False),
        ("Training", "data target model epochs max-steps batch-size learning-rate backend", True),
    ],
}
_NO_SITE = dict.fromkeys(
    ("join", "token-file", "site", "start-sites", "split-batches", "min-sites", "deadline", "backup")
)
# The options that mean something else than in `train`. None hides one that the command rejects.
_CHANGED: dict[str, dict[str, tuple[str, str] | None]] = {
    "simulate": {
        "workers": ("LIST", "Comma-separated numbers of workers. Default: 1,2,4,8."),
        "out": ("DIR", "Directory for the results. Default: runs/DATA-MODEL-DATE."),
        "resume": None,
        "backend": None,
        **_NO_SITE,
    },
    "compare": {
        "out": ("DIR", "Directory for the results. Default: comparison."),
        "backend": ("simulated|mpi", "Whether the runs use the simulated cluster, or real processes on MPI."),
        "verbose": ("", "Also print the setup and the method, which the report always has."),
        "resume": None,
        "patience": None,
        "keep": None,
        **_NO_SITE,
    },
}


class Topics:
    """The help topics of the training command `command`, which has `options`."""

    def __init__(self, command: str, options: Sequence[CommandOption]) -> None:
        self._command = command
        self._options = [each for each in _adapt_options(command, options) if each.name != "reader"]

    @property
    def index(self) -> dict[str, str]:
        """The names of the topics, by kind."""
        return {
            "General": ", ".join([*GENERAL, *SPECIAL, "strategies", "all"]),
            "A model": ", ".join(MODELS),
            "A strategy": ", ".join([*CATALOGUE, AUTO, "module:Class"]),
            "An option": "its name without dashes, such as schedule",
        }

    def find_requested(self, arguments: Sequence[str]) -> list[str]:
        """Return the topics that follow --help in `arguments`."""
        return [name for name in find_values(arguments, "--help") if not name.startswith("-")]

    def get_overview(self, arguments: Sequence[str]) -> list[Section]:
        """Return the general options, and those of the model and the strategies that `arguments` name."""
        layout = OVERVIEWS.get(self._command) or [(title, names, True) for title, names in GENERAL.values()]
        sections = [Section(title, self._select(names), is_brief=is_brief) for title, names, is_brief in layout]
        models = [name for value in find_values(arguments, "--model")[-1:] if (name := _find_model(value))]
        if not models:
            sections = [replace(x, note=_OWN_DEFAULTS) if x.title == GENERAL["training"][0] else x for x in sections]
        strategies = [*find_values(arguments, "--strategy")[-1:], *find_values(arguments, "--finetune-strategy")[-1:]]
        strategies += [entry for value in find_values(arguments, "--strategies")[-1:] for entry in value.split(",")]
        strategies = [name for entry in strategies for name in entry.split()[:1]]
        named = [name for name in dict.fromkeys(strategies) if not name.startswith("-")]
        return [*sections, *map(self._describe_model, models), *map(self._describe_strategy, named)]

    def get_sections(self, name: str) -> list[Section]:
        """Return the page of the topic or the option `name`."""
        if name == "all":
            return self._list_all()
        if name in GENERAL | SPECIAL:
            title, names = (GENERAL | SPECIAL)[name]
            return [
                Section(
                    title,
                    self._select(f"{names} {ADVANCED.get(name, '')}"),
                    _OWN_DEFAULTS if name == "training" else "",
                )
            ]
        if name in ("strategy", "strategies"):
            title = f"Strategies (for their options, run `anabranch {self._command} --help NAME`)"
            return [
                Section(title, [], "\n".join(describe_strategies())),
                Section("Options", self._select("strategies")),
            ]
        if model := _find_model(name):
            return [self._describe_model(model)]
        if STRATEGY_ALIASES.get(name, name) in (*CATALOGUE, AUTO) or is_import_path(name):
            return [self._describe_strategy(name)]
        option_name = {"lr": "learning-rate", "models": "model"}.get(name, name)
        if options := self._select(option_name.replace("_", "-")):
            return [Section("Option", options)]
        topics = [*GENERAL, *SPECIAL, *MODELS, *CATALOGUE, "strategies", "all"]
        error = unknown_name("help topic", name, [*topics, *(option.name for option in self._options)])
        raise error if "Did you mean" in str(error) else unknown_name("help topic", name, topics)

    def _select(self, names: str) -> list[CommandOption]:
        return select_options(self._options, names)

    def _list_all(self) -> list[Section]:
        """Return sections that list every option once."""
        sections = [
            Section(title, self._select(x)) for title, x, brief in OVERVIEWS.get(self._command, []) if not brief
        ]
        sections += [section for name in GENERAL | SPECIAL for section in self.get_sections(name)]
        flags = {flag for entry in CATALOGUE.values() for flag in entry.takes}
        sections += self.get_sections("strategies")
        sections.append(Section("Options of strategies", [x for x in self._options if x.path[-1] in flags]))
        sections += map(self._describe_model, MODELS)
        unlisted = {option.name: option for option in self._options}
        sections = [
            replace(each, options=[unlisted.pop(x.name) for x in each.options if x.name in unlisted])
            for each in sections
        ]
        return [*sections, Section("Other options", list(unlisted.values()))]

    def _describe_model(self, name: str) -> Section:
        example, meaning, names = MODELS[name]
        options = self._select(names)
        if name == "dbn":
            declared = {key for key, option in OPTION_DECLARATIONS.items() if "dbn" in option.needs}
            options = [x for x in self._options if x.path[-1] in declared or x.path[0] == "finetuning"] + options
        model = ModelDescription.parse(example)
        defaults = dict(model.training_defaults)
        if model.max_default_batch:
            defaults["batch_size"] = f"{model.max_default_batch} or less"
        flags = ", ".join(f"--{key.replace('_', '-')} {value}" for key, value in defaults.items())
        note = f"--model {example}: {meaning[0].lower()}{meaning[1:]}" + (
            f" Its defaults are {flags}." if flags else ""
        )
        return Section(f"Model {name}", options, note)

    def _describe_strategy(self, name: str) -> Section:
        entry = find(name)
        shared = self._select(SPECIAL["parameter-server"][1]) if entry.hosted else []
        if entry.kind is None:
            custom = list_custom_options(name)
            declared = {option.path[-1] for option in custom}
            shared += [
                x for x in self._options if x.path[-1] in entry.takes.keys() - declared and x.path[0] == "parallel"
            ]
            return Section(f"Strategy {name}", [*custom, *shared], "" if custom or shared else "It has no options.")
        options = []
        for declaration in options_of(entry.kind):
            for option in (x for x in self._options if x.path == ("parallel", declaration.flag)):
                text = f"{capitalize_first(declaration.help)}."
                if declaration.default is not False:
                    text += f" Default: {declaration.default_text}."
                options.append(_reword(option, option.settings.metavar, text))
        shared += self._select(entry.name)  # --allreduce
        return Section(f"Strategy {entry.name}", [*options, *shared], f"{capitalize_first(entry.summary)}.")


def _find_model(value: str) -> str | None:
    """Return the topic for a `value` of --model, or None if it is not a built-in model."""
    try:
        model = ModelDescription.parse(MODELS[value][0] if value in MODELS else value)
    except UsageError:
        return "dbn" if value == "rbm" else None
    return "cnn" if model.is_convolutional else model.kind if model.kind in MODELS else None


def _adapt_options(command: str, options: Sequence[CommandOption]) -> Iterator[CommandOption]:
    changed = _CHANGED.get(command, {})
    for option in options:
        if option.name not in changed:
            yield option
        elif change := changed[option.name]:
            yield _reword(option, *change)


def _reword(option: CommandOption, metavar: str | None, text: str) -> CommandOption:
    return replace(option, settings=tyro.conf.arg(metavar=metavar, help=text))
