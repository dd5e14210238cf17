"""Random numbers of a site's own while it trains, for sites that run one seeded script."""

import random
import zlib
from collections.abc import Mapping, Sequence
from contextlib import nullcontext

import numpy as np
import torch
from torch.optim import Optimizer

from anabranch.hosted.site import HostedSite
from anabranch.loop.wrappers import has_loaded_state
from anabranch.seeding import derive_seed, global_generators, replace_script_seed
from anabranch.sites import Membership, hash_text
from anabranch.utils.formatting import format_name_list
from anabranch.utils.global_state import exclusive
from anabranch.utils.launch_info import is_hosted
from anabranch.utils.status import announce

_TORCH = "torch"
_NUMPY = "NumPy"
_PYTHON = "Python"


class SiteGenerators:
    """The global random number generators of a site that is about to enter the job of `membership`.

    The user of a site that `is_trainer` has not called `spread`, and so gets no advice on that.
    """

    def __init__(self, membership: Membership, *, is_trainer: bool = False) -> None:
        self._membership = membership
        self._is_trainer = is_trainer
        hosted = HostedSite.read() if is_hosted() else None
        self._job_seed = hosted.process_seed if hosted else None
        self._device = torch.device("cpu")
        self._own_seeds = dict[str, int]()  # of the generators that have begun like another site's
        self._torch_seeds = list[int]()  # as of the last batch
        self._is_torch_due = False
        self._batch = (-1, 0)  # the step of that, and its number in the step
        self._hashes = _hash_generators()
        self._published = [hash_text(f"{name} {value}") for name, value in self._hashes.items()]
        self._published.append(hash_text(f"{_TORCH} state {zlib.crc32(torch.get_rng_state().numpy().tobytes())}"))
        membership.board.report_generators(self._published, hosted.seed_texts if hosted else None)

    def separate(
        self,
        device: torch.device,
        optimizers: Sequence[Optimizer],
        process: int,
        *,
        has_restored_torch: bool,
        splits: bool = False,
    ) -> None:
        """Mix the site's name into each generator that has begun like one of an older site. Collective.

        A script that resumes its `optimizers` keeps a state of its own. With `out`, `spread` `has_restored_torch`.
        `process` differs between those of the site's processes that have different examples. A hosted loop that
        `splits` its batches gets its seeds with the first, since it may still draw its data, which must be the job's.
        """
        self._device = device
        is_late = splits and self._job_seed is not None and not self._is_trainer
        self._separate(optimizers, process, has_restored_torch=has_restored_torch, is_late=is_late)
        _seed({} if is_late else self._own_seeds, device)
        self.accept_seeds()
        self._is_torch_due = is_late and _TORCH in self._own_seeds

    def _separate(
        self, optimizers: Sequence[Optimizer], process: int, *, has_restored_torch: bool, is_late: bool
    ) -> None:
        membership = self._membership
        older = membership.board.list_older_generators()
        *flags, has_equal_state = membership.processes.broadcast(*(each in older for each in self._published))
        # Without the launcher's seed, the processes of an unseeded script would have had their own numbers.
        is_unseeded = self._hashes[_TORCH] == self._job_seed
        parts = [self._site_seed, *([process] if is_unseeded and process else [])]
        pairs = zip(self._hashes.items(), flags, strict=True)
        seeds = {name: derive_seed(x, *parts) % 2**32 for (name, x), is_equal in pairs if is_equal or parts[1:]}
        if has_restored_torch:
            seeds.pop(_TORCH, None)
        # A generator shows no trace of a restore. But a script that only seeds it has the same state at all sites.
        is_restored = not has_equal_state and any(map(has_loaded_state, optimizers))
        if _TORCH in seeds and membership.processes.any(is_restored):
            if membership.processes.rank == 0:
                announce(
                    "This site keeps the random state that its script has restored. Another site has begun with the "
                    "same seed, so they may draw the same noise. To avoid that, give each site its own seed."
                )
            return
        self._own_seeds = seeds
        is_by_launcher = is_unseeded if _TORCH in seeds else self._job_seed is not None
        # A trainer, or a loop that gets its seeds with its first batch, leaves its user nothing to do.
        if seeds and not (is_by_launcher or self._is_trainer or is_late) and membership.processes.rank == 0:
            announce(
                f"Another site has the same random seed ({format_name_list([*seeds])}), as is usual. This one draws "
                "its own dropout and augmentation, if it has any, so that the examples do not share theirs. Draw what "
                "must be equal before spread, and restore a saved random state after it."
            )

    def keep_apart(self, step: int) -> None:
        """Separate the generators again before a batch of that `step`, in case the script has seeded or loaded them.

        A new seed shows in torch's generators, but not in the others. So those begin again with every batch.
        """
        self._batch = (step, self._batch[1] + 1 if self._batch[0] == step else 0)
        seeds = {name: derive_seed(x, *self._batch) % 2**32 for name, x in self._own_seeds.items() if name != _TORCH}
        with exclusive(nullcontext()):  # Another thread may have seeded them for a moment.
            is_oldest = self._membership.members[:1] == [self._membership.name]
            if self._read_torch_seeds() != self._torch_seeds and (_TORCH in self._own_seeds or not is_oldest):
                states = [zlib.crc32(x.get_state().numpy().tobytes()) for x in global_generators(self._device)]
                seeds[_TORCH] = derive_seed(*states, self._own_seeds.get(_TORCH, self._site_seed)) % 2**32
            elif self._is_torch_due:
                seeds[_TORCH] = self._own_seeds[_TORCH]
            _seed(seeds, self._device)
            self.accept_seeds()

    def accept_seeds(self) -> None:
        """Note that torch's generators have a state of this site's own, such as that of its checkpoint."""
        self._torch_seeds = self._read_torch_seeds()
        self._is_torch_due = False

    def reunite(self) -> None:
        """After a training of a job with a seed, make those generators equal at all sites that were so before it."""
        if self._job_seed is not None:
            _reunite(self._hashes, self._device)

    @property
    def _site_seed(self) -> int:
        return zlib.crc32(self._membership.name.encode())

    def _read_torch_seeds(self) -> list[int]:
        return [each.initial_seed() for each in global_generators(self._device) if isinstance(each, torch.Generator)]


def skip_training(device: torch.device) -> None:
    """Give the generators the state that `SiteGenerators.reunite` would after a training that begins now."""
    if HostedSite.read().seed is not None:
        _reunite(_hash_generators(), device)


def _hash_generators() -> dict[str, int]:
    numpy_state = np.random.get_state(legacy=False)["state"]
    # torch's seed stands for the generators of all devices, however many numbers the script has drawn so far.
    return {
        _TORCH: torch.initial_seed(),
        _NUMPY: zlib.crc32(repr([np.asarray(x).tolist() for x in numpy_state.values()]).encode()),
        _PYTHON: zlib.crc32(repr(random.getstate()).encode()),
    }


def _reunite(hashes: Mapping[str, int], device: torch.device) -> None:
    _seed({name: derive_seed(value) % 2**32 for name, value in hashes.items()}, device)


def _seed(seeds: Mapping[str, int], device: torch.device) -> None:
    if _TORCH in seeds:
        replace_script_seed(seeds[_TORCH], device)
    if _NUMPY in seeds:
        np.random.seed(seeds[_NUMPY])
    if _PYTHON in seeds:
        random.seed(seeds[_PYTHON])
