"""The mean of the sites' updates in a round after local steps."""

import threading
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol, cast

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.compression import BucketedMean, Codec
from anabranch.comm.compression.pair_mean import make_prompt_mean
from anabranch.job.mean_parts import (
    MeanPart,
    RoundMean,
    Staged,
    compress_alone,
    gather_slices,
    make_mean,
    weigh_slices,
)
from anabranch.sites import Mean, Membership, Mesh, Round, RoundFunction, Route


class RoundRunner(Protocol):
    """The part of an `ElasticGroup` that a `SiteMean` uses."""

    membership: Membership
    input_lock: threading.Lock

    def start_round(
        self,
        x: Tensor,
        span: range,
        weight: float,
        exchange: RoundFunction,
        forward: Callable[[Any], Mean],
        stage: Callable[[], None],
    ) -> Round:
        """Start a round for the update `x` of the weights in `span`."""

    def wait_for_commit(self, pending: Round) -> tuple[Any, float]:
        """Return the result of a round, and the mean weight of its members."""

    def accept_round(self, pending: Round, weight: float) -> None:
        """Follow a committed round with that mean `weight`."""

    def end_mean(self, mean: Tensor, span: range) -> None:
        """Note the `mean` update of the weights in `span`, whose round has just finished."""


class SiteMean:
    """A mean over the sites of `group` with the methods of `BucketedMean`. The input is unchanged until `finish`.

    The input is like `like`, and covers this process's part of `span` in the flat weights. `weight` is the site's.
    If it `is_prompt`, it has the arithmetic of `make_prompt_mean`. It updates a given `residual` in place.

    Attributes:
        error: This site's compression residual [P] in host memory, or empty without a codec.
    """

    def __init__(
        self,
        group: RoundRunner,
        like: Tensor,
        span: range,
        codec: Codec | None,
        weight: float,
        *,
        is_prompt: bool = False,
        residual: Tensor | None = None,
    ) -> None:
        self._is_prompt = is_prompt
        self._group = group
        self._span = span
        self._codec = codec
        self._weight = weight
        if residual is None or codec is None:
            residual = torch.zeros(len(like) if codec else 0, dtype=like.dtype, device="cpu")
        self.error = residual
        self._pending: tuple[Staged, Round] | None = None

    def __call__(self, x: Tensor) -> None:
        """Replace the flat tensor `x` with its mean over the sites."""
        self.begin(x)
        self.finish()

    def begin(self, x: Tensor) -> None:
        """Start the round for `x`, which runs in the background."""
        membership = self._group.membership
        is_sending = membership.processes.any(membership.is_sending)
        staged = Staged(x)

        def exchange(mesh: Mesh | None, weight: float) -> list[MeanPart]:
            # A newcomer can catch up only if the mean itself is compressed.
            is_prompt = bool(self._is_prompt and mesh and len(mesh.sites) == 2 and not mesh.has_followers)
            keeps_messages = is_sending and not is_prompt
            average = partial(
                self._average, x=staged.wait(), weight=weight, keeps_messages=keeps_messages, is_prompt=is_prompt
            )
            return mesh.map(average) if mesh else [average(None)]

        forward = partial(make_mean, span=self._span, length=len(x))
        self._pending = staged, self._group.start_round(x, self._span, self._weight, exchange, forward, staged.start)

    def serve(self) -> None:
        """Do nothing, because the round needs no help from training."""

    def finish(self) -> None:
        """Wait until the round is committed, and store its mean in the input."""
        assert self._pending is not None
        staged, pending = self._pending
        self._pending = None
        outcome, weight = self._group.wait_for_commit(pending)
        self._group.accept_round(pending, weight)
        mean = RoundMean(outcome, staged, self._span, self._codec, self._group.membership.processes)
        mean.store(weight)
        self._group.end_mean(staged.host, self._span)
        staged.send_back()
        mean.store_residual(self.error)

    def _average(
        self, route: Route | None, x: Tensor, weight: float, *, keeps_messages: bool, is_prompt: bool
    ) -> MeanPart:
        """Return the weighted mean of what `route` carries of `x`. Without a route, the site is alone."""
        slices = route.locate(self._span, len(x)) if route else [slice(0, len(x))]
        with self._group.input_lock:
            values = weigh_slices(x, slices, weight)
        codec = self._codec
        if codec is None or not (route or keeps_messages):
            if route and len(values):
                route.link.allreduce(values, "mean")
            return MeanPart(slices, values)
        if route is None or not len(values):
            return compress_alone(slices, values, self.error, codec)
        mean = (make_prompt_mean if is_prompt else BucketedMean)(cast(Communicator, route.link), values, codec)
        gather_slices(mean.error, self.error, slices)
        messages = mean.keep_messages() if keeps_messages else {}
        mean(values)
        return MeanPart(slices, values, mean.error, messages)
