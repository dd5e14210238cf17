"""The MPI process group that `torch.distributed`, DistributedDataParallel and DTensor call."""

from collections import deque
from collections.abc import Callable, Sequence
from itertools import accumulate
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor
from torch.distributed import ProcessGroup, ReduceOp, Store, Work

from anabranch.comm.checks import describe_tensor
from anabranch.comm.mpi import MpiCommunicator
from anabranch.comm.mpi.library import MPI
from anabranch.distributed.collectives import (
    OPS,
    Collectives,
    GroupReducer,
    check_dense_cpu,
    check_reduction,
    copy_back,
    flatten_contiguous,
)
from anabranch.distributed.work import AnySourceQueue, CollectiveQueue, CollectiveWork, MessageWork, skip_compile
from anabranch.errors import UsageError


@skip_compile
class MpiProcessGroup(ProcessGroup):
    """A `torch.distributed` process group over one MPI communicator.

    Method names and signatures follow torch's. All arguments are validated before a collective starts.
    """

    def __init__(self, comm: MPI.Intracomm, store: Store, seconds: float) -> None:
        super().__init__(comm.Get_rank(), comm.Get_size())
        self._store = store
        self._rank, self._size, self._timeout_seconds = comm.Get_rank(), comm.Get_size(), seconds
        self._collectives = Collectives(comm, seconds)
        self._reducer = GroupReducer(self._collectives)
        self._collective_queue = CollectiveQueue()
        self._messages = MpiCommunicator(comm)
        self._any_source = AnySourceQueue(self._messages)
        # DistributedDataParallel.join starts an allreduce in the forward pass and reads it in the backward pass. It
        # holds only the C++ half of the Work object, so the Python half must be kept alive here.
        self._scalar_works: deque[Work] = deque(maxlen=256)
        self._name = self._description = ""

    def getBackendName(self) -> str:
        return "anabranch"

    def getGroupName(self) -> str:
        return self._name

    def setGroupName(self, name: str) -> None:
        self._name = name

    def getGroupDesc(self) -> str:
        return self._description

    def setGroupDesc(self, description: str) -> None:
        self._description = description

    def get_group_store(self) -> Store:
        return self._store

    def _get_backend(self, _device: object) -> Any:
        # torch asks a group's backend for optional features, as in `batch_isend_irecv`. This group has none of them.
        return SimpleNamespace(
            supports_coalescing=False, supports_splitting=False, _supports_time_estimate=False, options=None
        )

    def shutdown(self) -> None:
        self._collective_queue.close()

    # Reductions

    def allreduce(self, tensors: list[Tensor], opts: Any = None) -> Work:
        op = _get_reduce_op(opts)
        for x in tensors:
            check_dense_cpu(x, "all_reduce")
            check_reduction(x, op, "all_reduce")

        def run() -> None:
            for x in tensors:
                values = flatten_contiguous(x)
                self._reducer.allreduce(values, OPS[op])
                copy_back(values, x)

        work = self._start("all_reduce", run, tensors, opts)
        if len(tensors) == 1 and tensors[0].numel() == 1:
            self._scalar_works.append(work)
        return work

    allreduce_coalesced = allreduce

    def reduce(self, tensors: list[Tensor], opts: Any) -> Work:
        (x,), op = tensors, _get_reduce_op(opts)
        check_dense_cpu(x, "reduce")
        check_reduction(x, op, "reduce")

        def run() -> None:
            values = flatten_contiguous(x)
            self._reducer.reduce(values, OPS[op], opts.rootRank)
            copy_back(values, x)

        return self._start("reduce", run, tensors, opts)

    def reduce_scatter(self, outputs: list[Tensor], inputs: list[list[Tensor]], opts: Any = None) -> Work:
        (out,), (parts,), op = outputs, inputs, _get_reduce_op(opts)
        self._check_parts(parts, out, "reduce_scatter")
        check_reduction(out, op, "reduce_scatter")

        def run() -> None:
            values = flatten_contiguous(out)
            self._reducer.reduce_scatter(_pack(parts), [x.numel() for x in parts], values, OPS[op])
            copy_back(values, out)

        return self._start("reduce_scatter", run, outputs, opts)

    def reduce_scatter_single(self, out: Tensor, x: Tensor, opts: Any = None) -> Work:
        return self.reduce_scatter_single_coalesced([out], [x], opts)

    def reduce_scatter_single_coalesced(self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None) -> Work:
        op = _get_reduce_op(opts)
        for out, x in zip(outputs, inputs, strict=True):
            self._check_full_size(x, out, "reduce_scatter")
            check_reduction(x, op, "reduce_scatter")

        def run() -> None:
            for out, x in zip(outputs, inputs, strict=True):
                values = flatten_contiguous(out)
                self._reducer.reduce_scatter(flatten_contiguous(x), [out.numel()] * self._size, values, OPS[op])
                copy_back(values, out)

        return self._start("reduce_scatter", run, outputs, opts)

    # Collectives that only copy data

    def broadcast(self, tensors: list[Tensor], opts: Any) -> Work:
        for x in tensors:
            check_dense_cpu(x, "broadcast")

        def run() -> None:
            for x in tensors:
                values = flatten_contiguous(x)
                self._collectives.broadcast(values, opts.rootRank)
                copy_back(values, x)

        return self._start("broadcast", run, tensors, opts)

    def allgather(self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any = None) -> Work:
        for parts, x in zip(outputs, inputs, strict=True):
            self._check_parts(parts, x, "all_gather")

        def run() -> None:
            for parts, x in zip(outputs, inputs, strict=True):
                packed, counts = _allocate_packed(parts)
                self._collectives.allgather(flatten_contiguous(x), packed, counts)
                _unpack(packed, parts)

        return self._start("all_gather", run, outputs, opts)

    def allgather_coalesced(self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any = None) -> Work:
        """All-gather several tensors at once. The results are indexed as `outputs[rank][tensor]`."""
        if len(outputs) != self._size or any(len(parts) != len(inputs) for parts in outputs):
            raise UsageError(
                f"all_gather_coalesced needs {self._size} output lists (one per rank) of {len(inputs)} tensors each, "
                f"but got lists of lengths {[len(parts) for parts in outputs]}."
            )
        return self.allgather([list(parts) for parts in zip(*outputs, strict=True)], inputs, opts)

    def all_gather_single(self, out: Tensor, x: Tensor, opts: Any = None) -> Work:
        return self.all_gather_single_coalesced([out], [x], opts)

    def all_gather_single_coalesced(self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None) -> Work:
        for out, x in zip(outputs, inputs, strict=True):
            self._check_full_size(out, x, "all_gather")

        def run() -> None:
            for out, x in zip(outputs, inputs, strict=True):
                values = flatten_contiguous(out)
                self._collectives.allgather(flatten_contiguous(x), values, [x.numel()] * self._size)
                copy_back(values, out)

        return self._start("all_gather", run, outputs, opts)

    def gather(self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any) -> Work:
        (x,), is_root = inputs, self._rank == opts.rootRank
        parts = outputs[0] if is_root else []
        check_dense_cpu(x, "gather")
        if is_root:
            self._check_parts(parts, x, "gather")

        def run() -> None:
            packed, counts = _allocate_packed(parts) if is_root else (None, [])
            self._collectives.gather(flatten_contiguous(x), packed, counts, opts.rootRank)
            if packed is not None:
                _unpack(packed, parts)

        return self._start("gather", run, outputs, opts)

    def scatter(self, outputs: list[Tensor], inputs: list[list[Tensor]], opts: Any) -> Work:
        (out,), is_root = outputs, self._rank == opts.rootRank
        parts = inputs[0] if is_root else []
        check_dense_cpu(out, "scatter")
        if is_root:
            self._check_parts(parts, out, "scatter")

        def run() -> None:
            values = flatten_contiguous(out)
            packed = _pack(parts) if is_root else None
            self._collectives.scatter(packed, [x.numel() for x in parts], values, opts.rootRank)
            copy_back(values, out)

        return self._start("scatter", run, outputs, opts)

    def alltoall(self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None) -> Work:
        self._check_parts(inputs, outputs[self._rank], "all_to_all")
        self._check_parts(outputs, inputs[self._rank], "all_to_all")

        def run() -> None:
            packed, counts = _allocate_packed(outputs)
            self._collectives.alltoall(_pack(inputs), [x.numel() for x in inputs], packed, counts)
            _unpack(packed, outputs)

        return self._start("all_to_all", run, outputs, opts)

    def all_to_all_single(
        self, out: Tensor, x: Tensor, out_rows: Sequence[int], rows: Sequence[int], opts: Any = None
    ) -> Work:
        """Send one chunk of `x` to each rank, and receive one chunk from each rank into `out`.

        `rows` and `out_rows` are the chunk sizes of `x` and `out`, in rows.

        Empty split sizes mean equal chunks.
        """
        check_dense_cpu(x, "all_to_all")
        check_dense_cpu(out, "all_to_all")
        counts, out_counts = self._count_elements(x, rows), self._count_elements(out, out_rows)

        def run() -> None:
            values = flatten_contiguous(out)
            self._collectives.alltoall(flatten_contiguous(x), counts, values, out_counts)
            copy_back(values, out)

        return self._start("all_to_all", run, [out], opts)

    def barrier(self, opts: Any = None) -> Work:
        timeout = opts.timeout.total_seconds() if opts is not None else 0
        return self._start("barrier", lambda: self._collectives.barrier(timeout if timeout > 0 else None), [], opts)

    # Point-to-point messages

    def send(self, tensors: list[Tensor], to: int, tag: int) -> Work:
        (x,) = tensors
        check_dense_cpu(x, "send")
        return MessageWork(self._messages.isend(flatten_contiguous(x), to, tag), self._timeout_seconds, "send")

    def recv(self, tensors: list[Tensor], source: int, tag: int) -> Work:
        (out,) = tensors
        check_dense_cpu(out, "recv")
        return MessageWork(self._messages.irecv(out.detach(), source, tag), self._timeout_seconds, "recv")

    def recv_anysource(self, tensors: list[Tensor], tag: int) -> Work:
        (out,) = tensors
        check_dense_cpu(out, "recv")
        return MessageWork(self._any_source.start(out.detach(), tag), self._timeout_seconds, "recv")

    # Method names that older torch releases call

    _allgather_base = all_gather_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    _reduce_scatter_base = reduce_scatter_single
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced
    alltoall_base = all_to_all_single

    def _start(self, operation: str, run: Callable[[], None], outputs: Any, opts: Any) -> Work:
        work = CollectiveWork(operation, run, outputs)
        self._collective_queue.start(work, waited_for=opts is not None and not getattr(opts, "asyncOp", True))
        return work

    def _check_parts(self, parts: Sequence[Tensor], local: Tensor, operation: str) -> None:
        """Raise a UsageError unless the list `parts` has one tensor per rank and is compatible with `local`.

        All tensors must have the dtype of `local`, and this rank's tensor must also have its size.
        """
        for x in (*parts, local):
            check_dense_cpu(x, operation)
        if len(parts) != self._size:
            raise UsageError(f"{operation} needs a list of {self._size} tensors, one per rank, but got {len(parts)}.")
        if parts[self._rank].numel() != local.numel() or any(x.dtype != local.dtype for x in parts):
            raise UsageError(
                f"{operation} got mismatched tensors: {describe_tensor(local)} and a list of "
                f"{', '.join(map(describe_tensor, parts))}. All must have the same dtype, and list entry "
                f"{self._rank} must have {local.numel()} elements."
            )

    def _check_full_size(self, full: Tensor, part: Tensor, operation: str) -> None:
        """Raise a UsageError unless `full` has the dtype of `part` and world-size times as many elements."""
        check_dense_cpu(full, operation)
        check_dense_cpu(part, operation)
        if full.numel() != self._size * part.numel() or full.dtype != part.dtype:
            raise UsageError(
                f"{operation} over {self._size} ranks needs two tensors of the same dtype, one {self._size} times as "
                f"large as the other, but got {describe_tensor(full)} and {describe_tensor(part)}."
            )

    def _count_elements(self, x: Tensor, rows: Sequence[int]) -> list[int]:
        """Return the number of elements of `x` for each rank in an all-to-all, given the split sizes in `rows`."""
        length = len(x)
        if not rows and length % self._size:
            raise UsageError(
                f"all_to_all cannot divide {length} rows evenly over {self._size} ranks. "
                "Pass input_split_sizes and output_split_sizes."
            )
        rows = rows or [length // self._size] * self._size
        if len(rows) != self._size or sum(rows) != length:
            raise UsageError(
                f"all_to_all needs {self._size} split sizes that add up to {length} rows, but got {list(rows)}."
            )
        width = x.numel() // max(length, 1)
        return [count * width for count in rows]


def _get_reduce_op(opts: Any) -> ReduceOp.RedOpType:
    return ReduceOp.SUM if opts is None else opts.reduceOp.op


def _pack(parts: Sequence[Tensor]) -> Tensor:
    return torch.cat([flatten_contiguous(x) for x in parts])


def _allocate_packed(parts: Sequence[Tensor]) -> tuple[Tensor, list[int]]:
    """Allocate one flat buffer large enough for all tensors in `parts`, and return it with their element counts."""
    counts = [x.numel() for x in parts]
    return parts[0].new_empty(sum(counts)), counts


def _unpack(packed: Tensor, parts: Sequence[Tensor]) -> None:
    """Copy consecutive chunks of a flat buffer into `parts`."""
    ends = accumulate(x.numel() for x in parts)
    for x, end in zip(parts, ends, strict=True):
        x.detach().copy_(packed[end - x.numel() : end].view(x.shape))
