"""An analytical model of one worker of many GPUs. Its parallelism is priced, not executed."""

from typing import TYPE_CHECKING

from anabranch._exports import export_lazily

if TYPE_CHECKING:
    from anabranch.simulation.parallelism.layout import WorkerLayout
    from anabranch.simulation.parallelism.memory import MemoryEstimate
    from anabranch.simulation.parallelism.step import StepEstimate, estimate_step

__all__ = ["MemoryEstimate", "StepEstimate", "WorkerLayout", "estimate_step"]

export_lazily(
    __name__,
    {
        "simulation.parallelism.layout": "WorkerLayout",
        "simulation.parallelism.memory": "MemoryEstimate",
        "simulation.parallelism.step": "StepEstimate estimate_step",
    },
)
