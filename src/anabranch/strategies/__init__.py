"""Distributed training strategies, one module per algorithm, and the parameter server."""

from anabranch.strategies.admm import ADMM
from anabranch.strategies.allreduce import Allreduce
from anabranch.strategies.async_local import AsyncLocal
from anabranch.strategies.averaging import Averaging
from anabranch.strategies.base import (
    ObjectiveWrapper,
    Strategy,
    identity_wrapper,
    run_task,
)
from anabranch.strategies.bmuf import BMUF
from anabranch.strategies.decoupled_diloco import DecoupledDiLoCo
from anabranch.strategies.demo import DeMo
from anabranch.strategies.diloco import DiLoCo
from anabranch.strategies.downpour import Downpour
from anabranch.strategies.elastic import Elastic, ElasticSync
from anabranch.strategies.fetch_push import FetchAdd, FetchPut
from anabranch.strategies.gossip import Gossip
from anabranch.strategies.hogwild import Hogwild
from anabranch.strategies.parameter_server.hosting import Hosting
from anabranch.strategies.post_local import PostLocal
from anabranch.strategies.project_adam import ProjectAdam
from anabranch.strategies.registry.catalogue import CATALOGUE, strategy
from anabranch.strategies.runtime.monitor import (
    EpochReport,
    Journal,
    Monitor,
    NullJournal,
    TaskState,
    Throughput,
)
from anabranch.strategies.runtime.shard import Shard
from anabranch.strategies.runtime.stopping import Convergence, FixedEpochs, Patience, Stopping
from anabranch.strategies.runtime.task import Task
from anabranch.strategies.sampled_averaging import SampledAveraging
from anabranch.strategies.sandblaster import Sandblaster
from anabranch.strategies.signsgd import SignSGD
from anabranch.strategies.slowmo import SlowMo
from anabranch.strategies.streaming_diloco import StreamingDiLoCo

__all__ = [
    "ADMM",
    "BMUF",
    "CATALOGUE",
    "Allreduce",
    "AsyncLocal",
    "Averaging",
    "Convergence",
    "DeMo",
    "DecoupledDiLoCo",
    "DiLoCo",
    "Downpour",
    "Elastic",
    "ElasticSync",
    "EpochReport",
    "FetchAdd",
    "FetchPut",
    "FixedEpochs",
    "Gossip",
    "Hogwild",
    "Hosting",
    "Journal",
    "Monitor",
    "NullJournal",
    "ObjectiveWrapper",
    "Patience",
    "PostLocal",
    "ProjectAdam",
    "SampledAveraging",
    "Sandblaster",
    "Shard",
    "SignSGD",
    "SlowMo",
    "Stopping",
    "Strategy",
    "StreamingDiLoCo",
    "Task",
    "TaskState",
    "Throughput",
    "identity_wrapper",
    "run_task",
    "strategy",
]
