"""Anabranch: distributed neural-network training, simulated and on MPI, with the same code.

The public names are imported lazily, on first access, so that `import anabranch` is fast.
"""

from typing import TYPE_CHECKING, Any

from anabranch._exports import export_lazily
from anabranch.migrations.pickles import install_former_modules
from anabranch.utils.packages import CALLBACK_ADVICE as _CALLBACK_ADVICE
from anabranch.utils.packages import explain_missing_packages

if TYPE_CHECKING:
    from anabranch.api.density import Density as Density
    from anabranch.api.fit import fit as fit
    from anabranch.api.loop import mpi as mpi
    from anabranch.api.loop import simulated as simulated
    from anabranch.api.loop import task as task
    from anabranch.api.predictor import Predictor as Predictor
    from anabranch.api.result import Fit as Fit
    from anabranch.comm import Communicator as Communicator
    from anabranch.data import Dataset as Dataset
    from anabranch.data import load as load
    from anabranch.estimators import BernoulliRBM as BernoulliRBM
    from anabranch.estimators import CNNClassifier as CNNClassifier
    from anabranch.estimators import DBNClassifier as DBNClassifier
    from anabranch.estimators import MLPClassifier as MLPClassifier
    from anabranch.estimators import MLPRegressor as MLPRegressor
    from anabranch.experiments.comparison.interface import compare as compare
    from anabranch.experiments.comparison.result import Comparison as Comparison
    from anabranch.loop.interface import Spread as Spread
    from anabranch.loop.interface import spread as spread
    from anabranch.objectives.evaluation.partition import LogPartition as LogPartition
    from anabranch.objectives.evaluation.partition import log_partition as log_partition
    from anabranch.optim import Rule as Rule
    from anabranch.planning.interface import plan as plan
    from anabranch.planning.result import Plan as Plan
    from anabranch.strategies import ADMM as ADMM
    from anabranch.strategies import BMUF as BMUF
    from anabranch.strategies import Allreduce as Allreduce
    from anabranch.strategies import AsyncLocal as AsyncLocal
    from anabranch.strategies import Averaging as Averaging
    from anabranch.strategies import DecoupledDiLoCo as DecoupledDiLoCo
    from anabranch.strategies import DeMo as DeMo
    from anabranch.strategies import DiLoCo as DiLoCo
    from anabranch.strategies import Downpour as Downpour
    from anabranch.strategies import Elastic as Elastic
    from anabranch.strategies import ElasticSync as ElasticSync
    from anabranch.strategies import FetchAdd as FetchAdd
    from anabranch.strategies import FetchPut as FetchPut
    from anabranch.strategies import Gossip as Gossip
    from anabranch.strategies import Hogwild as Hogwild
    from anabranch.strategies import PostLocal as PostLocal
    from anabranch.strategies import ProjectAdam as ProjectAdam
    from anabranch.strategies import SampledAveraging as SampledAveraging
    from anabranch.strategies import Sandblaster as Sandblaster
    from anabranch.strategies import SignSGD as SignSGD
    from anabranch.strategies import SlowMo as SlowMo
    from anabranch.strategies import Strategy as Strategy
    from anabranch.strategies import StreamingDiLoCo as StreamingDiLoCo
    from anabranch.strategies import Task as Task
    from anabranch.training.callbacks.base import Callback as Callback
    from anabranch.training.callbacks.base import Epoch as Epoch
    from anabranch.training.callbacks.base import TaskInfo as TaskInfo
    from anabranch.types import Batch as Batch
    from anabranch.types import Step as Step

__version__ = "0.9.0"

install_former_modules()
explain_missing_packages()
export_lazily(
    __name__,
    {
        "api.density": "Density",
        "api.fit": "fit",
        "api.loop": "mpi simulated task",
        "api.predictor": "Predictor",
        "api.result": "Fit",
        "loop.interface": "Spread spread",
        "comm": "Communicator",
        "data": "Dataset load",
        "estimators": "BernoulliRBM CNNClassifier DBNClassifier MLPClassifier MLPRegressor",
        "experiments.comparison.interface": "compare",
        "experiments.comparison.result": "Comparison",
        "planning.interface": "plan",
        "objectives.evaluation.partition": "LogPartition log_partition",
        "optim": "Rule",
        "planning.result": "Plan",
        "strategies": "ADMM BMUF Allreduce AsyncLocal Averaging DecoupledDiLoCo DeMo DiLoCo Downpour Elastic "
        "ElasticSync FetchAdd FetchPut Gossip Hogwild PostLocal ProjectAdam SampledAveraging "
        "Sandblaster SignSGD SlowMo Strategy StreamingDiLoCo Task",
        "training.callbacks.base": "Callback Epoch TaskInfo",
        "types": "Batch Step",
    },
)


def __getattr__(name: str) -> Any:
    if name == "simulate":  # The command has no function of the same name.
        raise AttributeError(
            "anabranch has no function simulate. To train on a simulated cluster, call anabranch.fit(model, data, "
            "workers=8, cluster='ethernet-1g'). To predict times without training, call anabranch.plan. For several "
            "worker counts, run the command `anabranch simulate`."
        )
    if name in ("prepare", "finish", "batches", "average_gradients"):
        raise AttributeError(
            f"anabranch has no function {name}. Write replica = anabranch.spread(model, optimizer), and call "
            f"replica.{name}."
        )
    if name == "SpreadCallback":
        raise AttributeError(_CALLBACK_ADVICE)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
