"""The commands that run a planned job."""

import math
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

from anabranch.comm.compression import NONE
from anabranch.comm.long_link import CONNECTIONS, MAX_CONNECTIONS, choose_connections
from anabranch.errors import UsageError
from anabranch.job.shared_settings import describe_strategy
from anabranch.models.transformer_shape import LORA_EXAMPLE, TransformerShape, lists_sizes
from anabranch.planning.batches import count_passes, divide_into_passes
from anabranch.planning.operations import MILESTONES
from anabranch.planning.scripts import FIRST_NODE, KEYS, to_file_name
from anabranch.planning.sites import name_sites
from anabranch.planning.topology import RelayLink, Topology
from anabranch.planning.transformer_profile import TransformerSizes
from anabranch.planning.workers import Share
from anabranch.simulation.profiles import ModelProfile
from anabranch.sites import parse_relay_address
from anabranch.strategies import Strategy
from anabranch.strategies.registry.declaration import declared_flags, get_capabilities
from anabranch.strategies.registry.parser import ParsedStrategy
from anabranch.training.config.model import RANDOM_WEIGHTS, ModelDescription
from anabranch.training.config.resolution import SITE_CHECKPOINT_SECONDS

DATA, COORDINATOR, MODEL = "DATA", "https://HOST:29400", "MODULE:FUNCTION"
"""The placeholders for the options that a plan was not given."""
TCP_WINDOW = 4 << 20
"""The bytes that one connection carries per round trip, with Linux's default buffers."""

_RENDEZVOUS = f'"${{{FIRST_NODE}}}:29500"'
_WEIGHT_FILES = ("*.safetensors", "pytorch_model*.bin")
_STANDALONE = "--standalone --local-addr 127.0.0.1"
_DTYPES = {"bf16": "bf16-mixed", "fp32": "float32", "tf32": "tf32", "fp64": "float64"}
_MAX_WARM_UP, _EVALUATIONS = 2000, 20
_MIN_SPACING = 100
_BETA_2 = 0.99  # that of the runs behind the loss penalty (Charles et al. 2025)


@dataclass(frozen=True)
class Job:
    """The settings that the commands of all strategies share.

    Attributes:
        model: The model as `train` names it.
        topology: The workers. If they are unequal, it has as many, all like the slowest.
        has_half_gradients: Whether the plan sends gradients in 16 bits.
        is_unequal: Whether the sites differ from each other.
        relay: The coordinator's link, if the sites' traffic passes through it.
        backup: The URL of the backups.
        split: The `auto` that the commands name in place of its choice, if the sites split their batches.
    """

    model: str
    topology: Topology
    steps: int
    data: str | None
    coordinator: str | None
    has_half_gradients: bool
    is_unequal: bool = False
    relay: RelayLink | None = None
    optimizer: str = "adamw"
    backup: str | None = None
    split: ParsedStrategy | None = None

    @property
    def has_sites(self) -> bool:
        """Whether each worker starts on its own, as a site."""
        topology = self.topology
        is_far = topology.link_key == "between_sites" or choose_connections(2 * topology.link.latency)
        return bool(is_far) and topology.workers > 1 and topology.per_node == 1

    @property
    def _is_language_model(self) -> bool:
        return self.model.partition(":")[0] in ("transformer", "hf", "gpt") or self.has_count

    @property
    def has_count(self) -> bool:
        """Whether the model is named by its count, so that its vocabulary grows if the data need that."""
        return TransformerShape.parse_count(self.model) is not None

    def count_connections(self, processes: int | None = None) -> tuple[int, int]:
        """Return the connections to each peer that a process opens by default, and those that fill the link.

        `processes` is the size of the smallest worker.
        """
        topology, round_trip = self.topology, 2 * self.topology.link.latency
        if not self.has_sites:
            return 0, 0
        link = self.relay.limit(topology.link, topology.workers, topology.ends) if self.relay else topology.link
        in_flight = min(link.bandwidth, 1e15) * round_trip / ((processes or topology.size) * (topology.workers - 1))
        return choose_connections(round_trip, topology.workers), math.ceil(in_flight / TCP_WINDOW)

    def find_obstacle(self, strategy: Strategy) -> str | None:
        """Return why the sites cannot run `strategy` in any loop, or None if they can."""
        if get_capabilities(strategy).exchange.sites == "elastic":
            return None
        if self.is_unequal:
            return "it needs equal sites"
        return "a plan cannot price it through the relay, so it needs the direct path" if self.relay else None

    def make_commands(
        self,
        parsed: ParsedStrategy,
        strategy: Strategy,
        shares: Sequence[Share],
        outer: Mapping[str, float],
        learning_rate: float | None = None,
    ) -> tuple[str, ...]:
        """Return the command of the coordinator and those of the sites, or the one command for all nodes.

        `outer` holds the options of the strategy that the plan has chosen.

        Raises:
            UsageError: If `train` cannot run `strategy` on the workers `shares`.
        """
        self._check_trainable(parsed, strategy, shares)
        common = [*self._list_data(), "--model", self.model, *self._list_strategy(parsed, strategy, outer)]
        folder = f"runs/{to_file_name((self.split or parsed).label)}"
        if not self.has_sites:
            return (self._make_cluster_command([*common, *self._list_training(shares, 0, learning_rate)], folder),)
        self._check_sites(strategy)
        training = [[*common, *self._list_training(shares, site, learning_rate)] for site in range(len(shares))]
        return (self._host_coordinator(), *self._iter_site_commands(strategy, shares, training, folder))

    def _check_trainable(self, parsed: ParsedStrategy, strategy: Strategy, shares: Sequence[Share]) -> None:
        capabilities = get_capabilities(strategy)
        if getattr(shares[0].profile.transformer, "lora_rank", 0):
            raise UsageError(f"LoRA needs your own loop or trainer. Start from {LORA_EXAMPLE}")
        if self.model and (lacking := {share.step.layout.dtype for share in shares} - _DTYPES.keys()):
            raise UsageError(f"`train` has no {min(lacking)}. Plan with --dtype fp32, or use `spread` in your own loop")
        if not all(share.step.layout.autocast for share in shares):
            raise UsageError("`train` cannot execute this model or layout. Use `spread` in your own loop")
        if parsed.user_strategy is not None:
            raise UsageError("a strategy object has no name on the command line")
        if capabilities.asynchronous:
            raise UsageError("asynchronous strategies need a placement of their servers")
        if any(share.topology.size > 1 for share in shares) and capabilities.exchange.needs_full_model:
            raise UsageError("each GPU would need the full model")

    def _check_sites(self, strategy: Strategy) -> None:
        try:
            describe_strategy(strategy, "join")
        except UsageError:
            raise UsageError("sites that start separately do not support the strategy or its options") from None
        if obstacle := self.find_obstacle(strategy):
            raise UsageError(obstacle)

    def _make_cluster_command(self, training: Sequence[object], folder: str) -> str:
        topology = self.topology
        if topology.workers % min(topology.per_node, topology.workers):
            raise UsageError("the nodes would have unequal numbers of workers")
        nodes = -(-topology.workers // topology.per_node) * topology.span
        options = [*training, "--workers", topology.workers, *self._list_backup(), "--out", folder]
        return _launch(nodes, topology.workers * topology.size // nodes, options)

    def _iter_site_commands(
        self, strategy: Strategy, shares: Sequence[Share], training: Sequence[Sequence[object]], folder: str
    ) -> Iterator[str]:
        """Yield each site's command, which adds the way to the job to its `training` options."""
        chosen, needed = self.count_connections(min(share.topology.size for share in shares))
        prefix = f"env {CONNECTIONS}={min(needed, MAX_CONNECTIONS)} " if needed > chosen > 0 else ""
        required = ["--min-sites", len(shares)]
        if get_capabilities(strategy).exchange.sites == "elastic":  # The others train on while a site rejoins.
            required = [
                "--start-sites",
                len(shares),
                "--min-sites",
                len(shares) - 1,
            ]
        names = name_sites([each.batch for each in shares], is_split=bool(self.split))
        for site, (share, name) in enumerate(zip(shares, names, strict=True)):
            options = [*training[site], "--join", self.coordinator or COORDINATOR, *required, "--site", name]
            options += ["--token-file", f"site-{site}.token"] if self.relay else []
            options += ["--wait-for-job"] if self.split and site else []  # The first site's batch is the job's.
            nodes = share.topology.span
            options += [*self._list_backup(), "--out", f"{folder}-site-{site}"]
            yield prefix + _launch(nodes, share.topology.size // nodes, options)

    def make_join_commands(self, shares: Sequence[Share]) -> tuple[str, ...]:
        """Return the short command of each site but the first. A coordinator on the direct path has no tokens."""
        if not self.relay:
            return ()
        commands = []
        for site, share in enumerate(shares[1:], 1):
            options = [
                f"site-{site}.token",
                *self._list_data(),
                *self._list_batch(shares, site),
                *self._list_speed(share),
            ]
            options += ["--join", self.coordinator or COORDINATOR]
            options += [] if _is_published(self.model) else ["--model", self.model]
            command = shlex.join(["anabranch", "join", *map(str, options), *self._list_backup()])
            commands.append(_add_launcher(share.topology.span, share.topology.size // share.topology.span, command))
        return tuple(commands)

    def _list_backup(self) -> list[str]:
        return ["--backup", self.backup] if self.backup else []

    def _list_data(self) -> list[str]:
        data = self.data or DATA
        return [f"--data={data}"] if data.startswith("-") else ["--data", data]  # A path may begin with a dash.

    def _list_batch(self, shares: Sequence[Share], site: int) -> list[object]:
        share = shares[site]
        passes = count_passes(share.step.layout, share.batch)
        size = share.batch // passes
        if self.split and site:
            return ["--batch-size", size]
        if self.split:
            size, passes = divide_into_passes(shares)
        return ["--batch-size", size, "--accumulate", passes]

    def count_split_steps(self, shares: Sequence[Share]) -> int:
        """Return the steps in which the batch of `divide_into_passes` covers the budget."""
        return math.ceil(self.steps * sum(share.batch for share in shares) / math.prod(divide_into_passes(shares)))

    def _list_speed(self, share: Share) -> Iterator[str]:
        yield from ("--dtype", _DTYPES[share.step.layout.dtype])
        yield from ("--compile",) if self.topology.cluster.nodes.accelerator and self._is_language_model else ()
        yield from ("--recompute",) if share.step.layout.recomputation == "full" else ()

    def _host_coordinator(self) -> str:
        address = self.coordinator or COORDINATOR
        hosting = ["--no-keys", "--listen", address]
        if self.relay:  # The sites may know the machine by the address of its NAT.
            host, port = parse_relay_address(address)
            hosting = ["--listen", f"{'[::]' if ':' in host else '0.0.0.0'}:{port}", "--keys", KEYS]
        return shlex.join(["anabranch", "coordinator", *hosting])

    def _list_strategy(
        self, parsed: ParsedStrategy, strategy: Strategy, outer: Mapping[str, float]
    ) -> Iterator[object]:
        if self.split:
            yield from ("--strategy", self.split.name, *self.split.words, "--split-batches")
            return
        capabilities, flags = get_capabilities(strategy), declared_flags(type(strategy))
        yield from ("--strategy", parsed.name, *parsed.words)
        for name in ("every", "local_after"):  # `train` would choose these for the length of the data.
            if name in flags and name not in parsed.options and (value := getattr(strategy, flags[name])) is not None:
                yield from (f"--{name.replace('_', '-')}", value)
        is_plain = capabilities.averages_gradients and capabilities.exchange.codec == NONE and "compress" in flags
        if self.has_half_gradients and is_plain and "compress" not in parsed.options and self.topology.workers > 1:
            yield from ("--compress", "bf16")
        for name, value in outer.items():
            yield from (f"--{name.replace('_', '-')}", value)

    def _space(self, times: int) -> int:
        """Return the steps between events that happen up to that many `times`, but too rarely to slow a short run."""
        return min(self.steps, max(_MIN_SPACING, self.steps // times))

    def _list_training(self, shares: Sequence[Share], site: int, learning_rate: float | None) -> Iterator[object]:
        share = shares[site]
        steps = self.count_split_steps(shares) if self.split else self.steps
        layout = share.step.layout
        yield from (*self._list_batch(shares, site), "--max-steps", steps, "--optimizer", self.optimizer)
        default: Any = 1e-3
        with suppress(UsageError):
            defaults = ModelDescription.parse(self.model).training_defaults
            default = defaults.get("learning_rate", default) if defaults.get("optimizer") == "adamw" else default
        yield from ("--learning-rate", f"{learning_rate or default:.3g}", "--schedule", "cosine")
        yield from ("--warm-up-steps", min(self.steps // 20, _MAX_WARM_UP), "--clip-norm", 1)
        yield from ("--beta2", _BETA_2, "--decay", "weights", "--eval-every", self._space(_EVALUATIONS))
        yield from ("--checkpoint-seconds", SITE_CHECKPOINT_SECONDS)  # rarely, since a plan does not price them
        yield from ("--keep-every", self._space(MILESTONES))
        yield from ("--device", "cuda") if self.topology.cluster.nodes.accelerator else ()
        yield from ("--parallelism", "fsdp", "--model-parallel", layout.data) if layout.data > 1 else ()
        yield from self._list_speed(share)


def _is_published(model: str) -> bool:
    """Return whether a site can take `model` from the job, which it cannot if that is code or a folder."""
    with suppress(UsageError):
        description = ModelDescription.parse(model)
        return description.kind != "function" and not Path(description.with_absolute_folder().name).is_absolute()
    return False


def name_model(model: Any, profile: ModelProfile) -> str | None:
    """Return the `--model` with which `train` builds the planned model, a placeholder, or None if it cannot."""
    is_text = isinstance(model, str)
    is_sized = is_text and (lists_sizes(model) or TransformerSizes.parse_count(model) is not None)
    if (sizes := profile.transformer) and (is_sized or isinstance(model, TransformerShape | int | float)):
        shape = TransformerShape(**{size.name: getattr(sizes, size.name) for size in fields(TransformerShape)})
        return _name_shape(model, shape) if str(shape) == str(sizes) else None  # without experts, windows or adapters
    if not (is_text or hasattr(model, "__fspath__")):
        return MODEL
    text = str(model) if ":" in str(model) or (re.fullmatch(r"[\w-]+", str(model)) and not sizes) else f"hf:{model}"
    kind = text.partition(":")[0]
    if kind not in ("hf", "gpt"):
        return text
    description = ModelDescription.parse(text).with_absolute_folder()
    folder = Path(description.name)
    has_weights = not folder.is_absolute() or any(any(folder.glob(pattern)) for pattern in _WEIGHT_FILES)
    if kind == "hf" and not (has_weights or description.has_random_weights):
        text = f"{text},{RANDOM_WEIGHTS}"
    text = re.sub(r"(?<=[:,])context=\d+,?", "", text).rstrip(",:")
    return f"{text}{',' if ':' in text else ':'}context={profile.sequence_length}"


def _name_shape(model: Any, shape: TransformerShape) -> str:
    """Return the name of the `shape` of `model`. A count that has chosen the vocabulary stays, so that it can grow."""
    if isinstance(model, TransformerShape) or lists_sizes(str(model)):
        return str(shape)
    count, _, others = (model if isinstance(model, str) else f"{model:.0f}").partition(",")
    sizes = TransformerShape.parse_sizes(others, count) | {"sequence_length": shape.sequence_length}
    if "vocabulary" in sizes:
        return str(shape)
    return ",".join([count.replace(" ", ""), *(f"{name}={str(value).lower()}" for name, value in sizes.items())])


def _launch(nodes: int, per_node: int, options: Sequence[object]) -> str:
    backend = "torch" if nodes * per_node > 1 else "single"  # Slurm would otherwise select MPI.
    train = shlex.join(["anabranch", "train", *map(str, options), "--backend", backend, "--auto-resume"])
    return _add_launcher(nodes, per_node, train)


def _add_launcher(nodes: int, per_node: int, command: str) -> str:
    if nodes * per_node == 1:
        return command
    meeting = f"--nnodes {nodes} --rdzv-backend c10d --rdzv-endpoint {_RENDEZVOUS}" if nodes > 1 else _STANDALONE
    return f"torchrun {meeting} --nproc-per-node {per_node} -m {command}"
