"""Loading the newest checkpoint of a run, and checking that it belongs to the model."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, cast

import torch
from torch import Tensor, nn

from anabranch.comm.tensors import broadcast_text
from anabranch.errors import CheckpointError
from anabranch.migrations.checkpoints import add_loss_parameters
from anabranch.models.frozen import compute_digest
from anabranch.models.state import ENCODED
from anabranch.strategies import TaskState
from anabranch.training.checkpoint.format import MODEL_FILE, Progress, get_rank_file, read_state, verify
from anabranch.training.checkpoint.shards import RowOffsets, Sharding, reshard
from anabranch.training.run_directory import RunDirectory, list_checkpoints
from anabranch.utils.copy_on_write import get_address
from anabranch.utils.notices import notice
from anabranch.utils.status import logger
from anabranch.utils.tensorfile import read_tensor_file
from anabranch.utils.zeros import restore_zeros


@dataclass(frozen=True)
class Checkpoint:
    """A loaded checkpoint: the run's progress, the model's tensors, and this rank's training state.

    Attributes:
        omitted: Hashes of the frozen parameters that the checkpoint does not store, by name.
        was_sharded: Whether workers that were sharded with FSDP wrote it. It then has no frozen parameters.
        plan: The settings under which it was written, if the run's have changed since.
        generation: The least generation with which a site continues from it.
        job: A site's record of its job. It is empty before format 6.
    """

    number: int
    progress: Progress
    model: dict[str, Tensor]
    state: TaskState
    omitted: dict[str, str] = field(default_factory=dict)
    was_sharded: bool = False
    plan: dict[str, Any] | None = None
    generation: int = 0
    job: dict[str, Any] = field(default_factory=dict)


def load_newest(
    folder: Path, rank: int, sharding: Sharding | None = None, verified: Path | None = None
) -> Checkpoint | None:
    """Load the newest checkpoint in `folder` with the training state of worker `rank`, or return None if there is none.

    With `sharding`, the state is that of this process's part, and all parts of the worker must call this function.
    `verified` is the result of `select_checkpoint`. If given, that checkpoint is loaded, and not hashed again.
    """
    checkpoints = [verified] if verified else list_checkpoints(folder)
    if not checkpoints:
        return None
    newest = checkpoints[-1]
    content = read_state(newest)
    stored = RowOffsets.from_json(content["sharding"]) if "sharding" in content else None
    files = _Files(newest, content, stored.parts if stored else 1)
    files.verify(rank, sharding, with_first=bool(stored and not sharding), only_unlisted=bool(verified))
    model, parts = read_tensor_file(newest / MODEL_FILE), files.read_worker(rank)
    if sharding:
        source = stored or RowOffsets.divide(sharding.layout.shapes, 1)
        _check_same_parameters(sharding, stored, model, parts, folder.parent)
        tensors = reshard(parts, source, sharding.offsets, sharding.comm.rank, rank == sharding.comm.rank == 0)
    elif stored:
        unsharded = RowOffsets.divide(stored.shapes, 1)
        tensors = reshard(parts, stored, unsharded, 0, rank == 0)
        model |= _assemble_parameters(files.read_worker(0), stored, newest)
    else:
        (tensors,) = map(restore_zeros, parts)
    progress = Progress(**content["progress"])
    ended = progress.running.pop("ended", False)
    state = TaskState(tuple(progress.errors), progress.steps, tensors, ended, progress.running.pop("position", 0))
    changes = content.get("plan"), content.get("generation", 0), content.get("job", {})
    return Checkpoint(
        int(newest.name), progress, model, state, content.get("omitted", {}), stored is not None, *changes
    )


@dataclass(frozen=True)
class _Files:
    """The files of the checkpoint in `folder`, given the `content` of `state.json` and the `parts` of a worker."""

    folder: Path
    content: dict[str, Any]
    parts: int

    def _list_files(self, worker: int) -> list[str]:
        # A task that runs on fewer ranks, such as fine-tuning on one, saves no state for the other ranks.
        parts = range(self.parts if worker < self.content["ranks"] else 0)
        return [get_rank_file(worker * self.parts + part) for part in parts]

    def _get_replicated(self, file: str) -> list[str]:
        return list(self.content.get("replicated", {}).get(file, ()))

    def verify(self, worker: int, sharding: Sharding | None, *, with_first: bool, only_unlisted: bool) -> None:
        """Verify the files that `worker` needs, and `with_first` those of worker 0. Its parts divide the work.

        With `only_unlisted`, skip the files for which `state.json` has a checksum.
        """
        files = self._list_files(worker)
        first = self._list_files(0) if worker and (with_first or any(map(self._get_replicated, files))) else []
        names = [MODEL_FILE, *files, *first]
        if only_unlisted:
            names = [name for name in names if name not in self.content["files"]]
        problem = ""
        try:
            for name in names[sharding.comm.rank :: sharding.comm.size] if sharding else names:
                verify(self.folder, name, self.content)
        except CheckpointError as error:
            if not sharding:
                raise
            problem = str(error)
        if sharding:
            problems = cast(list[str], sharding.comm.gather(problem) or [""])
            if problem := broadcast_text(sharding.comm, max(problems)):
                raise CheckpointError(problem)

    def read_worker(self, worker: int) -> list[dict[str, Tensor]]:
        """Return the state of each part of `worker`. It is mapped into memory, so only what is used gets read."""
        parts = []
        for part, file in enumerate(self._list_files(worker)):
            first = read_tensor_file(self.folder / get_rank_file(part)) if (names := self._get_replicated(file)) else {}
            parts.append(read_tensor_file(self.folder / file) | {name: first[name] for name in names})
        return parts or [{}] * self.parts


def _assemble_parameters(parts: list[dict[str, Tensor]], stored: RowOffsets, checkpoint: Path) -> dict[str, Tensor]:
    if any("weights" not in tensors for tensors in parts):
        raise CheckpointError(
            f"Checkpoint {checkpoint} was written by sharded workers, and their strategy saved no tensor 'weights' "
            "from which to assemble the model. Resume with the original model parallelism."
        )
    flat = reshard([{"weights": x["weights"]} for x in parts], stored, RowOffsets.divide(stored.shapes, 1), 0)
    pieces = flat["weights"].split_with_sizes([shape.numel() for shape in stored.shapes.values()])
    return {name: piece.view(shape) for (name, shape), piece in zip(stored.shapes.items(), pieces, strict=True)}


def _check_same_parameters(
    sharding: Sharding, stored: RowOffsets | None, model: dict[str, Tensor], parts: list[dict[str, Tensor]], run: Path
) -> None:
    """Raise unless the checkpoint's flat weights consist of the parameters that are trained now."""
    shapes = sharding.layout.shapes
    saved: dict[str, torch.Size] = dict(stored.shapes) if stored else {name: x.shape for name, x in model.items()}
    names = [*shapes, *saved] if stored else list(shapes)
    if differing := [name for name in names if saved.get(name) != shapes.get(name)]:
        raise _different_model_error(run, f"tensor {differing[0]} differs")
    if stored and list(saved) != list(shapes):
        raise _different_model_error(run, "the parameters have another order")
    weights = None if stored else parts[0].get("weights")
    if weights is not None and len(weights) != sum(shape.numel() for shape in shapes.values()):
        raise _different_model_error(run, "other parameters were trained")


def complete_model(
    checkpoint: Checkpoint,
    model: dict[str, Tensor],
    folder: RunDirectory,
    may_change: Callable[[str], bool],
    sharding: Sharding | None,
    is_leader: bool,
) -> Checkpoint:
    """Return `checkpoint` with an entry for each tensor of the newly built `model`, and raise if they do not match."""
    if completed := add_loss_parameters(checkpoint.model, model):
        notice("The run has not trained the parameters of its loss so far. It does from now on, with a new optimizer.")
        checkpoint = replace(checkpoint, model=completed, state=replace(checkpoint.state, tensors={}))
    saved, omitted = checkpoint.model, checkpoint.omitted
    if sharding:
        for name, digest in sharding.frozen.items():
            if digest != (compute_digest(saved[name]) if name in saved else omitted.get(name, digest)):
                raise CheckpointError(
                    f"The run in {folder.path} was started with different frozen parameters ({name} differs), which "
                    "sharded workers cannot restore. Load the same base model, and seed its random layers."
                )
        others = {name: x for name, x in saved.items() if name not in sharding.layout.shapes}
        saved, omitted = {name: x for name, x in others.items() if name in model or may_change(name)}, {}
    elif checkpoint.was_sharded:
        tied = {get_address(model[name]): x for name, x in saved.items() if name in model and get_address(model[name])}
        missing = {name: x for name, x in model.items() if name not in saved}
        saved = saved | {name: x for name, x in missing.items() if isinstance(x, nn.Parameter)}
        saved |= {name: tied[get_address(x)] for name, x in missing.items() if get_address(x) in tied}
    else:
        saved = saved | {name: model[name] for name in omitted if name in model}
    _check_same_model(saved, model, folder.path, may_change)
    recovered = _recover_frozen(omitted, model, folder)
    if recovered and is_leader:
        logger.info(f"Restoring the run's frozen parameters, because the model's differ ({min(recovered)}).")
    return replace(checkpoint, model=saved | recovered, omitted=omitted)


def _check_same_model(
    saved: dict[str, Tensor], model: dict[str, Tensor], folder: Path, may_change: Callable[[str], bool]
) -> None:
    saved_layout, current_layout = (
        {name: (t.shape, t.dtype) for name, t in tensors.items()} for tensors in (saved, model)
    )
    # An entry of extra state is stored under one of two names, depending on whether it is a tensor.
    replaced = {name.removesuffix(ENCODED) for name in saved_layout if may_change(name)}
    names = (name for name in saved_layout.keys() | current_layout.keys() if name.removesuffix(ENCODED) not in replaced)
    differing = sorted(name for name in names if saved_layout.get(name) != current_layout.get(name))
    if differing:
        raise _different_model_error(folder, f"tensor {differing[0]} differs")


def _different_model_error(folder: Path, reason: str) -> CheckpointError:
    return CheckpointError(
        f"The checkpoints in {folder} belong to a different model ({reason}). Restore the original model code, or "
        "start a new run."
    )


def select_unchanged(digests: dict[str, str], model: dict[str, Tensor]) -> dict[str, str]:
    """Return those `digests` that the tensors of the same names in `model` still have."""
    return {name: digest for name, digest in digests.items() if name in model and compute_digest(model[name]) == digest}


def _recover_frozen(digests: dict[str, str], model: dict[str, Tensor], folder: RunDirectory) -> dict[str, Tensor]:
    """Return the run's values of the frozen parameters that differ in `model`, as unseeded random layers do."""
    changed = {name: digests[name] for name in sorted(digests.keys() - select_unchanged(digests, model).keys())}
    if not changed:
        return {}
    source = next((path for path in (folder.frozen, folder.model) if path.is_file()), None)
    stored = read_tensor_file(source) if source else {}
    if source == folder.model:
        stored = {name.partition(".")[2]: tensor for name, tensor in stored.items()}
    if lost := sorted(changed.keys() - select_unchanged(changed, stored).keys()):
        raise CheckpointError(
            f"The run in {folder.path} was started with different frozen parameters ({lost[0]} differs), and "
            f"{folder.frozen.name} is missing or damaged. Load the same base model, or start a new run."
        )
    return {name: stored[name] for name in changed}
