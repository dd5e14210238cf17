"""A trained model without Anabranch: as modules of plain torch, and as ONNX."""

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

from anabranch.api.loading import Trained
from anabranch.data import Examples, Note, Preparation
from anabranch.data.encoding import Encoder
from anabranch.errors import AnabranchError, UsageError, flag
from anabranch.models.convolutional import modules
from anabranch.models.convolutional.modules import Codes, LocallyConnected, PartialConvolution, Subsampling
from anabranch.models.flat import without_values
from anabranch.models.state import state_tensors
from anabranch.training.build import untried_model
from anabranch.training.model_checks import shape_taken
from anabranch.utils.global_state import exclusive

INSTALL = "pip install 'anabranch[onnx]'"
METADATA = "data.json"  # the key under which an exported file tells what is done to the data
INPUT, BATCH = "x", "batch"  # names in the ONNX graph


def plain_network(trained: Trained) -> nn.Module:
    """What computes the model's outputs: the classifier, or the encoder of a stack of RBMs.

    [batch, inputs] to logits [batch, classes], or to the activities [batch, units] of the top hidden layer. Anabranch's
    own models become a `torch.nn.Sequential`, without dropout, which is for training; a module of the user's own stays
    what it is.
    """
    if trained.network is None:
        return _encoder(trained)
    if isinstance(trained.network, nn.Sequential) and trained.config.model.description.layered:
        return nn.Sequential(*(layer for layer in trained.network if not isinstance(layer, nn.Dropout)))
    return trained.network


class Prepared(nn.Module):
    """`network` from a user's own numbers, as `Encoder` takes them; a regression to the targets' own units."""

    def __init__(self, network: nn.Module, preparation: Preparation) -> None:
        super().__init__()
        self.network, self._preparation = network, preparation
        self.encoder = Encoder(preparation.encoding) if preparation.encoding else nn.Identity()

    def forward(self, x: Tensor) -> Tensor:
        """[batch, columns] to [batch, outputs]."""
        scaling, targets = self._preparation.scaling, self._preparation.targets
        if scaling.ids is None:
            x = self.encoder(x) * scaling.scale.to(x.dtype) + scaling.shift.to(x.dtype)
        elif self._preparation.encoding:
            x = self.encoder(x).to(x.dtype if scaling.ids == "float" else getattr(torch, scaling.ids))
        if scaling.binary in ("threshold", "inverted"):  # in place of sampled states it takes their probabilities
            x = (x > 0.5 if scaling.binary == "threshold" else x <= 0.5).to(x.dtype)
        found: Tensor = self.network(x)
        return (found - targets.shift.to(found.dtype)) / targets.scale.to(found.dtype) if targets else found


def onnx_bytes(trained: Trained, network: nn.Module, preparation: Preparation | None = None) -> bytes:
    """`network` as an ONNX model, by torch's own exporter: input "x" [batch, inputs], for batches of any size.

    The input is an integer tensor if the module takes integer ids.
    With a `preparation` it is `Prepared`, and has that in its metadata.

    Raises:
        UsageError: the packages for ONNX are missing, or the model does not tell its number of inputs.
        AnabranchError: the exporter cannot translate a module of the user's own.
    """
    noted, dtype = trained.folder.read_data_note(), trained.config.training.numerics.weights
    example = _example_ids(network, noted, dtype) if noted else None
    if example is None and trained.inputs is None:
        raise UsageError(
            f"{trained.config.model.model} does not tell how many inputs it takes, which ONNX must know: "
            "let it begin with a torch.nn.Linear in a torch.nn.Sequential, or call torch.onnx.export yourself."
        )
    _check_packages()
    # Two examples: an exporter takes a batch of one for a constant.
    if preparation and preparation.encoding:
        example = torch.zeros(2, len(preparation.encoding), dtype=dtype)
    elif example is None:
        example = torch.zeros(2, trained.inputs or 0, dtype=dtype)
    network = Prepared(network, preparation).to(dtype).eval() if preparation else network
    try:
        with _quiet():
            program = torch.onnx.export(
                network,
                (example,),
                input_names=[INPUT],
                output_names=[trained.outputs],
                dynamic_shapes=({0: torch.export.Dim(BATCH)},),
                dynamo=True,
                verbose=False,
            )
    except Exception as error:  # the exporter, and a user's own module, may raise anything
        reason = (str(error).strip().splitlines() or [type(error).__name__])[0]
        raise AnabranchError(
            f"torch cannot export {trained.config.model.model} to ONNX ({reason}): use {flag('format')} safetensors."
        ) from error
    if program is None:
        raise AnabranchError(f"torch's exporter returned no ONNX program: use {flag('format')} safetensors.")
    if preparation:
        program.model.metadata_props[METADATA] = json.dumps(preparation.as_json())
    content: bytes = program.model_proto.SerializeToString()
    return content


def _example_ids(network: nn.Module, noted: Note, dtype: torch.dtype) -> Tensor | None:
    """Make a batch in the dtype and shape in which `network` takes ids. Return None if it takes none."""
    if noted.preparation is None or not noted.preparation.scaling.ids:
        return None
    # Not zeros, which are often padding.
    examples = noted.preparation.scaling.apply(Examples(torch.ones(2, noted.sketch.features)))
    examples = replace(examples, shape=shape_taken(network, examples, noted.preparation.shape, dtype))
    return examples.take(torch.arange(2), dtype).x


def _check_packages() -> None:
    """See that those are there which torch's exporter wants."""
    try:
        import onnx  # noqa: F401
        import onnxscript  # noqa: F401
    except ImportError as error:
        raise UsageError(f"ONNX needs the package {error.name}: install it with  {INSTALL}") from error


def _encoder(trained: Trained) -> nn.Sequential:
    if trained.dbn is None:
        raise ValueError("a run has RBMs or a network")
    layers: list[nn.Module] = []
    for rbm in trained.dbn.layers:
        linear = without_values(partial(nn.Linear, rbm.visible, rbm.hidden, dtype=rbm.weight.dtype))
        linear.load_state_dict({"weight": rbm.weight, "bias": rbm.hidden_bias})
        layers += [linear, nn.Sigmoid()]
    return nn.Sequential(*layers).eval().requires_grad_(False)


@contextmanager
def _quiet() -> Iterator[None]:
    """Without what the exporter warns of: its own use of torch, and packages that nobody asked for."""
    logger = logging.getLogger("torch.onnx")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        with exclusive(warnings.catch_warnings()):
            warnings.simplefilter("ignore")
            yield
    finally:
        logger.setLevel(level)


# The lines of plain torch that load an exported model: layers as constructor calls, and the source of our own ones.


def recipe(trained: Trained, network: nn.Module, file: Path) -> str:
    """The lines that load `file`, a state dict of `network`, and compute its outputs."""
    precise = trained.config.training.precision == "float64"
    width = trained.inputs
    lines = ["import torch", "from safetensors.torch import load_file"]
    if trained.config.model.description.layered:
        lines += [*_sources(network), ""]
        lines += ["model = torch.nn.Sequential(", *(f"    {_call(layer)}," for layer in network.children()), ")"]
    else:
        module, _, function = trained.config.model.description.name.partition(":")
        lines += ["", f"from {module} import {function}", "", f"model = {function}()"]
    lines += ["model = model.double()"] * precise
    tensors = f"load_file({json.dumps(str(file), ensure_ascii=False)})"
    if trained.config.model.description.layered or _loads_with_torch(trained, network):
        lines += [f"model.load_state_dict({tensors}, strict=True)", "model.eval()"]
    else:
        lines.insert(2, "from anabranch.models import load_state_tensors")
        lines += [f"load_state_tensors(model, {tensors})", "model.eval()"]
    numbers = ", dtype=torch.float64" if precise else ""
    shape = f"1, {width}" if width else "1, ..."
    comment = "" if width else "# "
    return "\n".join([*lines, f"{comment}{trained.outputs} = model(torch.zeros({shape}{numbers}))"]) + "\n"


def _loads_with_torch(trained: Trained, network: nn.Module) -> bool:
    """Return whether a new module has entries of the same names and shapes as the exported ones."""
    config = trained.config
    new = untried_model(config.model, config.training.seed, config.training.numerics).state_dict()
    exported = {name: tensor.shape for name, tensor in state_tensors(network).items()}
    return exported == {name: getattr(value, "shape", None) for name, value in new.items()}


def _sources(network: nn.Module) -> list[str]:
    """Of the layers that torch has not, each class once."""
    classes = dict.fromkeys(type(layer) for layer in network.children() if _is_own(layer))
    blocks = [block for kind in classes for block in ("", "", inspect.getsource(kind).rstrip())]
    return ["from torch import Tensor, nn", *blocks, ""] if classes else []


def _is_own(layer: nn.Module) -> bool:
    return type(layer).__module__ == modules.__name__


def _call(layer: nn.Module) -> str:
    """The call that constructs `layer`."""
    name = type(layer).__name__
    return f"{name if _is_own(layer) else f'torch.nn.{name}'}({', '.join(map(str, _arguments(layer)))})"


def _arguments(layer: nn.Module) -> tuple[object, ...]:
    """What it is made of; units and the like are made of nothing."""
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
