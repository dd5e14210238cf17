"""The runs of both papers, which no command of ours can describe:  python -m … FUNCTION JSON --out FOLDER."""

import json
import math
import sys
import sysconfig
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import Dataset

from anabranch.api.fit import fit
from anabranch.comm.simulated import SimulatedCommunicator, SimulatedWorld
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.simulation.cluster import Cluster, Failure, Link, NetworkCosts, Pace, Placement, Straggling, load_cluster
from anabranch.simulation.cost_wrappers import Charged, Uncomputed
from anabranch.simulation.timing import Lengths
from anabranch.strategies import FixedEpochs, Shard, Task, strategy
from anabranch.strategies.declaration import capabilities_of
from anabranch.training.run_directory import SweepDirectory
from anabranch.utils.files import make_folder, write_json

BYTES = 256
START = 0.02  # standard deviation of the initial weights


class Decoder(nn.Module):
    """From bytes [batch, time] to logits of each next one [batch, time, 256]. Normalised before each part (pre-norm).

    Args:
        width: of the stream.
        layers: of attention, each with its perceptron.
        heads: of attention.
        length: the most bytes of a window.
    """

    def __init__(self, width: int, layers: int, heads: int, length: int) -> None:
        super().__init__()
        self.bytes, self.places = nn.Embedding(BYTES, width), nn.Embedding(length, width)
        self.layers = nn.Sequential(*(Layer(width, heads) for _ in range(layers)))
        self.norm, self.top = nn.LayerNorm(width), nn.Linear(width, BYTES, bias=False)
        for name, parameter in self.named_parameters():
            if parameter.dim() > 1:
                # What is added to the stream begins the smaller, the more layers add to it (Radford et al. 2019).
                nn.init.normal_(parameter, std=START / (2 * layers) ** 0.5 if name.endswith("out.weight") else START)

    def forward(self, x: Tensor) -> Tensor:
        """Logits of the byte after each of `x` [batch, time] int64."""
        stream = self.bytes(x) + self.places(torch.arange(x.shape[1], device=x.device))
        logits: Tensor = self.top(self.norm(self.layers(stream)))
        return logits


class Layer(nn.Module):
    """Causal attention, and a perceptron for each byte; both add to the stream [batch, time, width]."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.attention_norm, self.perceptron_norm = nn.LayerNorm(width), nn.LayerNorm(width)
        self.queries_keys_values, self.attention_out = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.perceptron_in, self.perceptron_out = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, stream: Tensor) -> Tensor:
        """The stream with what this layer adds."""
        batch, time, width = stream.shape
        joined = self.queries_keys_values(self.attention_norm(stream))
        q, k, v = joined.view(batch, time, 3, self.heads, -1).permute(2, 0, 3, 1, 4)
        heard = F.scaled_dot_product_attention(q, k, v, is_causal=True)
        stream = stream + self.attention_out(heard.transpose(1, 2).reshape(batch, time, width))
        return torch.add(stream, self.perceptron_out(F.gelu(self.perceptron_in(self.perceptron_norm(stream)))))


def cross_entropy(logits: Tensor, following: Tensor) -> Tensor:
    """Nats a byte: the mean over the batch and its places."""
    return F.cross_entropy(logits.flatten(0, 1), following.flatten())


# Plain text that every Python has: the sources of its standard library, as bytes, in windows of one length.


LEFT_OUT = {"test", "tests", "idle_test", "site-packages", "dist-packages"}  # folders
HELD_OUT = 10  # one file of so many is not learnt from
PARTS = ("learnt", "tuning", "judging")


@cache
def sources(part: str) -> Tensor:
    """The bytes [n] uint8 of one of `PARTS`, file after file by their names.

    Of each ten files nine are learnt from; the tenth is for the choice of options and for the final judgement by turns.
    """
    folder = Path(sysconfig.get_paths()["stdlib"])
    files = [path for path in folder.rglob("*.py") if not LEFT_OUT & set(path.relative_to(folder).parts[:-1])]
    names = sorted(files, key=lambda path: path.relative_to(folder).as_posix())
    chosen = [path for number, path in enumerate(names) if _part(number) == part]
    return torch.frombuffer(bytearray(b"".join(path.read_bytes() for path in chosen)), dtype=torch.uint8)


def _part(number: int) -> str:
    if number % HELD_OUT:
        return "learnt"
    return PARTS[1 + number // HELD_OUT % 2]


class Windows(Dataset[tuple[Tensor, Tensor]]):
    """So many windows of `text` [n], each drawn anew whenever it is asked for: its bytes, and for each the next one."""

    def __init__(self, text: Tensor, count: int, length: int) -> None:
        self._text, self._count, self._length = text, count, length

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        if not 0 <= index < self._count:
            raise IndexError(index)
        start = int(torch.randint(len(self._text) - self._length, ()))
        return pair(self._text[start : start + self._length + 1])


def spread(text: Tensor, count: int, length: int) -> tuple[Tensor, Tensor]:
    """So many windows at equal distances: their bytes and the next ones, [count, length] each."""
    starts: Sequence[int] = torch.linspace(0, len(text) - length - 1, count).long().tolist()
    return pair(torch.stack([text[start : start + length + 1] for start in starts]))


def pair(window: Tensor) -> tuple[Tensor, Tensor]:
    """The bytes of windows [..., length + 1] but the last, and but the first, int64 [..., length]."""
    return window[..., :-1].long(), window[..., 1:].long()


Row = dict[str, float]
SHRUNK = 1000  # times fewer weights on a wire as many times as slow: the same times, with fewer messages to simulate
WORKERS, BATCH, STEPS, LENGTH = 4, 2, 32, 64  # of the transformer: windows of a step, steps of an epoch, bytes


def hours(name: str, options: dict[str, Any], weights: int, steps: int, step_seconds: float) -> Row:
    """What two replicas at 1 Gbit/s take, and one of them sends, from 200 steps in the midst of a run."""
    sites = _sites(Link(0.0, 1e9 / 8 / SHRUNK))
    short, long = (
        _timed(name, options, sites, 2, weights // SHRUNK, count, step_seconds)[0].ledger.account(0)
        for count in (200, 400)
    )
    seconds, sent = (long.clock - short.clock) * steps / 200, (long.sent - short.sent) * steps / 200
    return {"hours": seconds / 3600, "terabits": 8 * sent * SHRUNK / 1e12}


def goodput(learners: int, between: list[float], pause: float, steps: int) -> list[Row]:
    """The part of the time that goes to steps, for each mean of the seconds `between` two failures of the cluster."""
    rows, name, step_seconds = [], "allreduce" if learners == 1 else "decoupled-diloco", 2.0
    for seed, mean in enumerate(between):
        law = Straggling("pauses", every=mean * learners + pause, seconds=pause)
        sites = replace(_sites(Link(0.0, 1e9)), stragglers=(law,), seed=seed)
        _, ends = _timed(name, {}, sites, learners, 100, steps // learners, step_seconds)
        rows.append({"goodput": 100 * step_seconds * sum(map(len, ends)) / sum(own[-1] for own in ends)})
    return rows


def loss(name: str, options: dict[str, Any], epochs: int, seed: int, away: float = 0.0) -> Row:
    """Of a transformer on held-out text; one worker may be `away` for so many virtual seconds."""
    torch.manual_seed(seed)
    sites, rule = load_cluster("sites-1g"), Rule("adamw", 1.2e-3, schedule="cosine", epochs=epochs, warm_up=1)
    trained = fit(
        Decoder(128, 2, 4, LENGTH),
        Windows(sources("learnt"), WORKERS * BATCH * STEPS, LENGTH),
        test=spread(sources("judging"), 256, LENGTH),
        loss=cross_entropy,
        strategy=strategy(name, rule, options),
        workers=WORKERS,
        cluster=replace(sites, failures=(Failure("leave", 2, away, seconds=away),) if away else ()),
        epochs=epochs,
        batch_size=BATCH,
        seed=seed,
        threads=1,
        progress=False,
    )
    return {"bits": (trained.test_loss or math.nan) / math.log(2), "seconds": trained.virtual_seconds or math.nan}


def _sites(link: Link) -> Cluster:
    sites = load_cluster("sites-1g")
    return replace(sites, network=replace(sites.network, between=link))


def _timed(
    name: str, options: dict[str, Any], sites: Cluster, workers: int, weights: int, steps: int, seconds: float
) -> tuple[SimulatedWorld, list[list[float]]]:
    """The world in which the strategy has run without the mathematics, and when each worker's steps ended."""
    chosen = strategy(name, DEFAULT_RULE, options)
    servers = int(capabilities_of(chosen).asynchronous)
    places = Placement(sites.nodes, servers + workers, 1)

    def program(comm: SimulatedCommunicator) -> list[float]:
        pace = Pace(sites if comm.rank >= servers else replace(sites, stragglers=()), places, comm.rank)
        objective = Charged(Uncomputed(weights, torch.float32), comm, pace, lambda *_: seconds, lambda _: 0.0)
        task = Task(objective, Shard.at(Lengths(steps * workers), comm, servers, 1, 0), FixedEpochs(1))
        return [comm.clock() for _ in chosen.run(task, comm)]

    world = SimulatedWorld(servers + workers, NetworkCosts(sites, places))
    return world, world.run(program)[servers:]


if __name__ == "__main__":
    function, arguments, _, out = sys.argv[1:]
    trials: dict[str, Callable[..., Row | list[Row]]] = {"hours": hours, "goodput": goodput, "loss": loss}
    found = trials[function](**json.loads(arguments))
    make_folder(Path(out))
    write_json(SweepDirectory(Path(out)).results, found if isinstance(found, list) else [found])
