"""`--compile`: `torch.compile` for each repeated block. Equal blocks share one compilation, and FSDP stays outside."""

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from importlib.util import find_spec
from typing import Any

import torch
from torch import nn

from anabranch.errors import UsageError, flag
from anabranch.models.blocks import find_patchable_blocks, replacing_forwards
from anabranch.utils.notices import notice
from anabranch.utils.platforms import IS_WINDOWS

_COMPILERS = ("g++", "clang++", "cl")


def check_compiler() -> None:
    """Raise a `UsageError` if there is no C++ compiler that torch would use."""
    if IS_WINDOWS:  # `compiling` does without.
        return
    named = os.environ.get("CXX")
    if not any(map(shutil.which, [named] if named else _COMPILERS)):
        missing = f"CXX names {named}, which was not found" if named else "none was found"
        raise UsageError(
            f"{flag('compile')} needs a C++ compiler, but {missing}. Install one, such as g++, set the environment "
            f"variable CXX to its path, or remove {flag('compile')}."
        )


@contextmanager
def compiling(module: nn.Module) -> Iterator[bool]:
    """Make the blocks of `module` train with compiled code, and yield whether it has any."""
    blocks = find_patchable_blocks(module)
    if IS_WINDOWS and not (find_spec("triton") if any(p.is_cuda for p in module.parameters()) else shutil.which("cl")):
        notice(f"{flag('compile')} is ignored, because torch brings no compiler for Windows. Steps may be slower.")
        yield bool(blocks)
        return
    forwards = {block: partial(_call_compiled, torch.compile(block.forward), block.forward) for block in blocks}
    with replacing_forwards(module, forwards):
        yield bool(forwards)


def _call_compiled(compiled: Callable[..., Any], eager: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    from anabranch.utils.torch_compat import BackendCompilerFailed

    if not torch.is_grad_enabled():  # An evaluation is too short to repay compiling again.
        return eager(*args, **kwargs)
    try:
        return compiled(*args, **kwargs)
    except BackendCompilerFailed as error:
        reason = str(error.inner_exception).strip().partition("\n")[0].rstrip(".")
        raise UsageError(
            f"torch.compile failed ({reason}). Check that the C++ compiler works and that Python's headers are "
            f"installed, or remove {flag('compile')}."
        ) from error
