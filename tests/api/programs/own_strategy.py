"""A strategy of my own, in step: neighbours on a ring share their weights."""

from collections.abc import Iterator
from dataclasses import dataclass

import torch

import anabranch
from anabranch.strategies.runtime.evaluation_weights import mean_of


@dataclass(frozen=True)
class Ring:
    """After some steps everybody takes the mean with the neighbour on the left."""

    rule: anabranch.Rule = anabranch.Rule("sgd", learning_rate=0.1)
    every: int = 2

    def run(self, task: anabranch.Task, comm: anabranch.Communicator) -> Iterator[anabranch.Step]:
        """One task, on every worker."""
        w = task.objective.weights
        comm.broadcast(w, root=0)
        task.keep("weights", w)
        task.judged_by(mean_of(w))
        optimizer, other = task.optimizer(self.rule, w), torch.empty_like(w)
        for batches in task.epochs(comm):
            for batch in batches:
                step = task.step(task.objective.descend(batch, optimizer), batch)
                if comm.size > 1 and (step.index + 1) % self.every == 0:
                    waiting = [comm.irecv(other, (comm.rank - 1) % comm.size, tag=3)]
                    waiting.append(comm.isend(w, (comm.rank + 1) % comm.size, tag=3))
                    for request in waiting:
                        request.wait()
                    w.add_(other).div_(2)
                yield step
        comm.allreduce(w, op="mean")


if __name__ == "__main__":
    options = {"workers": 3, "epochs": 5, "test_each_epoch": True, "progress": False}
    done = anabranch.fit("mlp:64-30-10", "digits", strategy=Ring, learning_rate=0.1, **options)
    assert done.test_error is not None and done.test_error < 0.2, done.test_error
    assert all(epoch.test_error is not None for epoch in done.epochs)
    mine = Ring(anabranch.Rule("sgd", learning_rate=0.1, momentum=0.5), every=4)
    assert anabranch.fit("dbn:64-20", "digits", strategy=mine, **options).test_error < 0.4
