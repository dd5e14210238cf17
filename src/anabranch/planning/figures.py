"""The figures that a plan predicts, apart from their text and their file."""

from dataclasses import dataclass, field

TARGET_UTILIZATION = 0.9
MARGIN = 0.01
"""The uncertainty of a loss penalty, which covers the errors of the law in `loss.py` on runs left out of its fit."""
NEAR_TIE = 0.05
"""The fraction by which two times must differ for a plan to point it out."""


@dataclass(frozen=True)
class PlanRow:
    """The predictions for one strategy. If it could not be planned, `reason` says why and the figures are None.

    Attributes:
        strategy: The strategy with its options, such as `diloco --every 100`.
        step_seconds: Mean time of a step in steady state, including communication between workers.
        total_seconds: Time for the whole budget.
        utilization: Time of a worker's step without a strategy, divided by `step_seconds`. It is 1 if the strategy
            costs nothing. Communication inside a worker counts as useful here, but not in `mfu`.
        mfu: Model FLOPs utilization: the model's FLOP/s over the peak FLOP/s of all devices. None if either is unknown.
        speedup: Time of the fastest way to train on one worker with the same budget, divided by `total_seconds`.
        bytes_between_workers: Bytes that all workers send to each other over the whole budget.
        bytes_between_sites: The part of those bytes that leaves a site. 0 on a cluster with one site.
        memory_bytes: Memory per device, including `strategy_bytes`.
        strategy_bytes: Memory per device of the buffers that the strategy keeps.
        fits: Whether `memory_bytes` fits in a device. None if the device's memory is unknown.
        required_bandwidth: Bytes per second of `Plan.link` that give 90% utilization. None if no bandwidth does.
        limit: Why no bandwidth gives 90% utilization: "latency", "other links", the "relay" or the strategy's
            "computation".
        curve: Pairs of bandwidth (bytes per second) and utilization, in order of bandwidth.
        reason: Why the strategy could not be planned.
        memory_parts: The bytes of `memory_bytes` by part, such as "weights" and "activations".
        layout: Description of the parallelism inside a worker, which is chosen for each strategy.
        loss_penalty: Excess loss over data parallelism after the budget, as a fraction, by a law that was fitted to
            published runs. None outside their range, and for a strategy that a comparison has measured.
        equal_loss_seconds: Time to reach the loss that data parallelism has after the budget. None if it is unknown,
            or if more steps are not expected to make up for the penalty.
        equal_loss_range: The lowest and the highest plausible value of that time, with the errors of both the step
            and the loss. None stands for never.
        gpu_hours: Hours of all devices together for `equal_loss_seconds`, or without those for `total_seconds`.
        cost: `gpu_hours` times the price, plus `egress_cost`, if either price was given.
        commands: Shell commands that run the budget: the coordinator's and then each site's, or one for all nodes.
            Empty if `anabranch train` cannot run the strategy with this layout.
        step_range: The lowest and the highest plausible value of `step_seconds`.
        loss_gap: Why the loss is not predicted.
        extrapolated_penalty: The law's penalty for published settings on a job outside its range, such as a larger
            model.
        break_even: For a row of unknown loss, the factor on the tokens at which it takes as long as the best row of
            known loss.
        token_allowance: For a row of unknown loss, the factor on `total_seconds` by which it is ranked. None for a row
            that is expected to learn poorly, which ranks last.
        obstacle: Why these sites cannot run the strategy in any loop. Such a row ranks after those that they can run.
        egress_cost: The price of the traffic that leaves the sites and their coordinator, over the time of `gpu_hours`.
        is_auto: Whether `--strategy auto` would choose this strategy, if it measured the planned step and link.
        loss_basis: What `loss_penalty` and `equal_loss_seconds` rest on, unless on published runs or a comparison.
        join_commands: For each site but the first, a command of `anabranch join` that can replace its own. It needs a
            coordinator with an https:// address.
        checkpoint_bytes: Size of one worker's checkpoint.
        rejoin_seconds: Time in which a site that was lost receives the job's state, if the link is otherwise idle.
        shares: Each site's share of every batch, if the sites split their batches as under `auto`. Empty if each adds
            a batch of its own.
        loss_penalty_range: The lowest and the highest plausible value of a `loss_penalty` by the rule of `auto`.
    """

    strategy: str
    step_seconds: float | None = None
    total_seconds: float | None = None
    utilization: float | None = None
    mfu: float | None = None
    speedup: float | None = None
    bytes_between_workers: float | None = None
    bytes_between_sites: float | None = None
    memory_bytes: float | None = None
    strategy_bytes: float | None = None
    fits: bool | None = None
    required_bandwidth: float | None = None
    limit: str | None = None
    curve: tuple[tuple[float, float], ...] = ()
    reason: str | None = None
    memory_parts: dict[str, float] = field(default_factory=dict)
    layout: str | None = None
    loss_penalty: float | None = None
    equal_loss_seconds: float | None = None
    equal_loss_range: tuple[float | None, float | None] | None = None
    gpu_hours: float | None = None
    cost: float | None = None
    commands: tuple[str, ...] = ()
    step_range: tuple[float, float] | None = None
    loss_gap: str | None = None
    extrapolated_penalty: float | None = None
    break_even: float | None = None
    token_allowance: float | None = None
    obstacle: str | None = None
    egress_cost: float | None = None
    is_auto: bool = False
    loss_basis: str | None = None
    join_commands: tuple[str, ...] = ()
    checkpoint_bytes: float | None = None
    rejoin_seconds: float | None = None
    shares: tuple[float, ...] = ()
    loss_penalty_range: tuple[float, float] | None = None


@dataclass(frozen=True)
class PlanSite:
    """The part that one of several unequal sites has in the recommended strategy.

    Attributes:
        name: Its `--site` in the rows that add batches, which selects its share of the data. If all rows split their
            batches, its `--site` in those, such as "site-0".
        device: Name of its GPUs, or "CPU".
        devices: Number of its GPUs or CPU processes.
        nodes: Number of its nodes.
        batch: Its examples per step.
        layout: Description of the parallelism inside it.
        step_seconds: Time of its step without a strategy.
        memory_bytes: Memory per device, including the strategy's buffers.
    """

    name: str
    device: str
    devices: int
    nodes: int
    batch: int
    layout: str
    step_seconds: float
    memory_bytes: float


@dataclass(frozen=True)
class PlanFigures:
    """The setting and the rows of a `Plan`, which documents them."""

    model: str
    parameters: int
    cluster: str
    device: str
    devices: int
    sites: int
    workers: int
    layout: str
    dtype: str
    steps: int
    tokens: int
    global_batch: int
    sequence_length: int | None
    compute_seconds: float
    link: str
    bandwidth: float
    latency: float
    device_memory: float | None
    rows: tuple[PlanRow, ...]
    notes: tuple[str, ...] = ()
    target_utilization: float = TARGET_UTILIZATION
    unequal_sites: tuple[PlanSite, ...] = ()
    alone_seconds: float | None = None
    advice: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    site_speedup: float | None = None
    site_speedup_range: tuple[float | None, float] | None = None

    @property
    def device_kind(self) -> str:
        """The kind of the devices, "CPU" or "GPU"."""
        return "CPU" if self.device == "CPU" else "GPU"


def get_expected_seconds(row: PlanRow) -> float:
    """Return the time to equal loss, or without one the time for the budget, or 0 if `row` was not planned."""
    return row.equal_loss_seconds or row.total_seconds or 0.0


def rank_row(row: PlanRow) -> tuple[bool, bool, bool, float]:
    """Return a key that sorts the rows that fit and can run first, by their time to equal loss.

    A row of unknown loss counts with its `token_allowance`. Without that, it follows the others by its total time.
    Split batches win a near tie, since they follow the real speeds and need no plan to be right.
    """
    is_unusable = row.total_seconds is None or row.fits is False
    is_poor = row.equal_loss_seconds is None and row.token_allowance is None
    seconds = get_expected_seconds(row) * (row.token_allowance or 1)
    return is_unusable, row.obstacle is not None, is_poor, seconds / (1 + NEAR_TIE) if row.shares else seconds
