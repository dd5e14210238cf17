"""MPI backend for torch.distributed.

Importing this package initializes MPI and registers the backend. After that,
`torch.distributed.init_process_group("anabranch")` works in a program launched by mpirun or srun. All ranks must
import the package.
"""

from multiprocessing import parent_process

from anabranch.distributed.backend import NAME, install_abort_hook, provide_rendezvous, register

__all__ = ["NAME"]

register()
if parent_process() is None:  # A spawned DataLoader worker imports the program again, but is not a rank.
    provide_rendezvous()
    install_abort_hook()
