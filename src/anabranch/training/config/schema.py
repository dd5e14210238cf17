"""What a run is: every option with its default, as data. The same fields make the command line and `config.toml`."""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from functools import cached_property
from typing import Annotated, Any, Literal, Self

import torch
import tyro

from anabranch.data import TODAY, Rules, Scale
from anabranch.data.augmentation.description import Augmentation
from anabranch.data.config import Behavior
from anabranch.data.formats.content import Header
from anabranch.data.labels import Problem
from anabranch.data.legacy.rules import translate_rules
from anabranch.data.scaling import Binary
from anabranch.models import Activation, Start, VisibleUnits
from anabranch.objectives import Outputs, Precision
from anabranch.objectives.numerics import Numerics
from anabranch.optim import WEIGHT_DECAY, Decay, RuleName, Schedule
from anabranch.strategies.catalogue import Options, find
from anabranch.strategies.declaration import Capabilities
from anabranch.training.config.model import PROGRAM, ModelDescription
from anabranch.training.config.parallel import ParallelOptions as ParallelOptions
from anabranch.training.config.parallel import RankLayout, plain_strategies
from anabranch.training.config.parallel import World as World
from anabranch.utils.fields import Usual, option, options_of
from anabranch.utils.formatting import separated

StopRule = Literal["epochs", "convergence"]
Kept = Literal["last", "best"]
Arithmetic = Literal["auto", Precision]
Device = Literal["auto", "cpu", "cuda"]
Steps = Literal["auto", "suited", "plain"]
BiasStart = Literal["zero", "data"]
LayerObjective = Literal["contrastive", "denoising"]

USUAL_VALIDATION = 0.1
MOMENTUM = f"""\
Momentum of sgd. By default --steps chooses it: 0.9 for one process.
With --steps plain it is 0 under {plain_strategies()}, as in their papers.
--momentum 0 is plain descent, from the first epoch on."""


@dataclass(frozen=True)
class DataOptions:
    """What to learn from."""

    data: str = option("digits", local=True)
    """digits, mnist, coursera-digits, or a path: a table (.csv, …), arrays (.npz, .mat, …), or a folder of images.
    docs/data.md lists all."""
    labels: Annotated[str | None, tyro.conf.arg(metavar="COLUMN")] = None
    """Where the labels are, unless the file's own names tell: a column's name, first, last, or an array's name."""
    target: Annotated[str | None, tyro.conf.arg(metavar="COLUMN")] = None
    """The column to predict: classes, or numbers. As --labels with --problem auto.
    The default model is then an mlp, with --scale standard and --schedule cosine."""
    problem: Annotated[Problem | None, tyro.conf.arg(metavar="{auto,classification,regression}")] = None
    """By default labels with decimals are a regression. auto: so are more than 20 different whole numbers."""
    ignore: Annotated[str | None, tyro.conf.arg(metavar="COLUMNS")] = None
    """Columns of a table that are not learnt from, with commas between."""
    class_weight: Annotated[str | None, tyro.conf.arg(metavar="WEIGHTS")] = None
    """How much each class counts in the loss. balanced: all alike, however rare. Or by their names: yes=5,no=1."""
    sample_weight: Annotated[str | None, tyro.conf.arg(metavar="COLUMN")] = None
    """The column that says how much each row counts in the loss."""
    subsample: Annotated[float | None, tyro.conf.arg(metavar="FRACTION")] = None
    """Train on such a part of the examples, for a first try.
    In `train`, --sample is the same unless the strategy has it."""
    deal: Annotated[str, tyro.conf.arg(name="partition", metavar="HOW")] = "shuffled"
    """How workers get their examples: shuffled, or by class as in federated learning.
    sorted, sorted:K: K runs of the sorted examples each. dirichlet:ALPHA: random shares; the smaller, the more
    uneven. Alias: --deal."""
    header: Annotated[Header | None, tyro.conf.arg(metavar="{yes,no}")] = None
    """Whether a text table has a row of column names. By default this is detected."""
    test_fraction: float = 0.2
    """Part held out for testing, where the data have no test part of their own."""
    validation_fraction: float = 0.0
    """Part of the training examples held out to choose options by: errors are measured on it, not on the test part.
    With --patience or --keep best it only chooses the epoch, and defaults to 0.1."""
    scale: Scale = "auto"
    """auto: to [0, 1], unless all values are; pictures in one range, tables column by column. minmax: so in any case.
    standard: mean 0, variance 1."""
    binarise: Annotated[Binary | None, tyro.conf.arg(metavar="{threshold,inverted,sampled}")] = None
    """Make scaled values 0 or 1, for likelihoods: by a threshold of 0.5, its inverse, or drawn once."""
    classes: Annotated[int | None, tyro.conf.arg(metavar="INT")] = None
    """Number of classes. By default they are counted from the labels."""
    augment: Annotated[str | None, tyro.conf.arg(metavar="TERMS")] = None
    """Change the training pictures at random, anew in every epoch: digits, photos, or terms between commas.
    rotate=15 (degrees), scale=0.12, shear=0.2 (fractions), shift=2 (pixels): up to so much either way.
    elastic=34:4 (alpha:sigma), flip (left and right), crop=4 (whole pixels). docs/data.md says more."""

    @cached_property
    def augmentation(self) -> Augmentation | None:
        """What `augment` says."""
        return None if self.augment is None else Augmentation.parse(self.augment)


@dataclass(frozen=True)
class ModelOptions:
    """What to train."""

    model: str = "dbn"
    """dbn:784-500-500-2000 (the input first), mlp:784-500-10, cnn:28x28-conv32@5-max2-512-10, lenet5, lenet5-softmax,
    cifar-quick, or module:function returning a torch module. Plain 'dbn', 'mlp' and 'cnn' fit the data: a dbn has
    three layers for pictures, one of 100 for tables. docs/convolutional.md lists the layers of a cnn."""
    units: VisibleUnits = option("bernoulli", needs=["dbn"])
    """Visible units of the lowest RBM; gaussian ones have --scale standard unless another is given.
    learnt-gaussian: each learns its variance. potts: a softmax for each column of words or whole numbers."""
    groups: Annotated[str | None, tyro.conf.arg(metavar="SIZES")] = option(None, needs=["dbn"])
    """Of potts units, where the data are one-hot already: one size for all groups (21), or each one's (3,2,5)."""
    initial_std: float = option(Usual(0.01), needs=["dbn"])
    """Standard deviation of the initial RBM weights. 0.1 for a DBN that learns in few steps, unless given."""
    activation: Activation = option("relu", needs=["activation"])
    """Activation function of an mlp or a cnn."""
    mlp_start: Start = option("fan-in", needs=["mlp"])
    """Initial weights of an mlp, uniform. fan-in: up to 1/sqrt(inputs) on either side of 0.
    glorot: up to sqrt(6/(inputs + outputs)), biases too. unit-interval: from 0 to 1, biases too."""
    outputs: Outputs = "softmax"
    """Output layer of a classifier. softmax: classes exclude each other. logistic: each has its own cross-entropy.
    A regression has linear ones."""

    @cached_property
    def description(self) -> ModelDescription:
        """What `model` says."""
        return ModelDescription.parse(self.model)


@dataclass(frozen=True)
class TrainingOptions:
    """How to train: every layer of a DBN (--pretraining), or the whole of another model (back-propagation)."""

    epochs: int = 20
    """Passes over the data: of each DBN layer, or of the model. An upper limit with --stop convergence."""
    batch_size: Annotated[int | None, tyro.conf.arg(metavar="INT")] = None
    """Examples of a minibatch, on each worker. 100 unless given. Less where the data are few:
    a 64th of those that are shared out, but at least 20 of one process, or 5 of a worker that steps by itself."""
    optimizer: RuleName = option("sgd", needs=["update rule"])
    """Update rule, as torch has it (adamw: with --weight-decay). Convolutional networks have
    a rule, a rate and a schedule of their own, unless others are given."""
    learning_rate: float = option(Usual(0.1), needs=["update rule"])
    """Initial learning rate, or --lr for short. By default --steps chooses it."""
    steps: Annotated[Steps, tyro.conf.arg(name="defaults")] = option("auto", resumable=True)
    """How to choose the learning rate, momentum, minibatch and clipping that you do not give.
    suited: to suit the update rule, strategy, number of workers and data.
    plain: fixed defaults. auto: suited, unless you give the phase's learning rate. Alias: --steps."""
    momentum: Annotated[float | None, tyro.conf.arg(metavar="FLOAT", help=MOMENTUM)] = option(
        None, needs=["update rule"]
    )
    early_momentum: Annotated[float | None, tyro.conf.arg(metavar="FLOAT")] = None
    """Momentum of sgd during --early-epochs. The default is 0.5, or --momentum if that is less."""
    early_epochs: int = 5
    """Length of the early phase, in epochs."""
    schedule: Schedule = option("constant", needs=["update rule"])
    """How the learning rate changes over the epochs."""
    warm_up: Annotated[int, tyro.conf.arg(metavar="EPOCHS")] = option(0, needs=["update rule"])
    """Epochs in which the learning rate rises linearly, before --schedule begins."""
    clip_norm: Annotated[float | None, tyro.conf.arg(metavar="NORM")] = option(None, needs=["update rule"])
    """Scale gradients that are longer down to this norm before the update; inf: never. Workers that push gradients
    scale them before they do. Chosen as --steps says unless given."""
    accumulate: Annotated[int, tyro.conf.arg(metavar="N")] = option(1, needs=["update rule"])
    """Make one update for so many minibatches, by the mean of their gradients."""
    decay: Decay = "all"
    """Which parameters adamw decays.
    weights: not biases and normalisation, whose parameters have fewer than two dimensions."""
    weight_decay: float = option(WEIGHT_DECAY, needs=["adamw"])
    """Weight decay of adamw. Each update shrinks a parameter by this fraction times the learning rate."""
    weight_cost: float = option(0.0002, needs=["dbn"])
    """L2 penalty on RBM weights."""
    penalty: float = 0.0
    """L2 penalty on the weights of an mlp or a module, not on biases.
    The loss gains penalty / 2 times their sum of squares, divided by the size of a worker's minibatch."""
    pretraining: LayerObjective = option("contrastive", needs=["dbn"])
    """How the layers of a dbn learn.
    contrastive: as RBMs, by contrastive divergence.
    denoising: as autoencoders, which restore corrupted examples."""
    corruption: float = option(0.3, needs=["dbn", "denoising"])
    """Probability that denoising sets an input to 0."""
    gibbs_steps: int = option(1, needs=["dbn", "contrastive"])
    """k of CD-k and PCD-k."""
    persistent: bool = option(False, needs=["dbn", "contrastive"])
    """Persistent contrastive divergence, with as many chains as a minibatch has examples."""
    temperatures: int = option(1, needs=["dbn", "contrastive", "whole layers"], least=1)
    """Parallel tempering: each --persistent chain has so many, with inverse temperatures evenly from 1 to 0."""
    centred: bool = option(False, needs=["dbn", "contrastive", "whole layers"])
    """Centre all units at their means (Melchior et al. 2016): a better likelihood, also of inverted data."""
    bias_start: BiasStart = option("zero", needs=["dbn", "whole layers"])
    """Initial visible biases. data: the log-odds of the data's means, or these means themselves for gaussian units."""
    likelihood_each: Annotated[int | None, tyro.conf.arg(metavar="EPOCHS")] = option(
        None, needs=["dbn", "contrastive", "whole layers"], least=1
    )
    """Estimate the log-likelihood of held-out examples so often, roughly, and carefully in the end.
    --patience and --keep best then watch it."""
    draw: Annotated[str | None, tyro.conf.arg(metavar="PARTS")] = option(None, needs=["dbn", "contrastive"])
    """Sample binary states in place of an RBM's probabilities. Give one of these, or reconstruction,outputs.
    reconstruction: of the visible units in the negative phase.
    outputs: of the hidden units, from which the next layer learns."""
    stop: StopRule = "epochs"
    """epochs: a fixed number. convergence: until the error has not fallen by --tolerance for three epochs.
    Asynchronous strategies watch the minibatch loss. Epochs that end with the same push count as one."""
    tolerance: float = 0.01
    """The least fall of the error that counts, as a fraction of the error."""
    patience: Annotated[int | None, tyro.conf.arg(metavar="EPOCHS")] = option(None, needs=["network", "in step"])
    """Early stopping: end after so many epochs without a new lowest loss on the validation part.
    That is held out of the training examples (--validation-fraction)."""
    keep: Kept = option("last", needs=["network", "in step"])
    """Which weights to keep. best: those of the epoch with the lowest loss on the validation part."""
    seed: int = 0
    """Seed of all randomness: split, initial weights, order of the data, noise."""
    dtype: Arithmetic = "float32"
    """bf16-mixed: bfloat16 matrix products with float32 weights.
    tf32: float32, whose factors a GPU rounds to 10 bits for its products; the CPU does not.
    auto: bf16-mixed where such products are at least 1.3 times as fast on this machine, else float32."""
    products: Annotated[str, tyro.conf.arg(name="matmul", metavar="NAME")] = "auto"
    """Who multiplies matrices on the CPU: tiled (ours, which skips zeros), torch, onednn or openblas.
    plain: torch, with the bits of a plain loop. auto: plain for small runs, else the fastest here (docs/speed.md).
    Alias: --products."""
    device: Device = option("cpu", resumable=True, local=True)
    """cuda: a GPU for each process; simulated workers share one.
    auto: cuda where torch sees a GPU, else cpu."""

    @property
    def precision(self) -> Precision:
        """`dtype`, once it is decided."""
        if self.dtype == "auto":
            raise ValueError("dtype is still auto: decide it first (anabranch.training.device.decided).")
        return self.dtype

    @property
    def place(self) -> torch.device:
        """`device`, once it is decided."""
        if self.device == "auto":
            raise ValueError("device is still auto: decide it first (anabranch.training.device.with_device).")
        return torch.device(self.device)

    @property
    def kept(self) -> torch.dtype:
        """Of the values of features in memory: float64 stay as precise as they are where the run computes so."""
        return torch.float64 if self.dtype == "float64" else torch.float32

    @property
    def numerics(self) -> Numerics:
        """In what the run computes, once `dtype` and `device` are decided."""
        return Numerics(self.precision, self.place, self.products)


@dataclass(frozen=True)
class FineTuningOptions:
    """How to fine-tune a pretrained DBN as a classifier, by back-propagation."""

    finetune_epochs: int = 20
    """Passes over the data; 0 leaves the network unsupervised. An upper limit with --finetune-stop convergence."""
    finetune_batch_size: Annotated[int | None, tyro.conf.arg(metavar="INT")] = None
    """As --batch-size."""
    finetune_optimizer: RuleName = option("sgd", needs=["fine-tuning"])
    """Update rule."""
    finetune_learning_rate: float = option(Usual(0.5), needs=["fine-tuning"])
    """As --learning-rate."""
    finetune_momentum: Annotated[float | None, tyro.conf.arg(metavar="FLOAT")] = option(None, needs=["fine-tuning"])
    """As --momentum."""
    finetune_clip_norm: Annotated[float | None, tyro.conf.arg(metavar="NORM")] = option(None, needs=["fine-tuning"])
    """As --clip-norm."""
    finetune_schedule: Schedule = option("cosine", needs=["fine-tuning"])
    """How the learning rate changes over the epochs."""
    finetune_dropout: float = option(0.0, needs=["fine-tuning"])
    """Probability with which a hidden unit is left out of a step."""
    finetune_stop: StopRule = option("epochs", needs=["fine-tuning"])
    """convergence: until the RMS error of all patterns has not fallen by the tolerance for three epochs.
    Asynchronous strategies watch the minibatch loss."""
    finetune_tolerance: float = option(0.01, needs=["fine-tuning"])
    """As --tolerance."""
    finetune_strategy: Annotated[str | None, tyro.conf.arg(metavar="NAME")] = option(None, needs=["fine-tuning"])
    """Strategy of fine-tuning; --strategy by default. Each of the two takes the options that it knows.
    Server ranks are idle in a phase that needs none."""
    finetune_workers: Literal["all", "one"] = option("all", needs=["fine-tuning"])
    """one: the first worker alone, as De Filippo De Grazia et al. 2012 did."""


@dataclass(frozen=True)
class RunOptions:
    """Where the results go."""

    out: Annotated[str | None, tyro.conf.arg(metavar="DIR")] = option(None, resumable=True, local=True)
    """The run's folder, which must not exist or be empty; runs/DATA-MODEL-DATE unless given."""
    test_each_epoch: bool = False
    """Measure and record the test error after every epoch with labels, too."""
    max_seconds: Annotated[float | None, tyro.conf.arg(metavar="SECONDS")] = option(None, least=0, resumable=True)
    """End with the last epoch that fits into so much training time. A dbn's layers and fine-tuning share it.
    Resume with a larger value, or inf, to continue a run that the limit ended."""
    track: Annotated[Literal["wandb", "mlflow"] | None, tyro.conf.arg(metavar="{wandb,mlflow}")] = option(
        None, resumable=True
    )
    """Log the options and every epoch to Weights & Biases or MLflow, as their own environment variables direct."""
    checkpoint_seconds: float = option(10.0, least=0, resumable=True)
    """Time between checkpoints. Strategies in step write them within an epoch, too; the others at its end."""
    tensorboard: bool = option(False, resumable=True)
    """Write event files for TensorBoard, too, into the run's folder."""
    verbose: bool = option(False, resumable=True)
    """Show each rank's samples a second, and the share of its time in which it waited, after every epoch."""
    rules: Rules = TODAY
    """Version of the rules that read and scale files and choose defaults.
    2 is current. 1 and 3 are those of older runs, which keep them when resumed (docs/data.md)."""

    @property
    def behavior(self) -> Behavior:
        """The named settings that `rules` stands for."""
        return translate_rules(self.rules)


@dataclass(frozen=True)
class Config:
    """All options of a run, in groups; on the command line the groups' names are left out."""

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

    def changed(self, **options: Any) -> Self:
        """With other values of these `options`, whatever their groups."""
        changes = {group: replace(getattr(self, group), **table) for group, table in grouped(options).items()}
        return replace(self, **changes)

    @cached_property
    def layout(self) -> RankLayout:
        """The run's ranks."""
        return RankLayout.of(self.parallel, self.all_capabilities)

    def is_user_strategy(self, name: str) -> bool:
        """Return whether `name` is the label of a strategy that was passed as an object or a class."""
        return self.user_strategy is not None and name == self.parallel.strategy

    def capabilities(self, name: str | None = None) -> Capabilities:
        """Return the capabilities of the run's strategy `name`, by default that of the first phase."""
        name = self.parallel.strategy if name is None else name
        return self.user_strategy if self.user_strategy and self.is_user_strategy(name) else find(name)

    @property
    def all_capabilities(self) -> list[Capabilities]:
        """The capabilities of each of the run's strategies."""
        return [self.capabilities(name) for name in self.strategy_names]

    @property
    def finetuning_strategy(self) -> str:
        """By which a pretrained DBN is fine-tuned."""
        return self.finetuning.finetune_strategy or self.parallel.strategy

    @property
    def finetuning_workers(self) -> int:
        """How many fine-tune it."""
        return 1 if self.finetuning.finetune_workers == "one" else self.parallel.workers

    @property
    def strategy_names(self) -> set[str]:
        """All that the run has: one, or two where fine-tuning has its own."""
        return {self.parallel.strategy, *([self.finetuning_strategy] if self.finetuning.finetune_epochs else [])}

    def strategy_options(self, strategy: str) -> Options:
        """What is said to `strategy` beside its update rule: all but what is for the run's other one alone."""
        entry = self.capabilities(strategy)
        theirs = {name for other in self.all_capabilities for name in other.takes} - set(entry.takes)
        said = {name: value for name, value in self.parallel.of_strategy().items() if name not in theirs}
        return Options(**said, hosting=self.layout.hosting if entry.hosted else None)

    @property
    def reading(self) -> dict[str, Any]:
        """How the data are read and divided, as arguments of `anabranch.data.load`."""
        data = self.data
        classes = data.classes is not None or self.model.outputs == "logistic"
        usual = "auto" if data.target else None if self.model.description.layered else "classification"
        implied = "regression" if self.model.outputs == "linear" else "classification" if classes else usual
        return {
            "labels": data.target or data.labels,
            "header": data.header,
            "rules": self.run.rules,
            "seed": self.training.seed,
            "test_fraction": data.test_fraction,
            "problem": data.problem or implied,
            "ignore": separated(data.ignore or ""),
            "sample_weight": None if (data.sample_weight or "").startswith(PROGRAM) else data.sample_weight,
            "categorical": self.model.units == "potts" and self.model.groups is None,
            "subsample": 1.0 if data.subsample is None else data.subsample,
        }

    @property
    def watched_fraction(self) -> float:
        """The part of the training examples whose loss ends the run, or chooses its epoch; 0 where there is none."""
        watching = self.training.patience is not None or self.training.keep == "best"
        return (self.data.validation_fraction or USUAL_VALIDATION) if watching else 0.0

    @property
    def measured_on(self) -> Literal["test", "validation"]:
        """The part on which the result is measured: never one that training has looked at."""
        return "validation" if self.data.validation_fraction and not self.watched_fraction else "test"


GROUPS = tuple(group.name for group in fields(Config) if group.name != "user_strategy")
"""The fields of `Config` that hold options. They are the tables of `config.toml`."""
_OPTIONS = [(group, one) for group in GROUPS for one in options_of(type(getattr(Config(), group)), undeclared=True)]
GROUP_OF = {one.name: group for group, one in _OPTIONS}
TERMS = {one.name: one for _, one in _OPTIONS}
"""The declaration of every option, in the order of `--help`."""


def grouped(options: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Values by the names of options, as the tables of `config.toml`."""
    tables: dict[str, dict[str, Any]] = {}
    for name, value in options.items():
        tables.setdefault(GROUP_OF[name], {})[name] = value
    return tables
