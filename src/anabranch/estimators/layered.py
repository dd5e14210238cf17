"""What perceptrons and `DBNClassifier` share: fully connected hidden layers, whose sizes are a parameter."""

from collections.abc import Callable, Sequence
from numbers import Integral
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from anabranch.data.examples import Rows
from anabranch.errors import UsageError
from anabranch.estimators.classifier import NetworkClassifier
from anabranch.estimators.inputs import CHUNK, as_tensor
from anabranch.estimators.network import NetworkEstimator
from anabranch.estimators.sklearn_compat import units
from anabranch.models import Activation, mlp
from anabranch.training.config.schema import Config

_UNITS: dict[Activation, Callable[[Tensor], Tensor]] = {
    "sigmoid": torch.sigmoid,
    "relu": torch.relu,
    "tanh": torch.tanh,
    "identity": lambda o: o,
}


class LayeredEstimator(NetworkEstimator):
    """Of fully connected layers."""

    hidden_layer_sizes: int | Sequence[int]
    dropout: float = 0.0

    def _unfilled(self, dtype: torch.dtype) -> nn.Module:
        sizes = [*(len(weights) for weights in self.coefs_), len(self.intercepts_[-1])]
        return mlp(sizes, activation=units(self), dropout=self.dropout, generator=torch.Generator(), dtype=dtype)

    def _outputs_for(self, rows: Rows) -> Tensor:
        layers = [(as_tensor(w), as_tensor(b)) for w, b in zip(self.coefs_, self.intercepts_, strict=True)]
        of_units, parts = _UNITS[units(self)], []
        for batch in rows.chunks(CHUNK, layers[0][0].dtype):
            o = batch.x
            for number, (weights, biases) in enumerate(layers):
                o = torch.addmm(biases, of_units(o) if number else o, weights)
            parts.append(o)
        return torch.cat(parts)

    def _check_same(self, config: Config) -> None:
        model, begun = config.model.description, tuple(map(len, self.coefs_))
        asked = model.sizes[:-1] if model.kind == "mlp" else model.sizes
        if asked != begun:
            raise UsageError(
                f"warm_start goes on with hidden layers of {begun[1:]}, not {asked[1:]}: leave hidden_layer_sizes as "
                "it was, or warm_start out."
            )

    def _sizes(self, x: Any) -> tuple[int, ...]:
        """Of all layers but the last, the input first.

        Raises:
            UsageError: they are no sizes.
        """
        hidden: Any = self.hidden_layer_sizes
        sizes = list(hidden) if np.iterable(hidden) else [hidden]
        if not all(isinstance(size, Integral) and int(size) > 0 for size in sizes):
            raise UsageError(f"hidden_layer_sizes must be whole numbers of 1 or more, not {hidden!r}.")
        return tuple(int(size) for size in (x.shape[1], *sizes))


class LayeredClassifier(NetworkClassifier, LayeredEstimator):
    """With a softmax layer on top."""
