"""The link between a trainer and `spread` while it trains: its patches, its checkpoints and its end."""

import dataclasses
import functools
import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import safetensors.torch
import torch
import torch.distributed as dist
from safetensors import SafetensorError
from torch import Tensor, nn

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import all_gather_object, compute_checksum, find_differences
from anabranch.errors import CheckpointError, UsageError, using_python_option_names
from anabranch.hosted.site import note_checkpoint
from anabranch.integrations.frameworks.ddp_sites import DDPSite, connect_all_sites, describe_sites
from anabranch.loop.arguments import LOOP_ARGUMENTS, list_options
from anabranch.loop.handle import view_state
from anabranch.loop.interface import Spread
from anabranch.loop.plan import LoopPlan
from anabranch.loop.ranks.connection import open_spread_session
from anabranch.loop.wrappers import has_newly_loaded_state, unwrap_optimizers
from anabranch.migrations.options import upgrade_loop_options
from anabranch.models import extra_state
from anabranch.optim.stored import decode_state, encode_state
from anabranch.strategies.registry.declaration import capabilities_of
from anabranch.strategies.registry.parser import StrategyLike, check_strategy_form
from anabranch.strategies.runtime.task_state import MEMBERSHIP
from anabranch.utils.files import make_folder
from anabranch.utils.launch_info import is_hosted
from anabranch.utils.notices import notice
from anabranch.utils.status import announce
from anabranch.utils.tensorfile import iter_file_bytes, write_tensors
from anabranch.utils.torch_compat import load_optimizer_state

FORMAT = 5
"""The format version of a rank's state, which is the content of a safetensors file.

Format 1 had no options. Format 2 had no sites, in which a rank leaves out the tensors that the site's first rank has.
Format 4 adds the length and the data order of a site in a job. Format 5 stores the tensors in an optimizer's nested
dicts as tensors, and not as text.
"""

SHARDING_REMEDY = (
    "SpreadCallback needs the full model on every rank, and can run DDP inside each site (see its process_group). To "
    "shard the model inside each site, use anabranch.spread in your own loop."
)

_HEADER = "header"
_STRATEGY = "strategy/"
_OPTIMIZER = "optimizer/"
_NESTED = "nested/"


@dataclass(frozen=True)
class Settings:
    """The arguments with which a `SpreadCallback` was created."""

    strategy: StrategyLike
    strict: bool
    options: Mapping[str, Any] = dataclasses.field(repr=False)  # They may include a token.

    def __post_init__(self) -> None:
        with using_python_option_names():
            check_strategy_form(self.strategy)
        for name in sorted(set(self.options) & {*LOOP_ARGUMENTS} - {"agree"}):
            if not isinstance(self.options[name], LoopPlan):
                raise UsageError(
                    f"SpreadCallback takes no {name}, because the trainer is in charge of that. Remove it."
                )

    def with_defaults(self, **options: Any) -> "Settings":
        """Return these settings with those of the `options` that the user has not set."""
        return dataclasses.replace(self, options={**options, **self.options})


def make_wrong_callback_error(framework: str) -> UsageError:
    """Return the error for a trainer of `framework`, the name of a module here, that has the other's callback."""
    return UsageError(
        f"This trainer belongs to {framework}, but its SpreadCallback is for another framework. Write: from "
        f"anabranch.integrations.{framework} import SpreadCallback"
    )


class TrainerParts(NamedTuple):
    """The objects of a framework's trainer.

    Attributes:
        module: The module that is trained.
        optimizers: The framework's optimizers.
        wrapper: The module as the framework calls it, usually in a `DistributedDataParallel` wrapper.
        scaler: The framework's `GradScaler`, or None.
        size: The number of ranks, according to the framework.
        steps_per_epoch: The number of optimizer steps in an epoch, if the framework knows it.
    """

    module: nn.Module
    optimizers: Sequence[Any]
    wrapper: nn.Module
    scaler: Any = None
    size: int = 1
    steps_per_epoch: int | None = None


class JobLink(NamedTuple):
    """The part of an `Attachment` that only a site of a job has.

    Attributes:
        loaded_checksums: Those of the weights that the trainer had before the job could replace them.
        describe: Function that returns what the site's checkpoints store of its job.
        end_training: Collective function that runs the last round, and stays connected.
        rescue: Function that saves a checkpoint if it can, because training has failed.
    """

    loaded_checksums: list[int]
    describe: Callable[[], Mapping[str, Any]]
    end_training: Callable[[], None]
    rescue: Callable[[], None]


class Attachment:
    """The link between a framework's trainer and a distributed strategy, for one training run. `attach` creates it.

    It patches the trainer, and saves and restores each rank's state. A site is a group of ranks that trains one copy of
    the model with DDP, while the strategy synchronizes the sites.

    Args:
        parts: The trainer's objects.
        replica: The result of `anabranch.spread` for them.
        undo: The first value of that attribute.
        strict: Whether a checkpoint without a usable state is an error.
        site: The first value of that attribute.
        process_group: The group that `spread` was given, if any.
        job: The link to the job, if the trainer is a site of one.

    Attributes:
        replica: The `Spread` handle that `anabranch.spread` has returned.
        site: The ranks with which this rank runs DDP, if the user's `process_group` defines such groups, or else None.
        is_site: Whether training is fault-tolerant, because the user passed `store`, `join` or `survive`. All ranks of
            this trainer then act as one worker of a larger job.
        rank: The rank of this process in the trainer, which selects its state in a checkpoint.
        undo: Callbacks that undo changes to the trainer when training ends.
        is_active: Whether training has neither finished nor failed.
        before_finishing: A collective function that `finish` calls while the ranks are still connected.
        after_last_round: One that it calls at a site once the job has ended.
    """

    def __init__(
        self,
        parts: TrainerParts,
        replica: Spread,
        undo: ExitStack,
        *,
        strict: bool,
        site: DDPSite | None,
        process_group: Any,
        job: JobLink | None,
    ) -> None:
        self.replica = replica
        self.undo = undo
        self.site = site
        self.is_site = job is not None
        self.is_active = True
        self.before_finishing: Callable[[], None] = lambda: None
        self.after_last_round: Callable[[], None] = lambda: None
        self._job = job
        self._strict = strict
        self._scaler = parts.scaler
        self._optimizers = unwrap_optimizers(parts.optimizers)
        self._module = parts.module
        self._parameters = list_trained(parts.module)
        self._size = parts.size
        self._process_group = process_group
        self._final_state: dict[str, Tensor] | None = None
        self._final_checksums: list[int] = []
        self._is_group = bool(site) or (self.is_site and parts.size > 1)
        self._undo_last = ExitStack()  # outlasts `undo`, because a trainer may finish early to load its best model
        self.rank = dist.get_rank() if self._is_group else 0 if self.is_site else replica.rank

    def connect(self) -> AbstractContextManager[Communicator]:
        """Return a context manager that yields a communicator over all ranks of the trainer. Collective."""
        if self._is_group:
            return connect_all_sites()
        if self.is_site:
            return nullcontext(self.replica.comm.alone())
        if self.is_active:
            return nullcontext(self.replica.comm)
        return open_spread_session("auto", "ordered", self._process_group)

    @contextmanager
    def synchronized(self) -> Iterator[None]:
        """Give all ranks the same model weights inside the context, for evaluation or saving. Collective.

        Each rank gets its own weights back afterwards. Ranks that run DDP together first get the same buffers.
        """
        if self.site and self.is_active:
            self.site.share_buffers()
        with self.replica.synchronized():
            yield

    def replace(self, owner: object, name: str, value: object, undo: ExitStack | None = None) -> None:
        """Set the attribute `name` of `owner` to `value`, and restore it when training ends.

        If the exit stack `undo` is given, the attribute is restored when that stack closes instead.
        """
        replace_attribute(owner, name, value, undo or self.undo)

    def wrap(
        self,
        owner: object,
        name: str,
        context: Callable[[], AbstractContextManager[object]],
        undo: ExitStack | None = None,
    ) -> None:
        """Patch the method `name` of `owner` so that each call runs inside `with context():`.

        The patch is removed when the exit stack `undo` closes, or by default when training ends.
        """
        method = getattr(owner, name)

        @functools.wraps(method)
        def wrapped(*args: Any, **kwargs: Any) -> Any:
            with context():
                return method(*args, **kwargs)

        self.replace(owner, name, wrapped, undo)

    def intercept(self, owner: object, name: str, function: Callable[..., Any]) -> None:
        """Until training ends, replace the method `name` of `owner` with `function`, which gets that method first.

        Callers keep the method's parameter names, because `function` gets by position whatever the method can.
        """
        method = getattr(owner, name)
        signature = inspect.signature(method)

        @functools.wraps(method)
        def intercepted(*args: Any, **kwargs: Any) -> Any:
            bound = signature.bind(*args, **kwargs)
            return function(method, *bound.args, **bound.kwargs)

        self.replace(owner, name, intercepted)

    @contextmanager
    def aborting(self) -> Iterator[None]:
        """Call `abort` if the context raises an error."""
        try:
            yield
        except Exception as error:
            self.abort(error)
            raise

    def finish(self, *, keep_state: bool = False) -> None:
        """Synchronize the weights of all ranks a last time, and remove the patches from the trainer. Collective.

        With `keep_state`, the strategy's state from before that synchronization is kept for `serialize`. A checkpoint
        that is saved after training can then resume as if training had not stopped.
        """
        if not self.is_active:
            return
        self.before_finishing()
        self.is_active = False
        with self.undo:
            if self.site:
                self.site.share_buffers()
            state = {name: x.cpu() for name, x in self.replica.state_dict().items()} if keep_state else None
            if self.is_site:  # It stays connected, to share what the trainer's last hooks change.
                self.end_training()
                self.after_last_round()
            else:
                self.replica.finish()
            if self.site:
                self.site.share_module(self._module)
            self._final_state = state
            self._final_checksums = self._compute_checksums()

    def finish_in(self, owner: object, name: str, *, keep_state: bool = False) -> None:
        """Patch the trainer's end-of-training method, `name` of `owner`, to synchronize the ranks a last time first.

        That method runs hooks, which may replace each rank's weights with its own moving average. So afterwards the
        ranks average any parameters that differ. With `keep_state`, the strategy's state is kept for later checkpoints.
        """

        @contextmanager
        def finishing() -> Iterator[None]:
            self._undo_last.close()
            self.finish(keep_state=keep_state)
            checksums = self._compute_checksums() if self._has_local_weights else None
            with self.replica:
                yield
            if checksums is not None:
                with self.connect() as comm:
                    self._share_final_weights(comm, has_changed=checksums != self._compute_checksums())

        self.wrap(owner, name, finishing, self._undo_last)

    def end_training(self) -> None:
        """Run the last round of a site, and stay connected. Collective."""
        assert self._job is not None
        self._job.end_training()

    def _share_final_weights(self, comm: Communicator, *, has_changed: bool) -> None:
        if len(set(all_gather_object(comm, has_changed))) > 1:
            raise UsageError(
                "A hook has changed the weights on only some ranks when training ended. Make the change on all ranks."
            )
        _average_parameters(comm, self._module)

    def average_parameters(self, module: nn.Module) -> None:
        """Average the parameters of `module` that differ between the ranks. Collective.

        `module` usually holds a moving average of this rank's weights. The mean of those moving averages equals the
        moving average of the ranks' mean weights.
        """
        if self.is_active and self._has_local_weights:
            _average_parameters(self.replica.comm, module)

    @property
    def _has_local_weights(self) -> bool:
        return self.replica.comm.size > 1 and not capabilities_of(self.replica.strategy).shares_gradients

    def rescue(self) -> None:
        """Let a site save a checkpoint if it can, because training has failed."""
        if self._job and self.is_active:
            self._job.rescue()

    def abort(self, error: BaseException) -> None:
        """Detach from the trainer, and report `error` to the other ranks."""
        self.rescue()
        self._undo_last.close()
        self.is_active = False
        with self.undo:
            self.replica.__exit__(type(error), error, error.__traceback__)

    @property
    def has_state(self) -> bool:
        """Whether the strategy's state can be saved: training is running, or `finish(keep_state=True)` ended it."""
        return self.is_active or self._final_state is not None

    def save(self, path: Path) -> None:
        """Write this rank's strategy and optimizer state to a file in a checkpoint, without copying it. Collective.

        A framework's own checkpoint holds only rank 0's state. Call this while the module has the synchronized weights
        that the framework saves. It returns once all ranks have written their files.
        """
        with torch.no_grad(), ExitStack() as views:
            tensors = self._collect(views)
            with self.connect() as comm:  # Through it, the other ranks learn of a failed write.
                note_checkpoint(path.parent)
                make_folder(path.parent)
                write_tensors(path, tensors)
                comm.barrier()

    def serialize(self) -> bytearray:
        """Return the content of the file that `save` would write. Collective."""
        content = bytearray()
        with torch.no_grad(), ExitStack() as views:
            for piece in iter_file_bytes(self._collect(views)):
                content += piece
        return content

    def _collect(self, views: ExitStack) -> dict[str, Tensor]:
        checksums = self._compute_checksums()
        if self._final_state is None:
            state = view_state(self.replica, views)
        else:  # If the weights were changed after training, more training starts the strategy from them.
            state = self._final_state if checksums == self._final_checksums else {}
        tensors = {_STRATEGY + name: tensor for name, tensor in state.items()}
        # Under allreduce all ranks have the optimizer state that the framework saves.
        optimizers = [] if capabilities_of(self.replica.strategy).averages_gradients else self._optimizers
        entries: list[dict[int, dict[str, Any]]] = []
        nested = list[tuple[int, int, str, object]]()
        for number, optimizer in enumerate(optimizers):
            entries.append({})
            for index, values in optimizer.state_dict()["state"].items():
                dense = {key: x for key, x in values.items() if isinstance(x, Tensor) and not x.is_sparse}
                tensors |= {f"{_OPTIMIZER}{number}/{index}/{key}": x for key, x in dense.items()}
                inner = {key: x for key, x in values.items() if _holds_tensors(x)}
                nested += [(number, index, key, x) for key, x in inner.items()]
                entries[-1][index] = {key: x for key, x in values.items() if key not in dense and key not in inner}
        if nested:
            tensors |= {_NESTED + name: x for name, x in encode_state(nested).items()}
        copies = self.site.find_copies(tensors) if self.site else []
        for name in copies:
            del tensors[name]
        header = {"format": FORMAT, "ranks": self._size, "checksums": checksums, "optimizers": entries}
        header |= {
            "scaler": self._scaler and self._scaler.state_dict(),
            "options": list_options(self.replica.strategy),
            "sites": self._layout,
            "copies": copies,
        }
        if self._job:
            header["job"] = self._job.describe()
        tensors[_HEADER] = extra_state.encode("optimizer", header)
        return tensors

    def resume(self, content: bytes | None, checkpoint: object) -> None:
        """Restore this rank's strategy and optimizer state, after the trainer has loaded a checkpoint. Collective.

        `content` is what `serialize` returned, or None if the checkpoint has no state for this rank. `checkpoint` names
        the checkpoint in messages.
        """
        with self.aborting():
            tensors, header, problem = self._parse(content)
            with self.connect() as comm:
                problems = all_gather_object(comm, problem)
            if problem := next(filter(None, problems), ""):
                self._restart(f"The checkpoint {checkpoint} {problem}.")
            else:
                if self.site:
                    tensors |= self.site.fetch_copies(tensors, header["copies"])
                self._load(tensors, header)

    def _parse(self, content: bytes | None) -> tuple[dict[str, Tensor], dict[str, Any], str]:
        """Decode a rank's saved state from the safetensors bytes `content`, and return (tensors, header, problem).

        `problem` says why this run cannot resume from the state, and is empty if it can.
        """
        rank = self.rank
        size = self._size
        if content is None:
            causes = "was saved without SpreadCallback, with only the model, or after an error"
            return {}, {}, f"has no strategy state for rank {rank}. It {'is incomplete' if rank else causes}"
        try:
            tensors = safetensors.torch.load(content)
            header = extra_state.decode(tensors[_HEADER], self._parameters[0].device)
        except (SafetensorError, KeyError, ValueError):
            return {}, {}, f"has a damaged strategy state for rank {rank}"
        options = list_options(self.replica.strategy)
        header["options"] = upgrade_loop_options(header.get("options") or {}, options, is_site=self.is_site)
        problem = ""
        if header["format"] > FORMAT:
            problem = f"has a strategy state of format {header['format']}, which needs a newer Anabranch"
        elif header["ranks"] != size:
            problem = f"was saved by {header['ranks']} rank(s), but this run has {size}"
        elif header.get("sites") != self._layout:
            old = describe_sites(header.get("sites"))
            new = describe_sites(self._layout)
            problem = f"was saved with {old}, but this run has {new}"
        elif changes := _describe_changes(header["options"], options):
            problem = f"was saved with {changes}"
        elif header["checksums"] != (self._job.loaded_checksums if self._job else self._compute_checksums()):
            problem = "has a strategy state that belongs to other weights than those that the trainer has loaded"
        return tensors, header, problem

    def begin_job_at(self, steps: int, checkpoint: object) -> None:
        """Continue from the loaded `checkpoint` of a run that has taken that many `steps` alone. Collective."""
        for optimizer in self._optimizers:
            has_newly_loaded_state(optimizer)  # `spread` need not report a restart
        state = {name: x for name, x in self.replica.state_dict().items() if name != MEMBERSHIP}
        self.replica.load_state_dict(state | {"steps": torch.tensor(steps, device="cpu")})
        announce(f"The job begins at step {steps:,}, with {checkpoint}.")

    def _restart(self, problem: str) -> None:
        if self._strict and is_hosted():
            raise CheckpointError(
                f"{problem} Resume with the original setup. To do without this checkpoint, pass --new to the launcher."
            )
        if self._strict:
            raise CheckpointError(
                f"{problem} Resume from another checkpoint or with the original setup, or pass strict=False to "
                "SpreadCallback to restart the strategy from the checkpoint's model."
            )
        notice(f"{problem} The strategy restarts from the checkpoint's model.")
        for optimizer in self._optimizers:
            has_newly_loaded_state(optimizer)  # `spread` need not report it again

    def _load(self, tensors: Mapping[str, Tensor], header: Mapping[str, Any]) -> None:
        state = {name.removeprefix(_STRATEGY): x for name, x in tensors.items() if name.startswith(_STRATEGY)}
        if state:
            self.replica.load_state_dict(state)
        entries = header["optimizers"]
        for name, tensor in tensors.items():
            if name.startswith(_OPTIMIZER):
                _, number, index, key = name.split("/", 3)
                entries[int(number)][int(index)][key] = tensor.clone()
        nested = {name.removeprefix(_NESTED): x for name, x in tensors.items() if name.startswith(_NESTED)}
        for number, index, key, value in decode_state(nested) if nested else ():
            entries[int(number)][int(index)][key] = value
        for optimizer, values in zip(self._optimizers, entries, strict=False):
            load_optimizer_state(optimizer, optimizer.state_dict() | {"state": values})
        for optimizer in self._optimizers:
            has_newly_loaded_state(optimizer)  # `spread` need not report a restart
        if self._scaler and header["scaler"]:
            self._scaler.load_state_dict(header["scaler"])

    @property
    def _layout(self) -> list[list[int]] | None:
        return self.site.layout if self.site else None

    def _compute_checksums(self) -> list[int]:
        return [compute_checksum(parameter) for parameter in self._parameters]


def replace_attribute(owner: object, name: str, value: object, undo: ExitStack) -> None:
    """Set the attribute `name` of `owner` to `value` until `undo` closes."""
    if name in vars(owner):
        undo.callback(setattr, owner, name, vars(owner)[name])
    else:
        undo.callback(delattr, owner, name)
    setattr(owner, name, value)


def _holds_tensors(value: object) -> bool:
    """Return whether `value` is a dict of an optimizer's state with tensors, as bitsandbytes has them."""
    return isinstance(value, Mapping) and any(isinstance(x, Tensor) for x in value.values())


def list_trained(module: nn.Module) -> list[nn.Parameter]:
    """Return the parameters whose checksums tie a rank's state to the trainer's checkpoint."""
    return [p for p in module.parameters() if p.requires_grad]


def read_header(content: bytes | None) -> dict[str, Any]:
    """Return the header of what `Attachment.serialize` has returned, or {} if that is missing or damaged."""
    try:
        return dict(extra_state.decode(safetensors.torch.load(content or b"")[_HEADER], torch.device("cpu")))
    except (SafetensorError, KeyError, ValueError):
        return {}


def names_sites(options: Mapping[str, Any]) -> bool:
    """Return whether the keyword arguments `options` for `spread` ask for fault-tolerant training.

    They do if they set `store`, `join`, `token`, `token_file` or `survive`.
    """
    names = ("store", "join", "token", "token_file")
    return any(options.get(name) is not None for name in names) or bool(options.get("survive"))


def check_not_sharded(module: nn.Module) -> None:
    """Raise a `UsageError` if `module` is sharded with FSDP or tensor parallelism."""
    # Class names avoid slow imports. After a forward pass, FSDP may have put plain parameters in place of its shards.
    kinds = {type(x) for x in (*module.modules(), *module.parameters())}
    if {base.__name__ for kind in kinds for base in kind.__mro__} & {
        "DTensor",
        "FSDPModule",
        "FullyShardedDataParallel",
    }:
        raise UsageError(f"The model is sharded with FSDP or tensor parallelism. {SHARDING_REMEDY}")


@torch.no_grad()
def _average_parameters(comm: Communicator, module: nn.Module) -> None:
    parameters = dict(module.named_parameters())
    for name in find_differences(comm, parameters):
        parameter = parameters[name]
        mean = parameter.detach().to("cpu", torch.promote_types(parameter.dtype, torch.float32)).flatten()
        comm.allreduce(mean, "mean")
        parameter.copy_(mean.view(parameter.shape))


def _describe_changes(saved: Mapping[str, object] | None, current: Mapping[str, object]) -> str:
    """Return a phrase with the `saved` options that differ from the `current` ones, or "" if there are none."""
    names = [name for name, value in (saved or {}).items() if current.get(name, value) != value]
    if not (saved and names):
        return ""
    names = names[:1] if names[0] == "strategy" else names
    old, new = (", ".join(f"{name}={options[name]!r}" for name in names) for options in (saved, current))
    return f"{old}, but this run has {new}"
