"""The `Runner` objects that together run the strategy on the parameters of one optimizer."""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from functools import reduce

import torch
from torch import Tensor, nn

from anabranch.loop.runner import Runner
from anabranch.loop.saving.runner_state import EDITS
from anabranch.loop.setup import Setup, keeps_dtype
from anabranch.strategies import Strategy
from anabranch.utils.torch_compat import copy_each


class RunnerGroup:
    """The drivers (`Runner` objects) that run the distributed `strategy` on one optimizer's `parameters` at each step.

    `number` is the optimizer's index in `setup.optimizers`. There is usually one runner, but one per dtype if gradients
    are sent in their own dtypes. The saved state has the same form in both cases, so a checkpoint does not depend on
    the devices. Construction is collective.
    """

    def __init__(self, setup: Setup, number: int, parameters: Mapping[str, nn.Parameter], strategy: Strategy) -> None:
        self._parameters = list(parameters.values())
        groups = [parameters]
        if not setup.shard_group and keeps_dtype(strategy, setup.comm, self._parameters[0].device):
            dtypes = dict.fromkeys(p.dtype for p in self._parameters)
            groups = [{name: p for name, p in parameters.items() if p.dtype == dtype} for dtype in dtypes]
        self.runners = [Runner(setup, number, group, strategy, covered=self._parameters) for group in groups]

    def state(self, views: ExitStack | None = None) -> dict[str, Tensor]:
        """Return the weights and the strategy's state, as `Runner.state` does."""
        states = [runner.state(views) for runner in self.runners]
        if len(states) == 1:
            return states[0]
        dtype = reduce(torch.promote_types, (p.dtype for p in self._parameters), torch.float32)
        weights = torch.empty(sum(p.numel() for p in self._parameters), dtype=dtype, device="cpu")
        for state, parts in zip(states, self._iter_parts(weights), strict=True):
            copy_each(parts, state["weights"].split_with_sizes([len(part) for part in parts]))
        return states[0] | {"weights": weights, EDITS: torch.stack([state[EDITS] for state in states]).amax(0)}

    def split_state(self, state: Mapping[str, Tensor]) -> list[Mapping[str, Tensor]]:
        """Split one optimizer's checkpoint `state` into one dictionary per parameter dtype that is handled separately.

        The result has an entry for each of `self.runners`. With several, each gets the flat "weights" of its own
        parameters and all other entries. Saved weights of the wrong size are left out.
        """
        if len(self.runners) == 1:
            return [state]
        rest = {name: x for name, x in state.items() if name != "weights"}
        if "weights" not in state or state["weights"].shape != (sum(p.numel() for p in self._parameters),):
            return [rest] * len(self.runners)
        pairs = zip(self.runners, self._iter_parts(state["weights"]), strict=True)
        return [rest | {"weights": torch.cat(parts).to(runner.flat.weights.dtype)} for runner, parts in pairs]

    def _iter_parts(self, weights: Tensor) -> Iterator[list[Tensor]]:
        """Split the flat `weights` of all of the optimizer's parameters, and yield their slices grouped by dtype.

        Each list has one slice per parameter, and the lists are in the order of `self.runners`.
        """
        parts = weights.split_with_sizes([p.numel() for p in self._parameters])
        by_parameter = dict(zip(self._parameters, parts, strict=True))
        return ([by_parameter[p] for p in runner.flat.parameters] for runner in self.runners)
