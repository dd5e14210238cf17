"""DeMo: each worker keeps a momentum of its own, and sends only its strongest frequencies.

Peng, Quesnelle & Kingma 2024, "DeMo: Decoupled momentum optimization", Algorithm 1, with the sign and the weight decay
of their code:

    m ← β m + η g
    q = the k largest coefficients of each chunk's discrete cosine transform
    m ← m - inverse(q)
    Q = each coefficient's mean over the workers that sent it          one allgather
    x ← x - η (sign(inverse(Q)) + λ x)

Deviations: a tensor is filled up with zeros to whole chunks, where theirs looks for a divisor of its sides. Filters
count as a matrix with a row for each.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn import functional as F

from anabranch.comm.base import Communicator
from anabranch.optim import Rule
from anabranch.strategies.declaration import SIGNED_RULE, declared
from anabranch.strategies.sending import check_undivided
from anabranch.strategies.signs import sign_update, weight_decay_option
from anabranch.strategies.task import Task
from anabranch.types import Step
from anabranch.utils.fields import check_ranges, option

_EFFORT = 60  # of three transforms and the choice, in updates of a weight


@declared(
    "demo",
    "workers share the strongest frequencies of their momenta",
    plain=True,
    steps="together",
    signed=True,
    self_contained=True,
)
@dataclass(frozen=True)
class DeMo:
    """Decoupled momentum."""

    rule: Rule = option(SIGNED_RULE, "the update rule, which takes the signs for a gradient", flag=None)
    local_momentum: float = option(0.999, "momentum of a worker's own gradients", least=0, below=1, paper="β")
    chunk: int = option(64, "longest side of a chunk that is transformed", least=1, most=128, paper="s")
    frequencies: int = option(32, "coefficients of each chunk that are sent", least=1, paper="k")
    weight_decay: float = weight_decay_option()

    def __post_init__(self) -> None:
        check_ranges(self)

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train in lockstep."""
        check_undivided(comm, "demo")
        w = task.objective.weights  # [P]
        comm.broadcast(w, root=0)
        task.keep("weights", w)
        task.keep("momentum", m := torch.zeros_like(w))
        optimizer, shapes = task.optimizer(self.rule, w), task.objective.shapes() or [w.shape]
        parts = zip(torch.split(m, [shape.numel() for shape in shapes]), shapes, strict=True)
        spectra = [Spectrum(part.view(shape[:1].numel(), -1), self.chunk, self.frequencies) for part, shape in parts]
        sizes = [one.bytes for one in spectra]
        mine, everyone = (w.new_empty(n, sum(sizes), dtype=torch.uint8) for n in (1, comm.size))
        for batches in task.epochs(comm, stepwise=True):
            for batch in batches:
                loss, g = task.objective.gradient(batch)
                if not w.is_meta:
                    m.mul_(self.local_momentum).add_(g, alpha=optimizer.learning_rate)
                    torch.cat([one.extracted() for one in spectra], out=mine[0])
                comm.allgather(mine, everyone)
                if not w.is_meta:
                    received = zip(spectra, torch.split(everyone, sizes, 1), strict=True)
                    merged = torch.cat([spectrum.merged(messages) for spectrum, messages in received])
                    optimizer.step(sign_update(merged.sign(), merged, w, self.weight_decay), task.unused(comm))
                task.objective.applied(_EFFORT * len(w))
                yield task.step(loss, batch)


class Spectrum:
    """The chunks of a `momentum` [rows, columns], and messages of their `k` largest coefficients.

    Attributes:
        bytes: of a message: for each coefficient a float32, and its place as an int16.
    """

    def __init__(self, momentum: Tensor, chunk: int, k: int) -> None:
        from scipy.fft import dct

        self._m, self._counts = momentum, [-(-side // chunk) for side in momentum.shape]
        self._sides = [-(-side // count) for side, count in zip(momentum.shape, self._counts, strict=True)]
        bases = (dct(torch.eye(side).double().numpy(), axis=0, norm="ortho") for side in self._sides)
        self._left, self._right = (torch.from_numpy(basis).to(momentum) for basis in bases)
        self._chunks, self._size = self._counts[0] * self._counts[1], self._sides[0] * self._sides[1]
        self._k = min(k, self._size)
        self.bytes = 6 * self._chunks * self._k

    def extracted(self) -> Tensor:
        """The message, which is taken out of the momentum."""
        (down, across), (height, width) = self._counts, self._sides
        whole = F.pad(self._m, (0, across * width - self._m.shape[1], 0, down * height - len(self._m)))
        chunks = whole.view(down, height, across, width).transpose(1, 2)
        spectrum = (self._left @ chunks @ self._right.t()).reshape(self._chunks, -1)
        places = spectrum.abs().topk(self._k, sorted=False).indices
        values = spectrum.gather(1, places)
        self._m -= self._inverse(spectrum.zero_().scatter_(1, places, values))
        return torch.cat([x.flatten().view(torch.uint8) for x in (values.float(), places.short())])

    def merged(self, messages: Tensor) -> Tensor:
        """What the `messages` [workers, bytes] say together, flat."""
        total, senders = self._m.new_zeros(2, self._chunks, self._size)
        for message in messages:  # one by one: a GPU adds in any order
            own, count = message.clone(), self._chunks * self._k
            values = own[: 4 * count].view(torch.float32).view(-1, self._k).to(total)
            places = own[4 * count :].view(torch.int16).view(-1, self._k).long()
            total.scatter_add_(1, places, values)
            senders.scatter_add_(1, places, torch.ones_like(values))
        return self._inverse(total.div_(senders.clamp_(min=1))).flatten()

    def _inverse(self, spectrum: Tensor) -> Tensor:
        chunks = self._left.t() @ spectrum.view(*self._counts, *self._sides) @ self._right
        return chunks.transpose(1, 2).flatten(2).flatten(0, 1)[: len(self._m), : self._m.shape[1]]
