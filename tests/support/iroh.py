"""A guard that stands before the package iroh, which by default contacts its makers' servers and the local router.

This folder leads the path of all tests and their subprocesses. Only `home_routers.py` opens the guard.
"""

import os
import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from pathlib import Path

if "ANABRANCH_TEST_RIG" not in os.environ:
    raise ImportError("Tests may use iroh only inside the rig of tests/launcher/home_routers.py.")
spec = PathFinder.find_spec("iroh", [x for x in sys.path if Path(x).resolve() != Path(__file__).resolve().parent])
sys.modules["iroh"] = module_from_spec(spec)
spec.loader.exec_module(sys.modules["iroh"])
