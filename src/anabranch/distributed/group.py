"""The process group: what `torch.distributed`, DistributedDataParallel and DTensor call, on the ranks of MPI."""

from collections import deque
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor
from torch._C._distributed_c10d import Store
from torch.distributed import ProcessGroup, ReduceOp, Work

from anabranch.comm.checks import describe
from anabranch.comm.mpi import MpiCommunicator
from anabranch.comm.mpi.library import MPI
from anabranch.distributed.collectives import OPS, Collectives, GroupReducer, check, check_reduction, flat, put
from anabranch.distributed.work import Anybody, CollectiveWork, MessageWork, Ordered, leave_alone
from anabranch.errors import UsageError


@leave_alone
class MpiProcessGroup(ProcessGroup):
    """A group of `torch.distributed` over one MPI communicator.

    The names, arguments and tensors in lists are torch's. Every argument is checked before a collective begins.
    """

    def __init__(self, comm: MPI.Intracomm, store: Store, seconds: float) -> None:
        super().__init__(comm.Get_rank(), comm.Get_size())  # type: ignore[call-arg]  # the stub lacks the form for Python
        self._store = store
        self._rank, self._size, self._seconds = comm.Get_rank(), comm.Get_size(), seconds
        self._collectives = Collectives(comm, seconds)
        self._reducer = GroupReducer(self._collectives)
        self._ordered = Ordered()
        self._messages = MpiCommunicator(comm)
        self._anybody = Anybody(self._messages)
        # DistributedDataParallel.join counts the ranks in the forward pass, and asks for the sum in the backward pass.
        # It holds only the C++ part of the work until then, which cannot answer once the Python part is gone.
        self._counts: deque[Work] = deque(maxlen=256)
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

    def shutdown(self) -> None:
        self._ordered.close()

    # --- reductions

    def allreduce(self, tensors: list[Tensor], opts: Any = None) -> Work:
        op = _op(opts)
        for x in tensors:
            check(x, "all_reduce")
            check_reduction(x, op, "all_reduce")

        def run() -> None:
            for x in tensors:
                values = flat(x)
                self._reducer.allreduce(values, OPS[op])
                put(values, x)

        work = self._start("all_reduce", run, tensors, opts)
        if len(tensors) == 1 and tensors[0].numel() == 1:
            self._counts.append(work)
        return work

    allreduce_coalesced = allreduce

    def reduce(self, tensors: list[Tensor], opts: Any) -> Work:
        (x,), op = tensors, _op(opts)
        check(x, "reduce")
        check_reduction(x, op, "reduce")

        def run() -> None:
            values = flat(x)
            self._reducer.reduce(values, OPS[op], opts.rootRank)
            put(values, x)

        return self._start("reduce", run, tensors, opts)

    def reduce_scatter(self, outputs: list[Tensor], inputs: list[list[Tensor]], opts: Any = None) -> Work:
        (out,), (parts,), op = outputs, inputs, _op(opts)
        self._check_parts(parts, out, "reduce_scatter")
        check_reduction(out, op, "reduce_scatter")

        def run() -> None:
            values = flat(out)
            self._reducer.reduce_scatter(_join(parts), [x.numel() for x in parts], values, OPS[op])
            put(values, out)

        return self._start("reduce_scatter", run, outputs, opts)

    def reduce_scatter_single(self, out: Tensor, x: Tensor, opts: Any = None) -> Work:
        return self.reduce_scatter_single_coalesced([out], [x], opts)

    def reduce_scatter_single_coalesced(self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None) -> Work:
        op = _op(opts)
        for out, x in zip(outputs, inputs, strict=True):
            self._check_whole(x, out, "reduce_scatter")
            check_reduction(x, op, "reduce_scatter")

        def run() -> None:
            for out, x in zip(outputs, inputs, strict=True):
                values = flat(out)
                self._reducer.reduce_scatter(flat(x), [out.numel()] * self._size, values, OPS[op])
                put(values, out)

        return self._start("reduce_scatter", run, outputs, opts)

    # --- copies

    def broadcast(self, tensors: list[Tensor], opts: Any) -> Work:
        for x in tensors:
            check(x, "broadcast")

        def run() -> None:
            for x in tensors:
                values = flat(x)
                self._collectives.broadcast(values, opts.rootRank)
                put(values, x)

        return self._start("broadcast", run, tensors, opts)

    def allgather(self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any = None) -> Work:
        for parts, x in zip(outputs, inputs, strict=True):
            self._check_parts(parts, x, "all_gather")

        def run() -> None:
            for parts, x in zip(outputs, inputs, strict=True):
                everything, counts = _room(parts)
                self._collectives.allgather(flat(x), everything, counts)
                _part(everything, parts)

        return self._start("all_gather", run, outputs, opts)

    def allgather_coalesced(self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any = None) -> Work:
        """As `allgather`, with a list for each rank: `outputs[rank][tensor]`."""
        if len(outputs) != self._size or any(len(parts) != len(inputs) for parts in outputs):
            raise UsageError(
                f"all_gather_coalesced of {len(inputs)} tensors over {self._size} ranks needs a list for each rank, "
                f"with as many tensors each, not lists of {[len(parts) for parts in outputs]}."
            )
        return self.allgather([list(parts) for parts in zip(*outputs, strict=True)], inputs, opts)

    def all_gather_single(self, out: Tensor, x: Tensor, opts: Any = None) -> Work:
        return self.all_gather_single_coalesced([out], [x], opts)

    def all_gather_single_coalesced(self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None) -> Work:
        for out, x in zip(outputs, inputs, strict=True):
            self._check_whole(out, x, "all_gather")

        def run() -> None:
            for out, x in zip(outputs, inputs, strict=True):
                values = flat(out)
                self._collectives.allgather(flat(x), values, [x.numel()] * self._size)
                put(values, out)

        return self._start("all_gather", run, outputs, opts)

    def gather(self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any) -> Work:
        (x,), is_root = inputs, self._rank == opts.rootRank
        parts = outputs[0] if is_root else []
        check(x, "gather")
        if is_root:
            self._check_parts(parts, x, "gather")

        def run() -> None:
            everything, counts = _room(parts) if is_root else (None, [])
            self._collectives.gather(flat(x), everything, counts, opts.rootRank)
            if everything is not None:
                _part(everything, parts)

        return self._start("gather", run, outputs, opts)

    def scatter(self, outputs: list[Tensor], inputs: list[list[Tensor]], opts: Any) -> Work:
        (out,), is_root = outputs, self._rank == opts.rootRank
        parts = inputs[0] if is_root else []
        check(out, "scatter")
        if is_root:
            self._check_parts(parts, out, "scatter")

        def run() -> None:
            values = flat(out)
            everything = _join(parts) if is_root else None
            self._collectives.scatter(everything, [x.numel() for x in parts], values, opts.rootRank)
            put(values, out)

        return self._start("scatter", run, outputs, opts)

    def alltoall(self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None) -> Work:
        self._check_parts(inputs, outputs[self._rank], "all_to_all")
        self._check_parts(outputs, inputs[self._rank], "all_to_all")

        def run() -> None:
            everything, counts = _room(outputs)
            self._collectives.alltoall(_join(inputs), [x.numel() for x in inputs], everything, counts)
            _part(everything, outputs)

        return self._start("all_to_all", run, outputs, opts)

    def all_to_all_single(
        self, out: Tensor, x: Tensor, out_rows: Sequence[int], rows: Sequence[int], opts: Any = None
    ) -> Work:
        """`rows` of `x` for each rank, and of `out` from each; none: equal parts."""
        check(x, "all_to_all")
        check(out, "all_to_all")
        counts, out_counts = self._split(x, rows), self._split(out, out_rows)

        def run() -> None:
            values = flat(out)
            self._collectives.alltoall(flat(x), counts, values, out_counts)
            put(values, out)

        return self._start("all_to_all", run, [out], opts)

    def barrier(self, opts: Any = None) -> Work:
        own = opts.timeout.total_seconds() if opts is not None else 0
        return self._start("barrier", lambda: self._collectives.barrier(own if own > 0 else None), [], opts)

    # --- messages

    def send(self, tensors: list[Tensor], to: int, tag: int) -> Work:
        (x,) = tensors
        check(x, "send")
        return MessageWork(self._messages.isend(flat(x), to, tag), self._seconds, "send")

    def recv(self, tensors: list[Tensor], source: int, tag: int) -> Work:
        (out,) = tensors
        check(out, "recv")
        return MessageWork(self._messages.irecv(out.detach(), source, tag), self._seconds, "recv")

    def recv_anysource(self, tensors: list[Tensor], tag: int) -> Work:
        (out,) = tensors
        check(out, "recv")
        return MessageWork(self._anybody.start(out.detach(), tag), self._seconds, "recv")

    # --- the names of older releases of torch

    _allgather_base = all_gather_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    _reduce_scatter_base = reduce_scatter_single
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced
    alltoall_base = all_to_all_single

    def _start(self, operation: str, run: Callable[[], None], outputs: Any, opts: Any) -> Work:
        work = CollectiveWork(operation, run, outputs)
        self._ordered.start(work, waited_for=opts is not None and not getattr(opts, "asyncOp", True))
        return work

    def _check_parts(self, parts: Sequence[Tensor], mine: Tensor, operation: str) -> None:
        """Raise a UsageError unless there is a part for each rank, and this rank's is like `mine`."""
        for x in (*parts, mine):
            check(x, operation)
        if len(parts) != self._size:
            raise UsageError(f"{operation} over {self._size} ranks needs a tensor for each, not {len(parts)}.")
        if parts[self._rank].numel() != mine.numel() or any(x.dtype != mine.dtype for x in parts):
            raise UsageError(
                f"{operation} got tensors that do not fit together: make those of one rank the same size and dtype."
            )

    def _check_whole(self, whole: Tensor, part: Tensor, operation: str) -> None:
        """Raise a UsageError unless `whole` has room for a `part` of each rank."""
        check(whole, operation)
        check(part, operation)
        if whole.numel() != self._size * part.numel() or whole.dtype != part.dtype:
            raise UsageError(
                f"{operation} over {self._size} ranks needs one tensor {self._size} times as large as the other, of "
                f"one dtype, not {describe(whole)} and {describe(part)}."
            )

    def _split(self, x: Tensor, rows: Sequence[int]) -> list[int]:
        """Elements of `x` for each rank."""
        length = len(x)
        if not rows and length % self._size:
            raise UsageError(f"all_to_all cannot cut {length} rows for {self._size} ranks: give it the split sizes.")
        rows = rows or [length // self._size] * self._size
        if len(rows) != self._size or sum(rows) != length:
            raise UsageError(f"all_to_all over {self._size} ranks got split sizes {list(rows)} for {length} rows.")
        width = x.numel() // max(length, 1)
        return [count * width for count in rows]


def _op(opts: Any) -> ReduceOp.RedOpType:
    return ReduceOp.SUM if opts is None else opts.reduceOp.op


def _join(parts: Sequence[Tensor]) -> Tensor:
    return torch.cat([flat(x) for x in parts])


def _room(parts: Sequence[Tensor]) -> tuple[Tensor, list[int]]:
    """Memory for all `parts` in one piece, and their sizes."""
    counts = [x.numel() for x in parts]
    return parts[0].new_empty(sum(counts)), counts


def _part(everything: Tensor, parts: Sequence[Tensor]) -> None:
    """Copy to `parts` what lies in one piece."""
    ends = accumulate(x.numel() for x in parts)
    for x, end in zip(parts, ends, strict=True):
        x.detach().copy_(everything[end - x.numel() : end].view(x.shape))
