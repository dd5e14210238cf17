"""The model in a run's directory, from its end or from any checkpoint, to be read one piece at a time.

Nothing here writes to the run or locks it. All files are opened at once, so training may delete them meanwhile.
"""

import copy
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from anabranch.errors import CheckpointError, UsageError
from anabranch.models.state import load_state_tensors, state_tensors
from anabranch.strategies.registry.catalogue import CATALOGUE
from anabranch.strategies.runtime.roles import list_stored_global_weights
from anabranch.training.checkpoint.format import MODEL_FILE, find_checkpoint, get_rank_file, read_state
from anabranch.training.checkpoint.shards import RowOffsets
from anabranch.training.config.checks import trains_by_steps
from anabranch.training.config.schema import Config
from anabranch.training.run_directory import RunDirectory, list_checkpoints
from anabranch.utils.formatting import shell_quote
from anabranch.utils.notices import notice
from anabranch.utils.tensor_pieces import TensorFile, TensorSpec

NETWORK_PREFIX = "network."
"""The prefix of the network's tensors in the trained model's file."""

_PIECE_ELEMENTS = 1 << 21
_COMPARED_ELEMENTS = 256
_TRIES = 5
_LOCAL = "weights"


class _Range(NamedTuple):
    """The elements from `start` to `stop` of the flattened tensor `key` in a `file`."""

    file: TensorFile
    key: str
    start: int
    stop: int


_Flat = list[_Range]
"""The ranges that make up a flat vector, in order."""


class StoredWeights:
    """The tensors of a stored model, by their names in the module.

    Attributes:
        source: The file or the checkpoint that holds them.
        step: The step of that checkpoint, or None for the trained model.
        is_sharded: Whether processes that shard the model have written it.
        is_common: Whether they are the weights that the workers share, and not those of one worker.
        specs: The dtype and the shape of each tensor.
        metadata: The texts in the header of the model file.
        first_worker: The weights in that file, which `metadata` describes, if they are not these.
    """

    def __init__(self, source: Path, step: int | None = None) -> None:
        self.source = source
        self.step = step
        self.is_sharded = False
        self.is_common = False
        self.specs: dict[str, TensorSpec] = {}
        self.metadata: dict[str, str] = {}
        self.first_worker: StoredWeights | None = None
        self._copies: dict[str, list[_Flat]] = {}  # The tensor is the mean of these.

    def add_file(self, file: TensorFile, prefix: str = "", only: Sequence[str] | None = None) -> None:
        """Add the tensors in `file` whose names begin with `prefix`, or `only` those with the given names."""
        self.metadata = self.metadata or (file.metadata if only is None else {})
        for key, spec in file.specs.items():
            name = key.removeprefix(prefix)
            if key.startswith(prefix) and (only is None or name in only):
                self.add(name, spec, [[_Range(file, key, 0, spec.shape.numel())]])

    def add(self, name: str, spec: TensorSpec, copies: list[_Flat]) -> None:
        """Add or replace the tensor `name`, which is the mean of the `copies`."""
        self.specs[name] = spec
        self._copies[name] = copies

    def copy(self) -> "StoredWeights":
        """Return these weights as an object to which no later `add` applies."""
        copied = copy.copy(self)
        copied.specs, copied._copies = dict(self.specs), dict(self._copies)
        return copied

    def add_ties(self, module: nn.Module) -> None:
        """Give every name of a parameter that `module` has under several names the value of its first name."""
        first_names = {id(parameter): name for name, parameter in module.named_parameters()}
        for name, parameter in module.named_parameters(remove_duplicate=False):
            if (first := first_names[id(parameter)]) in self.specs:
                self.add(name, self.specs[first], self._copies[first])

    def iter_pieces(self, name: str) -> Iterator[Tensor]:
        """Yield the elements of the tensor `name` in order, as flat tensors of a few megabytes."""
        for ranges in zip(*self._copies[name], strict=True):
            for start in range(ranges[0].start, ranges[0].stop, _PIECE_ELEMENTS):
                stop = min(start + _PIECE_ELEMENTS, ranges[0].stop)
                total = ranges[0].file.read(ranges[0].key, start, stop)
                for other in ranges[1:]:
                    total += other.file.read(other.key, start, stop)
                yield total if len(ranges) == 1 else total.div_(len(ranges))

    def read(self, name: str) -> Tensor:
        """Return the tensor `name`."""
        dtype, shape = self.specs[name]
        out = torch.empty(shape.numel(), dtype=dtype, device="cpu")
        start = 0
        for piece in self.iter_pieces(name):
            out[start : start + len(piece)] = piece
            start += len(piece)
        return out.view(shape)

    def find_mismatch(self, module: nn.Module) -> str:
        """Return how the stored parameters differ from those of `module`, or "" if they fit."""
        names = module.state_dict().keys()
        for name, parameter in module.named_parameters():
            if name not in self.specs and (parameter.requires_grad or not self.is_sharded):
                return f"it has no tensor {name}"
            if name in self.specs and (stored := self.specs[name].shape) != parameter.shape:
                return f"{name} has the shape {list(stored)} there, and {list(parameter.shape)} here"
        extra = [name for name in self.specs if name not in names and name.endswith((".weight", ".bias"))]
        return f"its tensor {extra[0]} has no place here" if extra else ""

    def load_into(self, module: nn.Module) -> None:
        """Copy the tensors into `module`. The frozen parameters that a sharded run does not store stay as they are."""
        frozen = {name: x for name, x in state_tensors(module).items() if isinstance(x, nn.Parameter)}
        load_state_tensors(module, frozen | {name: self.read(name) for name in self.specs})


def is_finished(folder: RunDirectory) -> bool:
    """Return whether the model file of the run is its newest model. A run that continues still has the earlier one."""
    return folder.model.is_file() and (folder.summary.is_file() or not list_checkpoints(folder.checkpoints))


def is_final_step(folder: RunDirectory, step: int | None) -> bool:
    """Return whether the trained model is that of `step`. None stands for the newest step of the run."""
    if step is None or not is_finished(folder):
        return is_finished(folder)
    summary = folder.read_summary()
    return bool(summary and summary["tasks"][-1].get("steps") == step)


def check_has_weights(folder: RunDirectory, config: Config, step: int | None) -> None:
    """Raise a `UsageError` unless the run in `folder` has a model at `step`, or with None at any step."""
    if is_final_step(folder, step):
        return
    if config.model.description.kind == "dbn" and step is not None:
        raise UsageError(f"The layers of the DBN in {folder.path} count their steps separately. Remove :{step}.")
    if config.model.description.kind == "dbn":
        if folder.model.is_file():
            return
        remedy = _advise_on_unfinished(folder)
        raise UsageError(f"The run in {folder.path} has not finished: model.safetensors is missing. {remedy}")
    if step is not None:
        find_checkpoint(folder, step)
    elif not list_checkpoints(folder.checkpoints):
        interval = f"It saves one every {config.run.checkpoint_seconds:g} s."
        remedy = _advise_on_unfinished(folder)
        raise UsageError(f"The run in {folder.path} has not finished, and has no checkpoint yet. {interval} {remedy}")


def _advise_on_unfinished(folder: RunDirectory) -> str:
    if folder.is_locked():
        return "It is still training, so try again later."
    return f"Resume it with: anabranch train --resume {shell_quote(folder.path)}"


def open_weights(folder: RunDirectory, config: Config, module: nn.Module, step: int | None = None) -> StoredWeights:
    """Open the model of the run with this `folder` and `config` at `step`, or else its newest one.

    Only the names and the shapes of the parameters of `module` are used. If the workers take local steps, the weights
    are those that they share.
    """
    check_has_weights(folder, config, step)
    if is_final_step(folder, step):
        weights = StoredWeights(folder.model)
        try:
            weights.add_file(TensorFile(folder.model), NETWORK_PREFIX)
        except OSError as error:
            raise CheckpointError(f"Cannot read {folder.model}: {error.strerror}. Restore it from a backup.") from error
        return weights
    problems = dict[Path, str]()
    for _ in range(_TRIES):
        candidates = list_checkpoints(folder.checkpoints) if step is None else [find_checkpoint(folder, step)]
        if not (untried := [path for path in candidates if path not in problems]):
            break
        try:
            weights = _CheckpointReader(folder, untried[-1], config).read(module)
        except (CheckpointError, OSError) as error:
            if untried[-1].exists():  # Otherwise training has just replaced it.
                problems[untried[-1]] = str(error)
            continue
        for path in problems:
            notice(f"Checkpoint {path} is damaged, so that of step {weights.step:,} is used.")
        return weights
    raise CheckpointError(
        next(iter(problems.values()), f"The checkpoints in {folder.path} change too fast. Try again.")
    )


class _CheckpointReader:
    """One reading of the `checkpoint` of the run with this `folder` and `config`."""

    def __init__(self, folder: RunDirectory, checkpoint: Path, config: Config) -> None:
        self._folder = folder
        self._checkpoint = checkpoint
        self._config = config
        self._content: dict[str, Any] = read_state(checkpoint)
        self._sharding = RowOffsets.from_json(self._content["sharding"]) if "sharding" in self._content else None
        self._parts = self._sharding.parts if self._sharding else 1
        self._files: dict[str, TensorFile] = {}

    def read(self, module: nn.Module) -> StoredWeights:
        weights = StoredWeights(self._checkpoint, self._content["progress"]["steps"])
        weights.is_sharded = self._sharding is not None
        weights.add_file(model := self._open(MODEL_FILE))
        if (omitted := list(self._content.get("omitted", ()))) and not self._sharding:
            has_file = self._folder.frozen.is_file()  # The trained model replaces it at the end of the run.
            frozen = TensorFile(self._folder.frozen if has_file else self._folder.model)
            weights.add_file(frozen, "" if has_file else NETWORK_PREFIX, omitted)
        keys, workers = self._choose_vectors()
        weights.is_common = keys != [_LOCAL] or workers > 1
        if self._sharding or weights.is_common:
            shapes = {name: p.shape for name, p in module.named_parameters() if p.requires_grad}
            layout = self._sharding or RowOffsets.divide(shapes, 1)
            if self._sharding or self._has_layout(layout, model):
                weights.first_worker = None if self._sharding else weights.copy()
                self._add_parameters(weights, layout, keys, workers)
            else:
                weights.is_common = False
                notice("The model has changed its trained parameters, so the weights are those of the first worker.")
        weights.add_ties(module)
        for name, file in self._files.items():
            if file.compute_checksum() != self._content["files"].get(name):
                raise CheckpointError(
                    f"Checkpoint {self._checkpoint} is damaged ({name} does not match its checksum). Restore it from a "
                    "backup."
                )
        return weights

    def _open(self, name: str) -> TensorFile:
        if name not in self._files:
            self._files[name] = TensorFile(self._checkpoint / name)
        return self._files[name]

    def _choose_vectors(self) -> tuple[list[str], int]:
        """Return the keys of the tensors that make up the flat weights, and over how many workers to average."""
        parallel = self._config.parallel
        if parallel.strategy in CATALOGUE and not trains_by_steps(CATALOGUE[parallel.strategy]):
            return [_LOCAL], 1
        stored = self._open(get_rank_file(0)).specs
        workers: int = self._content["ranks"]
        is_alone = workers == 1 and parallel.join is None
        # The common weights of post-local are those of its start, and one worker has nobody to average with.
        is_stale = parallel.strategy == "post-local" or (parallel.strategy == "averaging" and is_alone)
        if not is_stale and (keys := list_stored_global_weights(stored)):
            return keys, 1
        has_copies = workers > 1 and _LOCAL not in self._content.get("replicated", {}).get(
            get_rank_file(self._parts), ()
        )
        return [_LOCAL], workers if has_copies and _LOCAL in stored else 1

    def _find_vector(self, worker: int, part: int, keys: Sequence[str]) -> _Flat:
        file = self._open(get_rank_file(worker * self._parts + part))
        if any(key not in file.specs for key in keys):
            file = self._open(get_rank_file(part))  # Worker 0 has stored the same values.
        if missing := [key for key in keys if key not in file.specs]:
            raise CheckpointError(
                f"The strategy has saved no tensor '{missing[0]}' in {self._checkpoint}, from which to assemble the "
                "model. Let the run finish."
            )
        return [_Range(file, key, 0, file.specs[key].shape.numel()) for key in keys]

    def _has_layout(self, layout: RowOffsets, model: TensorFile) -> bool:
        """Return whether worker 0's flat weights have the parameters in its `model` file where `layout` has them."""
        file = self._open(get_rank_file(0))
        if _LOCAL not in file.specs or file.specs[_LOCAL].shape.numel() != sum(map(len, layout.ranges)):
            return False
        for name, span in zip(layout.shapes, layout.ranges, strict=True):
            if name not in model.specs or model.specs[name].shape != layout.shapes[name]:
                return False
            count = min(len(span), _COMPARED_ELEMENTS)
            if not torch.equal(file.read(_LOCAL, span.start, span.start + count), model.read(name, 0, count)):
                return False
        return True

    def _add_parameters(self, weights: StoredWeights, layout: RowOffsets, keys: Sequence[str], workers: int) -> None:
        vectors = [[self._find_vector(worker, part, keys) for part in range(layout.parts)] for worker in range(workers)]
        dtype = vectors[0][0][0].file.specs[keys[0]].dtype
        ends = [0] * layout.parts
        for index, (name, shape) in enumerate(layout.shapes.items()):
            copies: list[_Flat] = [[] for _ in vectors]
            for part in range(layout.parts):
                start = ends[part]
                ends[part] += layout.get_shape(part, index).numel()
                for flat, parts in zip(copies, vectors, strict=True):
                    flat += _cut(parts[part], start, ends[part])
            weights.add(name, TensorSpec(dtype, shape), copies)
        if ends != [sum(each.stop for each in vector) for vector in vectors[0]]:
            raise CheckpointError(f"The weights in {self._checkpoint} do not fit the model. Let the run finish.")


def _cut(vector: _Flat, start: int, stop: int) -> _Flat:
    """Return the ranges that hold the elements from `start` to `stop` of `vector`, which consists of whole tensors."""
    ranges = []
    offset = 0
    for tensor in vector:
        first = max(start - offset, 0)
        last = min(stop - offset, tensor.stop)
        if first < last:
            ranges.append(tensor._replace(start=first, stop=last))
        offset += tensor.stop
    return ranges
