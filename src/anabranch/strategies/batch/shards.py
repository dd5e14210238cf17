"""The shard servers of distributed batch optimization, which store the optimizer's vectors and operate on them."""

from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Request, check_can_continue, sum_over_shards
from anabranch.errors import PeerLost
from anabranch.optim.batch import GRADIENT, POINT, LocalVectors, Terms
from anabranch.strategies.batch.protocol import END, SAVE, BatchPlan, BatchTag, ReportKind, WorkReport
from anabranch.strategies.parameter_server.epochs import broadcast_task_outcome
from anabranch.strategies.runtime.task import Task

_NAMED_VECTORS = (POINT, GRADIENT)  # servers know these vectors by name, and all others by an ID from the coordinator


class VectorShard:
    """One server's slice of every vector that L-BFGS stores, such as the weights and the gradient.

    Args:
        point: This server's slice of the initial weights.
    """

    def __init__(self, point: Tensor) -> None:
        self.point = point.clone()
        self._vectors = LocalVectors({POINT: self.point})
        self._sum, self._evaluation = OrderedSum(1), 0

    def begin(self, evaluation: int, portions: int) -> None:
        """Start summing the gradient for loss evaluation number `evaluation`, from `portions` partial gradients.

        The previous sum is discarded.
        """
        self._sum, self._evaluation = OrderedSum(portions), evaluation

    def add(self, evaluation: int, portion: int, x: Tensor) -> bool:
        """Add a worker's partial gradient `x` to the sum. Return False if it was ignored as stale or duplicate.

        `x` has shape [n].
        """
        return evaluation == self._evaluation and self._sum.add(portion, x)

    def finish(self, examples: int) -> None:
        """Store the mean gradient, by dividing the completed sum of partial gradients by the number of `examples`."""
        torch.div(self._sum.total(), examples, out=self._vectors[GRADIENT])
        self._sum = OrderedSum(1)

    def dots(self, pairs: Sequence[tuple[str, str]]) -> list[float]:
        """Return the partial dot product, over this server's slice, of each pair of vectors named in `pairs`."""
        return self._vectors.dots(pairs)

    def combine(self, name: str, terms: Terms) -> None:
        self._vectors.combine(name, terms)


class OrderedSum:
    """A sum of `count` numbered tensors whose result is bitwise independent of the order in which they arrive.

    The terms are numbered from 0, and are added along a fixed binary tree.
    """

    def __init__(self, count: int) -> None:
        self._widths = [count]  # number of nodes on each level of the tree
        while self._widths[-1] > 1:
            self._widths.append(-(-self._widths[-1] // 2))
        self._partial_sums: dict[tuple[int, int], Tensor] = {}  # partial sums, by level and position
        self._seen: set[int] = set()

    @property
    def missing(self) -> int:
        """The number of terms that have not been added yet."""
        return self._widths[0] - len(self._seen)

    def add(self, number: int, x: Tensor) -> bool:
        """Add the tensor `x` to the sum as term `number`. Return False if that term was already added.

        `x` may be overwritten.
        """
        if number in self._seen:
            return False
        self._seen.add(number)
        level, position = 0, number
        while level < len(self._widths) - 1:
            sibling = position ^ 1
            if sibling < self._widths[level]:
                other = self._partial_sums.pop((level, sibling), None)
                if other is None:
                    break
                x = x.add_(other)  # floating-point addition is commutative, so either sibling may arrive first
            level, position = level + 1, position // 2
        self._partial_sums[level, position] = x
        return True

    def total(self) -> Tensor:
        """Return the sum of all added tensors. No term may be missing."""
        return self._partial_sums[len(self._widths) - 1, 0]


class DistributedVectors:
    """The L-BFGS vectors as seen by the coordinator, which forwards each vector operation to all shard servers.

    This implements `Vectors`.

    Args:
        comm: Communicator of all ranks.
        owners: Ranks that store shards.
        local_shard: This rank's shard, if it has one.
    """

    def __init__(self, comm: Communicator, owners: Sequence[int], local_shard: VectorShard | None) -> None:
        self._comm, self._local_shard = comm, local_shard
        self._vector_ids = {name: number for number, name in enumerate(_NAMED_VECTORS)}
        self._remote_owners = [rank for rank in owners if rank != comm.rank]

    def dots(self, pairs: Sequence[tuple[str, str]]) -> list[float]:
        """Return the dot product of each pair of named vectors, adding the servers' partial results in rank order."""
        vector_ids = [self._get_vector_id(name) for pair in pairs for name in pair]
        self.send_command(
            WorkReport(ReportKind.DOTS, portion=len(vector_ids)), torch.tensor(vector_ids, dtype=torch.float64)
        )
        total = torch.zeros(len(pairs), dtype=torch.float64)
        if self._local_shard:
            total += torch.tensor(self._local_shard.dots(pairs), dtype=torch.float64)
        for rank in self._remote_owners:
            self._comm.recv(partial_dots := torch.empty_like(total), rank, BatchTag.ANSWER)
            total += partial_dots
        return sum_over_shards(self._comm, total).tolist()

    def combine(self, name: str, terms: Terms) -> None:
        operands = [operand for term, factor in terms.items() for operand in (self._get_vector_id(term), factor)]
        command = WorkReport(ReportKind.COMBINE, portion=len(operands), vector=self._get_vector_id(name))
        self.send_command(command, torch.tensor(operands, dtype=torch.float64))
        if self._local_shard:
            self._local_shard.combine(name, terms)

    def begin(self, evaluation: int, portions: int) -> None:
        """Tell all shard servers to start summing a new gradient from `portions` partial gradients."""
        self.send_command(WorkReport(ReportKind.BEGIN, evaluation, portions))
        if self._local_shard:
            self._local_shard.begin(evaluation, portions)

    def finish(self, examples: int) -> None:
        """Tell all shard servers to divide their summed gradient by the number of `examples`."""
        self.send_command(WorkReport(ReportKind.FINISH, examples))
        if self._local_shard:
            self._local_shard.finish(examples)

    def _get_vector_id(self, name: str) -> int:
        return self._vector_ids.setdefault(name, len(self._vector_ids))

    def send_command(self, command: WorkReport, operands: Tensor | None = None) -> None:
        """Send a command, followed by its operands if any, to the shard servers on all other ranks."""
        for rank in self._remote_owners:
            self._comm.send(command.to_tensor(), rank, BatchTag.REPORT)
            if operands is not None:
                self._comm.send(operands, rank, BatchTag.NUMBERS)


def execute_command(comm: Communicator, shard: VectorShard, command: WorkReport) -> None:
    """Apply a vector operation that the coordinator (rank 0) has sent to this server's `shard`."""
    match command.kind:
        case ReportKind.BEGIN:
            shard.begin(command.evaluation, command.portion)
        case ReportKind.FINISH:
            shard.finish(command.evaluation)
        case ReportKind.DOTS:
            names = [_get_vector_name(number) for number in _vector_ids(comm, command.portion)]
            partial_dots = shard.dots(list(zip(names[::2], names[1::2], strict=True)))
            comm.send(torch.tensor(partial_dots, dtype=torch.float64), 0, BatchTag.ANSWER)
        case ReportKind.COMBINE:
            operands = _vector_ids(comm, command.portion)
            terms = {
                _get_vector_name(number): factor for number, factor in zip(operands[::2], operands[1::2], strict=True)
            }
            shard.combine(_get_vector_name(command.vector), terms)


def _get_vector_name(vector_id: float) -> str:
    return _NAMED_VECTORS[int(vector_id)] if vector_id < len(_NAMED_VECTORS) else str(int(vector_id))


def _vector_ids(comm: Communicator, count: int) -> list[float]:
    comm.recv(buffer := torch.empty(count, dtype=torch.float64), 0, BatchTag.NUMBERS)
    return buffer.tolist()


class ShardEndpoint:
    """A request handler that lets workers fetch one server's weight shard and push gradients to it.

    Args:
        task: This rank's task.
        comm: Communicator of all ranks.
        server_comm: Communicator of the servers.
        plan: Configuration of the batch optimizer.

    Attributes:
        shard: This rank's vector shard, or None on a coordinator that stores none.
    """

    def __init__(self, task: Task, comm: Communicator, server_comm: Communicator, plan: BatchPlan) -> None:
        self._task, self._comm, self._server_comm = task, comm, server_comm
        self._weights = task.objective.weights
        task.keep("weights", self._weights)
        self._pieces = plan.pieces(len(self._weights))
        local_pieces = [piece for piece in self._pieces if piece.owner == comm.rank]
        self.shard = VectorShard(self._weights[local_pieces[0].start : local_pieces[0].stop]) if local_pieces else None
        self._pending_sends: list[Request] = []

    def serve(self, source: int, report: WorkReport) -> bool:
        """Handle a fetch or a push from the worker `source`. Return whether a pushed gradient was added to the sum."""
        assert self.shard is not None
        if report.kind == ReportKind.FETCH:
            self.start_send(self.shard.point.clone(), source, BatchTag.WEIGHTS)
            return False
        buffer = torch.empty_like(self.shard.point)
        self._comm.recv(buffer, source, BatchTag.GRADIENT)
        self._task.objective.applied(len(buffer))
        return self.shard.add(report.evaluation, report.portion, buffer)

    def start_send(self, x: Tensor, to: int, tag: int) -> None:
        """Start sending `x` to rank `to` without blocking, and keep the request until it completes."""
        self._pending_sends = [request for request in self._pending_sends if not _is_complete(request)]
        self._pending_sends.append(self._comm.isend(x, to, tag))

    def gather_weights(self) -> None:
        """Assemble the full weight vector from all shards on every server.

        This is a collective call.
        """
        for piece in self._pieces:
            shard_weights = self._weights[piece.start : piece.stop]
            if piece.owner == self._server_comm.rank:
                assert self.shard is not None
                shard_weights.copy_(self.shard.point)
            self._server_comm.broadcast(shard_weights, root=piece.owner)


def run_shard_server(task: Task, comm: Communicator, server_comm: Communicator, plan: BatchPlan) -> None:
    """Run a shard server, which handles coordinator commands and worker requests until training ends."""
    endpoint = ShardEndpoint(task, comm, server_comm, plan)
    assert endpoint.shard is not None
    report = WorkReport(ReportKind.BEGIN)
    while not (report.kind == ReportKind.GATHER_WEIGHTS and report.examples == END):
        try:
            source = comm.recv(buffer := WorkReport.new_buffer(), None, BatchTag.REPORT)
            report = WorkReport.from_tensor(buffer)
            if source >= plan.servers:
                if endpoint.serve(source, report):
                    endpoint.start_send(_make_receipt(report).to_tensor(), 0, BatchTag.REPORT)
            elif report.kind == ReportKind.GATHER_WEIGHTS:
                endpoint.gather_weights()
                if report.examples == SAVE:
                    task.save(server_comm)
            else:
                execute_command(comm, endpoint.shard, report)
        except PeerLost as error:
            check_servers(error, plan.servers)
            check_can_continue(comm, error)
    stop = broadcast_task_outcome(task, server_comm, 0)
    task.save(server_comm)
    if stop:
        raise task.interrupted(stop)


def check_servers(error: PeerLost, servers: int) -> None:
    """Raise `PeerLost` if the failed ranks include a server. Training can survive only the failure of workers."""
    dead = frozenset(rank for rank in error.ranks if rank < servers)
    if dead:
        raise PeerLost(dead) from error


def _make_receipt(report: WorkReport) -> WorkReport:
    return replace(report, kind=ReportKind.RECEIVED)


def _is_complete(request: Request) -> bool:
    try:
        return request.done()
    except PeerLost:  # the next `recv` reports this failure, too
        return True
