"""NVIDIA's cards as the machine sees them, and the builds of torch that can run them. It imports no torch."""

import re
import shutil
import subprocess
from collections.abc import Sequence
from functools import cache

_INDEX = "https://download.pytorch.org/whl/"
_SECONDS = 10.0


def advise_build(*, is_old_card: bool = False) -> str:
    """Return the command that installs a CUDA build. On Windows, pip would otherwise choose the CPU build."""
    return f"pip install --force-reinstall torch --index-url {_INDEX}{'cu126' if is_old_card else 'cu132'}"


@cache
def list_cards() -> tuple[str, ...]:
    """Return the names of the GPUs that NVIDIA's driver reports, if it is installed."""
    if (program := shutil.which("nvidia-smi")) is None:
        return ()
    try:
        answer = subprocess.run(
            [program, "-L"], stdin=subprocess.DEVNULL, capture_output=True, timeout=_SECONDS, check=False
        )
    except (OSError, subprocess.TimeoutExpired):
        return ()
    return tuple(
        name.strip() for name in re.findall(r"(?m)^GPU \d+: ([^(\n]+)", answer.stdout.decode(errors="replace"))
    )


def explain_missing_kernels(name: str, capability: tuple[int, int], architectures: Sequence[str]) -> tuple[str, str]:
    """Return why a build for these `architectures` cannot run the card `name`, and the remedy. Both are "" if it can.

    Machine code runs on later cards of its generation, and the driver can compile "compute" code for any later card.
    """
    built = [
        (kind, divmod(int(number), 10)) for kind, number in re.findall(r"(sm|compute)_(\d+)", " ".join(architectures))
    ]
    if not built or any(each <= capability and (kind == "compute" or each[0] == capability[0]) for kind, each in built):
        return "", ""
    is_old = capability < min(each for _, each in built)
    return (
        f"this build of torch has no kernels for the {name} (sm_{capability[0]}{capability[1]})",
        f"Install a CUDA build for {'older' if is_old else 'newer'} cards:  {advise_build(is_old_card=is_old)}",
    )
