"""Checks of the public torch.distributed functions on the "anabranch" backend, for any number of ranks.

Every rank runs each check and computes the expected result locally from the inputs of all ranks.
"""

from collections.abc import Callable
from datetime import timedelta
from functools import reduce

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import ReduceOp

from anabranch.errors import CommunicationError, UsageError

FLOATS = (torch.float32, torch.float64, torch.bfloat16, torch.float16)
INTEGERS = (torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8, torch.bool)
LENGTHS = (0, 1, 5, 60_001)  # below and above the size from which chunks are exchanged
FOLDS: dict[object, Callable[[Tensor, Tensor], Tensor]] = {
    ReduceOp.SUM: torch.add,
    ReduceOp.PRODUCT: torch.mul,
    ReduceOp.MIN: torch.minimum,
    ReduceOp.MAX: torch.maximum,
    ReduceOp.BAND: torch.bitwise_and,
    ReduceOp.BOR: torch.bitwise_or,
    ReduceOp.BXOR: torch.bitwise_xor,
}


def get_rank_and_size() -> tuple[int, int]:
    return dist.get_rank(), dist.get_world_size()


def make_input(rank: int, length: int, dtype: torch.dtype) -> Tensor:
    """Draw values of very different magnitudes, so that their sum depends on the order of addition."""
    generator = torch.Generator().manual_seed(1000 * rank + length)
    if not dtype.is_floating_point:
        return torch.randint(-100, 100, (length,), generator=generator).to(dtype)
    return (torch.randn(length, generator=generator) * 10 ** torch.randn(length, generator=generator)).to(dtype)


def reduce_inputs(length: int, dtype: torch.dtype, op: object) -> Tensor:
    """Reduce the inputs of all ranks in rank order. Half precision is accumulated in float32."""
    wide = torch.float32 if dtype in (torch.bfloat16, torch.float16) else dtype
    inputs = [make_input(rank, length, dtype).to(wide) for rank in range(dist.get_world_size())]
    return reduce(FOLDS[op], inputs).to(dtype)


def numbers(*values: float) -> Tensor:
    return torch.tensor(values, dtype=torch.float32)


def get_error_message(kind: type[Exception], call: Callable[[], object]) -> str:
    """Return the message of the error that `call` raises. This avoids pytest, which takes ranks a second to import."""
    try:
        call()
    except kind as error:
        return str(error)
    raise AssertionError(f"no {kind.__name__}")


def check_all_reduce_is_bitwise_identical_to_reducing_in_rank_order() -> None:
    for dtype in FLOATS + INTEGERS:
        bitwise = () if dtype.is_floating_point else (ReduceOp.BAND, ReduceOp.BOR, ReduceOp.BXOR)
        others = (ReduceOp.PRODUCT, ReduceOp.MIN, ReduceOp.MAX, *bitwise)
        for length, op in [*((length, ReduceOp.SUM) for length in LENGTHS), *((5, op) for op in others)]:
            x = make_input(dist.get_rank(), length, dtype)
            dist.all_reduce(x, op)
            assert torch.equal(x, reduce_inputs(length, dtype, op)), (dtype, length, op)


def check_all_reduce_avg_returns_the_mean() -> None:
    rank, size = get_rank_and_size()
    for dtype in FLOATS:
        x = torch.full((3, 2), float(rank), dtype=dtype)
        dist.all_reduce(x, ReduceOp.AVG)
        assert x.eq((size - 1) / 2).all()


def check_reduce_writes_only_on_the_destination_rank() -> None:
    rank, size = get_rank_and_size()
    for length in LENGTHS:
        x = make_input(rank, length, torch.float32)
        dist.reduce(x, size - 1)
        expected = (
            reduce_inputs(length, torch.float32, ReduceOp.SUM)
            if rank == size - 1
            else make_input(rank, length, x.dtype)
        )
        assert torch.equal(x, expected)


def check_reduce_scatter_gives_each_rank_its_reduced_chunk() -> None:
    rank, size = get_rank_and_size()
    out = torch.empty(2)
    dist.reduce_scatter(out, [numbers(rank, 10 * to) for to in range(size)])
    assert out.tolist() == [size * (size - 1) / 2, 10 * rank * size]
    dist.reduce_scatter_tensor(out, torch.arange(2.0 * size), ReduceOp.MAX)
    assert out.tolist() == [2 * rank, 2 * rank + 1]


def check_broadcast_supports_any_dtype_and_layout() -> None:
    rank, size = get_rank_and_size()
    for dtype in (*FLOATS, *INTEGERS, torch.complex64, torch.float8_e4m3fn):
        x = torch.full((4, 3), rank % 2, dtype=torch.float32).to(dtype)
        dist.broadcast(x, 1)
        assert x.to(torch.complex64).eq(1).all(), dtype
    transposed = torch.arange(6.0).view(2, 3).t() + rank
    dist.broadcast(transposed, size - 1)
    assert transposed.equal(torch.arange(6.0).view(2, 3).t() + size - 1)
    parameter = torch.nn.Parameter(torch.tensor([float(rank)]))
    dist.broadcast(parameter, 1)
    assert parameter.item() == 1


def check_gather_and_all_gather_collect_tensors_in_rank_order() -> None:
    rank, size = get_rank_and_size()
    uneven = [torch.empty(other + 1) for other in range(size)]
    dist.all_gather(uneven, torch.full((rank + 1,), float(rank)))
    assert [x.tolist() for x in uneven] == [[other] * (other + 1) for other in range(size)]
    gathered = torch.empty(size, 2, dtype=torch.bfloat16)
    dist.all_gather_into_tensor(gathered, torch.full((1, 2), rank, dtype=torch.bfloat16))
    assert gathered.tolist() == [[other, other] for other in range(size)]
    parts = [torch.empty(2) for _ in range(size)] if rank == 1 else None
    dist.gather(numbers(rank, -rank), parts, dst=1)
    if parts is not None:
        assert [x.tolist() for x in parts] == [[other, -other] for other in range(size)]


def check_all_gather_coalesced_collects_several_tensors() -> None:
    rank, size = get_rank_and_size()
    per_rank = [[torch.empty(2), torch.empty(1)] for _ in range(size)]
    dist.all_gather_coalesced(per_rank, [numbers(rank, 5), numbers(-rank)])
    assert [[x.tolist() for x in tensors] for tensors in per_rank] == [[[other, 5], [-other]] for other in range(size)]


def check_scatter_gives_each_rank_its_tensor() -> None:
    rank, size = get_rank_and_size()
    out = torch.empty(2)
    dist.scatter(out, [numbers(to, 7) for to in range(size)] if rank == 1 else None, src=1)
    assert out.tolist() == [rank, 7]


def check_all_to_all_supports_even_and_uneven_splits() -> None:
    rank, size = get_rank_and_size()
    outputs = [torch.empty(1) for _ in range(size)]
    dist.all_to_all(outputs, [numbers(10 * rank + to) for to in range(size)])
    assert [x.item() for x in outputs] == [10 * other + rank for other in range(size)]
    equal = torch.empty(size, 2)
    dist.all_to_all_single(equal, torch.full((size, 2), float(rank)))
    assert equal[:, 0].tolist() == list(range(size))
    rows = [to + 1 for to in range(size)]  # rank r gets r + 1 rows from each rank
    out = torch.empty(size * (rank + 1), 2)
    dist.all_to_all_single(out, torch.full((sum(rows), 2), float(rank)), [rank + 1] * size, rows)
    assert out[:, 1].tolist() == [other for other in range(size) for _ in range(rank + 1)]


def check_batched_and_tagged_messages_are_delivered() -> None:
    rank, size = get_rank_and_size()
    right, left = (rank + 1) % size, (rank - 1) % size
    long, out = torch.full((100_000,), float(rank)), torch.empty(100_000)
    for work in dist.batch_isend_irecv([dist.P2POp(dist.irecv, out, left), dist.P2POp(dist.isend, long, right)]):
        work.wait()
    assert out.eq(left).all()
    if rank == 0:
        dist.send(numbers(1), 1, tag=1)
        dist.send(numbers(2), 1, tag=2)
    elif rank == 1:
        second, first = torch.empty(1), torch.empty(1)
        dist.recv(second, 0, tag=2)
        dist.recv(first, 0, tag=1)
        assert (first.item(), second.item()) == (1, 2)


def check_recv_from_any_source_receives_from_every_rank() -> None:
    rank, size = get_rank_and_size()
    if rank:
        dist.send(numbers(rank), 0)
        return
    early = torch.empty(1)
    work = dist.irecv(early)
    assert work is not None
    outs = [torch.empty(1) for _ in range(size - 2)]
    sources = [dist.recv(out) for out in outs]
    work.wait()
    assert [out.item() for out in outs] == sources
    assert sorted([early.item(), *sources]) == list(range(1, size))


def check_async_collectives_progress_during_computation() -> None:
    rank, _ = get_rank_and_size()
    tensors = [make_input(rank, length, torch.float32) for length in LENGTHS]
    works = [dist.all_reduce(x, async_op=True) for x in tensors]
    while not works[-1].is_completed():  # this makes no MPI call
        torch.ones(100).sum()
    assert all(work.is_success() for work in works)
    assert all(x.equal(reduce_inputs(len(x), x.dtype, ReduceOp.SUM)) for x in tensors)


def check_future_callbacks_can_call_collectives() -> None:
    size = dist.get_world_size()

    def again(future: torch.futures.Future[list[Tensor]]) -> Tensor:
        (x,) = future.value()
        dist.all_reduce(x)
        return x

    futures = [dist.all_reduce(torch.ones(3), async_op=True).get_future().then(again) for _ in range(3)]
    last = torch.ones(1)
    dist.all_reduce(last)
    assert [future.wait().tolist() for future in futures] == [[size * size] * 3] * 3
    assert last.item() == size


def check_profiler_records_each_operation() -> None:
    rank, _ = get_rank_and_size()
    x = torch.ones(5)
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
        dist.all_reduce(x)
        work = dist.broadcast(x, 0, async_op=True)
        assert work is not None
        work.get_future().wait()
        dist.barrier()
        if rank == 0:
            dist.send(x, 1)
        elif rank == 1:
            dist.recv(x, 0)
    counts = {event.key: event.count for event in profile.key_averages() if event.key.startswith("anabranch:")}
    message = {0: {"anabranch:send": 1}, 1: {"anabranch:recv": 1}}.get(rank, {})
    assert counts == {"anabranch:all_reduce": 1, "anabranch:broadcast": 1, "anabranch:barrier": 1} | message


def check_object_collectives_and_barrier_work() -> None:
    rank, size = get_rank_and_size()
    everyone: list[object] = [None] * size
    dist.all_gather_object(everyone, {"rank": rank})
    assert everyone == [{"rank": other} for other in range(size)]
    objects = ["from 1" if rank == 1 else None]
    dist.broadcast_object_list(objects, 1)
    assert objects == ["from 1"]
    dist.barrier()


def check_subgroups_reduce_over_their_members_only() -> None:
    rank, size = get_rank_and_size()
    last = dist.new_group([1, size - 1] if size > 2 else [1])
    everyone = dist.new_group(list(range(size)))
    x = numbers(rank)
    if rank in (1, size - 1):
        dist.all_reduce(x, group=last)
        assert x.item() == (size if size > 2 else 1)
    dist.all_reduce(x, ReduceOp.MIN, group=everyone)
    assert x.item() == 0


def check_coalescing_manager_reduces_all_tensors() -> None:
    _, size = get_rank_and_size()
    tensors = [torch.ones(2), torch.ones(5)]
    with dist.distributed_c10d._coalescing_manager():
        for x in tensors:
            dist.all_reduce(x)
    assert all(x.eq(size).all() for x in tensors)


def check_invalid_arguments_raise_usage_error_before_communicating() -> None:
    size = dist.get_world_size()
    invalid_calls: dict[str, Callable[[], object]] = {
        "to_dense": lambda: dist.all_reduce(torch.eye(2).to_sparse()),
        "got one on meta": lambda: dist.all_reduce(torch.ones(2, device="meta")),
        "cannot average int64": lambda: dist.all_reduce(torch.ones(2, dtype=torch.int64), ReduceOp.AVG),
        "not support BXOR for float32": lambda: dist.all_reduce(torch.ones(2), ReduceOp.BXOR),
        "not support PREMUL_SUM": lambda: dist.all_reduce(torch.ones(2), dist._make_nccl_premul_sum(2.0)),
        f"one {size} times as large": lambda: dist.all_gather_into_tensor(torch.empty(1), torch.ones(1)),
        f"needs a list of {size} tensors": lambda: dist.all_gather([torch.empty(1)], torch.ones(1)),
        f"needs {size} output lists": lambda: dist.all_gather_coalesced([[torch.empty(1)]], [torch.ones(1)]),
        f"cannot divide {size + 1} rows evenly": lambda: dist.all_to_all_single(
            torch.empty(2 * size), torch.ones(size + 1)
        ),
    }
    for fragment, call in invalid_calls.items():
        assert fragment in get_error_message(UsageError, call)
    dist.barrier()


def check_completed_work_has_a_completed_future() -> None:
    from anabranch.distributed.work import CollectiveWork  # starts MPI

    work = CollectiveWork("nothing", lambda: None, [])
    work.run()
    assert work.get_future().done()


def check_collective_times_out_when_other_ranks_never_call_it() -> None:
    rank, _ = get_rank_and_size()
    group = dist.new_group(timeout=timedelta(seconds=0.3))
    if rank == 0:
        for _ in range(2):  # the second call must not match the first call of the other ranks
            error_message = get_error_message(CommunicationError, lambda: dist.all_reduce(torch.ones(1), group=group))
            assert "Check that all ranks call it" in error_message
    dist.barrier()


CHECKS = {name.removeprefix("check_"): check for name, check in list(globals().items()) if name.startswith("check_")}
