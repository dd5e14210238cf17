"""A trained model without Anabranch: as modules of plain torch, and as ONNX."""

import json
import logging
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor, nn

from anabranch.api.loading import Trained
from anabranch.data import Examples, Note, Preparation
from anabranch.data.encoding import Encoder
from anabranch.errors import AnabranchError, UsageError, flag
from anabranch.models.flat import without_values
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
    noted, dtype = trained.folder.noted_data(), trained.config.training.numerics.weights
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
