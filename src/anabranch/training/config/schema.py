"""The dataclasses that declare every option of a run. Their fields define the command line and `config.toml`."""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from functools import cached_property
from typing import Annotated, Any, Literal, Self

import torch
import tyro

from anabranch.data import Scale
from anabranch.data.augmentation.description import Augmentation
from anabranch.data.config import Holdout, LogTarget
from anabranch.data.formats.catalogue import DEFAULT_DATASET
from anabranch.data.formats.content import Header
from anabranch.data.formats.token_files import TokenDtype
from anabranch.data.labels import Problem
from anabranch.data.scaling import Binary
from anabranch.errors import flag
from anabranch.migrations.data import find_upgrade
from anabranch.models import Activation, VisibleUnits, WeightInit
from anabranch.objectives import Outputs
from anabranch.objectives.base import Precision
from anabranch.objectives.numerics import Numerics
from anabranch.optim import WEIGHT_DECAY, Decay, RuleName, Schedule
from anabranch.optim.settings import BETA_2, MUON_MOMENTUM
from anabranch.strategies.registry.catalogue import Options, find
from anabranch.strategies.registry.declaration import Capabilities
from anabranch.training.config.model import PYTHON_OBJECT_PREFIX, ModelDescription
from anabranch.training.config.parallel import ParallelOptions as ParallelOptions
from anabranch.training.config.parallel import RankLayout, format_momentum_free_strategies
from anabranch.utils.fields import DefaultFloat, DefaultInt, DefaultStr, option, options_of
from anabranch.utils.formatting import split_names
from anabranch.utils.plain_values import to_plain
from anabranch.utils.portable import find_portable

StopRule = Literal["epochs", "convergence"]
KeepPolicy = Literal["last", "best"]
DtypeOption = Literal["auto", Precision]
Device = Literal["auto", "cpu", "cuda", "mps", "xpu"]
DefaultsMode = Literal["auto", "suited", "plain"]
BiasStart = Literal["zero", "data"]
LayerObjective = Literal["contrastive", "denoising"]

DEFAULT_VALIDATION_FRACTION = 0.1
_MOMENTUM_HELP = f"""\
Momentum of SGD. 0 disables momentum in all epochs, including the early ones.
Default: chosen by --defaults, 0.9 for one process.
With --defaults plain it is 0 for {format_momentum_free_strategies()}, as in their papers."""


def get_epoch_limit(epochs: int, max_steps: int | None) -> int | None:
    """Return `epochs`, or None if it is only a default and `max_steps` replaces it."""
    return None if max_steps is not None and isinstance(epochs, DefaultInt) else epochs


STORED_FACTS = ("holdout", "reader")
"""The options that a run gets from a stored one. The help does not show `reader`."""


@dataclass(frozen=True)
class DataOptions:
    """Dataset and preprocessing."""

    data: Annotated[str, tyro.conf.arg(metavar="NAME|PATH")] = option(DEFAULT_DATASET, local=True)
    """Dataset to train on, the same as DATA: digits, mnist, coursera-digits, or a path.
    A path can be a table (.csv, …), an array file (.npz, .mat, …), a directory of images, or text for a language model.
    A language model also takes token ids: a .npy or .bin file, or a directory of them.
    See docs/reference/data.md for all formats."""
    labels: Annotated[str | None, tyro.conf.arg(metavar="COLUMN")] = None
    """Column or array that holds the labels: a name, first or last. Default: detected from the names in the file."""
    target: Annotated[str | None, tyro.conf.arg(metavar="COLUMN")] = None
    """Column to predict, for classification or regression.
    It acts like --labels with --problem auto.
    The default model is then mlp, with --scale robust and training defaults that suit tables.
    For a language model, it is the field of a JSON file that holds the text."""
    problem: Annotated[Problem | None, tyro.conf.arg(metavar="{auto,classification,regression}")] = None
    """Type of problem. By default, labels with decimals mean regression.
    With auto, more than 20 distinct integer labels also mean regression."""
    ignore: Annotated[str | None, tyro.conf.arg(metavar="COLUMNS")] = None
    """Comma-separated table columns to exclude from the features."""
    categorical: Annotated[str | None, tyro.conf.arg(metavar="COLUMNS")] = None
    """Comma-separated table columns to read as categories, such as postal codes. Default: detected."""
    numeric: Annotated[str | None, tyro.conf.arg(metavar="COLUMNS")] = None
    """Comma-separated table columns to read as numbers. Default: detected."""
    log_target: LogTarget = "auto"
    """Whether a regression on a table is trained on the logarithm of the target.
    auto: if the target is positive and skewed. Predictions and errors are always in the target's own units."""
    class_weight: Annotated[str | None, tyro.conf.arg(metavar="WEIGHTS")] = None
    """Weight of each class in the loss.
    Pass balanced (all classes count equally, however rare), or weights by class name, as in yes=5,no=1."""
    sample_weight: Annotated[str | None, tyro.conf.arg(metavar="COLUMN")] = None
    """Column that holds the weight of each row in the loss."""
    subsample: Annotated[float | None, tyro.conf.arg(metavar="FRACTION")] = None
    """Train on this fraction of the examples, for a quick trial.
    In `anabranch train`, --sample is an alias unless the strategy has its own --sample option."""
    partition: Annotated[str, tyro.conf.arg(metavar="HOW")] = "shuffled"
    """How to partition the training set among the workers.
    shuffled: at random (IID).
    sorted, sorted:K: sort by class and give each worker K contiguous blocks, as in federated learning.
    dirichlet:ALPHA: draw random class proportions for each worker; a smaller ALPHA makes them more uneven."""
    header: Annotated[Header | None, tyro.conf.arg(metavar="{yes,no}")] = None
    """Whether a text table starts with a row of column names. Default: detected."""
    token_dtype: Annotated[TokenDtype | None, tyro.conf.arg(metavar="TYPE")] = None
    """Integer type of a file of token ids: uint8, uint16, uint32, int32 or int64.
    Default: taken from its header or index, or else detected in a sample."""
    tokenizer: Annotated[str | None, tyro.conf.arg(metavar="NAME")] = None
    """Hub name or folder of a language model's tokenizer. It tokenizes a text, or is the one that made the token ids.
    Default: that of hf:NAME, and otherwise the bytes of the text."""
    test_data: Annotated[str | None, tyro.conf.arg(metavar="PATH")] = option(None, local=True)
    """File or directory with the test set. A table is read with the column types of the training data."""
    test_fraction: float = 0.2
    """Fraction of the examples to hold out as the test set, if the dataset does not have one. 0 trains on all."""
    validation_fraction: float = 0.0
    """Fraction of the training set to hold out for validation.
    Errors are then reported on the validation set instead of the test set.
    With --patience or --keep best, the validation set only selects the epoch, and the default is 0.1."""
    scale: Scale = "auto"
    """How to scale the features.
    auto: to [0, 1], unless they are already in that range; images with one common range, tables column by column.
    minmax: always to [0, 1].
    standard: to mean 0 and variance 1. New values are never clipped.
    robust: like standard, but the columns of a table are also corrected for skew and outliers."""
    binarise: Annotated[Binary | None, tyro.conf.arg(metavar="{threshold,inverted,sampled}")] = None
    """Convert the scaled features to 0 or 1, as likelihood benchmarks do.
    threshold: round at 0.5. inverted: round at 0.5, then swap 0 and 1. sampled: draw each value once."""
    classes: Annotated[int | str | None, tyro.conf.arg(metavar="INT|NAMES")] = None
    """Number of classes, or their comma-separated names. Default: inferred from the labels.
    The first site of a job must also list those that only other sites have."""
    augment: Annotated[str | None, tyro.conf.arg(metavar="TERMS")] = None
    """Randomly augment the training images in every epoch.
    Pass a preset (digits, photos) or comma-separated transforms.
    Maximum change in either direction: rotate=15 (degrees), scale=0.12, shear=0.2 (fractions), shift=2 (pixels).
    Others: elastic=34:4 (alpha:sigma), flip (horizontal), crop=4 (pixels). See docs/reference/data.md."""
    holdout: Annotated[Holdout, tyro.conf.arg(metavar="{auto,random}")] = "auto"
    """How to choose the test and validation examples.
    auto: keep copies and groups, such as patients, together; of a table in the order of its dates, take the latest.
    random: draw single examples, and keep any copies of training examples in --test-data."""
    reader: Annotated[int | None, tyro.conf.arg(metavar="INT")] = None
    """The reader of the data that a migration has given to a stored run."""

    @property
    def listed_classes(self) -> int | list[str] | None:
        """The parsed `classes` option."""
        return list(split_names(self.classes)) if isinstance(self.classes, str) else self.classes

    @cached_property
    def augmentation(self) -> Augmentation | None:
        """The parsed `augment` option, or None if images are not augmented."""
        return None if self.augment is None else Augmentation.parse(self.augment)


@dataclass(frozen=True)
class ModelOptions:
    """Model architecture and initialization."""

    model: Annotated[str, tyro.conf.arg(metavar="NAME")] = "dbn"
    """Model to train: mlp, cnn, dbn, gpt, 7B, hf:NAME or module:function. With --target, it is mlp unless you set it.
    With layer sizes, input first: dbn:784-500-500-2000, mlp:784-500-10, cnn:28x28-conv32@5-max2-512-10.
    Fixed architectures: lenet5, lenet5-softmax, cifar-quick.
    Language models for a text file: gpt, gpt:layers=4,width=128,heads=4,context=128, or hf:NAME (Hugging Face).
    hf:NAME,weights=random pretrains that architecture.
    The transformer that `anabranch plan` prices: transformer:gpt2-small, transformer:layers=12,hidden=768, or a count
    such as 7B. Further sizes may follow each: 125M,vocabulary=50257.
    Your own: module:function, where the function returns a torch.nn.Module.
    Without sizes, dbn, mlp and cnn are sized to fit the data.
    A DBN then gets three layers for images and one layer of 100 units for tables.
    See docs/reference/models.md for the layers of a CNN."""
    init_from: Annotated[str | None, tyro.conf.arg(metavar="RUN[:STEP]")] = None
    """Start from the weights of another run, or of its checkpoint at STEP. The optimizer and the schedule start again.
    That run's --model and --tokenizer become the defaults. A DBN skips the layers that it has pretrained."""
    units: Annotated[VisibleUnits, tyro.conf.arg(help_behavior_hint="(default: mixed for a table, else bernoulli)")] = (
        option(DefaultStr("bernoulli"), needs=["dbn"])
    )
    """Type of the visible units in the lowest RBM. Gaussian units change the default --scale to standard.
    mixed: Gaussian for continuous columns, a softmax for categorical ones, and binary for 0/1 columns.
    learnt-gaussian: Gaussian units that each learn their variance.
    potts: one softmax for each categorical or integer column."""
    groups: Annotated[str | None, tyro.conf.arg(metavar="SIZES")] = option(None, needs=["dbn"])
    """Group sizes of Potts units, for data that is already one-hot encoded.
    Pass one size for all groups (21), or one size per group (3,2,5).
    With --units mixed, 0 stands for a Gaussian unit (0,0,3)."""
    initial_std: float = option(DefaultFloat(0.01), needs=["dbn"])
    """Standard deviation of the initial RBM weights.
    For a DBN that trains for few steps, the default is raised to 0.1 or 0.3."""
    activation: Activation = option("relu", needs=["activation"])
    """Activation function of an MLP or a CNN."""
    mlp_start: WeightInit = option("fan-in", needs=["mlp"])
    """Uniform weight initialization of an MLP.
    fan-in: within ±1/sqrt(inputs).
    glorot: within ±sqrt(6/(inputs + outputs)), including the biases.
    unit-interval: from 0 to 1, including the biases."""
    outputs: Outputs = "softmax"
    """Output layer of a classifier. Regression always uses linear outputs.
    softmax: mutually exclusive classes. logistic: a binary cross-entropy for each class."""

    @cached_property
    def description(self) -> ModelDescription:
        """The parsed `model` option."""
        return ModelDescription.parse(self.model)


@dataclass(frozen=True)
class TrainingOptions:
    """Training of a model by backpropagation, or pretraining of each layer of a DBN."""

    epochs: int = DefaultInt(20)
    """Number of passes over the data, per layer for a DBN. With --stop convergence, this is the maximum."""
    max_steps: Annotated[int | None, tyro.conf.arg(metavar="STEPS")] = option(None, needs=["steps"], least=1)
    """Number of optimizer updates per worker, instead of --epochs. If you pass both, training ends at the first limit.
    --schedule then changes the learning rate after every update."""
    eval_every: Annotated[int | None, tyro.conf.arg(metavar="STEPS")] = option(None, needs=["steps"], least=1)
    """Evaluate and report progress at this interval in steps and at the end, instead of after every epoch.
    --patience, --keep best and --stop convergence then count evaluations."""
    batch_size: Annotated[int | None, tyro.conf.arg(metavar="INT")] = None
    """Number of examples in a minibatch, per worker.
    Default: 100, or less for language models and small datasets.
    Small datasets get 1/64 of each worker's examples.
    The minimum is 20 in total per synchronous step, or 5 for a worker that takes local steps."""
    optimizer: RuleName = option("sgd", needs=["optimizer"])
    """Optimizer, as in torch.optim. adamw and muon use --weight-decay.
    muon: Muon for the hidden matrices, and AdamW at the same learning rate for all other parameters."""
    learning_rate: float = option(DefaultFloat(0.1), needs=["optimizer"])
    """Initial learning rate. Default: chosen by --defaults. Alias: --lr."""
    defaults: DefaultsMode = option("auto", resumable=True)
    """How to choose the learning rate, momentum, batch size and gradient clipping if you do not set them.
    suited: adapt them to the optimizer, strategy, number of workers and data.
    plain: use fixed values.
    auto: suited, unless you set the learning rate of that phase."""
    momentum: Annotated[float | None, tyro.conf.arg(metavar="FLOAT", help=_MOMENTUM_HELP)] = option(
        None, needs=["optimizer"]
    )
    early_momentum: Annotated[float | None, tyro.conf.arg(metavar="FLOAT")] = None
    """Momentum of SGD during the first --early-epochs. Default: 0.5, or --momentum if that is lower."""
    early_epochs: int = 5
    """Number of initial epochs that use --early-momentum."""
    schedule: Schedule = option("constant", needs=["optimizer"])
    """Learning rate schedule over the epochs, or over the steps with --max-steps or --warm-up-steps.
    wsd: constant, with a linear decay to zero in the last fifth."""
    warm_up: Annotated[int, tyro.conf.arg(metavar="EPOCHS")] = option(0, needs=["optimizer"])
    """Number of epochs of linear learning rate warm-up before --schedule starts."""
    warm_up_steps: Annotated[int, tyro.conf.arg(metavar="STEPS")] = option(0, needs=["optimizer", "steps"], least=0)
    """Number of updates in which the learning rate rises linearly from zero.
    --schedule then changes the learning rate after every update."""
    clip_norm: Annotated[float | None, tyro.conf.arg(metavar="NORM")] = option(None, needs=["optimizer"])
    """Clip gradients to this norm before each update; inf disables clipping.
    Workers that send gradients to a parameter server clip them first. Default: chosen by --defaults."""
    accumulate: Annotated[int, tyro.conf.arg(metavar="N")] = option(1, needs=["optimizer"])
    """Number of minibatches whose gradients are averaged for each update."""
    decay: Decay = "all"
    """Parameters that AdamW and Muon apply weight decay to.
    weights: skip parameters with fewer than two dimensions, such as biases and normalization layers."""
    weight_decay: float = option(WEIGHT_DECAY, needs=["adamw"])
    """Weight decay of AdamW and Muon. Each update shrinks a parameter by this fraction times the learning rate."""
    beta2: float = option(BETA_2, needs=["adam"])
    """Decay rate of the second moment in Adam and AdamW. Language models commonly use 0.95 to 0.99."""
    muon_momentum: float = option(MUON_MOMENTUM, needs=["muon"])
    """Momentum of the matrices that Muon updates. Runs of a few hundred steps do better with 0.8."""
    weight_cost: float = option(0.0002, needs=["dbn"])
    """L2 penalty on RBM weights."""
    penalty: float = 0.0
    """L2 penalty on the weights (not the biases) of an MLP or a custom module.
    It adds penalty / 2 times the sum of squared weights, divided by the per-worker batch size, to the loss."""
    pretraining: LayerObjective = option("contrastive", needs=["dbn"])
    """How to pretrain the layers of a DBN.
    contrastive: as RBMs, by contrastive divergence.
    denoising: as denoising autoencoders, which reconstruct corrupted examples."""
    corruption: float = option(0.3, needs=["dbn", "denoising"])
    """Probability that --pretraining denoising sets an input to 0."""
    gibbs_steps: int = option(DefaultInt(1), needs=["dbn", "contrastive"])
    """Number of Gibbs steps per update: the k of CD-k and PCD-k.
    For mixed units without fine-tuning, the default is raised to 10."""
    persistent: bool = option(False, needs=["dbn", "contrastive"])
    """Use persistent contrastive divergence, with one chain per example of a minibatch."""
    temperatures: int = option(1, needs=["dbn", "contrastive", "unsharded layers"], least=1)
    """Number of temperatures per --persistent chain, for parallel tempering.
    The inverse temperatures are evenly spaced from 1 to 0."""
    centred: bool = option(False, needs=["dbn", "contrastive", "unsharded layers"])
    """Center all RBM units at their means (Melchior et al. 2016).
    This improves the likelihood, also on inverted data."""
    bias_start: BiasStart = option("zero", needs=["dbn", "unsharded layers"])
    """Initialization of the visible biases of an RBM.
    data: the log-odds of the feature means, or the means themselves for Gaussian units."""
    likelihood_each: Annotated[int | None, tyro.conf.arg(metavar="EPOCHS")] = option(
        None, needs=["dbn", "contrastive", "unsharded layers"], least=1
    )
    """Estimate the held-out log-likelihood at this interval in epochs: roughly during training, precisely at the end.
    --patience and --keep best then monitor the log-likelihood."""
    draw: Annotated[str | None, tyro.conf.arg(metavar="PARTS")] = option(None, needs=["dbn", "contrastive"])
    """Use sampled binary states instead of an RBM's probabilities. Pass one value, or both as reconstruction,outputs.
    reconstruction: sample the visible units in the negative phase.
    outputs: sample the hidden units that the next layer trains on."""
    stop: StopRule = "epochs"
    """When to stop training.
    epochs: after --epochs.
    convergence: when the training error has not improved by --tolerance for three epochs.
    Asynchronous strategies monitor the minibatch loss, and count epochs that end with the same push as one."""
    tolerance: float = 0.01
    """Smallest relative decrease of the error that --stop convergence counts as an improvement."""
    patience: Annotated[int | None, tyro.conf.arg(metavar="EPOCHS")] = option(None, needs=["network", "synchronous"])
    """Stop early after this many epochs without a new lowest validation loss.
    The validation set is held out of the training set (see --validation-fraction)."""
    keep: KeepPolicy = option("last", needs=["network", "synchronous"])
    """Which weights to keep: those of the last epoch, or of the epoch with the lowest validation loss (best)."""
    seed: int = 0
    """Random seed for the data split, initial weights, data order and noise."""
    dtype: DtypeOption = "float32"
    """Floating-point precision of training.
    bf16-mixed: bfloat16 matmuls with float32 weights.
    tf32: float32, with matmul inputs rounded to a 10-bit mantissa on a GPU; plain float32 on the CPU.
    auto: bf16-mixed if its matmuls are at least 1.3 times as fast on this machine, otherwise float32."""
    matmul: Annotated[str, tyro.conf.arg(metavar="NAME")] = "auto"
    """Matmul implementation on the CPU: tiled (built in, skips zeros), torch, onednn or openblas.
    plain: torch, bitwise identical to a plain PyTorch training loop.
    auto: plain for small runs, otherwise the fastest on this machine (docs/reference/speed.md)."""
    device: Device = option("cpu", resumable=True, local=True)
    """Device to train on.
    cuda: one GPU per process; simulated workers share one GPU.
    mps, xpu: Apple's or Intel's GPU, for one worker with a language model or your own module.
    auto: a GPU if torch can use one, otherwise cpu."""
    epoch_steps: tyro.conf.Suppress[int | None] = option(None, least=1)
    """The steps in an epoch of a job's first site, if this site has another number. It takes as many steps in all."""

    @property
    def epoch_limit(self) -> int | None:
        """The maximum number of epochs, or None if `max_steps` alone decides the length of training."""
        return get_epoch_limit(self.epochs, self.max_steps)

    @property
    def precision(self) -> Precision:
        """The numeric precision that the `dtype` option selects. Raises `ValueError` if `dtype` is still "auto"."""
        if self.dtype == "auto":
            raise ValueError(
                "dtype is still 'auto', but a concrete precision is needed. Choose one with `resolve_cpu_precision` "
                "or `resolve_gpu_precision` first."
            )
        return self.dtype

    @property
    def torch_device(self) -> torch.device:
        """The `device` option as a `torch.device`. It must already be resolved from "auto"."""
        if self.device == "auto" and (portable := find_portable()):
            return portable
        if self.device == "auto":
            raise ValueError(
                "device is still 'auto', but 'cpu' or 'cuda' is needed. Call `resolve_device` on the config first."
            )
        return torch.device(self.device)

    @property
    def feature_dtype(self) -> torch.dtype:
        """The dtype of floating-point features in memory: float64 for a float64 run, otherwise float32."""
        return torch.float64 if self.dtype == "float64" else torch.float32

    @property
    def numerics(self) -> Numerics:
        """The precision, device and matmul implementation of the run.

        `dtype` and `device` must no longer be "auto".
        """
        return Numerics(self.precision, self.torch_device, self.matmul)


@dataclass(frozen=True)
class FineTuningOptions:
    """Fine-tuning of a pretrained DBN as a classifier, by backpropagation."""

    finetune_epochs: int = 20
    """Number of fine-tuning epochs; 0 skips fine-tuning. With --finetune-stop convergence, this is the maximum."""
    finetune_batch_size: Annotated[int | None, tyro.conf.arg(metavar="INT")] = None
    """Per-worker batch size for fine-tuning. Default: 100, or less for small datasets (see --batch-size)."""
    finetune_optimizer: RuleName = option("sgd", needs=["fine-tuning"])
    """Optimizer for fine-tuning."""
    finetune_learning_rate: float = option(DefaultFloat(0.5), needs=["fine-tuning"])
    """Initial learning rate for fine-tuning. Default: chosen by --defaults."""
    finetune_momentum: Annotated[float | None, tyro.conf.arg(metavar="FLOAT")] = option(None, needs=["fine-tuning"])
    """Momentum of SGD for fine-tuning. Default: chosen by --defaults."""
    finetune_clip_norm: Annotated[float | None, tyro.conf.arg(metavar="NORM")] = option(None, needs=["fine-tuning"])
    """Clip gradients to this norm during fine-tuning; inf disables clipping. Default: chosen by --defaults."""
    finetune_schedule: Schedule = option("cosine", needs=["fine-tuning"])
    """Learning rate schedule over the fine-tuning epochs."""
    finetune_dropout: float = option(0.0, needs=["fine-tuning"])
    """Dropout probability of the hidden units during fine-tuning."""
    finetune_stop: StopRule = option("epochs", needs=["fine-tuning"])
    """When to stop fine-tuning.
    epochs: after --finetune-epochs.
    convergence: when the RMS error on the training set has not improved by --finetune-tolerance for three epochs.
    Asynchronous strategies monitor the minibatch loss."""
    finetune_tolerance: float = option(0.01, needs=["fine-tuning"])
    """Smallest relative decrease of the error that --finetune-stop convergence counts as an improvement."""
    finetune_strategy: Annotated[str | None, tyro.conf.arg(metavar="NAME")] = option(None, needs=["fine-tuning"])
    """Strategy for fine-tuning. Each phase's strategy receives only the options that it accepts.
    Server ranks are idle in a phase that does not need them. Default: the value of --strategy."""
    finetune_workers: Literal["all", "one"] = option("all", needs=["fine-tuning"])
    """Which workers fine-tune. one: only the first worker, as in De Filippo De Grazia et al. 2012."""
    finetune_epoch_steps: tyro.conf.Suppress[int | None] = option(None, least=1)
    """The same as `epoch_steps`, for fine-tuning."""


@dataclass(frozen=True)
class RunOptions:
    """Output, logging and checkpoints."""

    out: Annotated[str | None, tyro.conf.arg(metavar="DIR")] = option(None, resumable=True, local=True)
    """Run directory, which must be new or empty. Default: runs/DATA-MODEL-DATE."""
    test_each_epoch: bool = False
    """Also measure and record the test error after every supervised epoch."""
    max_seconds: Annotated[float | None, tyro.conf.arg(metavar="SECONDS")] = option(None, least=0, resumable=True)
    """Time limit for training. The run stops after the last epoch that fits, or within an epoch that takes longer.
    The layers and the fine-tuning of a DBN share the limit.
    To continue a run that reached the limit, resume it with a larger value or inf."""
    track: Annotated[Literal["wandb", "mlflow"] | None, tyro.conf.arg(metavar="{wandb,mlflow}")] = option(
        None, resumable=True
    )
    """Log the options and per-epoch metrics to Weights & Biases or MLflow.
    Configure the service with its own environment variables."""
    checkpoint_seconds: float = option(DefaultFloat(10.0), least=0, resumable=True)
    """Seconds between checkpoints. Default: 10, 60 with a bucket as --backup, or 300 with --join.
    Synchronous strategies also write checkpoints within an epoch, other strategies only at the end of one."""
    keep_every: Annotated[int | None, tyro.conf.arg(metavar="STEPS")] = option(
        None, least=1, needs=["steps"], resumable=True
    )
    """Also write a checkpoint every STEPS steps, and keep it beside the last two. RUN:STEP then selects it."""
    backup: Annotated[str | None, tyro.conf.arg(metavar="URL")] = option(None, resumable=True)
    """Upload the checkpoints and the model to s3://BUCKET/JOB, gs://BUCKET/JOB or another disk.
    The same command then resumes the run, even on an empty disk. All sites of a job can share one URL."""
    order_seed: tyro.conf.Suppress[int | None] = option(None, resumable=True)
    """The seed that a resumed run was given, which orders its remaining data. `seed` keeps its original value."""
    tensorboard: bool = option(False, resumable=True)
    """Also write TensorBoard event files to the run directory."""
    verbose: bool = option(False, resumable=True)
    """After every epoch, print each rank's samples per second and the fraction of time that it spent waiting.
    At the end, compare the speed with the processor's peak, even for a single worker, and give each layer's traffic."""


@dataclass(frozen=True)
class Config:
    """All options of a run, in groups. The command line omits the group names."""

    data: tyro.conf.OmitArgPrefixes[DataOptions] = field(default_factory=DataOptions)
    model: tyro.conf.OmitArgPrefixes[ModelOptions] = field(default_factory=ModelOptions)
    parallel: tyro.conf.OmitArgPrefixes[ParallelOptions] = field(default_factory=ParallelOptions)
    training: tyro.conf.OmitArgPrefixes[TrainingOptions] = field(default_factory=TrainingOptions)
    finetuning: tyro.conf.OmitArgPrefixes[FineTuningOptions] = field(default_factory=FineTuningOptions)
    run: tyro.conf.OmitArgPrefixes[RunOptions] = field(default_factory=RunOptions)
    user_strategy: tyro.conf.Suppress[Capabilities | None] = field(default=None, repr=False, compare=False)
    """The capabilities of a strategy object or class, which `parallel.strategy` only labels. Not an option, and not
    stored. The strategy itself is passed beside the config, in `UserObjects`."""

    def __getitem__(self, name: str) -> Any:
        return getattr(getattr(self, GROUP_OF[name]), name)

    def with_options(self, **options: Any) -> Self:
        """Return a copy with new values for `options`, which may belong to any group."""
        changes = {group: replace(getattr(self, group), **table) for group, table in group_options(options).items()}
        return replace(self, **changes)

    def to_plain(self) -> Self:
        """Return a copy for users to read, whose values no longer tell whether they were set."""
        return self.with_options(**{name: to_plain(self[name]) for name in GROUP_OF})

    @cached_property
    def layout(self) -> RankLayout:
        """The number and roles of the run's ranks."""
        return RankLayout.of(self.parallel, self.all_capabilities)

    def is_user_strategy(self, name: str) -> bool:
        """Return whether `name` refers to a custom strategy that the user passed as a Python object or class."""
        return self.user_strategy is not None and name == self.parallel.strategy

    def capabilities(self, name: str | None = None) -> Capabilities:
        """Return the capabilities of the strategy `name`, which defaults to the run's `--strategy`."""
        name = self.parallel.strategy if name is None else name
        return self.user_strategy if self.user_strategy and self.is_user_strategy(name) else find(name)

    @property
    def all_capabilities(self) -> list[Capabilities]:
        """The capabilities of each of the run's strategies."""
        return [self.capabilities(name) for name in self.strategy_names]

    @property
    def finetuning_strategy(self) -> str:
        """The name of the strategy that fine-tunes a pretrained DBN."""
        return self.finetuning.finetune_strategy or self.parallel.strategy

    @property
    def finetuning_workers(self) -> int:
        """The number of workers that fine-tune a pretrained DBN."""
        return 1 if self.finetuning.finetune_workers == "one" else self.parallel.workers

    @property
    def strategy_names(self) -> set[str]:
        """The names of the run's strategies: one, or two if fine-tuning uses a different strategy."""
        return {self.parallel.strategy, *([self.finetuning_strategy] if self.finetuning.finetune_epochs else [])}

    def strategy_options(self, strategy: str) -> Options:
        """Return the options to pass to `strategy`.

        If training and fine-tuning use different strategies, options that only the other one accepts are omitted.
        """
        capabilities = self.capabilities(strategy)
        excluded = {name for other in self.all_capabilities for name in other.takes} - set(capabilities.takes)
        values = {
            name: to_plain(value)
            for name, value in self.parallel.explicit_strategy_options().items()
            if name not in excluded
        }
        for name, field_name in capabilities.takes.items():  # False is otherwise the same as not set
            if field_name in capabilities.automatic_switches and self[name] is False:
                values[name] = False
        return Options(**values, hosting=self.layout.hosting if capabilities.hosted else None)

    @property
    def mixed_units_conflict(self) -> str | None:
        """The option that keeps an RBM from using mixed visible units, or None."""
        training = self.training
        conflicts = {
            flag("pretraining", "denoising"): training.pretraining != "contrastive",
            "model parallelism": self.parallel.model_parallel != 1 or self.layout.span > 1,
            flag("dtype", training.dtype): training.dtype in ("bf16-mixed", "auto"),
            flag("draw", "reconstruction"): "reconstruction" in (training.draw or ""),
            flag("binarise"): self.data.binarise is not None,
            flag("scale", self.data.scale): self.data.scale in ("none", "minmax"),
        }
        return next((name for name, applies in conflicts.items() if applies), None)

    @property
    def wants_mixed_units(self) -> bool:
        """Whether the lowest RBM gets mixed visible units if the data turn out to be a table."""
        model = self.model
        if not isinstance(model.units, DefaultStr):
            return model.units == "mixed"
        may_choose = model.description.kind == "dbn" and model.groups is None
        return may_choose and not self.mixed_units_conflict

    @property
    def load_arguments(self) -> dict[str, Any]:
        """The keyword arguments for `anabranch.data.load` that control how the data is read and split."""
        data = self.data
        has_classes = data.classes is not None or self.model.outputs == "logistic"
        default_problem = "auto" if data.target else None if self.model.description.is_built_in else "classification"
        implied = (
            "regression" if self.model.outputs == "linear" else "classification" if has_classes else default_problem
        )
        return {
            "labels": data.target or data.labels,
            "header": data.header,
            "holdout": data.holdout,
            "upgrade": find_upgrade(data.reader),
            "seed": self.training.seed,
            "test_fraction": data.test_fraction,
            "problem": data.problem or implied,
            "ignore": split_names(data.ignore or ""),
            "sample_weight": None
            if (data.sample_weight or "").startswith(PYTHON_OBJECT_PREFIX)
            else data.sample_weight,
            "test": data.test_data,
            "categorical_columns": split_names(data.categorical or ""),
            "numeric_columns": split_names(data.numeric or ""),
            "log_target": data.log_target,
            "generative": self.model.description.kind == "dbn",
            "mixed_units": self.wants_mixed_units,
            "categorical": self.model.units == "potts" and self.model.groups is None,
            "subsample": 1.0 if data.subsample is None else data.subsample,
        }

    @property
    def monitored_fraction(self) -> float:
        """The fraction of the training set held out as a validation set for early stopping or keeping the best epoch.

        It is 0 if the run does neither.
        """
        is_monitored = self.training.patience is not None or self.training.keep == "best"
        return (self.data.validation_fraction or DEFAULT_VALIDATION_FRACTION) if is_monitored else 0.0

    @property
    def evaluation_split(self) -> Literal["test", "validation"]:
        """The name of the data split used for the final evaluation: "validation" or "test".

        A validation set that guided early stopping or best-epoch selection is never used.
        """
        return "validation" if self.data.validation_fraction and not self.monitored_fraction else "test"


GROUPS = tuple(group.name for group in fields(Config) if group.name != "user_strategy")
"""The fields of `Config` that hold options. They are the tables of `config.toml`."""
_OPTIONS = [(group, spec) for group in GROUPS for spec in options_of(type(getattr(Config(), group)), undeclared=True)]
GROUP_OF = {spec.name: group for group, spec in _OPTIONS}
OPTION_DECLARATIONS = {spec.name: spec for _, spec in _OPTIONS}
"""The declaration of every option, by name."""


def group_options(options: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Group a flat dict of options by their section in `config.toml`."""
    tables: dict[str, dict[str, Any]] = {}
    for name, value in options.items():
        tables.setdefault(GROUP_OF[name], {})[name] = value
    return tables
