"""Backpropagation through a network that is sharded across several ranks.

As in GPipe (Huang et al. 2019), a minibatch runs forward in microbatches, which then run backward in reverse order.
Under pipeline parallelism, one rank computes a microbatch while the next rank computes the previous one. All
microbatches contribute to one update.

    rank 0   ↑1 ↑2 ↑3 ↑4 .  .  .  .  ↓4 ↓3 ↓2 ↓1
    rank 1   .  ↑1 ↑2 ↑3 ↑4 ↓4 ↓3 ↓2 ↓1 .  .  .
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import compress

import torch
from torch import Tensor
from torch.nn import functional as F

from anabranch.errors import UsageError
from anabranch.models.parallel.network import SplitNetwork
from anabranch.objectives.backprop import BackPropagation, LocalNetworkPart, Loss
from anabranch.objectives.base import GradientReadyCallback, NetworkPart, Objective, Precision, loss_to_scalar
from anabranch.objectives.factors import SufficientFactors
from anabranch.objectives.label_counts import LabelCounter
from anabranch.seeding import derive_seed
from anabranch.types import Batch


class SplitBackPropagation(BackPropagation):
    """Backpropagation objective for one rank's shard of a model-parallel network.

    `weights` holds only this rank's parameters. All ranks of a replica must compute gradients together. Each rank draws
    its own dropout masks. `BackPropagation` documents the arguments other than `counter`, the rule that weights
    the microbatches by their labels instead of their examples.

    Attributes:
        network: This rank's shard of the network.
    """

    def __init__(
        self,
        network: SplitNetwork,
        *,
        loss: Loss = F.cross_entropy,
        precision: Precision = "float32",
        seed: int = 0,
        counter: LabelCounter | None = None,
    ) -> None:
        super().__init__(network, loss=loss, precision=precision, seed=derive_seed(seed, network.comm.rank))
        self.network, self._counter = network, counter
        self._shared = network.replicated_parameters()
        sees_outputs = network.plan.computes_loss
        self._loss_root = None if all(sees_outputs) else sees_outputs.index(True)

    def start_epoch(self, seed: int) -> None:
        """Seed the module's random numbers for the next epoch, with a different seed on each rank."""
        super().start_epoch(derive_seed(seed, self.network.comm.rank))

    def length(self, x: Tensor) -> Tensor:
        """Return the L2 norm of a vector that is sharded like the weights, given this rank's shard `x`. Collective."""
        return self.network.compute_squared_norm(x).sqrt().to(x)

    def state(self) -> dict[str, Tensor]:
        """Return this rank's buffers by name, for checkpointing.

        The buffers of unsharded layers have the names that they have in the full network.

        With these names, a resumed run can assign the layer to a different rank.
        """
        names = self._full_network_names()
        return {names.get(name, name): tensor for name, tensor in super().state().items()}

    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        """Restore this rank's buffers and other non-weight state from the checkpoint `tensors`.

        `tensors` may also hold the state of other ranks' shards.
        """
        names = self._full_network_names()
        stored = {name: names.get(name, name) for name in super().state()}
        super().load_state({name: tensors[key] for name, key in stored.items() if key in tensors})

    def _full_network_names(self) -> dict[str, str]:
        """Map the names of this rank's buffers to their names in the whole network."""
        names = {id(buffer): name for name, buffer in self.network.unsharded_buffers().items()}
        return {name: names[id(tensor)] for name, tensor in super().state().items() if id(tensor) in names}

    def gradient_in_parts(self, batch: Batch, ready: GradientReadyCallback) -> tuple[float, Tensor]:
        """Return the loss and gradient, calling `ready` once at the end for the whole gradient."""
        return Objective.gradient_in_parts(self, batch, ready)

    def gradient_and_factors(self, batch: Batch) -> tuple[float, Tensor, Sequence[SufficientFactors]]:
        """Return the loss and the gradient. Sufficient factors are not collected under model parallelism."""
        return Objective.gradient_and_factors(self, batch)

    def part(self) -> NetworkPart:
        """Return the layers of this rank's pipeline stage."""
        index, module, on_pass = self.network.get_pipeline_stage()
        stage = self.network.plan.stages[index]
        return LocalNetworkPart(
            self, module, index, self.network.comm, (stage.input_layout.shape, stage.output_layout.shape), on_pass
        )

    def _differentiate(self, batch: Batch) -> float:
        """Run all microbatches forward and backward, leave the gradients in `.grad`, and return the mean loss."""
        if batch.y is None:
            raise UsageError(
                "Backpropagation needs labels, but the data has none. Provide labeled data. Unlabeled data can only "
                "be used to pretrain a DBN."
            )
        network = self.network
        network.train()
        for parameter in self._parameters:
            parameter.grad = None
        microbatches, fractions = self._split(batch)
        loss = self._weights.new_zeros(())
        with torch.enable_grad():
            # The last microbatch runs backward first, so recomputing its activations would save no memory.
            passages = [
                network.run_forward(
                    microbatch.x, self._forward_context, keep=microbatch is microbatches[-1] or not network.recompute
                )
                for microbatch in microbatches
            ]
            while passages:
                passage, microbatch, fraction = passages.pop(), microbatches.pop(), fractions.pop()
                if passage.outputs is not None:
                    assert microbatch.y is not None
                    with self._noise.activate():
                        microbatch_loss = self._loss(passage.outputs, microbatch.y) * fraction
                        torch.autograd.backward(microbatch_loss)
                    loss += microbatch_loss.detach()
                network.run_backward(passage, self._noise.activate)
        network.wait_for_sends()
        self._flat.pull()
        self._sync_gradients_and_loss(loss)
        return loss_to_scalar(loss)

    def _split(self, batch: Batch) -> tuple[list[Batch], list[float]]:
        """Return the microbatches of `batch` that have labels, and the share of each in the loss."""
        # The stages treat each row on its own, however many examples a collate function has put into the rows.
        rows = Batch(batch.x, batch.y, size=len(batch.x))
        parts = rows.split(min(self.network.microbatches, len(rows))) if rows.can_split else [rows]
        counts = [self._counter.count(part.y) if self._counter else len(part) for part in parts]
        return list(compress(parts, counts)), [count / sum(counts) for count in counts if count]

    @contextmanager
    def _forward_context(self) -> Iterator[None]:
        """Apply this rank's RNG state and autocast setting during the forward pass of a stage."""
        device = "cpu" if self.weights.is_meta else self.weights.device.type
        mixed = torch.autocast(device, torch.bfloat16, enabled=self._precision == "bf16-mixed")
        with self._noise.activate(), mixed:
            yield

    def _sync_gradients_and_loss(self, loss: Tensor) -> None:
        """Sum the gradients of replicated parameters across ranks, and share the loss with all ranks."""
        comm = self.network.comm
        if self._shared:
            gradients = [p.grad if p.grad is not None else torch.zeros_like(p) for p in self._shared]
            total = torch.cat([gradient.reshape(-1) for gradient in gradients])
            comm.allreduce(total)
            for parameter, part in zip(
                self._shared, torch.split(total, [p.numel() for p in self._shared]), strict=True
            ):
                parameter.grad = part.view_as(parameter)
        if self._loss_root is not None:
            comm.broadcast(loss.view(1), root=self._loss_root)
