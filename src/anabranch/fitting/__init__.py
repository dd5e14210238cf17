"""Training from a Python program: `fit`, and the parts for a loop of one's own."""

from anabranch.fitting.loop import mpi, simulated, task
from anabranch.fitting.result import Epoch, Fit
from anabranch.fitting.run import fit
from anabranch.fitting.spreading import Spread, spread

__all__ = ["Epoch", "Fit", "Spread", "fit", "mpi", "simulated", "spread", "task"]
