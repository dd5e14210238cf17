"""Use of a trained language model: generating text, loading text to evaluate on, and exporting the model."""

import json
import os
import re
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
from anabranch.data.formats.plain_text import ByteTokenizer, Tokenizer
from anabranch.errors import UsageError, flag
from anabranch.models.llama import Transformer
from anabranch.models.llama_export import find_export_obstacle, save_byte_tokenizer, save_transformer
from anabranch.models.pretrained import PretrainedTokenizer, has_tokenizer, save_configuration, save_pretrained
from anabranch.models.transformer import BYTES
from anabranch.objectives.evaluation.losses import MeanLoss, measure_loss
from anabranch.objectives.evaluation.measures import evaluation_batches
from anabranch.objectives.model_loss import ModelLoss
from anabranch.training.config.model import PYTHON_OBJECT_PREFIX, ModelDescription
from anabranch.training.inputs.data import check_data_unchanged
from anabranch.training.inputs.text_data import get_text_reading, load_text_data, read_windows
from anabranch.training.language import get_context, get_vocabulary, load_tokenizer
from anabranch.training.plans import evaluation_batch_size
from anabranch.training.resume import check_data_exists
from anabranch.utils.files import make_folder, storage_error
from anabranch.utils.notices import notice
from anabranch.utils.status import logger
from anabranch.utils.tensor_pieces import TensorSpec, write_in_pieces

_NO_TOKENIZER = "The run was trained on token ids and has no tokenizer"
_IDS = re.compile(r"\[? *[0-9]{1,20}([ ,]+[0-9]{1,20})* *\]?")


def generate_texts(
    trained: TrainedRun, prompt: str | None, *, count: int, length: int | None, temperature: float, rng: torch.Generator
) -> list[str]:
    """Return `count` texts, each `prompt` followed by `length` tokens that the run's language model generates.

    `length` defaults to the context length. A `temperature` of 0 always takes the most likely token. For a model
    without a tokenizer, the prompt and the texts are lists of token ids.
    """
    assert trained.network is not None
    model = trained.config.model.description
    context, vocabulary = get_context(model), get_vocabulary(model)
    if _uses_token_ids(trained, prompt):
        start, prompt_tokens, decode = torch.empty(0, dtype=torch.int64), _parse_ids(prompt, vocabulary), _format_ids
        origin = ", starting from id 0" if prompt is None else ""
        notice(f"{_NO_TOKENIZER}, so the output is token ids{origin}.")
    else:
        # The model has never seen the ids beyond those of its tokenizer, which could not decode them either.
        named = _load_named_tokenizer(trained)
        tokenizer: Tokenizer = ByteTokenizer() if named is None else named
        vocabulary = min(vocabulary, BYTES if named is None else len(named))
        start, prompt_tokens = _encode_prompt(trained, tokenizer, "\n" if prompt is None else prompt)
        decode = tokenizer.decode
    texts = []
    for _ in range(count):
        tokens = prompt_tokens
        for _ in range(length or context):
            # The last position of a window has no next token, so training never scores it.
            window = torch.cat([start, tokens[max(0, len(tokens) + len(start) + 1 - context) :]])
            tokens = torch.cat([tokens, _draw_next(trained.network, window, vocabulary, temperature, rng)])
        texts.append(decode(tokens.tolist()))
    return texts


def _has_tokenizer(trained: TrainedRun) -> bool:
    """Return whether the text that the model's token ids stand for is known."""
    model = trained.config.model.description
    if trained.config.data.tokenizer or model.kind == "hf":
        return bool(trained.config.data.tokenizer) or has_tokenizer(model.name)
    record = trained.folder.read_data_record()
    reading = record and record.preparation and record.preparation.text
    return not (reading and reading.token_files)


def _load_named_tokenizer(trained: TrainedRun) -> PretrainedTokenizer | None:
    """Return the run's tokenizer from Hugging Face, or None if it has none or reads bytes."""
    tokenizer = load_tokenizer(trained.config.model.description, trained.config.data.tokenizer)
    return tokenizer if isinstance(tokenizer, PretrainedTokenizer) else None


def _uses_token_ids(trained: TrainedRun, prompt: str | None) -> bool:
    """Return whether `prompt` and its continuation are token ids."""
    if _has_tokenizer(trained):
        return False
    if get_vocabulary(trained.config.model.description) == BYTES and not _IDS.fullmatch(prompt or ""):
        notice(f"{_NO_TOKENIZER}. Its {BYTES} tokens are assumed to be bytes. To get ids, pass ids as --prompt.")
        return False
    if prompt is not None and not _IDS.fullmatch(prompt):
        raise UsageError(
            f'{_NO_TOKENIZER}. Pass token ids as the prompt, as in --prompt "12 7 3", or name it with --tokenizer.'
        )
    return True


def _parse_ids(prompt: str | None, vocabulary: int) -> Tensor:
    ids = [int(word) for word in re.findall("[0-9]+", prompt or "0")]
    if max(ids) >= vocabulary:
        raise UsageError(f"The prompt has the id {max(ids)}. Use the model's ids, from 0 to {vocabulary - 1}.")
    return torch.tensor(ids)


def _format_ids(tokens: list[int]) -> str:
    return " ".join(map(str, tokens))


def _encode_prompt(trained: TrainedRun, tokenizer: Tokenizer, prompt: str) -> tuple[Tensor, Tensor]:
    """Return the tokens that start every window of the run, and those of `prompt`."""
    reading = get_text_reading(trained.config, trained.folder.read_data_record(), tokenizer)
    start = torch.tensor(reading.start_tokens, dtype=torch.int64)
    tokens = tokenizer.encode(os.fsencode(prompt), "The prompt")
    if torch.equal(tokens[: len(start)], start):  # The user has typed the start token.
        tokens = tokens[len(start) :]
    if not len(start) + len(tokens):
        raise UsageError(f"The prompt {prompt!r} has no tokens. Pass some text as --prompt.")
    return start, tokens


@torch.no_grad()
def _draw_next(network: nn.Module, tokens: Tensor, vocabulary: int, temperature: float, rng: torch.Generator) -> Tensor:
    logits: Tensor = network(tokens[None])["logits"][0, -1, :vocabulary].double()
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
        tokenizer = load_tokenizer(config.model.description, config.data.tokenizer)
        training_file = Path(config.data.data)
        reading = get_text_reading(config, record, tokenizer)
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
    return measure_loss(trained.network, ModelLoss(omits_logits=isinstance(trained.network, Transformer)), batches)


def is_exported_as_folder(model: ModelDescription) -> bool:
    """Return whether transformers can load the language model. Any other is exported as a state dict."""
    return model.kind == "hf" or (model.shape is not None and find_export_obstacle(model.shape) is None)


def export_pretrained(trained: TrainedRun, folder: Path, *, overwrite: bool, dtype: torch.dtype | None = None) -> None:
    """Write a language model and its tokenizer, if it has one, to `folder`, for `from_pretrained`.

    Unless `overwrite` is true, `folder` must be new or empty, so that no other model is overwritten. `dtype`
    defaults to that of the run's weights.
    """
    tokenizer = _load_named_tokenizer(trained)
    try:
        if not overwrite and folder.exists() and not (folder.is_dir() and not any(folder.iterdir())):
            raise UsageError(f"{folder} already exists. Pass a new or empty directory as --out.")
        make_folder(folder)
        # A failed export must not leave a model that is partly old and partly new.
        with tempfile.TemporaryDirectory(dir=folder, prefix=".partial") as partial:
            _save_model(trained, Path(partial), dtype or trained.config.training.numerics.weight_dtype, tokenizer)
            if tokenizer is not None:
                tokenizer.save(Path(partial))
            elif _has_tokenizer(trained):
                save_byte_tokenizer(Path(partial))
            for file in Path(partial).iterdir():
                shutil.move(file, folder / file.name)
    except OSError as error:
        raise storage_error(folder, error) from error


def _save_model(trained: TrainedRun, folder: Path, dtype: torch.dtype, tokenizer: PretrainedTokenizer | None) -> None:
    network = trained.network
    weights = trained.weights
    assert network is not None
    if isinstance(network, Transformer):
        names = ("bos_token_id", "eos_token_id")
        special_ids = None if tokenizer is None else {name: getattr(tokenizer.inner, name) for name in names}
        save_transformer(network, folder, weights.iter_pieces if weights else None, dtype, special_ids)
    elif weights and next(network.parameters()).is_meta:
        save_configuration(network, folder, dtype)
        tied = dict(network.named_parameters(remove_duplicate=False)).keys() - dict(network.named_parameters()).keys()
        specs = {
            name: TensorSpec(dtype, spec.shape) if spec.dtype.is_floating_point else spec
            for name, spec in weights.specs.items()
            if name not in tied
        }
        write_in_pieces(folder / "model.safetensors", specs, weights.iter_pieces, {"format": "pt"})
    else:
        save_pretrained(network.to(dtype), folder)


def generate_language_loading_code(trained: TrainedRun, path: Path) -> list[str]:
    """Return lines of Python code that load the language model that was exported to `path`."""
    model, location = trained.config.model.description, json.dumps(str(path), ensure_ascii=False)
    if is_exported_as_folder(model):
        reads_text = _has_tokenizer(trained)
        return [
            "from transformers import AutoModelForCausalLM" + (", AutoTokenizer" if reads_text else ""),
            "",
            f"model = AutoModelForCausalLM.from_pretrained({location})",
            *([f"tokenizer = AutoTokenizer.from_pretrained({location})"] if reads_text else []),
        ]
    reads_bytes = _has_tokenizer(trained) and not trained.config.data.tokenizer
    sizes, tokens = model.transformer, 'list(b"A")' if reads_bytes else "[0]"
    names = "llama import Transformer, TransformerShape" if model.shape else "transformer import GPT"
    gpt = f"GPT(width={sizes.width}, layers={sizes.layers}, heads={sizes.heads}, length={sizes.context})"
    return [
        "import torch",
        f"from anabranch.models.{names}",
        "from safetensors.torch import load_file",
        "",
        f'model = Transformer(TransformerShape.parse("{model}"))' if model.shape else f"model = {gpt}",
        *(["model = model.double()"] if trained.config.training.precision == "float64" else []),
        f"model.load_state_dict(load_file({location}))",
        f'logits = model.eval()(torch.tensor([{tokens}]))["logits"]',
    ]
