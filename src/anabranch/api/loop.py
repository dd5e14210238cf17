"""Building blocks for running a strategy without `fit`: a worker's model and data (`task`), and communicators.

Every worker runs the same function::

    def train(comm):
        task = anabranch.task(make_model(), data, comm)
        for step in anabranch.Averaging().run(task, comm):
            print(step.epoch, step.loss, step.examples)
        return task.errors

    anabranch.simulated(4).run(train)  # in this process; returns a list with each worker's result
    train(anabranch.mpi())  # under mpirun
"""

from functools import cache

import torch
from torch import nn

from anabranch.api.module import bundle_with_loss
from anabranch.api.targets import align_targets
from anabranch.comm.base import Communicator
from anabranch.comm.simulated import SimulatedWorld
from anabranch.data import Source, as_dataset
from anabranch.data.program.loader import batch_size_of
from anabranch.errors import UsageError
from anabranch.models import RBM
from anabranch.objectives import Loss, Objective, Precision, back_propagation
from anabranch.objectives.layerwise import build_contrastive_divergence
from anabranch.objectives.numerics import Numerics
from anabranch.strategies import FixedEpochs, Monitor, Shard, Stopping, Task
from anabranch.training.config.defaults import default_batch_size
from anabranch.training.inspection.input_types import make_id_finder
from anabranch.training.inspection.model_checks import check_user_module
from anabranch.training.plans import TRAINING
from anabranch.training.supervise import supervised_seed
from anabranch.utils.launch_info import count_joinable_ranks, reject_torchrun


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
    """Bundle one worker's model, loss and shard of `data` into the `Task` object that a strategy trains.

    The strategy trains `model` in place.

    A task bundles the model, the data and the stopping criterion of one worker. Iterate over
    `strategy.run(task, comm)` to train it step by step, as in the example of `anabranch.simulated`.

    Every worker calls this function with its own model, and strategies start all workers from the first worker's
    weights. An RBM is trained by contrastive divergence, and any other module by backpropagation. For more control,
    construct an `anabranch.Task` directly.

    Args:
        model: A module on the CPU that maps rows [batch, features] to logits, or to the outputs that `loss` expects.
            Training switches it to training mode.
        data: The full dataset, in any format that `anabranch.fit` accepts. Examples reach the model as flat rows. The
            examples that `fit` would hold out for testing are not used.
        comm: Communicator of all workers, from `anabranch.simulated` or `anabranch.mpi`.
        loss: Function or module that maps (outputs, targets) to the mean loss of the batch. If it has parameters, each
            worker needs its own instance. Default: cross-entropy.
        epochs: Number of passes over the training set.
        batch_size: Minibatch size per worker. Default: the batch size of a `DataLoader`, or else 100, or less for a
            small dataset.
        seed: Seed of the train/test split, the shuffling and all noise.
        precision: Precision of training. The model's parameters must already have the matching dtype.
        stopping: Stopping criterion to use instead of a fixed number of `epochs`.
        monitor: Observer that is notified of every step and epoch.

    Raises:
        UsageError: An argument is invalid, the model is not on the CPU, or it cannot process the data.
        DataError: The data is corrupt or inconsistent.
    """
    if (first := next(model.parameters(), None)) is not None and first.device.type == "cuda":
        raise UsageError(
            "The model is on a GPU, but anabranch.task trains on the CPU. Pass model.cpu(), or use fit with "
            "device='cuda'."
        )
    if (default := torch.get_default_device()).type != "cpu":
        raise UsageError(
            f"The default device is {default}, but anabranch.task trains on the CPU. Run the training loop under "
            "`with torch.device('cpu'):`, or use fit."
        )
    is_custom = not isinstance(model, RBM)
    find_ids = make_id_finder(lambda: model, batch_size) if is_custom else None
    dataset, _ = as_dataset(
        data,
        regression=loss is not None,
        seed=seed,
        own_module=is_custom,
        reload_each_epoch=True,
        find_ids=find_ids,
    )
    is_rbm, numerics = isinstance(model, RBM), Numerics(precision)
    objective: Objective
    if isinstance(model, RBM):
        objective = build_contrastive_divergence(model, precision=precision)
    else:
        trained = bundle_with_loss(model, loss)
        dataset = align_targets(dataset, trained, loss, numerics)
        check_user_module(type(model).__name__, trained, dataset, numerics, loss)
        objective = back_propagation(trained, loss=loss, precision=precision)
    batch = batch_size or batch_size_of(data) or default_batch_size(len(dataset.train), comm.size)
    dtype = numerics.matmul_dtype if is_rbm else numerics.weight_dtype
    return Task(
        objective,
        Shard.for_rank(dataset.train, comm, batch, seed, dtype),
        stopping or FixedEpochs(epochs),
        seed=supervised_seed(seed, comm.rank),
        name=TRAINING,
        monitor=monitor,
        quantity="reconstruction error" if is_rbm else "loss",
    )


def simulated(workers: int) -> SimulatedWorld:
    """Create a group of simulated workers that take turns in this process.

    Call `run(function)` on the result. It calls `function(comm)` once per worker, with that worker's `Communicator`,
    and returns the results as a list in rank order. The same function can run on real processes with `anabranch.mpi`.

    Args:
        workers: Number of workers.

    Raises:
        UsageError: `workers` is less than 1.

    Example:
        >>> import anabranch
        >>> import torch
        >>> def train(comm):
        ...     model = torch.nn.Linear(64, 10)
        ...     task = anabranch.task(model, "digits", comm, epochs=2)
        ...     for step in anabranch.Averaging().run(task, comm):
        ...         pass  # step.loss is the loss of this worker's minibatch
        ...     return model
        >>> first, second = anabranch.simulated(2).run(train)
        >>> torch.equal(first.weight, second.weight)
        True
    """
    return SimulatedWorld(workers)


@cache
def mpi() -> Communicator:
    """Initialize MPI and return the communicator of all ranks that mpirun or srun started.

    Every rank must call this function. Later calls return the same communicator. Pass it to `anabranch.task` and to a
    strategy's `run` method.

    Raises:
        UsageError: The script was not started by mpirun or srun, it was started by torchrun, or the MPI library does
            not match the mpirun.
    """
    reject_torchrun("python script.py")
    rank_count = count_joinable_ranks()
    if not rank_count:
        raise UsageError(
            "anabranch.mpi() found no MPI ranks and cannot launch them itself. Start the script with: "
            "mpirun -n 4 python script.py"
        )
    from anabranch.comm.mpi import world as mpi_world  # this import initializes MPI

    return mpi_world.join(rank_count)
