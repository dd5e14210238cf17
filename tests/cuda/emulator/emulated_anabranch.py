"""The `anabranch` command on emulated GPUs."""

import hostcuda  # noqa: F401  # isort: skip

import sys

from anabranch.cli.main import main

sys.exit(main(sys.argv[1:]))
