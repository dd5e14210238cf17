"""The workers that train an estimator, which are either simulated or real distributed processes."""

import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from typing import Any, TypeVar

import torch
from torch import Tensor, nn

from anabranch.comm.base import Communicator, Feature
from anabranch.comm.launchers import BackendName, check_ranks_launched, is_standalone
from anabranch.comm.multiplexed import get_process_ranks
from anabranch.comm.processes import PROCESS_BACKENDS, open_session
from anabranch.comm.tensors import all_gather_object, broadcast_tensors
from anabranch.data import Examples
from anabranch.data.examples import Rows
from anabranch.data.fingerprint import ROWS, Fingerprint, compute_fingerprint
from anabranch.data.sharding import materialize
from anabranch.errors import DataError, UsageError
from anabranch.estimators.inputs import wrap_rows
from anabranch.estimators.parameters import RandomState, get_int_parameter, random_state_to_seed
from anabranch.strategies import Shard, Strategy
from anabranch.strategies.registry.declaration import capabilities_of
from anabranch.training.config.schema import Config, ParallelOptions
from anabranch.training.device import using_device
from anabranch.training.inputs.partitions import check_one_worker_per_process, check_partitioned, gather_partition_sizes
from anabranch.training.world import count_process_cores, resolve_backend
from anabranch.utils.cores import choose_thread_count
from anabranch.utils.launch_info import (
    count_mpi_ranks,
    count_process_group_ranks,
    count_torchrun_ranks,
    ignoring_launcher,
    is_in_mpi_pool,
)
from anabranch.utils.notices import notice
from anabranch.utils.option_names import resolve_alias

R = TypeVar("R")


@dataclass(frozen=True)
class Workers:
    """The workers that take part in one `fit` call, with helpers for communication between their processes.

    Attributes:
        count: Number of workers.
        shuffle: Whether the examples are shuffled in each epoch.
        cores: Number of CPU cores available to this process.
        comm: Communicator of the processes that run the workers, or None if all workers are in this process.
        sizes: Number of examples on each worker if the data is partitioned, and otherwise empty.
    """

    count: int
    shuffle: bool
    cores: int
    comm: Communicator | None = None
    sizes: tuple[int, ...] = ()

    @classmethod
    def single(cls) -> "Workers":
        """Return a single worker that runs in this process."""
        return cls(1, shuffle=False, cores=count_process_cores(None))

    @property
    def local_ranks(self) -> range:
        """The ranks of the workers in this process."""
        return get_process_ranks(self.comm.rank, self.comm.size, self.count) if self.comm else range(self.count)

    @property
    def first_local_rank(self) -> int:
        """The rank of the first worker in this process."""
        return self.local_ranks.start

    @property
    def is_multiplexed(self) -> bool:
        """Whether there are more workers than processes, so that a process runs several workers."""
        return self.comm is not None and self.count > self.comm.size

    def count_examples(self, local_count: int) -> int:
        """Return the total number of training examples, given that this process holds `local_count` of them."""
        return sum(self.sizes) or local_count

    def all_gather_object(self, value: R) -> list[R]:
        """Gather the JSON-serializable `value` from every process, in rank order. All processes must call this."""
        return all_gather_object(self.comm, value) if self.comm else [value]

    def broadcast(self, tensors: Iterable[Tensor]) -> None:
        """Broadcast `tensors` in place from rank 0. All processes must call this."""
        if self.comm:
            broadcast_tensors(self.comm, tensors)

    def sync_seed(self, random_state: RandomState) -> RandomState:
        """Return a random seed that all processes share, drawn on rank 0.

        Without a process group, return `random_state` itself. All processes must call this.
        """
        return self.all_gather_object(random_state_to_seed(random_state))[0] if self.comm else random_state

    def bind_data(self, x: Any, labels: Tensor | None, *, partitioned: bool) -> "Workers":
        """Check that the training data are consistent across processes, and return the `Workers` to train with.

        If `partitioned` is set, the result holds the number of examples on each rank.

        All processes must call this.
        """
        if self.comm is None:
            return self
        if len(set(self.all_gather_object(f"{x.shape[1]} {x.dtype}"))) > 1:
            raise DataError(
                "X must have the same number of features and the same dtype on all ranks, but they differ. "
                f"This rank has {x.shape[1]} features of dtype {x.dtype}."
            )
        if partitioned:
            check_one_worker_per_process(self.count, self.comm)
            return replace(self, sizes=gather_partition_sizes(self.comm, x.shape[0]))
        sample = wrap_rows(x, labels).take(
            torch.linspace(0, x.shape[0] - 1, ROWS, dtype=torch.float64).long(), torch.float64
        )
        fingerprint = replace(compute_fingerprint(rows := Examples(sample.x, sample.y), rows, 0), examples=x.shape[0])
        if difference := Fingerprint.from_json(self.all_gather_object(fingerprint.as_json())[0]).difference(
            fingerprint
        ):
            raise DataError(
                f"X and y differ from the data on rank 0 ({difference}). Pass the same data on all ranks, or set "
                "partitioned=True."
            )
        return self

    def check_strategy(self, strategy: Strategy) -> Strategy:
        """Check that these workers can run the training `strategy`, and return it unchanged."""
        if self.sizes:
            check_partitioned(strategy)
        if (
            self.comm
            and capabilities_of(strategy).asynchronous
            and (self.is_multiplexed or Feature.WINDOW not in self.comm.provides)
        ):
            raise UsageError(
                "This asynchronous strategy needs a dedicated parameter server on this backend, which estimators do "
                "not support. Use anabranch.fit, or strategy='averaging'."
            )
        return strategy

    def make_shard(self, rows: Rows, comm: Communicator, batch: int, seed: int, dtype: torch.dtype) -> Shard:
        """Return the shard of `rows` that the worker with rank `comm.rank` trains on."""
        if self.sizes:
            return replace(Shard.from_local_data(rows, comm, self.sizes, batch, seed, dtype), ordered=not self.shuffle)
        shard = Shard.for_rank(rows, comm, batch, seed, dtype)
        return shard if self.shuffle else replace(shard, members=materialize(shard.members).sort().values, ordered=True)

    def choose_threads(self, model: nn.Module, batch: int) -> int:
        """Return the number of threads that suits the model and batch size, at most `torch.get_num_threads()`."""
        parameters = sum(p.numel() for p in model.parameters())
        return min(choose_thread_count(parameters, batch, self.cores), torch.get_num_threads())


@contextmanager
def open_workers(estimator: Any) -> Iterator[Workers]:
    """Yield the `Workers` for one fit, set up according to the estimator's parameters.

    In a process group, all processes must enter this context, and all fail if one does. Without a `backend` or
    `partitioned`, no group is joined, because ranks often fit separate estimators, or one rank fits while the others
    wait.
    """
    count, shuffle = get_int_parameter(estimator, "workers", 1), bool(estimator.shuffle)
    backend = resolve_alias("backend", estimator.backend)
    requested: BackendName = backend or ("auto" if estimator.partitioned else "simulated")
    check_ranks_launched(requested, count)
    processes = count_process_group_ranks() or count_torchrun_ranks() or count_mpi_ranks()
    if processes > 1 and not (backend or estimator.partitioned or is_in_mpi_pool()):
        notice(
            f"This process is one of {processes}, but trains its {type(estimator).__name__} alone. Set "
            "backend='auto' to train one model together, or backend='simulated' to silence this warning."
        )
    with using_device(estimator.device), ignoring_launcher(is_standalone(requested)):
        parallel = resolve_backend(Config(parallel=ParallelOptions(backend=requested, workers=count))).parallel
        with open_session(parallel.backend) if parallel.backend in PROCESS_BACKENDS else nullcontext() as comm:
            workers = Workers(parallel.workers, shuffle, count_process_cores(comm), comm)
            if comm:
                _check_same_parameters(estimator, workers)
            yield workers


def _check_same_parameters(estimator: Any, workers: Workers) -> None:
    local = {name: re.sub(r" at 0x\w+", "", repr(value)) for name, value in estimator.get_params().items()}
    on_rank_zero = workers.all_gather_object(local)[0]
    for name in sorted(local.keys() - {"verbose", "device"}):
        if local[name] != on_rank_zero.get(name):
            raise UsageError(
                f"Parameter {name} is {local[name]} on this rank, but {on_rank_zero.get(name)} on rank 0. Use the same "
                "parameters on all ranks."
            )
