"""Asynchronous programs are bitwise reproducible in the simulator."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from anabranch.comm import SimulatedCommunicator, SimulatedWorld

Trace = list[tuple[object, ...]]
SECONDS = st.lists(st.lists(st.sampled_from([0.0, 0.1, 0.25, 1.0, 3.0]), max_size=6), min_size=2, max_size=5)


def run_and_trace(seconds: list[list[float]]) -> Trace:
    """Trace an asynchronous program: rank 0 is a parameter server, and the others compute and push updates."""
    trace: Trace = []

    def serve(comm: SimulatedCommunicator) -> None:
        x, center = torch.zeros(1), torch.zeros(1)
        for _ in range(sum(len(each) for each in seconds[1:])):
            source = comm.recv(x)
            center += x
            comm.elapse(0.05)
            comm.send(center, source, tag=1)
            trace.append(("served", comm.clock(), source, center.item()))

    def program(comm: SimulatedCommunicator) -> None:
        with comm.window(torch.zeros(1)) as window:
            if comm.rank == 0:
                serve(comm)
            else:
                x = torch.zeros(1)
                for number, each in enumerate(seconds[comm.rank]):
                    comm.elapse(each)
                    window.accumulate(number % comm.size, torch.tensor([0.1 * comm.rank]))
                    window.get((comm.rank + number) % comm.size, x)
                    trace.append(("read", comm.clock(), comm.rank, x.item()))
                    comm.send(torch.tensor([x.item() + 0.1 * number]), 0)
                    comm.recv(x, 0, tag=1)
            comm.barrier()
            trace.append(("end", comm.clock(), comm.rank, window.local.item()))

    SimulatedWorld(len(seconds)).run(program)
    return trace


@pytest.mark.slow
@given(SECONDS)
@settings(max_examples=40, deadline=None)
def test_asynchronous_simulation_produces_the_same_trace_twice(seconds: list[list[float]]) -> None:
    assert run_and_trace(seconds) == run_and_trace(seconds)


@given(SECONDS)
@settings(max_examples=40, deadline=None)
def test_one_sided_reads_execute_in_order_of_simulated_time(seconds: list[list[float]]) -> None:
    times = [entry[1] for entry in run_and_trace(seconds) if entry[0] == "read"]
    assert times == sorted(times, key=float)  # type: ignore[arg-type]
