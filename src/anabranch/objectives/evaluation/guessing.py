"""Whether a classifier learns anything: its losses, next to that of naming classes as often as they occur."""

import math

import torch
from torch import Tensor

from anabranch.objectives import Outputs

EARLY, STEPS = 3, 150  # epochs without any learning, and steps in all, after which a word is due
_SLIGHT = 0.02  # of that loss: what a network is better by that has not learnt anything
_LEARNT = 0.9  # of it: from below that on a network has


def loss_of_guessing(labels: Tensor, classes: int, outputs: Outputs) -> float:
    """The cross-entropy of outputs that are the frequencies of `labels` [n] or [n, classes], whatever an example is."""
    several = labels.dim() > 1
    often = labels.double().mean(0) if several else torch.bincount(labels.long(), minlength=classes) / len(labels)
    found = -torch.xlogy(often, often).sum()
    if outputs == "logistic" or several:  # each class for itself
        found -= torch.xlogy(1 - often, 1 - often).sum()
    return float(found)


class AgainstGuessing:
    """Follows the epochs of a classifier's training.

    Args:
        guessing: the loss of one that has learnt nothing.
        rate: the learning rate, if there is one.
        pretrained: whether the network began with layers that had learnt by themselves.
    """

    def __init__(self, guessing: float, rate: float | None, *, pretrained: bool = False) -> None:
        self._guessing, self._rate, self._pretrained = guessing, rate, pretrained
        self._least, self._best, self._idle = math.inf, 0, 0

    def __call__(self, epoch: int, steps: int, loss: float, *, last: bool) -> str:
        """What is to be said after `epoch`, as `Watch` has it."""
        if loss < self._least:
            self._least, self._best = loss, epoch
        self._idle = self._idle + 1 if loss >= (1 - _SLIGHT) * self._guessing else 0
        if self._idle < EARLY or (steps < STEPS and not last):
            return ""
        state = f"no better than guessing after epoch {epoch} (loss {loss:.3g})"
        if self._least < _LEARNT * self._guessing:
            return f"{state}, nor as epoch {self._best}: use a lower learning rate{self._as('try', 1 / 3)}"
        if self._pretrained:
            return f"{state}: pretrain for more epochs"
        return f"{state}: use more epochs, or another learning rate{self._as('now', 1)}"

    def _as(self, word: str, factor: float) -> str:
        """The learning rate times `factor`, if there is one."""
        return "" if self._rate is None else f" ({word} {self._rate * factor:.1g})"
