"""Training across sites that may fail and join: the connection between a `Task` and a `Membership`.

Each site runs its strategy as a single worker. Only the mean of the updates involves the others, and it changes
nothing until its round is committed. So a strategy needs no code for failures. A newcomer starts the strategy from the
tensors that a member's strategy has declared as replicated.
"""

import math
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from typing import Any, cast

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.compression import BucketedMean, Codec
from anabranch.comm.long_link import LongLink
from anabranch.comm.membership.group import copy_in_pieces
from anabranch.comm.membership.job import CLOSING, ENDING, HASH_BITS, REGULAR, Position
from anabranch.comm.membership.member import Membership, Rejoined, Round
from anabranch.comm.membership.protocol import Proposal, RoundFunction
from anabranch.comm.membership.verdicts import Arrival
from anabranch.comm.staging import wrap_for_device
from anabranch.comm.tensors import hash_tensors
from anabranch.errors import DivergedError
from anabranch.strategies.runtime.evaluation_weights import swap_weights
from anabranch.strategies.runtime.monitor import TaskState
from anabranch.strategies.runtime.roles import UPDATE_ARRIVED, TensorRoles
from anabranch.strategies.runtime.task_state import MEMBERSHIP
from anabranch.strategies.sync.checksums import compute_norm, sample_weights, sum_weights
from anabranch.utils.torch_compat import to_local

_BUFFER = "buffer."
_MAX_LEFT_OUT = 3
_MAX_STATE_SIZES = 8  # The largest state is the weights and a user's outer optimizer.
_SLACK_BYTES = 1 << 20


def list_buffers(module: torch.nn.Module) -> list[Tensor]:
    """Return this process's part of the dense buffers of `module`."""
    return [to_local(x) for x in module.buffers() if x.layout is torch.strided and not x.is_meta]


class ElasticGroup:
    """The changing group of sites with which a task trains. `Task.sites` refers to it.

    Args:
        membership: The site's membership.
        get_buffers: Function that returns the module's buffers, which a newcomer gets and the last round shares.
        undo: Receives the callbacks that close connections.
        examples: This site's number of training examples, for `weight_by_examples`.

    Attributes:
        workers: The number of sites with which the job began, on which a strategy's constants may depend.
        fixed: The communicator of all sites, if their number is fixed.
    """

    def __init__(
        self, membership: Membership, get_buffers: Callable[[], Sequence[Tensor]], undo: ExitStack, examples: int = 1
    ) -> None:
        self.membership = membership
        self.examples = examples
        self._get_buffers = get_buffers
        self._undo = undo
        self.workers = len(membership.settings.initial_sites) or membership.settings.min_replicas
        self.fixed: Communicator | None = None
        self.input_lock = threading.Lock()  # held while a round reads the update, which may be in the weights' memory
        self._position = torch.tensor(membership.protocol.position, device="cpu").view(1, 1, -1)
        self._phase = REGULAR
        self._has_new_round = False
        self._left_out = 0  # rounds in a row
        self._is_provisional = True  # until the site has loaded a state or has begun to train
        self._expected_sample: tuple[Position | None, list[float]] = (None, [])

    def attach(self, task: Any, roles: TensorRoles) -> None:
        """Make `task` train with the other sites. If it was restored, the site now holds that state.

        `roles` are those that its strategy will declare for the saved tensors.
        """
        self._task = task
        self._phase = REGULAR
        self._first_step = task.steps
        task.sites = self
        self._roles = roles
        task.keep(MEMBERSHIP, self._position, scope="replicated")
        self.membership.protocol.admission.restore(Position(*self._position.flatten().tolist()))
        own_bytes = _MAX_STATE_SIZES * task.objective.weights.nbytes + sum(x.nbytes for x in self._get_buffers())
        self.membership.protocol.max_bytes = 2 * own_bytes + _SLACK_BYTES

    def enter(self, *, may_load: bool = False) -> None:
        """Wait until the site is in the job. The strategy must have registered its state.

        With `may_load`, a saved state may still be loaded, and `confirm_entry` must be called after each step.
        """
        if not self.fixed:
            self._task.settle()
            self.membership.protocol.client.update_status(step=self._task.steps)
            self._is_provisional &= may_load
            self.membership.enter(self._export, is_provisional=self._is_provisional)

    def confirm_entry(self) -> None:
        """Complete an `enter` with `may_load`, once a step shows that no state is loaded.

        The site may then have to wait for a trained state, which undoes that step.
        """
        if self._is_provisional and self._task.steps > self._first_step:
            self._end_provisional()
            self.membership.confirm_entry(self._export)

    def connect_fixed(self) -> Communicator:
        """Like `enter`, for a job with a fixed number of sites. Return their communicator."""
        comm = self._undo.enter_context(self.membership.connect_fixed(self._export))
        self.fixed = wrap_for_device(comm, self._task.objective.weights.device)
        self._store_position()
        return self.fixed

    def count_step(self, steps: int) -> None:
        """Show the others that training makes progress."""
        self.membership.protocol.client.update_status(step=steps)
        if self.fixed:  # Each step is a round.
            self._position[..., 1] = steps

    def admit(self, *, is_last_step: bool = False) -> None:
        """If a round has just ended, note its common weights, and let waiting sites join."""
        has_new_round = self._has_new_round
        self._has_new_round = False
        if has_new_round and self._expected_sample[0] != self.membership.protocol.position:
            self._note_common()
        if has_new_round and self._phase == REGULAR and not is_last_step:
            self.membership.admit(self._export)

    def end(self) -> None:
        """Mark the remaining rounds as the last ones, which wait for no missing site."""
        self._phase = ENDING

    def close(self) -> None:
        """Close the job together with the others, and take the buffers of the oldest member."""
        if self.fixed:
            return
        buffers = self._get_buffers()
        values = [x.detach().reshape(-1).to("cpu", copy=True) for x in buffers]

        def share(link: LongLink | None, _weight: float) -> list[Tensor]:
            copies = [x.clone() for x in values]
            for x in copies:
                if link and len(x):
                    link.broadcast(x.view(torch.uint8), 0)
            return copies

        arrival = Arrival(self._task.steps, CLOSING, 1)
        size = sum(x.nbytes for x in values)
        sums = sum_weights(self._roles.list_global_weights(self._task.registered))
        pending = self.membership.start_round(Proposal(arrival, size, sums, share))
        for buffer, x in zip(buffers, self.membership.finish_round(pending)[0], strict=True):
            buffer.detach().copy_(x.view(buffer.shape))

    def make_mean(self, like: Tensor, codec: Codec | None, *, weight_by_examples: bool) -> "SiteMean":
        """Return the mean over the sites for updates such as `like`."""
        return SiteMean(self, like, codec, self.examples if weight_by_examples else 1)

    def start_round(self, x: Tensor, weight: float, exchange: RoundFunction) -> Round:
        """Start a round for the update `x`. `exchange` gets this site's weight, which is 0 if `x` is left out."""
        self._end_provisional()  # The round itself waits for whatever the site lacks.
        sample, mean_square = self._sample_common()
        norm = compute_norm(x)
        squares = self.membership.sum_over_site(norm * norm, mean_square * len(x))
        norm, model_norm = (math.sqrt(square) if math.isfinite(square) else 0.0 for square in squares)
        arrival = Arrival(self._task.steps, self._phase, weight if math.isfinite(squares[0]) else 0, norm, model_norm)
        position, expected = self._expected_sample
        has_changed = position == self.membership.protocol.position and expected != sample
        return self.membership.start_round(Proposal(arrival, len(x), sample, exchange, has_changed))

    def finish_round(self, pending: Round) -> tuple[Any, float]:
        """Return the result of a round, and the mean weight of its members."""
        result, weight = self.membership.finish_round(pending)
        self._left_out = self._left_out + 1 if self.membership.is_left_out else 0
        if not weight:
            raise _make_divergence_error("The updates of all sites were", self._task.steps)
        if self._left_out > _MAX_LEFT_OUT:
            raise _make_divergence_error(f"The last {self._left_out} updates of this site were", self._task.steps)
        self._store_position()
        self._has_new_round = True
        return result, weight

    def end_merge(self) -> None:
        """Note the common weights after a round's delayed outer step, and take them if this site's update was bad."""
        self._note_common()
        if self.membership.is_left_out:
            self._task.objective.weights.copy_(self.get_common_weights())

    def get_common_weights(self, _: object = None) -> Tensor:
        """Return a copy of the weights [P] that all sites have after the last round."""
        return self._roles.join_global_weights(self._task.registered).to(self._task.objective.weights.device)

    def save(self, comm: Communicator) -> None:
        """Write a checkpoint of the last committed round, while the next is in flight. `comm` is the site's own."""
        task = self._task
        if self._phase != REGULAR or task.steps == self._first_step:  # There is nothing new to save.
            return
        # The checkpoint leaves out an update in flight, whose round may never be committed.
        statuses = {name: task.registered[name] for name in self._roles.list_names("update status")}
        statuses = {name: x.where(x == UPDATE_ARRIVED, 0) for name, x in statuses.items()}
        with self.input_lock, swap_weights(task.objective.weights, self.get_common_weights()):
            task.save_within_step(comm, statuses)

    def catch_new_state(self, train: Callable[[], object]) -> TaskState | None:
        """Call `train`. If the site is admitted meanwhile, return the state from which its task must start again."""
        try:
            train()
        except Rejoined as rejoined:
            return TaskState((), rejoined.steps, self._merge(rejoined))
        return None

    def find_position(self, tensors: Mapping[str, Tensor], steps: int) -> Tensor:
        """Return the identity of a saved state. That of a job without failures is derived from its weights."""
        if MEMBERSHIP in tensors:
            return tensors[MEMBERSHIP]
        [digest] = self.membership.max_over_site(
            sum(hash_tensors(self._roles.list_global_weights(tensors))) % (1 << HASH_BITS)
        )
        return torch.tensor([[[self.membership.protocol.position.origin, steps, digest]]], device="cpu")

    def offer_state(self, tensors: Mapping[str, Tensor], steps: int) -> bool:
        """Note that the user offers a saved state, and return whether to load it, or False if the job is beyond it."""
        if MEMBERSHIP in tensors:
            saved_round = int(tensors[MEMBERSHIP].flatten()[1])
        else:
            saved_round = steps if steps >= self._task.steps else 0
        protocol = self.membership.protocol
        self._is_provisional = False
        if saved_round <= protocol.position.round:  # The others need not wait for a newer state from this site.
            protocol.client.update_status(is_trained=True, is_provisional=False)
        return saved_round >= protocol.position.round

    def _end_provisional(self) -> None:
        self._is_provisional = False
        self.membership.protocol.client.update_status(is_provisional=False)

    def _merge(self, rejoined: Rejoined) -> dict[str, Tensor]:
        """Return the received tensors, and this site's own for the rest."""
        received = rejoined.tensors
        for number, buffer in enumerate(self._get_buffers()):
            if (x := received.pop(f"{_BUFFER}{number}", None)) is not None and x.shape == buffer.shape:
                buffer.detach().copy_(x)
        state = self._task.state(settle=False)
        local = {name: x for name, x in state.tensors.items() if state.scopes[name] != "replicated"}
        # What this site's codec has not yet sent belongs to weights that it no longer has.
        for name in self._roles.list_names("residual", "pending update"):
            local.pop(name, None)
        position = torch.tensor(self.membership.protocol.position, device="cpu").view(1, 1, -1)
        missing = [name for name in self._roles.list_names("local weights") if name not in received]
        weights = {name: self._roles.join_global_weights(received) for name in missing}
        return local | received | weights | {MEMBERSHIP: position}

    def _store_position(self) -> None:
        self._position.view(-1).copy_(torch.tensor(self.membership.protocol.position, device="cpu"))

    def _export(self) -> tuple[int, Mapping[str, Tensor]]:
        state = self._task.state()
        replicated = {name: x for name, x in state.tensors.items() if state.scopes[name] == "replicated"}
        if self.membership.settings.is_fixed:  # There are no global weights, so the local ones are sent in any scope.
            replicated |= {name: state.tensors[name] for name in self._roles.list_names("local weights")}
        for name in self._roles.list_applied_updates(state.tensors):
            replicated.pop(name, None)
        return state.steps, replicated | {f"{_BUFFER}{n}": x for n, x in enumerate(self._get_buffers())}

    def _note_common(self) -> None:
        self._expected_sample = self.membership.protocol.position, self._sample_common()[0]

    def _sample_common(self) -> tuple[list[float], float]:
        fragments = self._roles.list_global_weights(self._task.registered)
        return sample_weights(fragments, self.membership.protocol.position.round)


def _make_divergence_error(subject: str, steps: int) -> DivergedError:
    return DivergedError(
        f"{subject} not finite or far too large at step {steps:,}. To fix this, {DivergedError.remedy}."
    )


class SiteMean:
    """A mean over the sites with the methods of `BucketedMean`. The input is unchanged until `finish`.

    Attributes:
        error: This site's compression residual [P] in host memory, or empty without a codec.
    """

    def __init__(self, group: ElasticGroup, like: Tensor, codec: Codec | None, weight: float) -> None:
        self._group = group
        self._codec = codec
        self._weight = weight
        self.error = torch.zeros(len(like) if codec else 0, dtype=like.dtype, device="cpu")
        self._pending: tuple[Tensor, Round] | None = None

    def __call__(self, x: Tensor) -> None:
        """Replace the flat tensor `x` with its mean over the sites."""
        self.begin(x)
        self.finish()

    def begin(self, x: Tensor) -> None:
        """Start the round for `x`, which runs in the background."""

        def exchange(link: LongLink | None, weight: float) -> tuple[Tensor, Tensor | None]:
            with self._group.input_lock:
                total = copy_in_pieces(torch.empty_like(x, device="cpu"), x)
            if weight != 1:
                total = total.mul_(weight) if weight else total.zero_()
            if link is None or not len(total):
                return total, None
            if self._codec is None:
                link.allreduce(total, "mean")
                return total, None
            mean = BucketedMean(cast(Communicator, link), total, self._codec)
            mean.error.copy_(self.error)
            mean(total)
            return total, mean.error

        self._pending = x, self._group.start_round(x, self._weight, exchange)

    def serve(self) -> None:
        """Do nothing, because the round needs no help from training."""

    def finish(self) -> None:
        """Wait until the round is committed, and store its mean in the input."""
        assert self._pending is not None
        x, pending = self._pending
        self._pending = None
        (total, error), weight = self._group.finish_round(pending)
        copy_in_pieces(x, total if weight == 1 else total.div_(weight))
        if error is not None:
            self.error.copy_(error)


Sites = ElasticGroup  # deprecated
