"""A strategy of my own, whose workers go at their own pace."""

from collections.abc import Iterator
from dataclasses import dataclass

import torch

import anabranch
from anabranch.strategies.parameter_server import WINDOW, Descend, Hosting, Plan, Replica, asynchronous


@dataclass(frozen=True)
class Pushing:
    """Fetch, take a gradient, push it: the owner of the parameters makes the step."""

    rule: anabranch.Rule = anabranch.Rule("sgd", learning_rate=0.1)
    hosting: Hosting = WINDOW

    def run(self, task: anabranch.Task, comm: anabranch.Communicator) -> Iterator[anabranch.Step]:
        """One task, on every rank."""
        return asynchronous(task, comm, Plan(self.hosting, Descend(self.rule), self.rule), self.work)

    def work(self, task: anabranch.Task, replica: Replica) -> Iterator[anabranch.Step]:
        """The loop of one worker."""
        gradient = torch.empty_like(replica.weights)
        for _number, batch in replica.batches():
            replica.fetch()
            loss, found = task.objective.gradient(batch)
            gradient.copy_(found)
            yield replica.step(loss, batch)
            gradient = replica.push(gradient)


if __name__ == "__main__":
    done = anabranch.fit("mlp:64-30-10", "digits", strategy=Pushing, workers=3, epochs=6, learning_rate=0.1, momentum=0)
    assert done.test_error is not None and done.test_error < 0.15, done.test_error
    traffic = done.summary["tasks"][0]["traffic"]
    assert traffic["staleness"], traffic
