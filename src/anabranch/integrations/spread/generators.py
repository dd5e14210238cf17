"""Random numbers of a site's own, for sites that run one seeded script."""

import random
import zlib
from collections.abc import Sequence

import numpy as np
import torch
from torch.optim import Optimizer

from anabranch.integrations.spread.wrappers import find_instances, has_loaded_state
from anabranch.seeding import derive_seed, replace_script_seed
from anabranch.sites import Membership, hash_text
from anabranch.utils.formatting import format_name_list
from anabranch.utils.status import announce

_TORCH = "torch"
_NUMPY = "NumPy"
_PYTHON = "Python"


class SiteGenerators:
    """The global random number generators of a site that is about to enter the job of `membership`."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        numpy_state = np.random.get_state(legacy=False)["state"]
        # torch's seed stands for the generators of all devices, however many numbers the script has drawn so far.
        self._hashes = {
            _TORCH: torch.initial_seed(),
            _NUMPY: zlib.crc32(repr([np.asarray(x).tolist() for x in numpy_state.values()]).encode()),
            _PYTHON: zlib.crc32(repr(random.getstate()).encode()),
        }
        self._published = [hash_text(f"{name} {value}") for name, value in self._hashes.items()]
        self._torch_state = torch.get_rng_state().numpy().tobytes()
        self._published.append(hash_text(f"{_TORCH} state {zlib.crc32(self._torch_state)}"))
        membership.report_generators(self._published)

    def separate(self, device: torch.device, optimizers: Sequence[Optimizer], *, has_restored_torch: bool) -> None:
        """Mix the site's name into each generator that has begun like one of an older site. Collective.

        A script that has restored its random state keeps it. `spread` itself `has_restored_torch` from `out`.
        """
        membership = self._membership
        older = membership.list_older_generators()
        *flags, has_equal_state = membership.processes.broadcast(*(each in older for each in self._published))
        site = zlib.crc32(membership.name.encode())
        pairs = zip(self._hashes.items(), flags, strict=True)
        seeds = {name: derive_seed(value, site) % 2**32 for (name, value), is_equal in pairs if is_equal}
        if has_restored_torch:
            seeds.pop(_TORCH, None)
        if _TORCH in seeds and membership.processes.any(self._is_restored(optimizers, is_unique=not has_equal_state)):
            if membership.processes.rank == 0:
                announce(
                    "This site keeps the random state that its script has restored. Another site has begun with the "
                    "same seed, so they may draw the same noise. To avoid that, give each site its own seed."
                )
            return
        if _TORCH in seeds:
            replace_script_seed(seeds[_TORCH], device)
        if _NUMPY in seeds:
            np.random.seed(seeds[_NUMPY])
        if _PYTHON in seeds:
            random.seed(seeds[_PYTHON])
        if seeds and membership.processes.rank == 0:
            announce(
                f"Another site has the same random seed ({format_name_list([*seeds])}). This one has mixed its name "
                "into the seed, so that it has its own noise, dropout and augmentation. Draw what must be equal before "
                "spread, and restore a saved random state after it."
            )

    def _is_restored(self, optimizers: Sequence[Optimizer], *, is_unique: bool) -> bool:
        """Return whether the script has loaded torch's random state, which `is_unique` among the sites or not.

        A generator shows no trace of that. But the script may still hold the state that it has loaded. And a script
        that resumes its `optimizers` after only setting the seed has the same state at all sites.
        """
        if is_unique and any(map(has_loaded_state, optimizers)):
            return True
        shape = (len(self._torch_state),)
        saved = [x for x in find_instances(torch.Tensor) if type(x) is torch.Tensor and x.dtype is torch.uint8]
        return any(x.is_cpu and x.shape == shape and bytes(x.tolist()) == self._torch_state for x in saved)
