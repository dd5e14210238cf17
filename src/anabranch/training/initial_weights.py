"""`--init-from`: a new run that starts from the weights of another.

A DBN takes the pretrained layers of another, with the preparation of their inputs. It may add layers or drop the top
ones, and its labels are its own.
"""

from dataclasses import replace
from pathlib import Path

from torch import nn

from anabranch.data import Preparation
from anabranch.errors import UsageError, flag
from anabranch.models import DBN
from anabranch.training.checkpoint.format import read_state
from anabranch.training.checkpoint.weights import StoredWeights, check_has_weights, is_final_step, open_weights
from anabranch.training.config.schema import Config
from anabranch.training.remote_runs import is_backup, open_run
from anabranch.training.run import ResolvedRun
from anabranch.training.run_directory import RunDirectory, list_checkpoints
from anabranch.utils.fields import DefaultStr
from anabranch.utils.formatting import format_count
from anabranch.utils.notices import notice
from anabranch.utils.status import log_wrapped
from anabranch.utils.tensor_pieces import TensorFile


def is_needed(config: Config) -> bool:
    """Return whether the run of `config` takes the weights of another, which it does until its first checkpoint."""
    if config.model.init_from is None or config.run.out is None:
        return config.model.init_from is not None
    folder = RunDirectory(Path(config.run.out))
    # The checkpoints may be those of another run, which is about to be overwritten.
    return not list_checkpoints(folder.checkpoints) or folder.read_config().model.init_from != config.model.init_from


def resolve_source(config: Config) -> Config:
    """Check the run whose weights `config` starts from. If it is unfinished, add its newest step to `config`."""
    if not is_needed(config):
        return config
    folder, source, step = _find_source(config)
    check_has_weights(folder, source, step)
    record = folder.read_data_record()
    if config.data.holdout == "auto" and record and record.preparation and record.preparation.holdout:
        config = config.with_options(holdout=source.data.holdout)  # It was the user's choice, and no former default.
    if source.model.description.kind == "dbn":
        return _inherit_stack(config, source)
    if step is not None or is_final_step(folder, step):
        return config
    newest = read_state(list_checkpoints(folder.checkpoints)[-1])["progress"]["steps"]
    return config.with_options(init_from=f"{config.model.init_from}:{newest}")


def _inherit_stack(config: Config, source: Config) -> Config:
    """Return `config` with the options that give the layers of `source` their meaning."""
    defaults = Config()
    for name in ("units", "groups", "binarise", "scale"):
        is_given = not isinstance(config[name], DefaultStr) if name == "units" else config[name] != defaults[name]
        if is_given and config[name] != source[name]:
            raise UsageError(
                f"{flag(name, config[name])} conflicts with the layers of {config.model.init_from}, which were trained "
                f"with {flag(name, source[name])}. Remove it."
            )
    model = config.model.model if config.model.description.sizes else source.model.model
    pretraining = source if config.training.pretraining == defaults.training.pretraining else config
    inherited = {name: source[name] for name in ("groups", "binarise", "scale")}
    return config.with_options(
        model=model, units=f"{source.model.units}", pretraining=pretraining.training.pretraining, **inherited
    )


def read_stack_preparation(config: Config) -> Preparation | None:
    """Return the preparation of the inputs, without any labels, if the run of `config` takes a DBN's layers."""
    if not (config.model.description.kind == "dbn" and is_needed(config)):
        return None
    record = _find_source(config)[0].read_data_record()
    if not (record and (stored := record.preparation)):
        notice(f"{config.model.init_from} does not store the preparation of its data, so it is fitted to these.")
        return None
    table = stored.table and replace(stored.table, target=None)
    label_column = stored.label_column or None  # It is only a first guess.
    stored = replace(stored, holdout=None)
    return replace(stored, class_names=(), targets=None, label_column=label_column, table=table, is_shared=True)


def count_pretrained_layers(config: Config) -> int:
    """Return the number of layers that the DBN of `config` takes from another run."""
    if config.model.init_from is None:
        return 0
    return min(len(each.model.description.sizes) for each in (config, _find_source(config)[1])) - 1


def load_source(config: Config, module: nn.Module) -> None:
    """Give `module` the weights from which the run of `config` starts."""
    open_source(config, module).load_into(_select_pretrained(config, module))


def _select_pretrained(config: Config, module: nn.Module) -> nn.Module:
    return DBN.from_rbms(module.layers[: count_pretrained_layers(config)]) if isinstance(module, DBN) else module


def open_source(config: Config, module: nn.Module) -> StoredWeights:
    """Return the weights from which the run of `config` starts. Raise a `UsageError` unless they fit `module`."""
    folder, source, step = _find_source(config)
    module = _select_pretrained(config, module)
    if isinstance(module, DBN):
        weights = StoredWeights(folder.model)
        weights.add_file(TensorFile(folder.model), "dbn.", list(module.state_dict()))
    else:
        weights = open_weights(folder, source, module, step)
    if mismatch := weights.find_mismatch(module):
        raise UsageError(
            f"The weights of {config.model.init_from} do not fit this model: {mismatch}. That run has "
            f"{flag('model', source.model.model)}."
        )
    return weights


def check_source(run: ResolvedRun, module: nn.Module) -> None:
    """Before `run` starts with a model like `module`, check and report the weights that it takes from another run."""
    if not is_needed(run.config):
        return
    weights = open_source(run.config, module)
    folder, source, _ = _find_source(run.config)
    moment = "the trained model" if weights.step is None else f"the weights at step {weights.step:,}"
    name = run.config.model.init_from if is_backup(run.config.model.init_from or "") else folder.path
    if isinstance(module, DBN):
        layers = count_pretrained_layers(run.config)
        if layers == len(module.layers) and not run.finetuning:
            raise UsageError(
                f"All layers of {name} are pretrained, so nothing is left to train. Give the data labels to fine-tune "
                f"on, or add a layer to {flag('model')}."
            )
        log_wrapped(f"Starting from {format_count(layers, 'pretrained layer')} of {name}.")
    else:
        log_wrapped(f"Starting from {moment} of {name}, with a new optimizer and schedule.")
    record = folder.read_data_record()
    if record and record.preparation and run.dataset.preparation:
        old = record.preparation.describe_meaning()
        new = run.dataset.preparation.describe_meaning()
        topics = [topic for topic in old if old[topic] != new.get(topic, old[topic])]
        if isinstance(module, DBN) and run.dataset.preparation.is_shared and not run.config.parallel.join:
            topics = []  # Only the labels can differ, and those are this run's own.
        if source.data.tokenizer and folder.find_tokenizer(source.data.tokenizer) != run.config.data.tokenizer:
            topics.append("tokenizer")
        if topics:
            notice(f"This run's data differ from those of {name} in their {' and '.join(topics)}.")


def open_source_run(config: Config) -> tuple[RunDirectory, int | None]:
    """Return the run that `init_from` names and the step, if it names one. Raise a `UsageError` if there is no run."""
    folder, step = open_run(config.model.init_from or "", may_reuse=True)
    path = folder.path
    if not folder.is_run():
        raise UsageError(
            f"No run found in {path}. {flag('init_from')} takes a run directory. For a folder that `anabranch export` "
            f"has written, use {flag('model', f'hf:{path}')}."
        )
    return folder, step


def _find_source(config: Config) -> tuple[RunDirectory, Config, int | None]:
    """Return the folder, the settings and the step of the run that `config` starts from, or raise if it cannot."""
    folder, step = open_source_run(config)
    path = folder.path
    if config.run.out is not None and Path(config.run.out).resolve() == path.resolve():
        raise UsageError(
            f"{flag('init_from')} and {flag('out')} name the same run, whose weights would be lost. Choose another "
            f"{flag('out')}, or continue that run with {flag('resume')}."
        )
    source = folder.read_config()
    if (config.model.description.kind == "dbn") != (source.model.description.kind == "dbn"):
        raise UsageError(
            f"{flag('init_from')} needs a DBN in both runs or in neither. {path} has "
            f"{flag('model', source.model.model)}."
        )
    if config.parallel.model_parallel != 1 and config.parallel.parallelism != "fsdp":
        raise UsageError(
            f"{flag('init_from')} cannot be combined with {flag('parallelism', config.parallel.parallelism)}. Remove "
            f"{flag('model_parallel')}, or use {flag('parallelism', 'fsdp')}."
        )
    return folder, source, step
