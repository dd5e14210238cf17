"""A trainer's evaluations in a job: the one site that makes them for all, and the best model that they choose."""

import json
import math
from collections import Counter
from collections.abc import Callable, Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from anabranch.feed.pass_state import count_draws, skip_draws
from anabranch.hosted.site import HostedSite, process
from anabranch.integrations.frameworks.course import Best, Course, keep_numbers
from anabranch.loop.progress import LoopProgress
from anabranch.sites import has_different_data
from anabranch.utils.launch_info import is_hosted
from anabranch.utils.notices import notice


class Evaluation(NamedTuple):
    """The `metrics` of an evaluation, after which a callback `wants_stop` or not.

    `mode` is the last method with which its hooks have switched a schedule-free optimizer, or "".
    """

    metrics: Mapping[str, object]
    wants_stop: bool
    mode: str = ""


class Evaluator[C: Course]:
    """The evaluations of the site with that `progress`, which its `course` follows. The methods are collective."""

    def __init__(self, progress: LoopProgress, course: C) -> None:
        self._progress = progress
        self.course = course
        self._sites = progress.sites
        self._counts = Counter[tuple[int, str]]()  # of the evaluations, by their step and their kind
        if self._sites and progress.site_loop:
            progress.site_loop.export_own_course = self._export
            self._sites.membership.board.report_host(is_host=is_hosted() and HostedSite.read().is_first)

    @property
    def is_for_all(self) -> bool:
        """Whether one site evaluates for all, because they have the same data and the same weights."""
        split = self._progress.split
        if not (self._sites and split and split.needs_same_data and self._progress.is_exact):
            return False
        last = self._sites.membership.last
        return not (last and has_different_data(last.arrivals.values()))

    def share(self, kind: str, evaluate: Callable[[], Evaluation], follow: Callable[[Evaluation], None]) -> bool:
        """Call `evaluate` at one site, and `follow` with its result at the others. Return whether to stop after it.

        The host evaluates, or else the oldest member. A site does so itself if that one fails, or leaves this out.
        """
        assert self._sites is not None
        self.follow_job()
        course = self.course
        membership = self._sites.membership
        key = (self._progress.steps, kind)
        self._counts[key] += 1
        topic = f"evaluation: {key[0]} {kind[-100:]} {self._counts[key]}"
        waited = membership.waited
        text = membership.board.await_evaluation(topic)
        membership.waited = waited  # The evaluation is a part of a step's time at all sites, or it would shift shares.
        if text:
            course.metrics, wants_stop, mode, patience, draws = json.loads(text)
            skip_draws(draws)  # The next pass's order may follow from them.
            follow(Evaluation(dict(course.metrics), wants_stop, mode))
            course.restore_patience(patience)
            return bool(wants_stop)
        earlier = torch.get_rng_state()
        with membership.activity.doing("evaluates"):
            metrics, wants_stop, mode = evaluate()
        course.metrics = keep_numbers(metrics)
        result = [course.metrics, wants_stop, mode, course.describe_patience(), count_draws(earlier)]
        membership.board.post_evaluation(topic, json.dumps(result))
        return wants_stop

    def follow_job(self) -> None:
        """Take the course of the site whose state this one has received."""
        if (loop := self._progress.site_loop) and (received := loop.take_course()):
            self.course.adopt(received)

    def share_best(self) -> None:
        """After the last round, give each best model to the sites that have missed its evaluation."""
        if not self._sites:
            return
        if is_hosted() and self._progress.workers.process == 0:
            process.misses_host = not self._sites.membership.board.has_host()
        self.follow_job()
        course = self.course
        for number, local_best in enumerate(self._list_best()):
            rank = local_best or Best(math.inf, 0)
            answer = self._sites.closing.fetch_from_first(rank[:2], lambda x=number: self._pack(x))  # type: ignore[misc]
            if answer is None:
                notice("Not every site was there to compare its best model, so their best models may differ.")
            elif answer:
                course.write_best(number, Best(*json.loads(answer.pop("").numpy().tobytes())), answer)

    def _pack(self, number: int) -> dict[str, Tensor]:
        text = json.dumps(self.course.list_best()[number]).encode()
        return {"": torch.frombuffer(bytearray(text), dtype=torch.uint8), **self.course.read_best(number)}

    def _list_best(self) -> list[Best | None]:
        """Return the best models whose checkpoints all processes of the site can read."""
        best = self.course.list_best()
        lacks = self._progress.workers.max(*(each is None for each in best)) if best else []
        return [None if is_lacking else each for each, is_lacking in zip(best, lacks, strict=True)]

    def _export(self) -> dict[str, Tensor]:
        return self.course.export(self._list_best())
