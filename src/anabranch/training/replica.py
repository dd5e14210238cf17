"""Model replicas: a complete model on one rank, or a model sharded across several ranks by model parallelism.

The strategy runs within a data-parallel group (`team`), which consists of the ranks that hold the same shard in each
replica. The strategy therefore does not need to know how the model is sharded.

    --workers 3 --model-parallel 2    replica 0   replica 1   replica 2
        ranks with shard 0                0           2           4        one data-parallel group
        ranks with shard 1                1           3           5        another data-parallel group
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Protocol, cast

import torch
from torch import Tensor, nn

from anabranch.comm.base import Communicator, Feature, Op, get_untimed, kill_this_rank
from anabranch.comm.tensors import hash_tensors
from anabranch.errors import PeerLost, UsageError
from anabranch.models import DBN, RBM
from anabranch.models.flat import allocate_flat_parameters, flat_parameters
from anabranch.models.parallel.layout import UNIT_ALIGNMENT, split_evenly
from anabranch.models.parallel.network import SplitNetwork
from anabranch.models.parallel.pieces import ParameterShards
from anabranch.models.parallel.plan import PlannedLayer, iter_leaf_layers
from anabranch.models.parallel.rbm import SplitRBM
from anabranch.models.parallel.team_sync import LockstepCommunicator
from anabranch.models.state import is_not_a_parameter, load_state_tensors, state_tensors
from anabranch.strategies import EpochReport, TaskState
from anabranch.training.build import build_for_shapes, iter_classifier_layers, iter_model_layers
from anabranch.training.checkpoint.shards import Sharding
from anabranch.training.initial_weights import load_source
from anabranch.training.journal import RunJournal
from anabranch.training.plans import FINE_TUNING, TRAINING
from anabranch.training.pretrain import layer_name
from anabranch.training.run import NO_OBJECTS, ResolvedRun
from anabranch.types import Step
from anabranch.utils.tensorfile import allocate_file_backed

_RANK_PREFIX = "part-{}."
"""Prefix that marks a checkpoint tensor as the local state of one rank of a replica, other than its first rank."""


class ModelShard(Protocol):
    """A module that holds one rank's shard of a model's parameters."""

    pieces: ParameterShards
    comm: Communicator


class LockstepJournal(RunJournal):
    """A journal for one of several ranks of a `replica`, which decide together when to stop and when to save."""

    def __init__(self, replica: Communicator, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._replica = get_untimed(replica)

    def on_epoch(self, report: EpochReport) -> bool:
        with self._helping_leader(), self._forbidding_edits("on_epoch"):
            should_stop = super().on_epoch(report)
        return bool(self._max_over_replica(should_stop))

    def end(self) -> None:
        with self._forbidding_edits("on_task_end"):
            super().end()

    def on_step(self, step: Step) -> None:
        with self._forbidding_edits("on_step"):
            super().on_step(step)

    def list_leader_hooks(self) -> None:
        """Return None, because callbacks see the full model, whose changes never reach the shards."""

    @contextmanager
    def _forbidding_edits(self, hook: str) -> Iterator[None]:
        model = self._get_visible_model() if self._is_leader and hook in self._user_hooks else None
        parameters = [] if model is None else list(model.parameters())
        before = [p.requires_grad for p in parameters], hash_tensors(parameters)
        yield
        if before != ([p.requires_grad for p in parameters], hash_tensors(parameters)):
            raise UsageError(
                "A callback froze or unfroze parameters or changed the weights, which is not supported with model "
                "parallelism. Train in stages instead, with one call for each stage."
            )

    def checkpoint_due(self) -> bool:
        """Return whether a checkpoint is due on any rank of the replica."""
        return bool(self._max_over_replica(super().checkpoint_due()))

    def stop_signal(self) -> int:
        """Return the number of a stop signal that any rank of the replica has received, or 0."""
        return self._max_over_replica(super().stop_signal())

    def _helping_leader(self) -> AbstractContextManager[None]:
        """Return a context in which the leader can evaluate the model."""
        return nullcontext()

    def _get_visible_model(self) -> nn.Module | None:
        """Return the full model that callbacks can reach, if there is one."""
        raise NotImplementedError

    def _reduce_over_replica(self, x: Tensor, op: Op) -> None:
        self._replica.allreduce(x, op)

    def _max_over_replica(self, value: int) -> int:
        buffer = torch.tensor([int(value)])
        self._replica.allreduce(buffer, op="max")
        return int(buffer)


class ReplicaJournal(LockstepJournal):
    """A training logger and checkpoint writer for a model that is sharded across ranks.

    Checkpoints contain the full model.

    Attributes:
        parts: This rank's model shard and the full model, by task name. Only the leader updates the full model.
    """

    def __init__(
        self, replica: Communicator, team: Communicator, folder: Path | None, *args: Any, **options: Any
    ) -> None:
        super().__init__(replica, *args, **options)
        self.parts: dict[str, tuple[ModelShard, nn.Module]] = {}
        self._in_first_replica = team.rank == 0
        self._allocate_full = partial(allocate_file_backed, folder=folder)

    def restored(self, task: str) -> TaskState | None:
        """Load this rank's shard of the checkpointed state for `task`, such as "fine-tuning", or return None."""
        state = super().restored(task)
        if state is None:
            return None
        shard, prefix = self.parts[task][0], _RANK_PREFIX.format(self._replica.rank)
        shared = {name: tensor for name, tensor in state.tensors.items() if not name.startswith("part-")}
        local_state = {name.removeprefix(prefix): t for name, t in state.tensors.items() if name.startswith(prefix)}
        return replace(
            state, tensors={name: self._shard_tensor(shard, tensor) for name, tensor in shared.items()} | local_state
        )

    def on_epoch(self, report: EpochReport) -> bool:
        """Report a finished epoch, with the full model gathered for evaluation. Return whether to stop training."""
        if self.is_evaluating():
            self.gather_full_model(report.task)
        return super().on_epoch(report)

    def save(self, state: TaskState, comm: Communicator) -> None:
        """Gather the sharded training state, and write a checkpoint in the same format as without model parallelism."""
        task = str(self._running["task"])
        self.gather_full_model(task)
        shard, _ = self.parts[task]
        length = len(flat_parameters(cast(nn.Module, shard)))
        tensors, unsharded = dict[str, Tensor](), dict[str, Tensor]()
        for name, tensor in state.tensors.items():
            if tensor.shape == (length,):
                full_tensor = shard.pieces.gather_full(self._replica, tensor, self._allocate_full)
                tensors |= {} if full_tensor is None else {name: full_tensor}
            elif isinstance(shard, SplitRBM) and tensor.dim() == 2:  # hidden states, which are sharded by unit
                tensors[name] = shard.gather_hidden(tensor)
            else:
                unsharded[name] = tensor
        tensors |= self._gather_named_tensors(unsharded)
        if self._replica.rank == 0:
            super().save(replace(state, tensors=tensors), comm)
        self._replica.barrier()

    def end(self) -> None:
        """Finish the current stage of training, such as fine-tuning, after gathering the shards into the full model.

        Gathering first ensures that later checkpoints include the weights.
        """
        self.gather_full_model(str(self._running["task"]))
        super().end()

    def gather_full_model(self, task: str) -> None:
        """Gather the sharded weights of the model being trained into the full model on rank 0.

        `task` names the training task whose model is gathered. Only the first replica takes part.
        """
        shard, full_model = self.parts[task]
        if self._in_first_replica:
            out = None if self._replica.rank else flat_parameters(full_model)
            shard.pieces.gather(self._replica, flat_parameters(cast(nn.Module, shard)), out)
            if isinstance(shard, SplitNetwork) and (buffers := dict(full_model.named_buffers())):
                for name, content in self._gather_named_tensors(shard.unsharded_buffers()).items():
                    if name in buffers:  # other names are duplicates from another rank that holds the same layer
                        buffers[name].copy_(content)

    def _shard_tensor(self, shard: ModelShard, tensor: Tensor) -> Tensor:
        """Return this rank's shard of a checkpoint tensor, or the tensor itself if it is not sharded."""
        if tensor.shape == (shard.pieces.length,):
            return shard.pieces.extract_shard(self._replica.rank, tensor)
        return shard.select_local_hidden(tensor) if isinstance(shard, SplitRBM) and tensor.dim() == 2 else tensor

    def _gather_named_tensors(self, local_tensors: dict[str, Tensor]) -> dict[str, Tensor]:
        """Gather the named tensors of all ranks of the replica on its first rank. Other ranks get an empty dict.

        A name that an earlier rank already uses gets the sender's rank as a prefix.
        """
        all_specs = self._replica.gather(
            {name: [list(t.shape), str(t.dtype).removeprefix("torch.")] for name, t in local_tensors.items()}
        )
        if all_specs is None:
            for tensor in local_tensors.values():
                self._replica.send(tensor.contiguous(), 0)
            return {}
        tensors = dict(local_tensors)
        for rank, specs in enumerate(cast(list[dict[str, tuple[list[int], str]]], all_specs)):
            for name, (shape, dtype) in specs.items() if rank else ():
                buffer = torch.empty(shape, dtype=getattr(torch, dtype))
                self._replica.recv(buffer, rank)
                tensors[f"{_RANK_PREFIX.format(rank)}{name}" if name in tensors else name] = buffer
        return tensors

    def _get_visible_model(self) -> nn.Module:
        return self.parts[str(self._running["task"])][1]


class ModelReplica(Protocol):
    """The interface to one data-parallel copy of the model, which may be sharded across several ranks.

    Attributes:
        team: This rank's data-parallel group: the ranks that hold the same shard in all replicas.
        sharding: How the parameters are divided, if each rank saves its own shard of them.
    """

    team: Communicator
    sharding: Sharding | None = None

    def create_journal(self, *args: Any, **options: Any) -> RunJournal:
        """Create this rank's `RunJournal`, which logs training progress and saves checkpoints."""
        ...

    def may_change(self, name: str) -> bool:
        """Return whether training is allowed to create or resize the parameter or buffer called `name`."""
        ...

    def get_state_tensors(self) -> dict[str, Tensor]:
        """Return the full model's parameters and buffers by name.

        The values are only valid on the leader. Other ranks can rely only on the shapes.
        """
        ...

    def get_stored_model(self) -> nn.Module:
        """Return the full model whose weights the leader stores."""
        ...

    def prepare_model(self, journal: RunJournal) -> nn.Module:
        """Return the model or model shard that this rank trains, with checkpointed weights if the run is resumed."""
        ...

    def build_classifier(self, dbn: DBN, journal: RunJournal) -> nn.Module:
        """Build the classifier or classifier shard that this rank fine-tunes, from its pretrained `dbn`."""
        ...

    def get_full_model(self, shard: nn.Module) -> nn.Module:
        """Return the full, unsharded model that `shard` belongs to.

        After `gather`, the leader's full model has the trained weights.
        """
        ...

    def get_evaluated_model(self, shard: nn.Module) -> nn.Module:
        """Return the module that the leader calls to evaluate the model of `shard`, within `helping_leader`."""
        return self.get_full_model(shard)

    def helping_leader(self) -> AbstractContextManager[None]:
        """Return a context in which the leader can evaluate the model by itself. Collective."""
        return nullcontext()

    def handle_peer_lost(self, error: PeerLost) -> PeerLost:
        """Return the exception that this rank should raise after losing contact with another rank.

        This method does not return if the run continues without this rank's replica.
        """
        ...

    def gather(self, shard: nn.Module, journal: RunJournal) -> None:
        """Gather the trained weights of all shards into the full model on the lead rank (normally 0). Collective."""
        ...


class SingleRankReplica(ModelReplica):
    """A `ModelReplica` that holds the complete model on one rank."""

    def __init__(self, comm: Communicator, run: ResolvedRun) -> None:
        self.team, self._run = comm, run
        model = run.user_objects.build(run.config.model, run.dataset, run.seed, run.numerics)
        self._model = model.to(run.numerics.device)

    def create_journal(self, *args: Any, **options: Any) -> RunJournal:
        return RunJournal(*args, **options)

    def may_change(self, name: str) -> bool:
        return is_not_a_parameter(self._model, name)

    def get_state_tensors(self) -> dict[str, Tensor]:
        return state_tensors(self._model)

    def get_stored_model(self) -> nn.Module:
        return self._model

    def prepare_model(self, journal: RunJournal) -> nn.Module:
        if journal.model:
            load_state_tensors(self._model, journal.model)
        elif self._run.config.model.init_from:
            load_source(self._run.config, self._model)
        return self._model

    def build_classifier(self, dbn: DBN, journal: RunJournal) -> nn.Module:
        return self._run.build_classifier(dbn).to(self._run.numerics.device)

    def get_full_model(self, shard: nn.Module) -> nn.Module:
        return shard

    def handle_peer_lost(self, error: PeerLost) -> PeerLost:
        return error

    def gather(self, shard: nn.Module, journal: RunJournal) -> None:
        """Do nothing, because this rank already holds the full model."""


def split_into_replicas(comm: Communicator, ranks: int, *, by_rows: bool = False) -> tuple[Communicator, Communicator]:
    """Split `comm` into model replicas of `ranks` ranks each. Collective.

    Return the communicators of this rank's replica and of its data-parallel group. `by_rows` says that the ranks of a
    replica will hold consecutive rows of every parameter.
    """
    replica, team = comm.split(comm.rank // ranks), comm.split(comm.rank % ranks)
    assert replica is not None
    assert team is not None
    return replica, LockstepCommunicator(team, replica, by_rows=by_rows)


def describe_replica_ranks(ranks: Sequence[int], ranks_per_replica: int, servers: int) -> str:
    """Describe `ranks` for an error message, such as "rank 3" or, with model parallelism, "rank 3 (part of worker 1)".

    Args:
        ranks: Global ranks to describe.
        ranks_per_replica: Number of ranks per worker and per server.
        servers: Number of parameter servers. Their ranks come first.
    """
    description = f"rank {', '.join(map(str, ranks))}"
    if ranks_per_replica == 1:
        return description
    replicas = sorted({rank // ranks_per_replica for rank in ranks})
    owners = " and ".join(
        f"server {replica}" if replica < servers else f"worker {replica - servers}" for replica in replicas
    )
    return f"{description} (part of {owners})"


class ShardedReplica(ModelReplica):
    """A `ModelReplica` that is sharded across several ranks, each of which needs memory only for its own shard.

    The leader also holds the full model, for evaluation and checkpoints. Its parameters are mapped from an anonymous
    file, so that the operating system can page them out.

    Args:
        comm: Communicator of all ranks.
        run: The resolved run.
        folder: Directory for the anonymous file, or None for the system's temporary directory.
    """

    def __init__(self, comm: Communicator, run: ResolvedRun, folder: Path | None) -> None:
        self._replica_comm, self.team = split_into_replicas(comm, run.model_parallel_size)
        self._comm, self._run, self._folder, self._is_leader = comm, run, folder, comm.rank == 0
        self._full_models: dict[nn.Module, nn.Module] = {}
        is_builtin = run.model.is_built_in
        self._user_module = (
            None if is_builtin else run.user_objects.build(run.config.model, run.dataset, run.seed, run.numerics)
        )
        self._model = (
            self._allocate_full_model(self._build_meta_model()) if self._user_module is None else self._user_module
        )

    def create_journal(self, *args: Any, **options: Any) -> RunJournal:
        return ReplicaJournal(self._replica_comm, self.team, self._folder, *args, **options)

    def may_change(self, name: str) -> bool:
        return False

    def get_state_tensors(self) -> dict[str, Tensor]:
        return state_tensors(self._model)

    def get_stored_model(self) -> nn.Module:
        return self._model

    def prepare_model(self, journal: RunJournal) -> nn.Module:
        """Build and return this rank's shard of the model.

        For a DBN, the shard holds some of the hidden units of each layer.
        """
        assert isinstance(journal, ReplicaJournal)
        run, full_model = self._run, self._model
        source_layers = self._iter_layers(journal)
        if isinstance(full_model, DBN):
            rbm_shards = []
            for number, (rbm, source) in enumerate(zip(full_model.layers, source_layers, strict=True)):
                rbm_shards.append(SplitRBM(cast(RBM, source), self._replica_comm))
                journal.parts[layer_name(number, rbm)] = rbm_shards[-1], rbm
            shard: nn.Module = DBN.from_rbms(rbm_shards).to(run.numerics.device)
            self._full_models[shard] = full_model
        else:
            shard = self._build_network_shard(full_model, source_layers, TRAINING, journal)
        self.gather(shard, journal)
        return shard

    def build_classifier(self, dbn: DBN, journal: RunJournal) -> nn.Module:
        """Build this rank's shard of the fine-tuning classifier from the pretrained `dbn` and a new output layer."""
        run, tuning = self._run, self._run.config.finetuning
        with torch.device("meta"):
            meta_model = run.build_classifier(cast(DBN, self._build_meta_model()))
        source_layers = iter_classifier_layers(dbn, run.dataset.outputs, tuning.finetune_dropout, run.seed)
        shard = self._build_network_shard(
            self._allocate_full_model(meta_model), source_layers, FINE_TUNING, cast(ReplicaJournal, journal)
        )
        linear = iter([module for module in shard.modules() if isinstance(module, nn.Linear)])
        cells = [cell for cell in shard.plan.layers if isinstance(cell.module, nn.Linear)]
        with torch.no_grad():
            for rbm, cell in zip(dbn.layers, cells, strict=False):
                weight, bias = _redistribute_layer(cast(SplitRBM, rbm), cell)
                if cell.is_on_rank(self._replica_comm.rank):
                    layer = next(linear)
                    layer.weight.copy_(weight)
                    layer.bias.copy_(bias)
        return shard

    def get_full_model(self, shard: nn.Module) -> nn.Module:
        """Return the full, unsharded model that `shard` belongs to.

        Only the leader allocates its weights, unless a `finished` hook needs them on other ranks.
        """
        return self._full_models[shard]

    def handle_peer_lost(self, error: PeerLost) -> PeerLost:
        """Return a `PeerLost` error that names the failed workers or servers.

        If parameter servers can continue without this rank's worker, and another of the worker's ranks has failed, this
        rank terminates too.
        """
        servers, ranks_per_replica = self._run.servers, self._run.model_parallel_size
        if (
            Feature.FAILURES in self._comm.provides
            and 0 < servers <= self._comm.rank // ranks_per_replica
            and self._replica_comm.failed()
        ):
            kill_this_rank(self._replica_comm)
        failed = sorted(self._comm.failed())
        return PeerLost(failed, who=describe_replica_ranks(failed, ranks_per_replica, servers)) if failed else error

    def gather(self, shard: nn.Module, journal: RunJournal) -> None:
        """Gather the full model from the first replica's shards. All replicas have the same weights at this point."""
        assert isinstance(journal, ReplicaJournal)
        modules = set(shard.modules())
        for task, (trained, _) in journal.parts.items():
            if cast(nn.Module, trained) in modules:
                journal.gather_full_model(task)

    def _build_network_shard(
        self, full_model: nn.Module, source_layers: Iterable[nn.Module], task: str, journal: ReplicaJournal
    ) -> SplitNetwork:
        options, dataset = self._run.config.parallel, self._run.dataset
        input_shape = None if self._user_module is None else dataset.train.shape  # built-in networks take flat rows
        split_plan = self._run.plan_model_parallelism(full_model, input_shape or (dataset.train.width,), task)
        shard = SplitNetwork(
            split_plan, self._replica_comm, options.microbatches, options.recompute, values=source_layers
        )
        journal.parts[task] = shard, full_model
        self._full_models[shard] = full_model
        return shard.to(self._run.numerics.device)

    def _iter_layers(self, journal: RunJournal) -> Iterable[nn.Module]:
        """Return the layers of the run's model in order, newly initialized or restored from a checkpoint."""
        run = self._run
        if journal.model:
            with torch.device("meta"):
                saved = self._build_meta_model() if self._user_module is None else self._user_module
            saved.load_state_dict(journal.model, assign=self._user_module is None)
            return saved.layers if isinstance(saved, DBN) else (module for _, module in iter_leaf_layers(saved))
        if self._user_module is not None:
            return (module for _, module in iter_leaf_layers(self._user_module))
        return iter_model_layers(run.config.model, run.seed, run.numerics)

    def _build_meta_model(self) -> nn.Module:
        """Build the run's model on the meta device."""
        run = self._run
        return build_for_shapes(run.user_objects.build, run.config.model, run.dataset, run.seed, run.numerics)

    def _allocate_full_model(self, meta_model: nn.Module) -> nn.Module:
        """Allocate memory for the parameters of `meta_model`, but only on ranks that need the unsharded model.

        The storage is file-backed and uninitialized.
        """
        if self._is_leader or self._run.user_objects.finished is not NO_OBJECTS.finished:
            for module in meta_model.layers if isinstance(meta_model, DBN) else [meta_model]:
                allocate_flat_parameters(module, partial(allocate_file_backed, folder=self._folder))
        return meta_model


def _redistribute_layer(rbm: SplitRBM, cell: PlannedLayer) -> tuple[Tensor, Tensor]:
    """Return this rank's part of a pretrained `rbm`'s weights and biases, sharded as the classifier needs them.

    `cell` is the layer's entry in the model parallelism plan.

    If the layer belongs to a single rank, the other ranks send their shards of `rbm` to it and get empty tensors.
    """
    if cell.sharding is not None:  # the layer is sharded in the same way as the RBM
        return rbm.weight, rbm.hidden_bias
    local_rows = torch.cat([rbm.weight, rbm.hidden_bias[:, None]], 1)
    owner = next(rank for rank in range(rbm.comm.size) if cell.is_on_rank(rank))
    if rbm.comm.rank != owner:
        rbm.comm.send(local_rows, owner)
        return local_rows[:0], local_rows[:0]
    shards = []
    for rank, (start, stop) in enumerate(split_evenly(rbm.hidden, rbm.comm.size, UNIT_ALIGNMENT)):
        shards.append(local_rows if rank == owner else local_rows.new_empty(stop - start, local_rows.shape[1]))
        if rank != owner:
            rbm.comm.recv(shards[-1], rank)
    all_rows = torch.cat(shards)
    return all_rows[:, :-1], all_rows[:, -1]
