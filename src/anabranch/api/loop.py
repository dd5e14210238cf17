"""The parts of a training loop of one's own: a task for each worker, and worlds for them to work in.

def program(comm):                                   every worker runs it
task = anabranch.task(make_model(), data, comm)
for step in anabranch.Averaging().run(task, comm):
...                                          step.loss, step.epoch, step.examples
return task.errors

anabranch.simulated(4).run(program)                  a list, of what each returned
program(anabranch.mpi())                             under mpirun
"""

from functools import cache

import torch
from torch import nn

from anabranch.api.module import learner
from anabranch.api.targets import aligned
from anabranch.comm.base import Communicator
from anabranch.comm.simulated import SimulatedWorld
from anabranch.data import Source, as_dataset
from anabranch.data.program.loader import batch_size_of
from anabranch.errors import UsageError
from anabranch.models import RBM
from anabranch.objectives import Loss, Objective, Precision, back_propagation
from anabranch.objectives.layerwise import contrastive_divergence
from anabranch.objectives.numerics import Numerics
from anabranch.strategies import FixedEpochs, Monitor, Shard, Stopping, Task
from anabranch.training.config.defaults import fitting_batch
from anabranch.training.input_types import id_finder
from anabranch.training.model_checks import try_out
from anabranch.training.plans import TRAINING
from anabranch.training.supervise import supervised_seed
from anabranch.utils.launch_info import joinable_ranks, refuse_torchrun


def task(
    model: nn.Module,
    data: Source,
    comm: Communicator,
    *,
    loss: Loss | None = None,
    epochs: int = 20,
    batch_size: int | None = None,
    seed: int = 0,
    precision: Precision = "float32",
    stopping: Stopping | None = None,
    monitor: Monitor | None = None,
) -> Task:
    """One worker's task: `model`, which is trained in place, on this worker's part of `data`.

    Each worker calls it with a model of its own; strategies begin at the first worker's weights. An RBM learns by
    contrastive divergence, other modules by back-propagation. For what else can be chosen, make an `anabranch.Task`.

    Args:
        model: a module on the CPU, from rows [batch, features] to logits, or to what `loss` takes. Its training puts it
            into training mode, if it is in evaluation mode.
        data: as for `anabranch.fit`; examples come as rows. Those held out for testing are not used.
        comm: of all workers.
        loss: as for `anabranch.fit`; if it has parameters, this worker's own.
        epochs: passes over the data.
        batch_size: examples of a minibatch, on each worker; chosen as by `anabranch.fit` unless given.
        seed: of the division of the data, their order, and the noise.
        precision: of the arithmetic; the module's parameters are of that type already.
        stopping: another criterion than a number of epochs.
        monitor: hears of every step and epoch.

    Raises:
        UsageError, DataError: they are wrong, or do not fit together.
    """
    if (first := next(model.parameters(), None)) is not None and first.device.type == "cuda":
        raise UsageError("a loop of your own trains on the CPU: give it model.cpu(), or use fit with device='cuda'.")
    if (default := torch.get_default_device()).type != "cpu":
        raise UsageError(
            f"The default device is {default}, but a loop over a task trains on the CPU. Run the loop under "
            "`with torch.device('cpu'):`, or use fit."
        )
    own = not isinstance(model, RBM)
    find_ids = id_finder(lambda: model, batch_size) if own else None
    dataset, _ = as_dataset(data, regression=loss is not None, seed=seed, own_module=own, anew=True, find_ids=find_ids)
    rbm, numerics = isinstance(model, RBM), Numerics(precision)
    objective: Objective
    if isinstance(model, RBM):
        objective = contrastive_divergence(model, precision=precision)
    else:
        trained = learner(model, loss)
        dataset = aligned(dataset, trained, loss, numerics)
        try_out(type(model).__name__, trained, dataset, numerics, loss)
        objective = back_propagation(trained, loss=loss, precision=precision)
    batch = batch_size or batch_size_of(data) or fitting_batch(len(dataset.train), comm.size)
    dtype = numerics.patterns if rbm else numerics.weights
    return Task(
        objective,
        Shard.of(dataset.train, comm, batch, seed, dtype),
        stopping or FixedEpochs(epochs),
        seed=supervised_seed(seed, comm.rank),
        name=TRAINING,
        monitor=monitor,
        quantity="reconstruction error" if rbm else "loss",
    )


def simulated(workers: int) -> SimulatedWorld:
    """A world of so many workers in this process: `simulated(4).run(program)` runs `program(comm)` on each.

    Raises:
        UsageError: fewer than one.
    """
    return SimulatedWorld(workers)


@cache
def mpi() -> Communicator:
    """The communicator of all ranks that mpirun or srun started, this process among them. Collective.

    Raises:
        UsageError: none were started, torchrun has started them, or the MPI library is not that of the mpirun.
    """
    refuse_torchrun("python script.py")
    started = joinable_ranks()
    if not started:
        raise UsageError(
            "no ranks were started, and a program that runs cannot start itself anew: start it by  "
            "mpirun -n 4 python script.py"
        )
    from anabranch.comm.mpi import world as mpi_world  # starts MPI

    return mpi_world.join(started)
