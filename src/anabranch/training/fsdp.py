"""`--parallelism fsdp`: a replica whose processes each hold some rows of every parameter and take a part of the batch.

As with other model parallelism, the strategy runs between the ranks that hold the same shard (see `replica.py`).
"""

from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh

from anabranch.comm.base import Communicator
from anabranch.comm.torch.mesh import open_worker_mesh
from anabranch.errors import PeerLost
from anabranch.models import DBN
from anabranch.models.frozen import compute_digest
from anabranch.models.fully_sharded import FullyShardedNetwork
from anabranch.models.meta import copy_without_weights, replace_parameters
from anabranch.models.pretrained import build_meta_model, check_causal, map_pretrained_weights
from anabranch.models.state import ModuleState
from anabranch.objectives.numerics import FLOAT32
from anabranch.strategies import EpochReport
from anabranch.training.build import (
    build_model,
    build_unchecked_model,
    building_in_files,
    building_on_meta,
    drawing_initial_weights,
)
from anabranch.training.checkpoint.shards import Sharding
from anabranch.training.checkpoint.weights import StoredWeights
from anabranch.training.evaluator import share_evaluation
from anabranch.training.initial_weights import is_needed, open_source
from anabranch.training.journal import RunJournal
from anabranch.training.replica import LockstepJournal, ModelReplica, split_into_replicas
from anabranch.training.run import NO_OBJECTS, ResolvedRun
from anabranch.utils.notices import notice
from anabranch.utils.tensorfile import allocate_file_backed
from anabranch.utils.torch_compat import is_batch_norm


class FsdpReplica(ModelReplica):
    """A `ModelReplica` that is sharded with FSDP. The first worker's processes evaluate it together.

    The trained model is gathered into memory that is mapped from an anonymous file, one parameter at a time.

    Args:
        comm: Communicator of all ranks.
        worker: Communicator of this worker's ranks.
        team: Communicator of the ranks that hold the same shard.
        mesh: The ranks of `worker`, for torch.
        run: The resolved run.
        folder: Directory for the anonymous files, or None for the system's temporary directory.
    """

    def __init__(
        self,
        comm: Communicator,
        worker: Communicator,
        team: Communicator,
        mesh: DeviceMesh,
        run: ResolvedRun,
        folder: Path | None,
    ) -> None:
        self.team, self._worker, self._run, self._folder, self._is_leader = team, worker, run, folder, comm.rank == 0
        with drawing_initial_weights(run.seed):
            module, weights, self.user_module = self._open_model()
            if is_needed(run.config):
                weights = _replace_weights(module, weights, open_source(run.config, module))
            self._full = copy_without_weights(module) if self.user_module is None else self.user_module
            frozen = {name: "" for name, p in module.named_parameters() if not p.requires_grad}
            self.network = FullyShardedNetwork(
                module,
                _hashing(weights, frozen),
                worker,
                mesh,
                run.numerics.device,
                autocasts=run.numerics.precision == "bf16-mixed",
            )
        self.sharding = Sharding(self.network.layout, worker, frozen)
        if run.model.kind == "hf":
            check_causal(run.model.name, self.network, self._full.config)
        if self._is_leader and any(is_batch_norm(part) and part.training for part in module.modules()):
            notice(
                "With FSDP, batch normalization sees only each process's part of a batch, as with DDP. The result "
                "differs from that of an unsharded run."
            )

    def _open_model(self) -> tuple[nn.Module, Iterable[tuple[str, Tensor]], nn.Module | None]:
        """Return the model with its parameters on the meta device, their initial values, and the caller's module."""
        run = self._run
        if run.model.kind == "hf" and not run.model.has_random_weights:
            module = build_meta_model(run.model.name, real_buffers=True).to(run.numerics.weight_dtype)
            if (weights := map_pretrained_weights(run.model.name, module)) is not None:
                return module, weights.items(), None
        elif run.model.kind == "transformer":
            with building_on_meta():
                module = build_unchecked_model(run.config.model, run.seed, run.numerics)
            return module, module.iter_initial_weights(), None  # type: ignore[operator]
        if run.user_objects.build is not build_model:
            full = run.user_objects.build(run.config.model, run.dataset, run.seed, run.numerics)
            return copy_without_weights(full), full.named_parameters(), full
        with building_in_files(self._folder):
            full = build_model(run.config.model, run.dataset, run.seed, replace(run.numerics, device=FLOAT32.device))
        return copy_without_weights(full), full.named_parameters(), None

    def create_journal(self, *args: Any, **options: Any) -> RunJournal:
        return _FsdpJournal(self, self._worker, *args, **options)

    def may_change(self, name: str) -> bool:
        return False

    def get_state_tensors(self) -> dict[str, Tensor]:
        """Return the model's buffers. A checkpoint has the parameters in each process's own state."""
        return self.network.list_persistent_buffers()

    def get_stored_model(self) -> nn.Module:
        return self._full

    def prepare_model(self, journal: RunJournal) -> nn.Module:
        ModuleState(self.network).load_buffers(journal.model)
        return self.network

    def build_classifier(self, dbn: DBN, journal: RunJournal) -> nn.Module:
        raise AssertionError("The options of a DBN exclude FSDP.")

    def get_full_model(self, shard: nn.Module) -> nn.Module:
        return self._full

    def get_evaluated_model(self, shard: nn.Module) -> nn.Module:
        return shard

    def helping_leader(self) -> AbstractContextManager[None]:
        return share_evaluation(self._run, self.network).led_by_first() if self.team.rank == 0 else nullcontext()

    def handle_peer_lost(self, error: PeerLost) -> PeerLost:
        return error

    def gather(self, shard: nn.Module, journal: RunJournal) -> None:
        """Gather the first worker's weights on the leader, and make room for them wherever `fit` returns the model."""
        is_returned = self._run.user_objects.finished is not NO_OBJECTS.finished
        if next(self._full.parameters()).is_meta and (self._is_leader or is_returned):
            sizes = [p.numel() for p in self._full.parameters()]
            flat = allocate_file_backed(sum(sizes), self._run.numerics.weight_dtype, self._folder)
            views = iter(flat.split_with_sizes(sizes))
            replace_parameters(self._full, lambda _, p: nn.Parameter(next(views).view(p.shape), p.requires_grad))
        if self.team.rank == 0:
            self.network.gather_into(self._full if self._is_leader else None)


def _replace_weights(
    module: nn.Module, weights: Iterable[tuple[str, Tensor]], source: StoredWeights
) -> Iterator[tuple[str, Tensor]]:
    """Load the buffers of `module` from `source`, and return `weights` with the values of those that it has."""
    for name, buffer in module.named_buffers():
        if name in source.specs:
            buffer.copy_(source.read(name))
    return ((name, source.read(name).to(x.dtype) if name in source.specs else x) for name, x in weights)


def _hashing(weights: Iterable[tuple[str, Tensor]], digests: dict[str, str]) -> Iterator[tuple[str, Tensor]]:
    """Yield `weights`, and meanwhile fill in the hashes of those that `digests` names."""
    for name, values in weights:
        if name in digests:
            digests[name] = compute_digest(values)
        yield name, values


class _FsdpJournal(LockstepJournal):
    """The journal of a process of `replica`. Each process saves its own shard."""

    measures_collectively = False

    def __init__(
        self, replica: FsdpReplica, worker: Communicator, comm: Communicator, *args: Any, **options: Any
    ) -> None:
        super().__init__(worker, comm, *args, **options)
        comm.allreduce(has_hooks := torch.tensor([int(bool(self._user_hooks))], device="cpu"), "max")
        self._model_replica, self._is_watched = replica, bool(has_hooks) and replica.user_module is not None

    def is_evaluating(self) -> bool:
        """Return whether anything looks at the model after an epoch, and so needs the weights of all workers."""
        return self._is_watched or super().is_evaluating()

    def on_epoch(self, report: EpochReport) -> bool:
        self._update_user_module()
        return super().on_epoch(report)

    def end(self) -> None:
        self._update_user_module()
        super().end()

    def _helping_leader(self) -> AbstractContextManager[None]:
        return self._model_replica.helping_leader()

    def _get_visible_model(self) -> nn.Module | None:
        return self._model_replica.user_module

    def _update_user_module(self) -> None:
        """Give the user's module the current weights, if a callback might look at them."""
        if self._is_watched:
            self._model_replica.gather(self._model_replica.network, self)


@contextmanager
def open_fsdp_replica(comm: Communicator, run: ResolvedRun, folder: Path | None) -> Iterator[FsdpReplica]:
    """Connect the processes of each worker, shard the model among them, and yield this rank's replica. Collective."""
    worker, team = split_into_replicas(comm, run.model_parallel_size, by_rows=True)
    with open_worker_mesh(comm, worker, run.numerics.device) as mesh:
        yield FsdpReplica(comm, worker, team, mesh, run, folder)
