"""`anabranch` on MPI with rates that differ by the rank: `mpirun -n 2 python mpi_dtype.py ARGUMENTS`."""

import sys

from anabranch.cli.main import main
from anabranch.training import device
from anabranch.utils.launch_info import own_rank

FAST, SLOW = device.Rates(float32=100.0, bfloat16=200.0), device.Rates(float32=100.0, bfloat16=50.0)

device.measured_rates = lambda: SLOW if own_rank() else FAST
sys.exit(main(sys.argv[1:]))
