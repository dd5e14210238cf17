"""The length, order and decisions of a trainer that is a site, for the callbacks of transformers and Lightning."""

import json
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any, NamedTuple

from anabranch.feed.recipe import FirstSite
from anabranch.feed.shuffler import Shuffler
from anabranch.loop.plan import LoopPlan
from anabranch.loop.progress import LoopProgress
from anabranch.loop.setup import ENDLESS
from anabranch.sites import hash_text
from anabranch.utils.notices import notice
from anabranch.utils.status import announce


class Length(NamedTuple):
    """The `steps` of a trainer and of its epochs, or 0 where it knows none. The user's own limit `is_fixed`."""

    steps: int
    epoch_steps: int
    is_fixed: bool


class JoinedTrainer:
    """A trainer's part in a job: the length on which the sites agree, and the metrics that they share.

    Args:
        own: The length that the trainer would have alone.
        header: That of the checkpoint from which it resumes, or {}.
        is_open: Whether each epoch has the length of the loader that the trainer makes for it.

    Attributes:
        steps: The step at which the trainer ends, or 0.
        epoch_steps: The steps between the moments at which all sites end an epoch, or 0.
        stored_first: The first site of a job with split batches, if that checkpoint has it.
    """

    def __init__(self, own: Length, header: Mapping[str, Any], *, is_open: bool = False) -> None:
        self._header = header
        self._stored = header.get("job") or {}
        if is_open and self._stored and not own.is_fixed:  # Its estimate follows the loader of the resumed epoch.
            first = Length(*self._stored["own"])
            own = first if own.steps * first.epoch_steps == first.steps * own.epoch_steps else own
        self.own = own
        self.is_open = is_open and bool(own.epoch_steps)
        self._reorders = self._stored.get("reorders", not header)  # A checkpoint without that entry keeps its order.
        self._is_resumed = self._stored.get("own") == list(own)
        length = self._stored["length"] if self._is_resumed else own
        self.steps = int(length[0])
        self.epoch_steps = int(length[1])
        self.stored_first = FirstSite(*self._stored["first site"]) if "first site" in self._stored else None
        self._evaluated = -1
        self._has_reported_repeat = False

    def make_plan(self, processor: object = None) -> LoopPlan:
        """Return what `spread` needs to know of a trainer with that tokenizer or `processor`."""
        plan = LoopPlan(self.steps, self.epoch_steps, is_offer=True, properties=_describe_tokenizer(processor))
        return replace(
            plan,
            earlier_options=self._header.get("options") or {},
            earlier_sites=self._stored.get("sites", {}),
            is_new=not self._header,
            changed=self._stored.get("changed", ()),
        )

    def describe(self) -> dict[str, Any]:
        """Return the entry "job" of a checkpoint's header."""
        length = {"own": list(self.own), "length": [self.steps, self.epoch_steps]}
        sites = {"sites": self._progress.describe_sites(), "changed": self._progress.list_changed_parameters()}
        split = self._progress.split
        first = {"first site": list(split.first)} if split and split.first else {}
        return length | {"reorders": self._reorders, **sites, **first}

    def keep_stored_epochs(self) -> None:
        """Count a resumed trainer's epochs in the job's steps, because its own batch is not the one that is split."""
        own = self.own
        if self._is_resumed or not (self._stored and own.epoch_steps and self._stored["length"][1]):
            return
        self._is_resumed = True
        self.epoch_steps = int(self._stored["length"][1])
        if own.is_fixed:
            return
        stored = Length(*self._stored["own"])
        steps = math.ceil(own.steps * self.epoch_steps / own.epoch_steps)
        # A fraction of an epoch has been rounded up in both lengths.
        change = abs(own.steps * stored.epoch_steps - stored.steps * own.epoch_steps)
        has_same_epochs = not stored.is_fixed and change < max(own.epoch_steps, stored.epoch_steps)
        self.steps = int(self._stored["length"][0]) if has_same_epochs else steps

    def enter(self, progress: LoopProgress) -> None:
        """Agree on the length, now that the loop with that `progress` has the state for its training. Collective."""
        self._progress = progress
        self._workers = self._progress.workers
        own = self.own
        if self._is_resumed:
            self._progress.offer_length(self.steps, self.epoch_steps)
        steps, epoch_steps = self._progress.agree_on_length(self.steps, self.epoch_steps)
        if self._is_resumed:  # A site without a checkpoint may have come first.
            steps, epoch_steps = max((steps, epoch_steps), (self.steps, self.epoch_steps))
        self.steps = own.steps if own.is_fixed or not own.steps else steps
        self.epoch_steps = own.epoch_steps and (epoch_steps or own.epoch_steps)
        if own.is_fixed and steps != own.steps:
            self.warn(f"max_steps is {own.steps:,} here, but the job takes {steps:,}, so the sites will end apart.")
        elif self._progress.split and self.steps != own.steps:
            if self._workers.process == 0:
                announce(f"The job takes the {steps:,} steps of its first site, instead of this one's {own.steps:,}.")
        elif self.steps < own.steps:
            self.warn(
                f"The job began without this site, and ends after {steps:,} steps instead of its {own.steps:,}. To let "
                "the longest site decide, start all together, with start_sites."
            )
        elif self.steps > own.steps and self._workers.process == 0:
            announce(f"The job takes {steps:,} steps instead of this site's {own.steps:,}, so it repeats its data.")
        self._progress.compares_rates = self.steps == own.steps  # A stretched schedule moves in coarse steps.
        self._progress.set_length(self.steps, self.epoch_steps, is_estimate=self.is_open)

    def expect_end(self, step: int) -> None:
        """Let a training that `is_open` end at `step`, unless the job has passed that, or for 0 leave that open."""
        self._progress.move_end(step if step >= self._progress.steps else 0)

    def outlast_check(self) -> None:
        """Let neither the training nor an epoch end, because the trainer is only checked."""
        self.steps = ENDLESS
        self.epoch_steps = self.epoch_steps and ENDLESS
        self._progress.set_length(self.steps, self.epoch_steps)

    def save_on_failure(
        self, get_step: Callable[[], int], save: Callable[[], object], end_step: Callable[[], None]
    ) -> None:
        """Call `save`, which returns a checkpoint's path, if training fails while `get_step` gives the site's step.

        After a local step, the site may wait for the others before the trainer has counted it, which `end_step` does.
        """

        def rescue() -> None:
            if get_step() + 1 == self._progress.steps:
                end_step()
            if get_step() != self._progress.steps:
                return
            try:
                announce(f"Saved step {get_step():,} in {save()}, from which training can resume.")
            except Exception as error:  # The error that ends training matters more.
                notice(f"Step {get_step():,} could not be saved ({type(error).__name__}: {error}).")

        self._progress.save_on_failure(rescue, get_step)

    def make_shufflers(self, loaders: Sequence[object], undo: ExitStack, seed: int | None = None) -> list[Shuffler]:
        """Return what gives the `loaders` an order of this site's own, until `undo` closes. Collective."""
        seed = self._progress.seed if seed is None else seed
        return self._progress.feed.make_shufflers(loaders, undo, seed, reorders=self._reorders)

    @property
    def is_exact(self) -> bool:
        """Whether the site's next step is a round of gradients."""
        return self._progress.is_exact

    def count_tokens(self, tokens: float) -> None:
        """Let an exact step of added batches count by the `tokens` of all processes. Collective."""
        self._progress.feed.count_tokens(tokens, has_ranks=False)

    def skip_idle_step(self) -> bool:
        """Skip the job's next step if the site has no part of its batch, and return whether it did. Collective."""
        return self._progress.skip_idle_step()

    def count_scheduler_steps(self, step: int) -> int:
        """Return how far a scheduler for the trainer's own length must move in the step that ends at `step`."""
        if not self.steps:
            return 1
        return step * self.own.steps // self.steps - (step - 1) * self.own.steps // self.steps

    def prepare_evaluation(self, interval: str) -> bool:
        """Return whether an evaluation would see new weights. `interval` names the option for its frequency."""
        version = self._progress.settle()
        is_new = version > max(self._evaluated, 0)
        self._evaluated = version
        if not (is_new or self._has_reported_repeat) and self._workers.process == 0:
            self._has_reported_repeat = True
            announce(
                "The sites evaluate the weights of their last round, so an evaluation without a new round does not "
                f"count for early stopping. To have more that do, lower every or raise {interval}."
            )
        return is_new

    def prepare_late_evaluation(self) -> None:
        """Wait for the weights of an evaluation that the other sites have passed, and that thus decides nothing."""
        self._progress.settle()

    def average(self, metrics: Mapping[str, float], examples: float, kind: str = "mean") -> dict[str, float]:
        """Return the means of the `metrics` over the examples of all sites, or else over the sites. Collective."""
        return self._workers.average(self._progress.steps, metrics, examples, may_lack_weights=True, kind=kind)

    def gather(self, kind: str, values: Mapping[str, float], step: int | None = None) -> dict[str, dict[str, float]]:
        """Return the `values` of each site at `step`, by its name. Default: the site's own step. Collective."""
        return self._workers.gather(kind, self._progress.steps if step is None else step, values)

    def share_stop(self, *, wants_stop: bool) -> bool:
        """Return whether any site stops now. One that has missed evaluations could not tell by itself. Collective."""
        return wants_stop | any(each.get("stop") for each in self.gather("stop", {"stop": wants_stop}).values())

    def decide_stop(self, *, wants_stop: bool) -> bool:
        """Return whether all sites stop after the present step, given whether this one `wants_stop`. Collective."""
        return self._progress.decide_stop(wants_stop=wants_stop)

    def begin_batch(self) -> None:
        """Note that the trainer is about to get a batch."""
        self._progress.begin_batch()

    def warn(self, text: str) -> None:
        """Show `text` once for the site."""
        if self._workers.process == 0:
            notice(text)


def count_steps(batches: float, accumulated: int = 1) -> int:
    """Return the optimizer steps for that many `batches`, or 0 if those are endless or unknown."""
    return math.ceil(batches / accumulated) if 0 < batches < math.inf else 0


def _describe_tokenizer(processor: object) -> dict[str, str]:
    tokenizer = getattr(processor, "tokenizer", processor)
    if not hasattr(tokenizer, "get_vocab"):
        return {}
    template = getattr(processor, "chat_template", None)
    return {
        "the tokenizer": _describe_vocabulary(tokenizer.get_vocab()),
        "the chat template": f"one with the hash {hash_text(json.dumps(template))}" if template else "none",
    }


def _describe_vocabulary(vocabulary: Mapping[str, int]) -> str:
    return f"one of {len(vocabulary):,} tokens with the hash {hash_text(json.dumps(sorted(vocabulary.items())))}"
