"""A fake non-CPU torch device for machines without a GPU, compiled from `second_device.cpp`.

Once registered, it stays until the process exits, and no other PrivateUse1 device can be registered.
"""

import ctypes
import shutil
import subprocess
import types
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from anabranch.utils.portable import UNRESTRICTED_TYPES

SOURCE = Path(__file__).with_suffix(".cpp")
NAME = "second"


def build(library: Path) -> str:
    """Compile the device library, which takes about 30 s. Return the reason for a failure, or "" on success."""
    compiler, home = shutil.which("g++"), Path(torch.__file__).parent
    if compiler is None:
        return "g++ is not installed"
    include = [f"-I{home / 'include'}", f"-I{home / 'include/torch/csrc/api/include'}"]
    libraries = [f"-L{home / 'lib'}", "-lc10", "-ltorch", "-ltorch_cpu"]
    command = [compiler, "-O0", "-std=c++20", "-fPIC", "-shared", *include, str(SOURCE), *libraries, "-o", str(library)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return "" if done.returncode == 0 else f"torch {torch.__version__} has an incompatible API: {done.stderr[:500]}"


def start(library: Path) -> Callable[[], int]:
    """Register the device, and return a function that counts host synchronizations since its previous call."""
    loaded = ctypes.CDLL(str(library))
    loaded.start()
    torch.utils.rename_privateuse1_backend(NAME)
    UNRESTRICTED_TYPES.add(NAME)  # It stands in for CUDA. `restricted_device.py` covers the portable path.
    module: Any = types.ModuleType(f"torch.{NAME}")
    module.is_available = lambda: True
    module.device_count = lambda: 1
    module.current_device = lambda: 0
    module.get_amp_supported_dtype = lambda: [torch.bfloat16]
    torch._register_device_module(NAME, module)
    torch.utils.generate_methods_for_privateuse1_backend()
    module.default_generators = (torch.Generator(NAME),)
    return loaded.waited  # type: ignore[no-any-return]
