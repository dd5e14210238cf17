"""MPI's collectives and messages on tensors that need several calls. `test_limits.py` launches this script."""

import torch

from anabranch.comm import slices
from anabranch.comm.mpi import buffers, communicator
from anabranch.comm.nodes import NodeReducers
from anabranch.comm.processes import open_session

with open_session("mpi") as comm:
    buffers.MAX_BYTES = communicator.MAX_BYTES = 64
    NodeReducers.find = lambda *_: None  # as between machines
    rows = torch.arange(comm.size * 50.0).view(comm.size, 50)
    counts = [50 - 7 * (comm.size - 1), *[7] * (comm.size - 1)]
    own = slices.get_slice(counts, comm.rank)

    comm.broadcast(x := rows[comm.rank].clone(), 1)
    assert torch.equal(x, rows[1])
    for add in (comm.allreduce, comm.native_sum, lambda x: comm.start_native_sum(x).wait()):
        add(x := rows[comm.rank].clone())
        assert torch.equal(x, rows.sum(0))
    comm.allgather(rows[comm.rank], x := torch.empty_like(rows))
    assert torch.equal(x, rows)
    comm.reduce_scatter(x := rows[comm.rank].clone(), counts)
    assert torch.equal(x[own], rows.sum(0)[own])
    (x := torch.zeros(50))[own] = rows[0, own]
    comm.allgather_slices(x, counts)
    assert torch.equal(x, rows[0])

    after, before = (comm.rank + 1) % comm.size, (comm.rank - 1) % comm.size
    request = comm.irecv(x := torch.empty(50), before)
    comm.send(rows[comm.rank], after)
    request.wait()
    assert torch.equal(x, rows[before])
    request = comm.isend(rows[comm.rank].bfloat16(), before)
    comm.recv(x := torch.empty(50, dtype=torch.bfloat16), after)
    request.wait()
    assert torch.equal(x, rows[after].bfloat16())
