"""DeMo: each worker keeps a local momentum, and sends only its largest frequency components.

Peng, Quesnelle & Kingma 2024, "DeMo: Decoupled momentum optimization", Algorithm 1, with the sign and the weight decay
of the authors' code:

    m ← β m + η g
    q = the k largest coefficients of each chunk's discrete cosine transform
    m ← m - inverse(q)
    Q = each coefficient's mean over the workers that sent it          one allgather
    x ← x - η (sign(inverse(Q)) + λ x)

Deviations: a tensor is zero-padded to a multiple of the chunk size, whereas the authors' code searches for a divisor
of each dimension. Convolution weights are treated as a matrix with one row per filter.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn import functional as F

from anabranch.comm.base import Communicator
from anabranch.optim import Rule
from anabranch.strategies.registry.declaration import SIGNED_RULE, Exchange, declared
from anabranch.strategies.runtime.task import Task
from anabranch.strategies.runtime.task_state import find_lockstep_scope
from anabranch.strategies.sync.sending import check_runs_on_parts, compute_label_weight
from anabranch.strategies.sync.signs import sign_update, weight_decay_option
from anabranch.types import Step
from anabranch.utils.fields import check_ranges, option
from anabranch.utils.pieces import iter_slices

_EFFORT = 60  # simulated cost of three transforms and the top-k selection, in updates per weight


@declared(
    "demo",
    "workers exchange only the largest frequency components of their momentum",
    plain=True,
    steps="together",
    signed=True,
    self_contained=True,
)
@dataclass(frozen=True)
class DeMo:
    """Decoupled momentum: workers exchange the largest DCT coefficients of their momentum (Peng et al. 2024)."""

    rule: Rule = option(SIGNED_RULE, "optimizer, which receives the signs as its gradient", flag=None)
    local_momentum: float = option(0.999, "momentum of each worker's local gradients", least=0, below=1, paper="β")
    chunk: int = option(64, "maximum side length of a chunk for the cosine transform", least=1, most=128, paper="s")
    frequencies: int = option(32, "number of coefficients sent per chunk", least=1, paper="k")
    weight_decay: float = weight_decay_option()

    def __post_init__(self) -> None:
        check_ranges(self)

    def describe_exchange(self) -> Exchange:
        """Return what the workers exchange, and how often."""
        return Exchange(content="gradients", round_length=1, needs_full_model="demo")

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train synchronously, with the sign of the merged momentum components as the update."""
        check_runs_on_parts(self.describe_exchange(), comm)
        w = task.objective.weights  # [P]
        comm.broadcast(w, root=0)
        scope = find_lockstep_scope(task.objective)
        task.keep("weights", w, scope=scope)
        task.keep("momentum", m := torch.zeros_like(w))
        optimizer, shapes = task.optimizer(self.rule, w, scope=scope), task.objective.shapes() or [w.shape]
        lengths = [shape.numel() for shape in shapes]
        parts = zip(torch.split(m, lengths), shapes, strict=True)
        spectra = [Spectrum(part.view(shape[:1].numel(), -1), self.chunk, self.frequencies) for part, shape in parts]
        sizes = [codec.bytes for codec in spectra]
        local_message, all_messages = (w.new_empty(n, sum(sizes), dtype=torch.uint8) for n in (1, comm.size))
        for batches in task.epochs(comm, stepwise=True):
            for batch in batches:
                weight, has_labels = compute_label_weight(task.objective, comm, batch)
                loss, g = task.objective.gradient(batch)
                if not has_labels:
                    optimizer.advance_step()
                    yield task.step(loss, batch)
                    continue
                optimizer.record_norm(g)
                if not w.is_meta:
                    m.mul_(self.local_momentum).add_(
                        g, alpha=optimizer.learning_rate * (1 if weight is None else weight)
                    )
                    torch.cat([codec.extract_message() for codec in spectra], out=local_message[0])
                comm.allgather(local_message, all_messages)
                if not w.is_meta:
                    received = zip(spectra, torch.split(all_messages, sizes, 1), torch.split(g, lengths), strict=True)
                    for spectrum, messages, merged in received:
                        merged.copy_(spectrum.merge_messages(messages))
                    for piece in iter_slices(g):
                        g[piece] = sign_update(g[piece].sign(), g[piece], w[piece], self.weight_decay)
                    optimizer.step(g, task.unused(comm))
                task.objective.applied(_EFFORT * len(w))
                yield task.step(loss, batch)


class Spectrum:
    """A codec that keeps the `k` largest DCT coefficients in each chunk of a momentum matrix.

    `momentum` has shape [rows, columns].

    Attributes:
        bytes: Size of a message, which has a float32 value and an int16 index for each coefficient.
    """

    def __init__(self, momentum: Tensor, chunk: int, k: int) -> None:
        self._m, self._counts = momentum, [-(-side // chunk) for side in momentum.shape]
        self._sides = [-(-side // count) for side, count in zip(momentum.shape, self._counts, strict=True)]
        if not momentum.is_meta:  # A simulation that only measures time needs just the size of a message.
            from scipy.fft import dct

            bases = (dct(torch.eye(side).double().numpy(), axis=0, norm="ortho") for side in self._sides)
            self._left, self._right = (torch.from_numpy(basis).to(momentum) for basis in bases)
        self._chunks, self._size = self._counts[0] * self._counts[1], self._sides[0] * self._sides[1]
        self._k = min(k, self._size)
        self.bytes = 6 * self._chunks * self._k

    def extract_message(self) -> Tensor:
        """Subtract the largest DCT components from the momentum, and return them encoded as bytes."""
        (chunk_rows, chunk_columns), (height, width) = self._counts, self._sides
        padded = F.pad(self._m, (0, chunk_columns * width - self._m.shape[1], 0, chunk_rows * height - len(self._m)))
        chunks = padded.view(chunk_rows, height, chunk_columns, width).transpose(1, 2)
        spectrum = (self._left @ chunks @ self._right.t()).reshape(self._chunks, -1)
        indices = spectrum.abs().topk(self._k, sorted=False).indices
        values = spectrum.gather(1, indices)
        self._m -= self._inverse(spectrum.zero_().scatter_(1, indices, values))
        return torch.cat([x.flatten().view(torch.uint8) for x in (values.float(), indices.short())])

    def merge_messages(self, messages: Tensor) -> Tensor:
        """Average the DCT coefficients that all workers sent, and return the inverse DCT as a flat tensor.

        `messages` has shape [workers, bytes].
        """
        total, senders = self._m.new_zeros(2, self._chunks, self._size)
        for message in messages:  # one at a time, because a GPU scatter adds in nondeterministic order
            buffer, count = message.clone(), self._chunks * self._k
            values = buffer[: 4 * count].view(torch.float32).view(-1, self._k).to(total)
            indices = buffer[4 * count :].view(torch.int16).view(-1, self._k).long()
            total.scatter_add_(1, indices, values)
            senders.scatter_add_(1, indices, torch.ones_like(values))
        return self._inverse(total.div_(senders.clamp_(min=1))).flatten()

    def _inverse(self, spectrum: Tensor) -> Tensor:
        chunks = self._left.t() @ spectrum.view(*self._counts, *self._sides) @ self._right
        return chunks.transpose(1, 2).flatten(2).flatten(0, 1)[: len(self._m), : self._m.shape[1]]
