"""Back-propagation through a network that spans several ranks.

A minibatch goes up in microbatches, and then back in the reverse order, as GPipe has it (Huang et al. 2019): where each
rank has layers of its own, one computes a microbatch while the next one has the one before it. All count in one update.

    rank 0   ↑1 ↑2 ↑3 ↑4 .  .  .  .  ↓4 ↓3 ↓2 ↓1
    rank 1   .  ↑1 ↑2 ↑3 ↑4 ↓4 ↓3 ↓2 ↓1 .  .  .
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor
from torch.nn import functional as F

from anabranch.errors import UsageError
from anabranch.models.parallel.network import SplitNetwork
from anabranch.objectives.backprop import BackPropagation, Layers, Loss
from anabranch.objectives.base import Objective, Part, Precision, Ready, number
from anabranch.objectives.factors import SufficientFactors
from anabranch.seeding import derive_seed
from anabranch.types import Batch


class SplitBackPropagation(BackPropagation):
    """As `BackPropagation`, of a rank's part: its weights are those that it holds. Every rank of the replica calls it.

    Dropout draws on each rank for itself.

    Attributes:
        network: this rank's part.

    Args:
        network: the same.
        loss: as of `BackPropagation`.
        precision: likewise.
        seed: likewise.
    """

    def __init__(
        self,
        network: SplitNetwork,
        *,
        loss: Loss = F.cross_entropy,
        precision: Precision = "float32",
        seed: int = 0,
    ) -> None:
        super().__init__(network, loss=loss, precision=precision, seed=derive_seed(seed, network.comm.rank))
        self.network = network
        self._shared = network.shared()
        looking = network.plan.lookers
        self._speaker = None if all(looking) else looking.index(True)

    def start_epoch(self, seed: int) -> None:
        """Seed the noise of the coming epoch, another one on each rank."""
        super().start_epoch(derive_seed(seed, self.network.comm.rank))

    def length(self, x: Tensor) -> Tensor:
        """Of a vector of which every rank has its part. Collective."""
        return self.network.squares(x).sqrt().to(x)

    def state(self) -> dict[str, Tensor]:
        """The buffers, by their names in the whole network if the layer is not cut: later another rank may have it."""
        names = self._whole_names()
        return {names.get(name, name): tensor for name, tensor in super().state().items()}

    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        """Restore this rank's entries of a state that may hold those of the other parts, too."""
        names = self._whole_names()
        stored = {name: names.get(name, name) for name in super().state()}
        super().load_state({name: tensors[key] for name, key in stored.items() if key in tensors})

    def _whole_names(self) -> dict[str, str]:
        """Map the names of this rank's buffers to their names in the whole network."""
        names = {id(buffer): name for name, buffer in self.network.whole_buffers().items()}
        return {name: names[id(tensor)] for name, tensor in super().state().items() if id(tensor) in names}

    def gradient_in_parts(self, batch: Batch, ready: Ready) -> tuple[float, Tensor]:
        """As `gradient`; all of it is final at the end."""
        return Objective.gradient_in_parts(self, batch, ready)

    def gradient_and_factors(self, batch: Batch) -> tuple[float, Tensor, Sequence[SufficientFactors]]:
        """As `gradient`: microbatches and parts of layers have factors that nobody collects."""
        return Objective.gradient_and_factors(self, batch)

    def part(self) -> Part:
        """The layers that are here."""
        number, module, worked = self.network.own_layers()
        own = self.network.plan.stages[number]
        return Layers(self, module, number, self.network.comm, (own.wanted.shape, own.held.shape), worked)

    def _differentiate(self, batch: Batch) -> float:
        """The mean loss; its gradient is left with the parameters."""
        if batch.y is None:
            raise UsageError("back-propagation needs labels, but the data have none: give labels, or train a DBN only.")
        network = self.network
        network.train()
        for parameter in self._parameters:
            parameter.grad = None
        parts = batch.split(min(network.microbatches, len(batch)))
        loss = self._weights.new_zeros(())
        with torch.enable_grad():
            # The last one comes back first, so that to compute it again would spare nothing.
            passages = [
                network.ahead(part.x, self._computing, keep=part is parts[-1] or not network.recompute)
                for part in parts
            ]
            while passages:
                passage, part = passages.pop(), parts.pop()
                if passage.outputs is not None:
                    assert part.y is not None
                    with self._noise.in_force():
                        own = self._loss(passage.outputs, part.y) * (len(part) / len(batch))
                        torch.autograd.backward(own)
                    loss += own.detach()
                network.back(passage, self._noise.in_force)
        network.settle()
        self._flat.pull()
        self._agree(loss)
        return number(loss)

    @contextmanager
    def _computing(self) -> Iterator[None]:
        """While a stage is computed on the way up."""
        device = "cpu" if self.weights.is_meta else self.weights.device.type
        mixed = torch.autocast(device, torch.bfloat16, enabled=self._precision == "bf16-mixed")
        with self._noise.in_force(), mixed:
            yield

    def _agree(self, loss: Tensor) -> None:
        """Add up the gradients of what several ranks have, and let those know the loss that saw no outputs."""
        comm = self.network.comm
        if self._shared:
            found = [p.grad if p.grad is not None else torch.zeros_like(p) for p in self._shared]
            total = torch.cat([gradient.reshape(-1) for gradient in found])
            comm.allreduce(total)
            for parameter, part in zip(
                self._shared, torch.split(total, [p.numel() for p in self._shared]), strict=True
            ):
                parameter.grad = part.view_as(parameter)
        if self._speaker is not None:
            comm.broadcast(loss.view(1), root=self._speaker)
