"""`anabranch.fit`: a run of `anabranch train`, from a Python program and with its own objects."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

from numpy.typing import ArrayLike
from torch import nn

from anabranch.api.inputs import FitInputs, StrategyLike, as_cluster, as_config, describe_strategy
from anabranch.api.interruption import InterruptedFlag
from anabranch.api.result import Fit
from anabranch.api.session import fitted
from anabranch.data import Scale, Source
from anabranch.data.formats.content import Header
from anabranch.data.labels import Problem
from anabranch.data.program.loader import batch_size_of
from anabranch.data.scaling import Binary
from anabranch.errors import speaking_python
from anabranch.models import VisibleUnits
from anabranch.models.parallel.plan import Cut
from anabranch.objectives import Loss
from anabranch.objectives.evaluation.measures import Metric
from anabranch.optim import Decay, RuleName, Schedule
from anabranch.simulation.cluster import Cluster
from anabranch.training.callbacks.base import Callback, Epoch, collect_callbacks
from anabranch.training.config.model import PROGRAM
from anabranch.training.config.schema import GROUP_OF, Arithmetic, BiasStart, Device, Kept, Steps, World
from anabranch.utils.fields import to_stored_options
from anabranch.utils.formatting import cell
from anabranch.utils.option_names import to_stored_name
from anabranch.utils.torch_modes import default_modes


def fit(
    model: nn.Module | str,
    data: Source,
    *,
    test: Source | None = None,
    loss: Loss | None = None,
    strategy: StrategyLike = "averaging",
    every: int | None = None,
    workers: int = 1,
    backend: World | None = None,
    partitioned: bool = False,
    partition: str | None = None,
    cluster: Cluster | str | Path | None = None,
    epochs: int = 20,
    batch_size: int | None = None,
    optimizer: RuleName | None = None,
    learning_rate: float | None = None,
    momentum: float | None = None,
    schedule: Schedule | None = None,
    warm_up: int | None = None,
    clip_norm: float | None = None,
    defaults: Steps | None = None,
    accumulate: int = 1,
    decay: Decay | None = None,
    weight_decay: float | None = None,
    units: VisibleUnits | None = None,
    groups: str | None = None,
    persistent: bool = False,
    gibbs_steps: int = 1,
    temperatures: int = 1,
    centred: bool = False,
    bias_start: BiasStart = "zero",
    weight_cost: float | None = None,
    likelihood_each: int | None = None,
    finetune_epochs: int | None = None,
    binarise: Binary | None = None,
    seed: int = 0,
    dtype: Arithmetic = "float32",
    matmul: str | None = None,
    device: Device = "cpu",
    threads: int | None = None,
    model_parallel: int | None = None,
    parallelism: Literal["tensor", "pipeline", "hybrid"] | None = None,
    microbatches: int = 1,
    recompute: bool = False,
    patience: int | None = None,
    keep: Kept = "last",
    validation_fraction: float | None = None,
    test_fraction: float = 0.2,
    scale: Scale = "auto",
    labels: str | None = None,
    target: str | None = None,
    problem: Problem | None = None,
    ignore: str | Sequence[str] | None = None,
    class_weight: str | Mapping[Any, float] | None = None,
    sample_weight: ArrayLike | None = None,
    subsample: float | None = None,
    max_seconds: float | None = None,
    track: Literal["wandb", "mlflow"] | None = None,
    header: Header | None = None,
    augment: str | None = None,
    cache: bool = False,
    steps_per_epoch: int | None = None,
    metrics: Mapping[str, Metric] | None = None,
    test_each_epoch: bool = False,
    out: str | Path | None = None,
    resume: bool = False,
    progress: bool = True,
    on_epoch: Callable[[Epoch], object] | None = None,
    callbacks: Callback | Sequence[Callback] | None = None,
    world: World = "auto",
    deal: str = "shuffled",
    steps: Steps = "auto",
    products: str = "auto",
    split: int = 1,
    cut: Cut = "units",
) -> Fit:
    """Train `model` on `data`, spread over workers; with the same options, the bits of `anabranch train`.

    The module itself is trained: its hooks, a loss that names it, and `on_epoch` meet the weights of the moment. Of
    several workers in one process the first trains it, and the others train copies. Parameters that require no gradient
    stay as they are. Buffers and extra state are shared between the workers after each epoch. Batch-norm statistics are
    pooled if workers differ in their data or sit out rounds. A module in evaluation mode is trained in training mode,
    and keeps its mode. After an exception the module keeps what it has learned; after a divergence it is as before.

    Where nothing is written to a folder Ctrl-C ends training with the epoch, and the result says so; a second one is a
    KeyboardInterrupt at once. So is the first, later, in a program that drops the result, or trains again, without a
    look at `interrupted`. Under mpirun it ends all ranks.

    Calls in several threads are independent of each other. An enclosing `torch.no_grad()`, `torch.inference_mode()`,
    autocast or default device does not affect training, and the program's global settings and generators are unchanged
    afterwards.

    Args:
        model: a module, from batches of examples to logits [batch, classes], or to what `loss` takes; or a
            name, as of `anabranch train --model`.
        data: a pair (features, targets) of arrays or tensors, a data frame, a `torch.utils.data.Dataset` or
            `DataLoader`, an `anabranch.Dataset`, or a name or path, as of `--data`. Features become floating point,
            unless the module takes ids. Arrays keep their shape; named data and an `anabranch.Dataset` arrive as rows.
            A tuple or dict of features is several inputs.
        test: data of the same kind to be tested on; unless given a part of `data` is held out.
        loss: (outputs, targets) to the mean over the batch, a scalar tensor; cross-entropy unless given. With a loss
            targets may be any numbers [n, …], and integers stay integers, unless it takes none. The parameters of a
            loss that is a module are trained, too.
        strategy: a name, as of `--strategy`; a strategy object, with its own update rule; or a class, which is made
            with the rule that the following options describe.
        every: as `--every`.
        workers: how many; on MPI and torch.distributed one a process, unless more are given.
        backend: auto: the program's own group of torch.distributed, or the ranks of mpirun, srun or torchrun, where
            every rank must call this; else single for one worker, else simulated. These two never join anybody.
        partitioned: each rank brings its own part of the data; else all bring the whole, which is dealt out.
        partition: how: "shuffled", or by class, as `--deal`.
        cluster: its name or file, or an `anabranch.simulation.cluster.Cluster`, in whose virtual time simulated
            workers run (`anabranch simulate`).
        epochs: passes over the data. Of a DBN this and what follows are those of each layer; where there are labels its
            fine-tuning is as the defaults of `anabranch train` have it.
        batch_size: examples of a minibatch, on each worker; unless given that of a `DataLoader`, or chosen as by
            `anabranch train`.
        optimizer: sgd unless given.
        learning_rate: at the start; chosen as `steps` says unless given.
        momentum: of sgd, in the first five epochs at most 0.5; as `--momentum` unless given. It goes with no
            other optimizer.
        schedule: of the learning rate; constant unless given.
        warm_up: epochs in which the learning rate rises linearly, before the schedule begins.
        clip_norm: gradients that are longer are scaled down to this norm before the update.
        defaults: how the unset rate, momentum, batch size and clipping are chosen: "suited" to what is trained,
            "plain" defaults, or "auto": suited, unless a learning rate is given.
        accumulate: minibatches of one update, which takes the mean of their gradients.
        decay: what the weight decay of adamw is for: all parameters, or weights, those of two and more dimensions.
        weight_decay: of adamw; 0.01 unless given.
        units: the visible ones of a DBN: bernoulli, gaussian, learnt-gaussian or potts.
        groups: of Potts units, as `--groups`.
        persistent: whether the chains of a DBN's layers go on from step to step.
        gibbs_steps: k of CD-k and PCD-k.
        temperatures: of parallel tempering.
        centred: whether units are centred at their means.
        bias_start: "data": visible biases begin at the data's log-odds.
        weight_cost: L2 penalty on the weights of RBMs.
        likelihood_each: estimate the log-likelihood after so many epochs, and for the summary.
        finetune_epochs: of a DBN with labels; 0 leaves it a model of its data (`Fit.density`).
        binarise: how scaled values are made 0 or 1, as `--binarise`.
        seed: of everything but the module's initial weights: split, order of the data, noise.
        dtype: of the arithmetic, whatever the module's is.
        matmul: who multiplies matrices, as `--products`; "plain" gives the bits of a plain loop.
        device: cuda: on a GPU, one for each process; auto: there, if torch sees one. The module is moved there while it
            trains, and is back where it was in the end. A GPU that the module is on, or that the program has selected,
            is kept.
        threads: of each process.
        model_parallel: ranks per worker. It needs a `torch.nn.Sequential` of layers that can be computed
            in parts (`anabranch.models.parallel.layers.Divisible`).
        parallelism: by what, as `--cut`.
        microbatches: as `--microbatches`.
        recompute: as `--recompute`.
        patience: early stopping: end after so many epochs without a new lowest loss on examples that are held out of
            the training examples.
        keep: whose weights remain. best: those of the epoch with the lowest loss on these examples.
        validation_fraction: how many are held out for `patience` and `keep="best"`; 0.1 unless given.
        test_fraction: of `data`, where they have no test part of their own.
        scale: of features, as `--scale`; unless given, a module of your own gets them as they are, but for pictures.
        labels: the column or array of the labels in a file, as `--labels`.
        target: the column to predict, of a file or a data frame: classes or numbers, as `--target`.
        problem: "classification" or "regression", where the labels do not tell. The model of a regression computes
            standardised targets; `Fit.predict` gives them in their own units.
        ignore: columns that are not learnt from.
        class_weight: "balanced", or how much each class counts in the loss.
        sample_weight: how much each example of `data` counts; or the name of the column that says so.
        subsample: the part of the training examples that is used.
        max_seconds: end with the last epoch that fits into so much training time.
        track: log options and epochs there, to the run that is open or a new one.
        header: whether a table of text has names, "yes" or "no", as `--header`.
        augment: changes the training pictures at random, anew in every epoch, as `--augment`: "digits", "photos", or
            terms such as "rotate=15,shift=2,flip". They are [n, height, width] or [n, channels, height, width].
        cache: ask a `torch.utils.data.Dataset` for each item once, and keep it in memory; else it is asked in every
            epoch, as a `DataLoader` does it, and random transforms give others each time.
        steps_per_epoch: batches of each worker in an epoch of an `IterableDataset`, which has no end of its own.
        metrics: further figures of the test part by their names: functions of all its outputs and targets to a number.
        test_each_epoch: measure the test error, and `metrics`, after every epoch, too.
        out: folder of the run, as `--out`; nothing is written to the disk unless given.
        resume: go on with the run in `out`, if there is one; on a cluster in the virtual time where it stopped.
        progress: whether to show the course.
        on_epoch: told of every epoch, on rank 0, where the module has the weights of that epoch. If it returns
            True, training ends there, on all ranks; of a DBN, that of the layer.
        callbacks: Instances of `anabranch.Callback`, which are called on rank 0 after `on_epoch`.
        world: Deprecated name of `backend`.
        deal: Deprecated name of `partition`.
        steps: Deprecated name of `defaults`.
        products: Deprecated name of `matmul`.
        split: Deprecated name of `model_parallel`.
        cut: Deprecated name of `parallelism`, with the values "units", "layers" and "examples".

    Returns:
        The trained model, its epochs, and what each worker did; on MPI the same on every rank.

    Raises:
        UsageError: an option is wrong, or two do not go together.
        DataError: the data are damaged, or do not fit together.
        DivergedError: a loss or weights are no longer finite.
        RankFailed: another rank has raised an exception that is none of these.
        Interrupted: a signal came, and a checkpoint was written to `out`.
    """
    options = {name: value for name, value in locals().items() if to_stored_name(name) in GROUP_OF}
    options = to_stored_options(options, fit.__kwdefaults__)
    InterruptedFlag.insist()
    given = FitInputs(
        model,
        data,
        test,
        loss,
        cache,
        steps_per_epoch,
        metrics=metrics or {},
        partitioned=partitioned,
        weights=None if isinstance(sample_weight, str) else sample_weight,
        strategy=None if isinstance(strategy, str) else strategy,
        class_weight=class_weight if isinstance(class_weight, Mapping) else None,
    )
    options = _storable_options(options, given)
    observers = collect_callbacks(callbacks, on_epoch)
    with speaking_python(), default_modes(device):
        config = as_config(given, options | describe_strategy(strategy, options))
        return fitted(config, given, as_cluster(cluster), observers, resume=resume, progress=progress)


def _storable_options(arguments: dict[str, Any], given: FitInputs) -> dict[str, Any]:
    """Convert the arguments of `fit` to the values that `config.toml` stores. None leaves an option at its default."""
    options = dict(arguments)
    if options["batch_size"] is None:
        options["batch_size"] = batch_size_of(given.data)
    if options["out"] is not None:
        options["out"] = str(options["out"])
    if options["scale"] == "auto":
        options["scale"] = None
    if not isinstance(options["ignore"], str | None):
        options["ignore"] = ",".join(cell(str(name)) for name in options["ignore"])
    # These two are only for the record: training reads the weights from `given`.
    if given.class_weight is not None:
        options["class_weight"] = ",".join(cell(f"{name}={weight}") for name, weight in given.class_weight.items())
    if given.weights is not None:
        options["sample_weight"] = f"{PROGRAM}weights"
    return options
