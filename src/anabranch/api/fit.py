"""`anabranch.fit`, the main entry point for training a model from Python."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Literal

from numpy.typing import ArrayLike
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from anabranch.api.inputs import FitInputs
from anabranch.api.interruption import InterruptedFlag
from anabranch.api.options import as_cluster
from anabranch.api.result import Fit
from anabranch.api.session import execute_fit
from anabranch.api.strategy_argument import FIT, advise_on_keyword, configure_fit
from anabranch.comm.launchers import BackendName
from anabranch.comm.native import AllreduceMode
from anabranch.data import Scale, Source
from anabranch.data.config import LogTarget
from anabranch.data.formats.content import Header
from anabranch.data.labels import Problem
from anabranch.data.program.loader import batch_size_of
from anabranch.data.scaling import Binary
from anabranch.errors import UsageError, using_python_option_names
from anabranch.models import VisibleUnits
from anabranch.objectives import Loss
from anabranch.objectives.evaluation.measures import Metric
from anabranch.optim import Decay, RuleName, Schedule
from anabranch.optim.factories import OptimizerFactory, SchedulerFactory
from anabranch.simulation.cluster import Cluster
from anabranch.sites import resolve_token, using_token
from anabranch.strategies.registry.parser import StrategyLike
from anabranch.training.callbacks.base import Callback, Epoch, collect_callbacks
from anabranch.training.config.model import PYTHON_OBJECT_PREFIX
from anabranch.training.config.parallel import DEFAULT_STRATEGY
from anabranch.training.config.schema import GROUP_OF, BiasStart, DefaultsMode, Device, DtypeOption, KeepPolicy
from anabranch.utils.fields import DefaultInt
from anabranch.utils.formatting import quote_csv_field
from anabranch.utils.keywords import suggesting_keywords
from anabranch.utils.option_names import resolve_alias
from anabranch.utils.torch_modes import default_modes

_DEFAULT_EPOCHS = DefaultInt(20)  # Unlike an explicit 20, this yields to `max_steps` and to a model's own default.
_DEFAULT_GIBBS_STEPS = DefaultInt(1)
_DEFAULT_ACCUMULATE = DefaultInt(1)  # A resumed run keeps its own values in place of these two.
_DEFAULT_SEED = DefaultInt(0)


@suggesting_keywords(advise_on_keyword)
def fit(
    model: nn.Module | str,
    data: Source,
    *,
    test: Source | None = None,
    loss: Loss | None = None,
    strategy: StrategyLike = DEFAULT_STRATEGY,
    every: int | None = None,
    compress: str | None = None,
    workers: int = 1,
    backend: BackendName | None = None,
    allreduce: AllreduceMode = "auto",
    join: str | None = None,
    token: str | None = None,
    token_file: str | Path | None = None,
    site: str | None = None,
    min_sites: int | None = None,
    start_sites: int | None = None,
    split_batches: bool | None = None,
    deadline: float | None = None,
    partitioned: bool = False,
    partition: str | None = None,
    cluster: Cluster | str | Path | None = None,
    tasks_per_node: int | None = None,
    nodes: int | None = None,
    bandwidth: float | str | None = None,
    latency: float | str | None = None,
    threads_per_worker: int | None = None,
    epochs: int | None = _DEFAULT_EPOCHS,
    max_steps: int | None = None,
    eval_every: int | None = None,
    batch_size: int | None = None,
    optimizer: RuleName | OptimizerFactory | None = None,
    scheduler: SchedulerFactory | None = None,
    learning_rate: float | None = None,
    momentum: float | None = None,
    schedule: Schedule | None = None,
    warm_up: int | None = None,
    warm_up_steps: int | None = None,
    clip_norm: float | None = None,
    defaults: DefaultsMode | None = None,
    accumulate: int = _DEFAULT_ACCUMULATE,
    decay: Decay | None = None,
    weight_decay: float | None = None,
    units: VisibleUnits | None = None,
    groups: str | None = None,
    persistent: bool = False,
    gibbs_steps: int = _DEFAULT_GIBBS_STEPS,
    temperatures: int = 1,
    centred: bool = False,
    bias_start: BiasStart = "zero",
    weight_cost: float | None = None,
    likelihood_each: int | None = None,
    finetune_epochs: int | None = None,
    binarise: Binary | None = None,
    seed: int = _DEFAULT_SEED,
    dtype: DtypeOption = "float32",
    matmul: str | None = None,
    device: Device = "cpu",
    threads: int | None = None,
    model_parallel: int | None = None,
    parallelism: Literal["tensor", "pipeline", "hybrid", "fsdp"] | None = None,
    microbatches: int = 1,
    recompute: bool = False,
    compile: bool = False,
    patience: int | None = None,
    keep: KeepPolicy = "last",
    validation_fraction: float | None = None,
    test_fraction: float = 0.2,
    holdout: Literal["auto", "random"] = "auto",
    scale: Scale = "auto",
    labels: str | None = None,
    target: str | None = None,
    problem: Problem | None = None,
    ignore: str | Sequence[str] | None = None,
    categorical: str | Sequence[str] | None = None,
    numeric: str | Sequence[str] | None = None,
    log_target: LogTarget = "auto",
    class_weight: str | Mapping[Any, float] | None = None,
    sample_weight: ArrayLike | None = None,
    subsample: float | None = None,
    max_seconds: float | None = None,
    track: Literal["wandb", "mlflow"] | None = None,
    header: Header | None = None,
    augment: str | None = None,
    collate_fn: Callable[[list[Any]], Any] | None = None,
    cache: bool = False,
    steps_per_epoch: int | None = None,
    metrics: Mapping[str, Metric] | None = None,
    test_each_epoch: bool = False,
    out: str | Path | None = None,
    resume: bool | str = False,
    keep_every: int | None = None,
    backup: str | Path | None = None,
    init_from: str | Path | None = None,
    tokenizer: str | Path | None = None,
    progress: bool = True,
    on_epoch: Callable[[Epoch], object] | None = None,
    callbacks: Callback | Sequence[Callback] | None = None,
) -> Fit:
    """Train `model` on `data` with one or more workers, and evaluate it on a test set.

    By default the workers are simulated and take turns in this process. Under mpirun, srun or torchrun they are real
    processes, and every rank must call `fit`. With the same options, the weights are bitwise identical to those of
    `anabranch train`.

    A module is trained in place, so its hooks, `on_epoch` and a loss that refers to it see the current weights. If a
    process has several workers, the first trains the module and the others train copies. Frozen parameters are left
    unchanged. Buffers and extra state are synchronized after each epoch. Batch-norm statistics are pooled if the
    workers' data differ in distribution or some workers skip rounds. A module in evaluation mode is trained in training
    mode and switched back afterwards. After an exception the module keeps its partly trained weights, but after a
    divergence its original state is restored.

    Without `out`, Ctrl-C ends training after the current epoch (with `eval_every`, at the next evaluation) and sets
    `Fit.interrupted`. A second Ctrl-C raises `KeyboardInterrupt` immediately. A script also gets a `KeyboardInterrupt`
    if it discards the result or trains again without reading `interrupted`, so that a hyperparameter search stops.
    Under mpirun, Ctrl-C ends all ranks.

    Calls in different threads are independent. An enclosing `torch.no_grad()`, `torch.inference_mode()`, autocast or
    default device does not affect training. Global settings and RNG states are unchanged afterwards.

    The arguments from `units` to `finetune_epochs` apply to deep belief networks (DBNs), which are stacks of restricted
    Boltzmann machines (RBMs). For a DBN, `epochs`, `batch_size` and the optimizer arguments apply to the pretraining of
    each layer, and fine-tuning uses default hyperparameters.

    Args:
        model: A module that maps a batch to logits [batch, classes], or to the outputs that `loss` expects. It may end
            in a softmax or a sigmoid, and is then trained on those probabilities. Or the name of a built-in model:
            "mlp", "cnn" and "dbn" are sized to fit the data, and "mlp:784-500-10" lists the layer sizes.
            "module:function" names a function that returns a module. "gpt", "transformer:SIZES", a parameter count such
            as "7B", and "hf:NAME" are language models, for which `data` is the path of a text file, or token ids: a
            `.npy` or `.bin` file, a folder of them, or an array such as a `numpy.memmap`. If a module's `forward` takes
            `labels` and returns a loss, as in transformers, that loss is minimized. The output may be an object or a
            mapping with `logits`.
        data: Training data: a pair (features, targets) of arrays or tensors, a data frame, a torch `Dataset` or
            `DataLoader`, an `anabranch.Dataset`, the name of a built-in dataset ("digits", "mnist"), or the path of a
            table, an array file or a folder of images. Features are converted to floating point unless the module
            takes integer ids. Arrays keep their shape. Named data and an `anabranch.Dataset` reach the module as flat
            rows, unless it needs images. A tuple or dict of features is passed to the module as several inputs.
            `data` may also be a list of items, a `datasets.Dataset`, or a mapping of columns such as a tokenizer's
            output. Columns that `forward` does not take are dropped, with a notice.
        test: Test data of the same kind as `data`. Default: the test set that comes with `data`, if there is one, or
            else a held-out `test_fraction` of `data`. A table is read with the column types of `data`.
        loss: Function or module that maps (outputs, targets) to the mean loss of the batch, a scalar tensor. Targets
            may then be any numbers [n, ...]. Integers stay integers unless the loss needs floats. The parameters of a
            loss module are trained too. Requires `model` to be a module other than a DBN. Default: the loss that the
            module returns, or else cross-entropy.
        strategy: Distributed training algorithm. Either a name, such as "allreduce" (alias "ddp"), "averaging" (aliases
            "local-sgd" and "fedavg"), "diloco" or "downpour", which its options may follow, as in
            "diloco --outer-learning-rate 0.5" or as the pair `("diloco", {"outer_learning_rate": 0.5})`; or a strategy
            class, alone or in such a pair, which is instantiated with the optimizer arguments below; or a strategy
            object, which keeps its `rule`. If the object was created without one, the optimizer arguments that you pass
            change its default rule. docs/choosing.md compares the strategies.
        every: Number of local steps between two synchronizations, for strategies that average weights. The default
            depends on the strategy: "averaging" synchronizes once per epoch.
        compress: Compression of the gradients or updates that workers send, such as "bf16", "int8" or "topk:0.01".
            Default: none.
        workers: Number of workers. With MPI or torch.distributed there is one per process, unless you ask for more.
        backend: Where the workers run: "single" (one worker in this process), "simulated" (all workers in this
            process), "mpi" or "torch" (torch.distributed). "single" and "simulated" ignore any launcher. The default,
            "auto", joins an existing torch.distributed process group or the ranks of mpirun, srun or torchrun. If there
            are none, it is "single" for one worker and "simulated" for more.
        allreduce: How processes add their gradients or weights. "ordered" adds in rank order, so that the result is
            bitwise identical on every backend. "native" uses the allreduce of MPI or Gloo, or of NCCL on GPUs, and
            gives that up. The default, "auto", is "native" if each process has its own GPU, and otherwise "ordered".
        join: Address of `anabranch coordinator`, to train as one site of a job whose sites start separately, and may
            fail and join: "https://HOST:PORT", or "HOST:PORT" for one without keys. A site is one worker, which
            `parallelism="fsdp"` can shard. It adopts the job's options that it is not given, and the job's preparation
            of the data. Default: the address in the token.
        token: The text of this site's token, in place of `token_file`. The run does not store it.
        token_file: File with this site's token from `anabranch invite`, for an https:// address. Default: the token is
            in the environment variable ANABRANCH_TOKEN.
        site: Name of this site, which selects the order of its data. A name such as "0/3" reads only part 0 of 3.
            Default: the name in the token.
        min_sites: Number of sites below which the job saves and waits. Default: 1.
        start_sites: Number of sites for which the job waits at its start. It then continues with `min_sites`.
        split_batches: Whether the sites or workers divide each batch by their speeds. The first site's batch is then
            the job's, and at a later site `batch_size` only limits what it computes at once. Default: a job with auto
            or without a strategy does so, unless its first site has a name like "1/2". Without a strategy, it then
            takes exact steps.
        deadline: Seconds after which a slow site ends its round with the steps taken so far. Default: no limit.
        partitioned: Whether each rank passes only its own shard as `data`. Otherwise every rank passes the full
            dataset, which is divided among the workers.
        partition: How the training set is divided among the workers. "shuffled", the default, is IID. "sorted" or
            "sorted:K" sorts the examples by class and gives each worker K contiguous blocks. "dirichlet:ALPHA" draws
            random class proportions, which are more uneven for a smaller ALPHA.
        cluster: Simulated cluster on which the workers are timed: a built-in name such as "ethernet-1g", the path of a
            TOML file, or an `anabranch.simulation.cluster.Cluster`. The simulated duration is `Fit.virtual_seconds`.
        tasks_per_node: Number of ranks on each node of `cluster`. Default: one per core, so a few workers share one
            node and use no network, which causes a warning.
        nodes: Number of nodes of `cluster`, over which the workers are then spread evenly.
        bandwidth: Bandwidth between the sites of `cluster`, or between its nodes if it has no sites. A number of bytes
            per second, or a string such as "10Gbit/s".
        latency: One-way latency of the same link. A number of seconds, or a string such as "50ms".
        threads_per_worker: Number of cores of `cluster` that each worker computes on. `threads` does not affect
            simulated times.
        epochs: Number of passes over the training set. Default: 20, or as many as `max_steps` takes.
        max_steps: Number of optimizer updates per worker. Training may end in mid-epoch, and the workers then
            synchronize once more. If you also pass `epochs`, it ends at the first limit. Asynchronous strategies and
            DBNs do not support this argument, `eval_every` or `warm_up_steps`.
        eval_every: Number of steps between evaluations, which then replace those after each epoch in `Fit.epochs`, the
            logs and the callbacks. The last step is evaluated too. Between two synchronizations, the weights evaluated
            are those that ending training there would give. Evaluation does not affect training.
        batch_size: Minibatch size per worker. Default: the batch size of a `DataLoader`, or else 100, or less for a
            small dataset.
        optimizer: "sgd", "adagrad", "adam", "adamw", or "muon" for Muon on the hidden matrices and AdamW on the rest.
            Default: "sgd", but built-in convolutional networks and language models have their
            own default optimizer. Or a function that takes the module and returns one or more torch
            optimizers that cover its trainable parameters, such as `lambda m: torch.optim.RMSprop(m.parameters())`.
            Each worker calls it on its own copy of the model. A function requires a synchronous strategy, which may be
            an object. It rejects `learning_rate`, `momentum`, `decay` and `weight_decay`, and gets no automatic
            clipping or schedule.
        scheduler: Function that takes a torch optimizer and returns a torch learning rate scheduler, which is stepped
            after every update. It replaces `schedule` and the warm-up, and requires a synchronous strategy.
        learning_rate: Initial learning rate. Default: chosen according to `defaults`.
        momentum: Momentum of "sgd", capped at 0.5 in the first five epochs. Other optimizers reject it. Default: chosen
            according to `defaults`, which gives 0.9 for one worker.
        schedule: Learning rate schedule: "constant" (the default), "linear", "cosine", or "wsd", which decays only in
            the last fifth. The rate changes once per epoch, or after every update if you pass `max_steps` or
            `warm_up_steps`.
        warm_up: Number of epochs in which the learning rate rises linearly before `schedule` begins.
        warm_up_steps: Number of updates in which the learning rate rises linearly from zero before `schedule` begins.
        clip_norm: Maximum gradient norm. Larger gradients are scaled down before the update. Default: chosen according
            to `defaults`.
        defaults: How the learning rate, momentum, batch size and clipping are chosen if you do not pass them. "suited"
            adapts them to the optimizer, strategy, number of workers and data. "plain" uses fixed values. The default,
            "auto", is "suited" unless you pass `learning_rate`.
        accumulate: Number of minibatches whose gradients are averaged for one update.
        decay: Parameters to which "adamw" and "muon" apply weight decay: "all" (the default), or "weights" for only
            those with at least two dimensions.
        weight_decay: Weight decay of "adamw" and "muon". Default: 0.01.
        units: Visible units of the first RBM: "bernoulli", "gaussian", "learnt-gaussian" (Gaussian with a learned
            variance), "potts" (one softmax per categorical column) or "mixed" (units that suit each column). Default:
            "mixed" for a table, and otherwise "bernoulli".
        groups: Sizes of the softmax groups of "potts" units, for data that is already one-hot: one size for all groups
            ("21") or one per group ("3,2,5").
        persistent: Whether to use persistent contrastive divergence (PCD), which keeps its Gibbs chains between steps.
        gibbs_steps: Number of Gibbs steps per update, the k of CD-k and PCD-k. Default: 1, or 10 for "mixed"
            units without fine-tuning.
        temperatures: Number of temperatures of each `persistent` chain. More than 1 enables parallel tempering.
        centred: Whether to center the RBM units at their means (Melchior et al. 2016).
        bias_start: Initial visible biases: "zero", or "data" for the log-odds of the feature means (for Gaussian units,
            the means themselves).
        weight_cost: L2 penalty on the RBM weights. Default: 0.0002.
        likelihood_each: Interval in epochs at which the log-likelihood of held-out examples is estimated. The final
            estimate is added to `Fit.summary`.
        finetune_epochs: Number of epochs of supervised fine-tuning of a DBN, if the data has labels. 0 keeps the DBN a
            generative model, for use with `Fit.density`. Default: 20.
        binarise: How to binarize the scaled features: "threshold" (1 above 0.5), "inverted" (the opposite) or "sampled"
            (drawn once, with the values as probabilities). Default: no binarization.
        seed: Seed of the train/test split, the shuffling and all noise. It does not affect the initial weights of a
            module that you pass.
        dtype: Precision of training, regardless of the module's dtype: "float32", "float64", "bf16-mixed" (bfloat16
            matmuls with float32 weights), "tf32" (TensorFloat-32 matmuls on a GPU), or "auto" ("bf16-mixed" if it is
            faster on this machine, or else "float32").
        matmul: Matmul backend on the CPU: "tiled" (built in, skips zeros), "torch", "onednn", "openblas", or "plain",
            which is bitwise identical to a plain PyTorch loop. The default, "auto", is "plain" for small runs and the
            fastest backend otherwise.
        device: "cpu", "cuda" (one GPU per process), "mps", "xpu" or "auto" (any usable GPU). The module is moved to the
            device for training and moved back afterwards. If the module is already on a GPU, or you have selected one,
            that GPU is used.
        threads: Number of threads per process. Default: chosen from the cores available to the process.
        model_parallel: Number of ranks across which each worker's model is sharded. Requires a `torch.nn.Sequential`
            whose layers can be sharded (see `anabranch.models.parallel.layers.Divisible`). Default: 1.
        parallelism: Kind of model parallelism. "tensor", the default, shards every layer. "pipeline" assigns
            consecutive layers to each rank. "hybrid" is data-parallel in convolutional layers and tensor-parallel in
            fully connected ones (Krizhevsky 2014). "fsdp" gives each rank a part of every parameter and of the batch,
            with torch's `fully_shard`. It works for any module, which must be passed unsharded.
        microbatches: Number of microbatches into which pipeline parallelism splits each minibatch.
        recompute: Whether to recompute activations in the backward pass instead of storing them, to save memory.
        compile: Whether to compile each repeated block of the model with `torch.compile`. It needs a C++ compiler.
        patience: Number of epochs, or evaluations with `eval_every`, without a new lowest validation loss after which
            training stops. Default: no early stopping.
        keep: Which weights the model ends with: "last", or "best" for those with the lowest validation loss.
        validation_fraction: Fraction of the training set that is held out for `patience` and `keep="best"`.
            Default: 0.1.
        test_fraction: Fraction of `data` that is held out for testing, if there is no separate test set. With 0, all
            examples train, and the test scores are theirs.
        holdout: How the test and validation examples are chosen. "auto" keeps copies and groups, such as patients,
            together, and holds out the latest rows of a table in the order of its dates. It also leaves copies of
            training examples out of `test`. "random" draws single examples.
        scale: Feature scaling: "none", "minmax" (to [0, 1]), "standard" (zero mean, unit variance), "robust" (like
            "standard", but corrects the columns of a table for skew and outliers) or "auto". For a
            module that you pass, "auto" leaves the features unchanged, except that pixel values and other large
            integers are scaled to [0, 1], unless the module scales them itself. For a named model it chooses a scaling
            that suits the model.
        labels: Location of the labels in a data file: a column name, "first", "last" or the name of an array. Pass
            "none" for a table without labels. Default: detected from the names in the file.
        target: Column to predict in a file or data frame. Unlike with `labels`, an integer column with more than 20
            distinct values is treated as a regression target.
        problem: "classification" or "regression". Default: inferred from the labels. A regression model outputs
            standardized targets, which `Fit.predict` converts back to the original units.
        ignore: Columns of a table that are not used as features, as a sequence or a comma-separated string.
        categorical: Columns of a table to read as categories, such as postal codes, given like `ignore`. By default
            the type of a column follows from its values, or from its dtype in a data frame.
        numeric: Columns of a table to read as numbers, given like `ignore`.
        log_target: Whether a regression on a table is trained on the logarithm of the target: "yes", "no", or "auto"
            if the target is positive and skewed. Predictions and errors are always in the target's own units.
        class_weight: Weights of the classes in the loss: a mapping from class to weight, or "balanced" to give all
            classes the same total weight.
        sample_weight: Weight of each example of `data` in the loss, or the name of the column with these weights.
        subsample: Fraction of the training set to use, for a quick trial.
        max_seconds: Limit on the training time. Training ends with the last epoch that fits, or within a longer one.
        track: Experiment tracker, "wandb" or "mlflow". The options and every epoch are logged to its active run, or to
            a new run if none is active.
        header: Whether a text table has a header row, "yes" or "no". Default: detected.
        augment: Random augmentation of the training images, redrawn in every epoch: the preset "digits" or "photos", or
            a list of transforms such as "rotate=15,shift=2,flip". Images must have the shape [n, height, width] or
            [n, channels, height, width].
        collate_fn: Function that combines a list of items of `data` into a batch, as in a `DataLoader`. The collators
            of transformers work too. It may pad the items and create the labels. It is also applied to `test`.
        cache: Whether to read each item of a torch `Dataset` once and keep it in memory. Otherwise the items are read
            in every epoch, as a `DataLoader` does, so that random transforms are applied again.
        steps_per_epoch: Number of minibatches per worker in an epoch. Only for an `IterableDataset`, which requires
            this or `max_steps`.
        metrics: Additional test metrics by name. Each maps (outputs, targets) of the entire test set to a number. If
            the module computes its own loss per token, each is called per batch and averaged over tokens. An object
            with `reset`, `update` and `compute` is updated batch by batch.
        test_each_epoch: Whether to compute the test error and `metrics` after every epoch, not only at the end.
        out: Run directory for the configuration, logs, checkpoints, final model and `report.html`. Default: nothing is
            written.
        resume: Whether to resume the run in `out`, if there is one. On a simulated cluster the clock resumes too.
            "RUN:STEP" returns to that checkpoint of the run. Under a synchronous strategy, the run may get another
            `max_steps`, `epochs`, `learning_rate`, `batch_size` or `accumulate`, or a `seed` for its remaining data.
        keep_every: Number of steps between checkpoints that are kept beside the last two. It needs `out`.
        backup: URL to which `out` is backed up, such as "s3://bucket/job". The same call resumes from it.
        init_from: Directory of another run, the URL of its backup, or "RUN:STEP", from whose weights this one starts.
        tokenizer: Hub name or folder of the tokenizer for a named language model. It tokenizes a text, or is the one
            that made the token ids.
        progress: Whether to display progress.
        on_epoch: Function that is called on rank 0 with an `Epoch` after every epoch, while the module holds that
            epoch's weights. If it returns True, training ends on all ranks. For a DBN, only the current layer ends.
        callbacks: Instances of `anabranch.Callback`, which are called on rank 0 after `on_epoch`.

    Returns:
        A `Fit` with the trained model, the training history and the test results. All ranks get the same results.

    Raises:
        UsageError: An argument is invalid, or two arguments cannot be combined.
        DataError: The data is corrupt or inconsistent.
        CheckpointError: The run in `out` is damaged, or the module has changed since that run trained it.
        DivergedError: The loss or the weights became infinite or NaN.
        RankFailed: Another rank raised an exception of some other type.
        Interrupted: A signal stopped training, and a checkpoint was written to `out`.

    Example:
        >>> import anabranch
        >>> from torch import nn
        >>> model = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
        >>> result = anabranch.fit(model, "digits", strategy="allreduce", workers=2, epochs=3, progress=False)
        >>> result.model is model
        True
        >>> len(result.losses)
        3
        >>> result.test_error < 0.3
        True
    """
    options = {name: resolve_alias(name, value) for name, value in locals().items() if name in GROUP_OF}
    InterruptedFlag.raise_if_pending()
    if steps_per_epoch is None and isinstance(data.dataset if isinstance(data, DataLoader) else data, IterableDataset):
        steps_per_epoch = _count_stream_batches(max_steps, accumulate)
    inputs = FitInputs(
        model,
        data,
        test,
        loss,
        cache,
        steps_per_epoch,
        metrics=metrics or {},
        partitioned=partitioned,
        weights=None if isinstance(sample_weight, str) else sample_weight,
        class_weight=class_weight if isinstance(class_weight, Mapping) else None,
        collate_fn=collate_fn,
        optimizer=optimizer if callable(optimizer) else None,
        scheduler=scheduler,
    )
    options = _storable_options(options, inputs)
    observers = collect_callbacks(callbacks, on_epoch)
    with using_python_option_names(FIT), default_modes(device), ExitStack() as undo:
        if token is not None:
            options["join"], token = resolve_token(join, token, token_file)
            undo.enter_context(using_token(token))
        config, inputs = configure_fit(inputs, strategy, options)
        return execute_fit(
            config,
            inputs,
            as_cluster(
                cluster, nodes=nodes, bandwidth=bandwidth, latency=latency, threads_per_worker=threads_per_worker
            ),
            observers,
            tasks_per_node=tasks_per_node,
            resume=resume,
            progress=progress,
        )


def _count_stream_batches(max_steps: object, accumulate: object) -> int | None:
    """Return the minibatches that `max_steps` updates read from a stream, which then make up a single epoch."""
    if not (isinstance(max_steps, int) and isinstance(accumulate, int)):
        return None
    return max(1, max_steps * accumulate)  # invalid values are rejected with the other options


def _storable_options(arguments: dict[str, Any], inputs: FitInputs) -> dict[str, Any]:
    """Convert the arguments of `fit` to the values that `config.toml` stores. None leaves an option at its default."""
    options = dict(arguments)
    for option, default in (("epochs", _DEFAULT_EPOCHS), ("gibbs_steps", _DEFAULT_GIBBS_STEPS)):
        if options[option] is default:
            options[option] = None
    if inputs.optimizer is not None:
        options["optimizer"] = None
    if options["batch_size"] is None:
        options["batch_size"] = batch_size_of(inputs.data)
    for option in ("out", "backup", "token_file", "init_from", "tokenizer"):
        if options[option] is not None:
            options[option] = str(options[option])
    if options["scale"] == "auto":
        options["scale"] = None
    if isinstance(options["target"], list | tuple):
        raise UsageError(
            f"target takes one column, but got {options['target']!r}. Train one model for each and exclude the others "
            "with ignore, or pass a pair (features, targets)."
        )
    for option in ("ignore", "categorical", "numeric"):
        if not isinstance(options[option], str | None):
            options[option] = ",".join(quote_csv_field(str(name)) for name in options[option])
    # These two options are only recorded. Training reads the weights from `inputs`.
    if inputs.class_weight is not None:
        options["class_weight"] = ",".join(
            quote_csv_field(f"{name}={weight}") for name, weight in inputs.class_weight.items()
        )
    if inputs.weights is not None:
        options["sample_weight"] = f"{PYTHON_OBJECT_PREFIX}weights"
    return options
