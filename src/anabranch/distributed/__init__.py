"""Our MPI communicator as a backend of torch.distributed.

Importing it starts MPI and registers the back end, so that `torch.distributed.init_process_group("anabranch")` works in
a program that mpirun or srun has started. All its ranks import it.
"""

from multiprocessing import parent_process

from anabranch.distributed.backend import NAME, end_together, provide_rendezvous, register

__all__ = ["NAME"]

register()
if parent_process() is None:  # a spawned worker of a DataLoader imports the program again, and is no rank
    provide_rendezvous()
    end_together()
