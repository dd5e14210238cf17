"""Where the parameters of an asynchronous run on MPI are, if that was left open: a trial says."""

import torch

from anabranch.comm.base import Communicator, Feature
from anabranch.errors import flag
from anabranch.options.config import Config
from anabranch.records.progress import Display
from anabranch.server.probe import ProbeResult, probe
from anabranch.strategies.catalogue import find

ONE_NODE = frozenset({Feature.SHARED, Feature.WINDOW})  # what workers need that share all parameters, and count in turn
SERVED = ProbeResult(False, "the strategy, or one of its options, needs a server")


def with_server(config: Config, comm: Communicator, display: Display) -> Config:
    """`config` with its server decided by a trial, and the workers that are left. Collective.

    Where windows do not do, the first rank serves instead of working.

    Raises:
        Unsupported: the strategy needs what this world has not.
    """
    _check_features(config, comm)
    copies = config.parallel.copies
    if copies > 1 and Feature.FAILURES not in comm.provides:
        display.say(
            f"{flag('copies')} {copies} does not help here, where the first death ends the run: only Open MPI 5 under "
            "mpirun --with-ft ulfm goes on"
        )
    if config.parallel.server != "auto" or config.layout.hosting is None:
        return config
    found = SERVED if config.layout.needs_server else probe(comm)
    server = "window" if found.works else f"ranks:{copies}"
    care = "the care of rank 0" if copies == 1 else f"the care of ranks 0 to {copies - 1}"
    display.say(f"parameters in {'windows of the workers' if found.works else care}: {found.reason}")
    workers = (comm.size - config.layout.data_servers) // config.layout.span - (0 if found.works else copies)
    return config.changed(server=server, workers=workers)


def _check_features(config: Config, comm: Communicator) -> None:
    """Have the world say now what it lacks, and not when the data are loaded."""
    if any(find(name).one_node for name in config.strategy_names) and not comm.provides >= ONE_NODE:
        with comm.shared(torch.zeros(0)), comm.window(torch.zeros(0)):
            pass
    if config.parallel.server == "window" and Feature.WINDOW not in comm.provides:
        with comm.window(torch.zeros(0)):
            pass
