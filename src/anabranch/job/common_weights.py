"""The samples by which the sites make sure that they hold the same weights after each round."""

from collections.abc import Mapping, Sequence

from torch import Tensor

from anabranch.job.checksums import sample_weights
from anabranch.sites import Layout, Membership, Position, hash_text
from anabranch.strategies.runtime.roles import TensorRoles


class CommonWeights:
    """The global weights among the live `tensors` of a task, which have those `roles` and that `layout`."""

    def __init__(
        self, membership: Membership, tensors: Mapping[str, Tensor], roles: TensorRoles, layout: Layout | None
    ) -> None:
        self._membership = membership
        self._tensors = tensors
        self._roles = roles
        self._layout = layout
        self._expected: tuple[Position | None, list[float]] = (None, [])

    @property
    def fragments(self) -> list[Tensor]:
        """The part of them that this process holds."""
        return self._roles.list_global_weights(self._tensors)

    @property
    def is_noted(self) -> bool:
        """Whether they have been sampled since the last round."""
        return self._expected[0] == self._membership.position

    def sample(self) -> tuple[list[float], float, bool]:
        """Return their checksums and mean square, and whether they have changed since the last sample of this round."""
        position = self._membership.position
        sample, mean_square = sample_weights(self.fragments, position.round, self._layout)
        has_changed = self.is_noted and self._expected[1] != sample
        self._expected = (position, sample)
        return sample, mean_square, has_changed

    def identify(self, fragments: Sequence[Tensor]) -> str:
        """Return 12 hexadecimal digits for any weights, however a site shards them. Collective."""
        sums = self.add_over_shards(*sample_weights(fragments, 0, self._layout)[0])
        # The order of an addition changes only the last digits.
        return self._membership.processes.broadcast_text(hash_text(" ".join(f"{x:z.5e}" for x in sums))[:12])

    def add_over_shards(self, *numbers: float, is_by_position: bool = False) -> list[float]:
        """Return the sums of the `numbers` over the processes that shard the model.

        Those that are taken `is_by_position` in the whole model add up only if the layout is known.
        """
        processes = self._membership.processes
        is_additive = processes.has_shards and (self._layout or not is_by_position)
        return processes.sum(*numbers) if is_additive else list(numbers)
