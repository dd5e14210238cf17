"""The comparison of a microbatch's gradient with the weighted mean of those of its parts, in trial passes.

The caller runs the passes, with the code that also trains. Each gradient is represented by evenly spaced values, so a
comparison needs little memory. Dropout and batch statistics are off. Whatever randomness remains is measured by
repeating the whole microbatch, and only a difference far above that counts. So is the model's rounding.
"""

import math
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from anabranch.models.trial import evaluate_inner_modules, training_on_trial, without_compiling, without_noise
from anabranch.seeding import private_generators
from anabranch.utils.rounding import is_rounding
from anabranch.utils.torch_compat import to_local

COMPARED_SIZES = (4, 8, None, None)
"""The most examples in each of the microbatches that a caller should pass. A large model gets only the small ones."""

_LEAST_BATCHES = 2
_ENOUGH_SECONDS = 1.0
_MAX_VALUES = 1 << 20
_TOLERANCE = 0.003
_HALF_TOLERANCE = 0.1  # Other shapes round differently in each layer.
_FLOAT32_ROUNDING = 3e-6  # of a sum of many products
_NOISE_FACTOR = 3
USUAL_WEIGHT = 0.02
"""The size that stands for that of weights which are all zero."""


class Comparison(NamedTuple):
    """The result of `compare_parts`. The figures are relative to the norm of the whole microbatches' gradients.

    Attributes:
        way: The index of the first way in which the parts add up, or None if there is none.
        difference: The distance between the gradients in that way, or else in the first.
        length: The norm of the parts' gradient in the same way.
        noise: The distance between two gradients of the whole microbatch.
        rounding: That between two with other rounding errors, if that had to be measured.
    """

    way: int | None
    difference: float
    length: float
    noise: float
    rounding: float = 0.0

    @property
    def is_scaled(self) -> bool:
        """Whether the parts' gradient mainly has another length."""
        return math.isclose(self.difference, abs(1 - self.length), rel_tol=0.25)

    def describe(self) -> str:
        """Return the sentences that say by how much the parts differ, and what probably causes that."""
        size = f"The gradient of a batch differs by {self.difference:.1%} from that of its parts."
        if self.is_scaled:
            return f"{size} It mainly has another length, as if the loss were a sum and not a mean."
        return (
            f"{size} The loss probably compares the examples of a batch, as in-batch negatives do, or adds terms with "
            "different denominators."
        )


def compare_parts[B](
    module: nn.Module,
    batches: Sequence[B],
    run_whole: Callable[[B], object],
    ways: Sequence[Callable[[B], Iterable[float]]],
    *,
    owners: Sequence[object] = (),
    agree: Callable[[bool], bool] = bool,
    compiles: bool = False,
) -> Comparison:
    """Compare the gradient of each of the `batches` with that of its parts. It leaves no trace.

    Args:
        module: The model, whose parameters receive the gradients.
        batches: A few microbatches, in whatever form the following functions take them.
        run_whole: Function that runs the forward and the backward pass on one of them.
        ways: Generators that do so for each site's part in turn, and yield the weight of the site after each. They
            are tried in order.
        owners: Further objects whose attributes the passes may change, such as a trainer.
        agree: Function that returns whether its argument is true in any of the processes that run the passes together.
        compiles: Whether compiled code stays so, which takes longer but may need less memory.

    Raises:
        ArithmeticError: No batch has a finite gradient.
    """
    with (
        training_on_trial(module, *owners),
        without_noise(module),
        nullcontext() if compiles else without_compiling(),
        ExitStack() as undo,
    ):
        began = time.perf_counter()
        trial = _Trial(module, run_whole)
        sampler = trial.sampler
        with sampler.watching_precision():
            is_noisy = agree(sampler.is_noisy(trial.measure_noise(batches[0])))
        if is_noisy:
            with suppress(Exception), ExitStack() as modes:  # A detector has no loss in evaluation mode.
                evaluate_inner_modules(module, modes)
                if not agree(sampler.is_noisy(trial.measure_noise(batches[0]))):
                    is_noisy = False
                    undo.enter_context(modes.pop_all())
        samples = list[Tensor]()
        for seed, batch in enumerate(batches):
            if seed >= _LEAST_BATCHES and agree(time.perf_counter() - began > _ENOUGH_SECONDS):
                break
            samples.append(trial.run_whole(batch, seed) if seed or is_noisy else trial.first)
        batches = batches[: len(samples)]
        wholes = torch.stack(samples)
        if agree(not wholes.isfinite().all(1).any()):
            raise ArithmeticError("the gradients are not finite")
        noise = 0.0
        if is_noisy:
            repeats = [trial.run_whole(batch, len(batches) + seed) for seed, batch in enumerate(batches)]
            noise = measure_distance(torch.stack(repeats), wholes)[0]
        results = []
        for number, way in enumerate(ways):
            parts = [trial.run_parts(way, batch, seed) for seed, batch in enumerate(batches)]
            results.append(Comparison(None, *measure_distance(torch.stack(parts), wholes), noise))
            if not agree(not sampler.admits(results[-1])):
                return results[-1]._replace(way=number)
        nudge_weights(sampler.parameters, sampler.rounding)
        repeats = [trial.run_whole(batch, seed) for seed, batch in enumerate(batches)]
        rounding = measure_distance(torch.stack(repeats), wholes)[0]
        for number, result in enumerate(results):
            if not agree(not sampler.admits(result._replace(rounding=rounding))):
                return result._replace(way=number, rounding=rounding)
        return results[0]


@torch.no_grad()
def nudge_weights(weights: Sequence[Tensor], size: float) -> None:
    """Change the `weights` by that relative `size`, as rounding errors would. The caller must restore them.

    In a type that is too coarse for that, a few of them move by its smallest step.
    """
    generator = torch.Generator().manual_seed(0)
    for weight in map(to_local, weights):
        step = max(size, torch.finfo(weight.dtype).eps)
        choices = min(round(2 * (step / size) ** 2), torch.iinfo(torch.int16).max)
        draws = torch.randint(choices, weight.shape, generator=generator, dtype=torch.int16, device="cpu")
        signs = ((draws == 0).to(torch.int8) - (draws == 1).to(torch.int8)).to(weight.device)
        weight.add_(signs * (weight if weight.any() else USUAL_WEIGHT), alpha=step)


def measure_distance(gradients: Tensor, wholes: Tensor) -> tuple[float, float]:
    """Return the distance of the `gradients` [batches, values] from the finite `wholes`, and their relative norm."""
    is_finite = wholes.isfinite().all(1)
    gradients = gradients[is_finite].nan_to_num(0.0, 0.0, 0.0)  # Training leaves such a part out.
    norm = float(wholes[is_finite].norm()) or float(gradients.norm()) or 1.0
    return float((gradients - wholes[is_finite]).norm()) / norm, float(gradients.norm()) / norm


def combine_parts(sites: Sequence[tuple[float, Tensor]]) -> Tensor:
    """Return the mean of the gradients of these `sites`, each of which has a weight and a sample."""
    total = sum(weight for weight, _ in sites) or 1.0
    return torch.stack([sample.nan_to_num(0.0, 0.0, 0.0) * (weight / total) for weight, sample in sites]).sum(0)


class GradientSampler:
    """The source of samples of the gradients of `module`, which also knows how far two of those may differ.

    Attributes:
        parameters: The module's trained ones.
        device: Their device.
    """

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self.parameters = [p for p in module.parameters() if p.requires_grad] or [*module.parameters()]
        self.device = self.parameters[0].device
        self._stride = (sum(to_local(p).numel() for p in self.parameters) // _MAX_VALUES) | 1
        is_on_cpu = self.device.type == "cpu"  # A GPU's convolutions use TF32 by default.
        self._tolerance = _TOLERANCE if is_on_cpu else 10 * _TOLERANCE

    def expect_half_precision(self) -> None:
        """Tolerate the rounding of 16 bits from now on."""
        self._tolerance = _HALF_TOLERANCE

    @property
    def is_half_precision(self) -> bool:
        """Whether `expect_half_precision` has been called."""
        return self._tolerance == _HALF_TOLERANCE

    @contextmanager
    def watching_precision(self) -> Iterator[None]:
        """Call `expect_half_precision` if any layer returns that within the context."""

        def watch(_module: nn.Module, _inputs: object, output: Any) -> None:
            if isinstance(output, Tensor) and output.is_floating_point() and output.itemsize < torch.float32.itemsize:
                self.expect_half_precision()

        with ExitStack() as stack:
            for part in self._module.modules():
                if not isinstance(part, torch.jit.ScriptModule):
                    stack.enter_context(part.register_forward_hook(watch))
            yield

    def sample_weights(self) -> Tensor:
        """Return evenly spaced values of the module's trained weights."""
        return torch.cat([self.sample(parameter.detach()) for parameter in self.parameters])

    @property
    def rounding(self) -> float:
        """A relative change of the weights that is about a rounding error, so that each layer rounds differently."""
        return _FLOAT32_ROUNDING if self._tolerance == _TOLERANCE else self._tolerance / 100

    def is_noisy(self, noise: float) -> bool:
        """Return whether that distance between two gradients of one batch is more than rounding."""
        return noise > self._tolerance / _NOISE_FACTOR

    def find_limit(self, noise: float) -> float:
        """Return the largest difference that the precision and that `noise` can explain in any model."""
        return self._tolerance + _NOISE_FACTOR * noise

    def admits(self, comparison: Comparison) -> bool:
        """Return whether its noise and its rounding can explain the difference in a `comparison`."""
        limit = self.find_limit(comparison.noise)
        return is_rounding(comparison.difference, comparison.length, limit, comparison.rounding)

    def sample(self, gradient: Tensor) -> Tensor:
        """Return a copy of evenly spaced values of `gradient`."""
        return to_local(gradient).to_dense().flatten()[:: self._stride].to("cpu", torch.float32, copy=True)

    def sample_all(self) -> Tensor:
        """Return evenly spaced values of the module's present gradients."""
        samples = []
        for parameter in self.parameters:
            if parameter.grad is None:
                samples.append(torch.zeros(-(-to_local(parameter).numel() // self._stride), device="cpu"))
            else:
                samples.append(self.sample(parameter.grad))
        return torch.cat(samples)


class _Trial[B]:
    """The passes through `module`, each of which returns a sample of its gradient."""

    def __init__(self, module: nn.Module, run_whole: Callable[[B], object]) -> None:
        self._module = module
        self._run_whole = run_whole
        self.sampler = GradientSampler(module)
        self.first = torch.empty(0, device="cpu")

    def measure_noise(self, batch: B) -> float:
        """Return the distance between the gradients of `batch` under two seeds, and keep that of 0 as `first`."""
        other = self.run_whole(batch, 1)
        self.first = self.run_whole(batch, 0)
        return measure_distance(other[None], self.first[None])[0]

    def run_whole(self, batch: B, seed: int) -> Tensor:
        self._module.zero_grad(set_to_none=True)
        with private_generators(seed, self.sampler.device):
            self._run_whole(batch)
        return self._take_sample()

    def run_parts(self, way: Callable[[B], Iterable[float]], batch: B, seed: int) -> Tensor:
        self._module.zero_grad(set_to_none=True)
        with private_generators(seed, self.sampler.device):
            return combine_parts([(weight, self._take_sample()) for weight in way(batch)])

    def _take_sample(self) -> Tensor:
        sample = self.sampler.sample_all()
        for parameter in self._module.parameters():
            parameter.grad = None
        return sample
