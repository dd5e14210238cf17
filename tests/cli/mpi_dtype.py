"""Runs `anabranch` with different matmul speeds on each rank: `mpirun -n 2 python mpi_dtype.py ARGUMENTS`."""

import sys

from anabranch.cli.main import main
from anabranch.training import device
from anabranch.utils.launch_info import get_launcher_rank

FAST, SLOW = device.MatmulRates(float32=100.0, bfloat16=200.0), device.MatmulRates(float32=100.0, bfloat16=50.0)

device.measure_matmul_rates = lambda: SLOW if get_launcher_rank() else FAST
sys.exit(main(sys.argv[1:]))
