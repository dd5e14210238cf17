"""That all ranks of a run have the same options: else each would train by its own, or wait for ever."""

import json
from typing import Any

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import share_text
from anabranch.errors import UsageError, flag
from anabranch.fields import Usual
from anabranch.options.config import TERMS, Config
from anabranch.training.onmpi import agreed


def check_same_options(config: Config, comm: Communicator) -> None:
    """Refuse options that differ from rank 0's. Collective.

    Raises:
        UsageError: names the first that does.
    """
    mine = {name: _written(config[name]) for name, terms in TERMS.items() if not terms.local}
    first: dict[str, str] = json.loads(share_text(comm, json.dumps(mine)))

    def compare() -> None:
        other = next((name for name in mine if mine[name] != first.get(name)), None)
        if other is not None:
            raise UsageError(
                f"{flag(other)} is {mine[other]}, but {first.get(other)} on rank 0: give all ranks the same options, "
                "or start each run by itself."
            )

    agreed(comm, compare, UsageError)


def _written(value: Any) -> str:
    """Other options may follow from whether a rate was named."""
    return f"left out ({value:g})" if isinstance(value, Usual) else str(value)
