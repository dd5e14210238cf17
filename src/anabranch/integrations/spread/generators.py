"""Random numbers of a site's own, for sites that run one seeded script."""

import random
import zlib
from collections.abc import Sequence

import numpy as np
import torch
from torch.optim import Optimizer

from anabranch.integrations.spread.wrappers import has_loaded_state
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
        self._published.append(hash_text(f"{_TORCH} state {zlib.crc32(torch.get_rng_state().numpy().tobytes())}"))
        membership.report_generators(self._published)

    def separate(self, device: torch.device, optimizers: Sequence[Optimizer], *, has_restored_torch: bool) -> None:
        """Mix the site's name into each generator that has begun like one of an older site. Collective.

        A script that resumes its `optimizers` keeps a state of its own. With `out`, `spread` `has_restored_torch`.
        """
        membership = self._membership
        older = membership.list_older_generators()
        *flags, has_equal_state = membership.processes.broadcast(*(each in older for each in self._published))
        site = zlib.crc32(membership.name.encode())
        pairs = zip(self._hashes.items(), flags, strict=True)
        seeds = {name: derive_seed(value, site) % 2**32 for (name, value), is_equal in pairs if is_equal}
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
