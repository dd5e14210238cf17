"""Use of a trained language model: generating text, loading text to evaluate on, and exporting the model."""

import json
import os
import shutil
import tempfile
from dataclasses import replace
from pathlib import Path

import torch
from torch import Tensor, nn

from anabranch.api.loading import TrainedRun
from anabranch.api.selection import SplitName
from anabranch.data import Examples
from anabranch.data.formats.catalogue import format_suffix
from anabranch.data.formats.json_text import JSON_SUFFIXES
from anabranch.errors import UsageError, flag
from anabranch.models.pretrained import PretrainedTokenizer, save_pretrained
from anabranch.objectives.evaluation.losses import MeanLoss, measure_loss
from anabranch.objectives.evaluation.measures import evaluation_batches
from anabranch.objectives.model_loss import ModelLoss
from anabranch.training.config.model import PYTHON_OBJECT_PREFIX
from anabranch.training.data import check_data_unchanged
from anabranch.training.language import get_context, load_tokenizer
from anabranch.training.plans import evaluation_batch_size
from anabranch.training.resume import check_data_exists
from anabranch.training.text_data import get_text_reading, load_text_data, read_windows
from anabranch.utils.files import make_folder, storage_error
from anabranch.utils.notices import notice
from anabranch.utils.status import logger


def generate_texts(
    trained: TrainedRun, prompt: str, *, count: int, length: int | None, temperature: float, rng: torch.Generator
) -> list[str]:
    """Return `count` texts, each `prompt` followed by `length` tokens that the run's language model generates.

    `length` defaults to the context length. A `temperature` of 0 always takes the most likely token.
    """
    assert trained.network is not None
    model = trained.config.model.description
    tokenizer, context = load_tokenizer(model), get_context(model)
    start = torch.tensor(get_text_reading(trained.folder.read_data_record(), tokenizer).start_tokens, dtype=torch.int64)
    prompt_tokens = tokenizer.encode(os.fsencode(prompt), "The prompt")
    if torch.equal(prompt_tokens[: len(start)], start):  # The user has typed the start token.
        prompt_tokens = prompt_tokens[len(start) :]
    if not len(start) + len(prompt_tokens):
        raise UsageError(f"The prompt {prompt!r} has no tokens. Pass some text as --prompt.")
    texts = []
    for _ in range(count):
        tokens = prompt_tokens
        for _ in range(length or context):
            # The last position of a window has no next token, so training never scores it.
            window = torch.cat([start, tokens[max(0, len(tokens) + len(start) + 1 - context) :]])
            tokens = torch.cat([tokens, _draw_next(trained.network, window, temperature, rng)])
        texts.append(tokenizer.decode(tokens.tolist()))
    return texts


@torch.no_grad()
def _draw_next(network: nn.Module, tokens: Tensor, temperature: float, rng: torch.Generator) -> Tensor:
    logits: Tensor = network(tokens[None])["logits"][0, -1].double()
    if not temperature:
        return logits.argmax()[None]
    return torch.multinomial(((logits - logits.max()) / temperature).softmax(0), 1, generator=rng)


def select_text(trained: TrainedRun, data: str | None, part: SplitName | None) -> tuple[str, Examples]:
    """Return a name and the windows of the text to evaluate a language model on.

    This is all of the file `data`, or else the split `part` of the run's own text. With both, `data` is the new path of
    the run's text. By default it is the split that the run reported its result on.
    """
    config, record = trained.config, trained.folder.read_data_record()
    if data is not None and part is None:
        tokenizer, training_file = load_tokenizer(config.model.description), Path(config.data.data)
        reading = get_text_reading(record, tokenizer)
        if not reading.converted and format_suffix(training_file) in JSON_SUFFIXES:
            notice(
                f"The run was trained on the braces and keys of {training_file.name}, so {data} is also read as it is."
            )
        elif Path(data).absolute() != training_file.absolute():
            reading = replace(reading, converted=True)
        windows = read_windows(data, config, tokenizer, reading)
        if windows.source:
            logger.info(f"Reading {windows.name}.")
        return data, windows.examples
    config = config if data is None else config.with_options(data=data)
    if config.data.data.startswith(PYTHON_OBJECT_PREFIX):
        raise UsageError(f"The run did not store the path of its text. Pass a text file as {flag('data')}.")
    check_data_exists(config)
    dataset = load_text_data(config, config.data.data, record=record)
    check_data_unchanged(dataset, trained.folder)
    part = part or config.evaluation_split
    splits = {"train": dataset.train, "validation": dataset.validation, config.evaluation_split: dataset.test}
    if part not in splits:  # A run that is measured on its validation set does not load its test set.
        splits[part] = load_text_data(
            config.with_options(validation_fraction=0.0), config.data.data, record=record
        ).test
    if (examples := splits[part]) is None:
        raise UsageError(f"The run in {trained.folder.path} has no validation set. Use --part train or --part test.")
    return f"{'training' if part == 'train' else part} set of {dataset.name}", examples


def measure_text(trained: TrainedRun, windows: Examples) -> MeanLoss:
    """Return the loss and the perplexity per token of the run's language model on `windows`."""
    assert trained.network is not None
    batches = evaluation_batches(replace(windows, max_batch=evaluation_batch_size(trained.config)), torch.float32)
    return measure_loss(trained.network, ModelLoss(), batches)


def export_pretrained(trained: TrainedRun, folder: Path, *, overwrite: bool) -> None:
    """Write a fine-tuned Hugging Face model and its tokenizer to `folder`, for `from_pretrained`.

    Unless `overwrite` is true, `folder` must be new or empty, so that no other model is overwritten.
    """
    tokenizer = PretrainedTokenizer(trained.config.model.description.name)
    try:
        if not overwrite and folder.exists() and not (folder.is_dir() and not any(folder.iterdir())):
            raise UsageError(f"{folder} already exists. Pass a new or empty directory as --out.")
        make_folder(folder)
        # A failed export must not leave a model that is partly old and partly new.
        with tempfile.TemporaryDirectory(dir=folder, prefix=".partial") as partial:
            save_pretrained(trained.network, tokenizer, Path(partial))
            for file in Path(partial).iterdir():
                shutil.move(file, folder / file.name)
    except OSError as error:
        raise storage_error(folder, error) from error


def generate_language_loading_code(trained: TrainedRun, path: Path) -> list[str]:
    """Return lines of Python code that load the language model that was exported to `path`."""
    model, location = trained.config.model.description, json.dumps(str(path), ensure_ascii=False)
    if model.kind == "hf":
        return [
            "from transformers import AutoModelForCausalLM, AutoTokenizer",
            "",
            f"model = AutoModelForCausalLM.from_pretrained({location})",
            f"tokenizer = AutoTokenizer.from_pretrained({location})",
        ]
    sizes = model.transformer
    return [
        "import torch",
        "from anabranch.models.transformer import GPT",
        "from safetensors.torch import load_file",
        "",
        f"model = GPT(width={sizes.width}, layers={sizes.layers}, heads={sizes.heads}, length={sizes.context})",
        *["model = model.double()"] * (trained.config.training.precision == "float64"),
        f"model.load_state_dict(load_file({location}))",
        'logits = model.eval()(torch.tensor([list(b"A")]))["logits"]',
    ]
