"""RBM, DBN, MLP, CNN and transformer models, with FSDP, tensor and pipeline parallelism."""

from typing import TYPE_CHECKING

from anabranch._exports import export_lazily

if TYPE_CHECKING:
    from anabranch.models.dbn import DBN
    from anabranch.models.flat import flat_parameters, trained_parameters
    from anabranch.models.mlp import Activation, WeightInit, mlp
    from anabranch.models.rbm import RBM, VisibleUnits
    from anabranch.models.state import load_state_tensors


__all__ = [
    "DBN",
    "RBM",
    "Activation",
    "VisibleUnits",
    "WeightInit",
    "flat_parameters",
    "load_state_tensors",
    "mlp",
    "trained_parameters",
]

export_lazily(
    __name__,
    {
        "models.dbn": "DBN",
        "models.flat": "flat_parameters trained_parameters",
        "models.mlp": "Activation WeightInit mlp",
        "models.rbm": "RBM VisibleUnits",
        "models.state": "load_state_tensors",
    },
)
