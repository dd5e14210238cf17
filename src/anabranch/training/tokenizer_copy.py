"""A run's own copy of its tokenizer, which outlasts the folder or the hub from which it came."""

from dataclasses import replace
from pathlib import Path

from anabranch.models.pretrained import PretrainedTokenizer, load_config
from anabranch.training.config.schema import Config
from anabranch.training.language import load_tokenizer
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.files import storage_error
from anabranch.utils.platforms import delete_tree, rename


def copy_tokenizer(folder: RunDirectory, config: Config) -> None:
    """Store the tokenizer of `config` in `folder`, with a Hugging Face model's configuration, unless it is there."""
    model = config.model.description
    if folder.tokenizer.exists() or not (config.data.tokenizer or model.kind == "hf"):
        return
    partial = folder.path / f".{folder.tokenizer.name}.partial"
    try:
        delete_tree(partial, ignore_errors=True)
        if isinstance(tokenizer := load_tokenizer(model, config.data.tokenizer), PretrainedTokenizer):
            tokenizer.save(partial)
        if model.kind == "hf":
            load_config(model.name).save_pretrained(partial)
        rename(partial, folder.tokenizer)
    except OSError as error:
        raise storage_error(folder.tokenizer, error) from error


def use_copy_for_reading(folder: RunDirectory, config: Config) -> Config:
    """Return `config` with the copy in `folder`, also in place of a model's folder that is gone."""
    if not folder.tokenizer.is_dir():
        return config
    copy = str(folder.tokenizer.resolve())
    model = config.model.description
    if model.kind == "hf" and Path(model.name).is_absolute() and not Path(model.name).is_dir():
        config = config.with_options(model=str(replace(model, name=copy, has_random_weights=True)))
    return config.with_options(tokenizer=copy) if config.data.tokenizer else config
