"""Project Adam: a parameter server, with lock-free weight sharing among the workers of each machine.

Chilimbi, Suzue, Apacible & Kalyanaraman 2014, "Project Adam: building an efficient and scalable deep learning training
system", sections 3.1 to 3.4. The paper has no pseudocode. Each machine is a replica of `downpour.py`, which updates its
local weights immediately. The paper's features map to these options:

    images are randomly selected, and come from data servers        `--data-servers`
    threads update the machine's shared weights without locks       `workers_per_replica`
    convolutional layers send updates that are summed locally       `n_push`
    fully connected layers send activations and errors, and the     `push="auto"`
      server computes the gradients from them
    updated weights come back asynchronously                        `overlap`
    an epoch ends when 75% of the replicas have finished theirs     `quorum`

Project Adam is unrelated to the Adam optimizer.

Deviations: a step uses a minibatch rather than one image. Fully connected layers are sent as often as the others.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from anabranch.comm.base import Communicator
from anabranch.errors import UsageError, flag
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.strategies.downpour import WARM_START_HELP, Downpour
from anabranch.strategies.parameter_server import Hosting
from anabranch.strategies.parameter_server.hosting import replica_option
from anabranch.strategies.parameter_server.quorum import quorum_option
from anabranch.strategies.parameter_server.update import Descend
from anabranch.strategies.parameter_server.vectors import Push
from anabranch.strategies.registry.declaration import Exchange, declared
from anabranch.strategies.runtime.task import Task
from anabranch.strategies.sync.sending import PUSH_HELP
from anabranch.types import Step
from anabranch.utils.fields import check_ranges, option

ONE_SERVER = Hosting("ranks", 1)


@declared(
    "project-adam",
    "asynchronous parameter server, with lock-free weight sharing within each machine",
    plain=True,
    steps="late",
)
@dataclass(frozen=True)
class ProjectAdam:
    """Asynchronous parameter-server training with lock-free weight sharing per machine (Chilimbi et al. 2014)."""

    rule: Rule = option(DEFAULT_RULE, "optimizer of the server", flag=None)
    hosting: Hosting = option(ONE_SERVER, "placement of the shared parameters", flag=None)
    n_push: int = option(1, "minibatches whose updates are summed before each push", flag="push_every", least=1)
    push: Push = option("auto", PUSH_HELP)
    quorum: float | None = quorum_option(0.75)
    workers_per_replica: int = replica_option()
    warm_start: float = option(0.0, WARM_START_HELP, least=0, metavar="EPOCHS")

    def __post_init__(self) -> None:
        check_ranges(self)
        if self.hosting.kind != "ranks":
            raise UsageError(
                f"{flag('strategy')} project-adam needs a dedicated parameter server, but {flag('server')} "
                f"{self.hosting} has none. Use {flag('server')} ranks:1."
            )
        self.hosting.check(Descend(self.rule), push=self.push)

    def describe_exchange(self) -> Exchange:
        """Return what the workers exchange, and how often."""
        return Exchange(content="gradients", round_length=self.n_push)

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train asynchronously, with each machine as one Downpour replica."""
        machine = Downpour(
            self.rule,
            n_push=self.n_push,
            overlap=True,
            warm_start=self.warm_start,
            hosting=self.hosting,
            push=self.push,
            quorum=self.quorum,
            workers_per_replica=self.workers_per_replica,
        )
        return machine.run(task, comm)
