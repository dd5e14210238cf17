"""Export of a trained model as plain torch modules or as ONNX, for use without Anabranch."""

import inspect
import json
import logging
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch
from torch import Tensor, nn

from anabranch.api.loading import TrainedRun, find_run_outputs, get_raw_input_dtype
from anabranch.data import DataRecord, Examples, Preparation
from anabranch.data.tables.encoding import Encoder, is_typed
from anabranch.errors import AnabranchError, UsageError, flag
from anabranch.models.convolutional import modules
from anabranch.models.convolutional.modules import Codes, LocallyConnected, PartialConvolution, Subsampling
from anabranch.models.flat import build_uninitialized
from anabranch.models.state import state_tensors
from anabranch.training.build import build_unchecked_model
from anabranch.training.inspection.model_checks import find_input_shape
from anabranch.utils.formatting import format_name_list
from anabranch.utils.global_state import exclusive
from anabranch.utils.notices import notice

ONNX_INSTALL_COMMAND = "pip install onnx onnxscript"
METADATA_KEY = "data.json"  # the metadata key under which an exported file describes the preprocessing
INPUT, BATCH = "x", "batch"  # names in the ONNX graph
_MAX_ROUNDING_ERROR = 1e-4  # in scaled inputs, whose spread is about 1


def get_exportable_network(trained: TrainedRun) -> nn.Module:
    """Return the module to export: the run's trained network, or the encoder of its stack of RBMs.

    The module maps [batch, inputs] to logits [batch, classes], or to the top layer's activations [batch, units]. A
    built-in model becomes a `torch.nn.Sequential` without dropout. A custom module is returned unchanged.
    """
    if trained.network is None:
        return _build_encoder(trained)
    if isinstance(trained.network, nn.Sequential) and trained.config.model.description.is_built_in:
        return nn.Sequential(*(layer for layer in trained.network if not isinstance(layer, nn.Dropout)))
    return trained.network


class WithPreprocessing(nn.Module):
    """A wrapper that adds the fitted preprocessing to `network`, so that it takes unscaled inputs.

    The inputs are in the format that `Encoder` takes. Regression outputs are converted back to the targets' units.
    Tables are preprocessed in float64, as in `Predictor`, and then cast to `dtype`, that of the network's weights.
    """

    def __init__(self, network: nn.Module, preparation: Preparation, dtype: torch.dtype) -> None:
        super().__init__()
        self.network, self._preparation, self._dtype = network, preparation, dtype
        self.encoder = Encoder(preparation.encoding) if preparation.encoding else nn.Identity()

    def forward(self, x: Tensor) -> Tensor:
        """Map unscaled inputs of shape [batch, columns] to outputs of shape [batch, outputs]."""
        scaling, targets = self._preparation.scaling, self._preparation.targets
        output_dtype = x.dtype if x.is_floating_point() else self._dtype
        if self._preparation.encoding or (self._preparation.kind == "table" and not scaling.ids):
            x = self.encoder(x.double())
        if scaling.ids is None:
            x = x * scaling.scale.to(x.dtype) + scaling.shift.to(x.dtype)
            if scaling.binary in ("threshold", "inverted"):  # "sampled" inputs are left as probabilities
                x = x > 0.5 if scaling.binary == "threshold" else x <= 0.5
            x = x.to(self._dtype)
        elif self._preparation.encoding:
            x = x.to(self._dtype if scaling.ids == "float" else getattr(torch, scaling.ids))
        outputs: Tensor = self.network(x)
        return targets.inverse_transform(outputs).to(output_dtype) if targets else outputs


def _warn_if_rounded(preparation: Preparation, dtype: torch.dtype) -> None:
    """Warn about columns whose values are so large, relative to their spread, that `dtype` cannot tell them apart."""
    scaling, encoding = preparation.scaling, preparation.encoding
    if is_typed(encoding) or not scaling.shift.ndim:
        return
    names = [column.name for column in encoding for _ in range(column.width)] or preparation.columns
    rounded = scaling.shift.abs() * torch.finfo(dtype).eps > _MAX_ROUNDING_ERROR
    if indices := rounded.nonzero().flatten().tolist():
        listed = dict.fromkeys(f"'{names[index]}'" if names else f"feature {index + 1}" for index in indices)
        notice(
            f"The ONNX model takes {str(dtype).removeprefix('torch.')}, whose precision is too low for the large "
            f"values of {format_name_list(list(listed))}, so its results can differ from those of predict. Export "
            f"with {flag('inputs')} scaled and scale the values in float64, or train a new run on a table."
        )


def export_onnx(trained: TrainedRun, network: nn.Module, preparation: Preparation | None = None) -> bytes:
    """Export `network` with torch's ONNX exporter, and return the serialized model.

    The model has one input, "x" [batch, inputs], with a dynamic batch size. It is an integer tensor if the module takes
    integer ids. If `preparation` is passed, that preprocessing becomes part of the graph and is stored in the metadata.
    """
    data_note, dtype = trained.folder.read_data_record(), trained.config.training.numerics.weight_dtype
    example = _make_example_ids(network, data_note, dtype) if data_note else None
    if example is None and trained.inputs is None:
        raise UsageError(
            f"Cannot determine the input size of {trained.config.model.model}, which ONNX export needs. Use a "
            "torch.nn.Sequential that begins with a torch.nn.Linear, or call torch.onnx.export yourself."
        )
    _check_packages()
    # The trial batch has two examples, because the exporter treats a batch size of 1 as a constant.
    if preparation and preparation.encoding:
        example = torch.zeros(2, len(preparation.encoding), dtype=get_raw_input_dtype(preparation, trained.config))
    elif example is None:
        example = torch.zeros(2, trained.inputs or 0, dtype=dtype)
    if preparation:
        _warn_if_rounded(preparation, dtype)
        network = WithPreprocessing(network.to(dtype), preparation, dtype).eval()
    try:
        with _suppress_exporter_warnings():
            program = torch.onnx.export(
                network,
                (example,),
                input_names=[INPUT],
                output_names=[trained.output_name],
                dynamic_shapes=({0: torch.export.Dim(BATCH)},),
                dynamo=True,
                verbose=False,
            )
    except Exception as error:  # the exporter and a custom module may raise anything
        reason = (str(error).strip().splitlines() or [type(error).__name__])[0]
        raise AnabranchError(
            f"PyTorch cannot export {trained.config.model.model} to ONNX ({reason}). Use {flag('format')} safetensors "
            "instead."
        ) from error
    if program is None:
        raise AnabranchError(f"PyTorch's ONNX exporter returned no model. Use {flag('format')} safetensors instead.")
    if preparation:
        program.model.metadata_props[METADATA_KEY] = json.dumps(preparation.as_json())
    content: bytes = program.model_proto.SerializeToString()
    return content


def _make_example_ids(network: nn.Module, data_note: DataRecord, dtype: torch.dtype) -> Tensor | None:
    """Return an example input for ONNX export if `network` takes integer ids (as embeddings do), or else None.

    It has the dtype and shape that `network` expects.
    """
    if data_note.preparation is None or not data_note.preparation.scaling.ids:
        return None
    # The ids are ones, because zero is often the padding id.
    examples = data_note.preparation.scaling.apply(Examples(torch.ones(2, data_note.fingerprint.features)))
    examples = replace(examples, shape=find_input_shape(network, examples, data_note.preparation.shape, dtype))
    return examples.take(torch.arange(2), dtype).x


def returns_probabilities(trained: TrainedRun) -> bool:
    """Return whether the run's network is a user's module that ends in a softmax or a sigmoid."""
    if trained.network is None or not trained.config.model.description.is_user_module:
        return False
    if (data_note := trained.folder.read_data_record()) is None or data_note.preparation is None:
        return False
    examples = data_note.preparation.scaling.apply(Examples(torch.ones(2, data_note.fingerprint.features)))
    return find_run_outputs(trained.config, trained.network, examples) != trained.config.model.outputs


def _check_packages() -> None:
    """Raise a `UsageError` if a package that torch's ONNX exporter needs is missing."""
    try:
        import onnx  # noqa: F401
        import onnxscript  # noqa: F401
    except ImportError as error:
        raise UsageError(
            f"ONNX export requires the package {error.name}. Install it with: {ONNX_INSTALL_COMMAND}"
        ) from error


def _build_encoder(trained: TrainedRun) -> nn.Sequential:
    if trained.dbn is None:
        raise ValueError("The run has neither a trained network nor RBMs to export.")
    layers: list[nn.Module] = []
    for rbm in trained.dbn.layers:
        linear = build_uninitialized(partial(nn.Linear, rbm.visible, rbm.hidden, dtype=rbm.weight.dtype))
        linear.load_state_dict({"weight": rbm.weight, "bias": rbm.hidden_bias})
        layers += [linear, nn.Sigmoid()]
    return nn.Sequential(*layers).eval().requires_grad_(False)


@contextmanager
def _suppress_exporter_warnings() -> Iterator[None]:
    """Suppress the ONNX exporter's warnings, which concern its own use of torch and optional packages."""
    logger = logging.getLogger("torch.onnx")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        with exclusive(warnings.catch_warnings()):
            warnings.simplefilter("ignore")
            yield
    finally:
        logger.setLevel(level)


def generate_loading_code(trained: TrainedRun, network: nn.Module, file: Path) -> str:
    """Return Python source code that rebuilds `network`, loads its state dict from `file` and runs it.

    Layers are written as constructor calls. The code includes the class definitions of layers that torch lacks.
    """
    is_double = trained.config.training.precision == "float64"
    width = trained.inputs
    lines = ["import torch", "from safetensors.torch import load_file"]
    if trained.config.model.description.is_built_in:
        lines += [*_get_layer_sources(network), ""]
        lines += [
            "model = torch.nn.Sequential(",
            *(f"    {_format_constructor(layer)}," for layer in network.children()),
            ")",
        ]
    else:
        module, _, function = trained.config.model.description.name.partition(":")
        lines += ["", f"from {module} import {function}", "", f"model = {function}()"]
    if is_double:
        lines.append("model = model.double()")
    tensors = f"load_file({json.dumps(str(file), ensure_ascii=False)})"
    if trained.config.model.description.is_built_in or _loads_with_torch(trained, network):
        lines += [f"model.load_state_dict({tensors}, strict=True)", "model.eval()"]
    else:
        lines.insert(2, "from anabranch.models import load_state_tensors")
        lines += [f"load_state_tensors(model, {tensors})", "model.eval()"]
    dtype_argument = ", dtype=torch.float64" if is_double else ""
    shape = f"1, {width}" if width else "1, ..."
    comment = "" if width else "# "
    return "\n".join([*lines, f"{comment}{trained.output_name} = model(torch.zeros({shape}{dtype_argument}))"]) + "\n"


def _loads_with_torch(trained: TrainedRun, network: nn.Module) -> bool:
    """Return whether a newly built model has the same tensor names and shapes as the exported `network`.

    If so, `load_state_dict` can load the exported tensors.
    """
    config = trained.config
    fresh_state = build_unchecked_model(config.model, config.training.seed, config.training.numerics).state_dict()
    exported = {name: tensor.shape for name, tensor in state_tensors(network).items()}
    return exported == {name: getattr(value, "shape", None) for name, value in fresh_state.items()}


def _get_layer_sources(network: nn.Module) -> list[str]:
    """Return the source code of each Anabranch layer class that `network` uses, without duplicates."""
    classes = dict.fromkeys(type(layer) for layer in network.children() if _is_anabranch_layer(layer))
    blocks = [block for kind in classes for block in ("", "", inspect.getsource(kind).rstrip())]
    return ["from torch import Tensor, nn", *blocks, ""] if classes else []


def _is_anabranch_layer(layer: nn.Module) -> bool:
    return type(layer).__module__ == modules.__name__


def _format_constructor(layer: nn.Module) -> str:
    """Return the source code of the constructor call that creates `layer`."""
    name = type(layer).__name__
    arguments = ", ".join(map(str, _get_constructor_args(layer)))
    return f"{name if _is_anabranch_layer(layer) else f'torch.nn.{name}'}({arguments})"


def _get_constructor_args(layer: nn.Module) -> tuple[object, ...]:
    """Return the constructor arguments of `layer`. Activation functions and similar layers have none."""
    match layer:
        case nn.Linear():
            return layer.in_features, layer.out_features
        case nn.Conv2d():
            sizes = layer.kernel_size[0], layer.stride[0], layer.padding[0]
            return layer.in_channels, layer.out_channels, *sizes
        case nn.MaxPool2d() | nn.AvgPool2d():
            return layer.kernel_size, layer.stride, f"ceil_mode={layer.ceil_mode}"
        case nn.LocalResponseNorm():
            return layer.size, layer.alpha, layer.beta, layer.k
        case nn.Unflatten():
            return layer.dim, layer.unflattened_size
        case nn.ZeroPad2d():
            return (layer.padding,)
        case LocallyConnected():
            inputs = layer.weight.shape[1] // layer.size**2
            return inputs, layer.shape[0], layer.size, *layer.shape[1:], layer.stride, layer.padding
        case PartialConvolution():
            return layer.inputs, layer.size, layer.table
        case Subsampling():
            return (len(layer.weight),)
        case Codes():
            return tuple(layer.codes.shape)
    return ()
