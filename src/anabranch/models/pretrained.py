"""Loading of causal language models and their tokenizers from the Hugging Face hub or from a folder.

A model's files are treated as data: none of its code is run, and its weights are read only from safetensors files.
"""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from anabranch.data.formats.plain_text import DOCUMENT_SEPARATOR, iter_text_chunks
from anabranch.errors import AnabranchError, UsageError, flag
from anabranch.models.meta import with_meta_parameters
from anabranch.models.modes import eval_mode
from anabranch.utils.formatting import format_name_list
from anabranch.utils.notices import notice
from anabranch.utils.tensorfile import read_tensor_file
from anabranch.utils.torch_compat import reset_kernels

HF_INSTALL_COMMAND = "pip install transformers"
_WEIGHTS, _INDEX = "model.safetensors", "model.safetensors.index.json"
_TOKENIZER_FILES = (
    *("tokenizer.json", "tokenizer_config.json", "vocab.json", "vocab.txt"),
    *("tokenizer.model", "spiece.model", "sentencepiece.bpe.model", "tekken.json"),
)
_BALANCING_COEFFICIENTS = ("router_aux_loss_coef", "aux_loss_coef")
_BATCH_DOCUMENTS = 256
_MAX_REASON = 300  # Some errors of transformers list every architecture.


class PretrainedTokenizer:
    """The tokenizer of the Hugging Face model `name`, or any other by its hub name or folder.

    `vocabulary` is that of the model which reads its tokens. Default: `name` is that model.

    Attributes:
        inner: The tokenizer object of transformers.
    """

    unit = "token"

    def __init__(self, name: str, vocabulary: int | None = None) -> None:
        self._name = name
        if vocabulary is None:
            config = load_config(name)
            self._vocabulary = config.get_text_config().vocab_size
            with _loading(name, "the tokenizer") as transformers:
                self.inner = transformers.AutoTokenizer.from_pretrained(name, config=config, trust_remote_code=False)
        else:
            self._vocabulary = vocabulary
            with _loading(name, "the tokenizer") as transformers:
                self.inner = transformers.AutoTokenizer.from_pretrained(name, trust_remote_code=False)
        # Without tokenizer files, transformers creates a tokenizer that has only special tokens.
        if len(self.inner) <= len(set(self.inner.all_special_ids)):
            raise make_missing_tokenizer_error(name)

    def __len__(self) -> int:
        return len(self.inner)

    def save(self, folder: Path) -> None:
        """Write the tokenizer to `folder`, for `from_pretrained`."""
        with _quiet_transformers():
            self.inner.save_pretrained(folder)

    def encode(self, content: bytes, name: str) -> Tensor:
        return self._join([self._tokenize([chunk]) for chunk in iter_text_chunks(content, name)], name)

    def encode_documents(self, documents: Sequence[str], name: str) -> Tensor:
        end = [token for token in (self.inner.eos_token_id, *self.find_start_tokens()) if token is not None][:1]
        texts = list(documents) if end else [document + DOCUMENT_SEPARATOR for document in documents]
        starts = range(0, len(texts), _BATCH_DOCUMENTS)
        return self._join([self._tokenize(texts[i : i + _BATCH_DOCUMENTS], end) for i in starts], name)

    def find_start_tokens(self) -> tuple[int, ...]:
        # `bos_token` does not tell: GPT-2 has one, but its tokenizer does not add it.
        plain, full = (self.inner("a", add_special_tokens=special)["input_ids"] for special in (False, True))
        return tuple(full[: next((i for i in range(len(full)) if full[i : i + len(plain)] == plain), 0)])

    def _tokenize(self, texts: list[str], end: Sequence[int] = ()) -> Tensor:
        rows = self.inner(texts, add_special_tokens=False, verbose=False)["input_ids"]
        return torch.tensor([token for row in rows for token in (*row, *end)], dtype=torch.int64)

    def _join(self, chunks: list[Tensor], name: str) -> Tensor:
        tokens = torch.cat([torch.empty(0, dtype=torch.int64), *chunks])
        if len(tokens) and (largest := max([int(tokens.max()), *self.find_start_tokens()])) >= self._vocabulary:
            raise UsageError(
                f"The tokenizer of hf:{self._name} produces the token {largest:,}, but the model has only "
                f"{self._vocabulary:,} tokens. Use the model's own tokenizer, or a larger vocabulary."
            )
        if self.inner.unk_token_id not in (None, self.inner.eos_token_id) and (
            unknown := int((tokens == self.inner.unk_token_id).sum())
        ):
            notice(f"{unknown:,} of the {len(tokens):,} tokens of {name} are unknown to the tokenizer.")
        return tokens

    def decode(self, tokens: list[int]) -> str:
        return str(self.inner.decode(tokens))


def has_tokenizer(name: str) -> bool:
    """Return whether the model `name` has any of the files of a tokenizer."""
    load_config(name)  # It reports a model that does not exist.
    with _loading(name, "the tokenizer") as transformers:
        return any(_find_file(name, file, transformers) for file in _TOKENIZER_FILES)


def make_missing_tokenizer_error(name: str) -> UsageError:
    """Return the error for a text that the model `name` cannot read."""
    return UsageError(
        f"hf:{name} has no tokenizer. Add one with tokenizer.save_pretrained(folder), or pass {flag('tokenizer')}."
    )


def check_folder(name: str, content: str) -> None:
    """Raise a `UsageError` if `name` can only be a path, but there is no folder with that `content`."""
    if name.startswith(("/", ".", "~")) and not Path(name).is_dir():
        raise UsageError(f"The {content} folder {name} does not exist. Pass a folder that save_pretrained wrote.")


def load_config(name: str) -> Any:
    """Return the transformers configuration of the model `name`, after checking that it is a causal language model."""
    check_folder(name, "model")
    with _loading(name, "the configuration") as transformers:
        config = transformers.AutoConfig.from_pretrained(name, trust_remote_code=False)
        if config.is_encoder_decoder or type(config) not in transformers.MODEL_FOR_CAUSAL_LM_MAPPING:
            raise _not_causal_error(name, config)
    if getattr(config, "quantization_config", None):
        raise UsageError(f"hf:{name} is quantized, so its weights cannot be trained. Use the unquantized model.")
    # These settings can name kernels on the hub, which transformers would download and run.
    reset_kernels(config)
    return config


def get_max_context(name: str) -> int | None:
    """Return the largest number of tokens that the model `name` takes, or None if it states no limit."""
    limit = getattr(load_config(name).get_text_config(), "max_position_embeddings", None)
    return limit if isinstance(limit, int) and limit > 0 else None


def load_causal_model(name: str) -> nn.Module:
    """Load the causal language model `name` with float32 weights, in training mode."""
    config = load_config(name)
    with _loading(name, "the weights") as transformers:
        _find_safetensors(name, config, transformers)
        model, report = transformers.AutoModelForCausalLM.from_pretrained(
            name,
            config=config,
            dtype=torch.float32,
            trust_remote_code=False,
            use_safetensors=True,
            output_loading_info=True,
        )
    check_causal(name, model, config)
    if missing := sorted(report["missing_keys"]):
        notice(f"hf:{name} has no weights for {format_name_list(missing)}, which start from random values.")
    return _prepare_for_training(model)


def build_random_model(name: str) -> nn.Module:
    """Build the causal language model `name` from its configuration, with weights from the global generator."""
    config = load_config(name)
    with _loading(name, "the architecture") as transformers:
        model = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.float32, trust_remote_code=False)
    check_causal(name, model, config)
    return _prepare_for_training(model)


def _prepare_for_training(model: Any) -> nn.Module:
    """Return `model` in training mode. A mixture of experts then adds its balancing loss, if that has a coefficient."""
    config = model.config.get_text_config()
    has_coefficient = any(getattr(config, name, 0) for name in _BALANCING_COEFFICIENTS)
    if has_coefficient and getattr(config, "output_router_logits", None) is False:
        # Setting that in the configuration would add the loss to the perplexity, and reach the exported model.
        model.register_forward_pre_hook(_request_router_logits, with_kwargs=True)
    trainable: nn.Module = model.train()
    return trainable


def _request_router_logits(
    model: nn.Module, arguments: tuple[Any, ...], keywords: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    is_training = model.training and keywords.get("labels") is not None
    return arguments, {"output_router_logits": True, **keywords} if is_training else keywords


def map_pretrained_weights(name: str, model: nn.Module) -> dict[str, Tensor] | None:
    """Return the stored value of each parameter of `model`, mapped from the files of `name`, and load its buffers.

    Return None if the files do not have all parameters in their final form, so that transformers must convert them.
    """
    with _loading(name, "the weights") as transformers:
        files = _find_safetensors(name, model.config, transformers)
        stored = {key: x for file in files for key, x in read_tensor_file(Path(file)).items()}
    values_by_id: dict[int, Tensor] = {}
    for key, tensor in model.state_dict(keep_vars=True).items():  # Only one name of a tied weight is stored.
        values = stored.get(key, stored.get(key.removeprefix(f"{model.base_model_prefix}.")))
        if values is not None and values.shape == tensor.shape:
            values_by_id.setdefault(id(tensor), values)
    if any(id(parameter) not in values_by_id for parameter in model.parameters()):
        return None
    for buffer in model.buffers():
        buffer.copy_(values_by_id.get(id(buffer), buffer))
    return {key: values_by_id[id(parameter)] for key, parameter in model.named_parameters()}


def build_meta_model(name: str, *, real_buffers: bool = False) -> nn.Module:
    """Build the causal language model `name` on the meta device, from its configuration alone."""
    config, on_meta = load_config(name), with_meta_parameters() if real_buffers else torch.device("meta")
    with _loading(name, "the architecture") as transformers, on_meta:
        model = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.float32, trust_remote_code=False)
    model.loss_type = model.loss_type or "ForCausalLM"  # Otherwise transformers warns that it uses this default.
    return _prepare_for_training(model)


def save_pretrained(model: Any, folder: Path) -> None:
    """Write `model` to `folder`, in the format that `from_pretrained` reads."""
    with _quiet_transformers():
        model.save_pretrained(folder)
    for weights in folder.glob("*.safetensors"):  # Follow the user's umask: safetensors makes its files private.
        weights.chmod((folder / "config.json").stat().st_mode)


def save_configuration(model: Any, folder: Path, dtype: torch.dtype) -> None:
    """Write all of `model` but its weights, which have that `dtype`, to `folder`."""
    model.config.architectures = [type(model).__name__]
    model.config.dtype = dtype
    with _quiet_transformers():
        model.config.save_pretrained(folder)
        if model.can_generate():
            model.generation_config.save_pretrained(folder)


def _find_file(name: str, file: str, transformers: Any) -> str | None:
    path: str | None = transformers.utils.cached_file(name, file, _raise_exceptions_for_missing_entries=False)
    return path


def _find_safetensors(name: str, config: Any, transformers: Any) -> list[str]:
    """Return the weight files that transformers would open for the model `name`. Raise unless all are safetensors.

    `use_safetensors=True` is not enough: an index, an adapter or the configuration can still point to a pickle, and a
    hub model without safetensors would be sent to a conversion service.
    """
    find = partial(_find_file, name, transformers=transformers)
    if find("adapter_config.json"):
        raise UsageError(f"hf:{name} contains an adapter. Merge it into its base model with merge_and_unload first.")
    if explicit := getattr(config, "transformers_weights", None):
        raise UsageError(f"hf:{name} keeps its weights in {explicit}. Save them as {_WEIGHTS} with save_pretrained.")
    if weights := find(_WEIGHTS):
        return [weights]
    shards = json.loads(Path(index).read_bytes())["weight_map"].values() if (index := find(_INDEX)) else ()
    if not shards or not all(shard.endswith(".safetensors") for shard in shards):
        raise UsageError(
            f"hf:{name} has no {_WEIGHTS}. Other weight files are not loaded, because a pickle can execute arbitrary "
            "code. If you trust the model, load it yourself and save it with save_pretrained. To pretrain the "
            "architecture, add ,weights=random to its name."
        )
    return [transformers.utils.cached_file(name, shard) for shard in sorted(set(shards))]


def check_causal(name: str, model: nn.Module, config: Any) -> None:
    """Raise unless the predictions of `model` are independent of later tokens.

    transformers also loads encoders such as BERT as causal models, which then read the token that they are to predict.
    """
    texts = [torch.tensor([[3, 4, last]], device=next(model.parameters()).device) for last in (5, 6)]
    # With labels, transformers gives its one-time warnings about the loss while it is quiet.
    with _loading(name, "the weights"), eval_mode(model), torch.no_grad():
        first, second = (model(text, labels=text).logits[0, :2] for text in texts)
    if not torch.allclose(first, second, rtol=0, atol=1e-5 * float(first.abs().max())):
        raise _not_causal_error(name, config)


def _not_causal_error(name: str, config: Any) -> UsageError:
    return UsageError(
        f"hf:{name} ({config.model_type}) is not a causal language model. Use a model such as "
        "hf:distilbert/distilgpt2, or pass this one to anabranch.fit as a module."
    )


@contextmanager
def _loading(name: str, part: str) -> Iterator[Any]:
    """Yield the transformers package, and convert its errors while it loads `part` of the model `name`."""
    with _quiet_transformers() as transformers:
        try:
            yield transformers
        except (AnabranchError, MemoryError):
            raise
        except Exception as error:  # The hub client, the parsers and the architectures share no exception type.
            if "trust_remote_code" in str(error):
                raise UsageError(
                    f"hf:{name} needs its own Python code, which is never run. If you trust that code, load the model "
                    "yourself and pass it to anabranch.fit."
                ) from error
            reason = (str(error).strip().splitlines() or [type(error).__name__])[0][:_MAX_REASON].rstrip(".")
            hint = f" To call {name}() in your own hf.py, run in its directory." if name.isidentifier() else ""
            raise UsageError(
                f"Cannot load {part} of hf:{name} ({reason}). Pass the name of a model on the Hugging Face hub, or a "
                f"folder that save_pretrained wrote.{hint}"
            ) from error


@contextmanager
def _quiet_transformers() -> Iterator[Any]:
    """Yield the transformers package with its progress bars and warnings off, since every rank would print them."""
    try:
        import transformers
    except ImportError as error:
        raise UsageError(
            f"{flag('model')} hf:NAME requires the package transformers, and so does {flag('tokenizer')}. Install it "
            f"with: {HF_INSTALL_COMMAND}"
        ) from error
    logging: Any = transformers.utils.logging
    verbosity, has_bars = logging.get_verbosity(), logging.is_progress_bar_enabled()
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    try:
        yield transformers
    finally:
        logging.set_verbosity(verbosity)
        if has_bars:
            logging.enable_progress_bar()
