"""The section of a report on several runs that compares a job on sites with the same model on one machine."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from anabranch.api.report.page import Section, Table
from anabranch.api.report.records import Run
from anabranch.sites import describe_balance
from anabranch.utils.charts import format_value
from anabranch.utils.formatting import format_duration

_RECIPE = ("batch_size", "accumulate", "max_steps", "epochs", "optimizer", "learning_rate")


class Pair(NamedTuple):
    """A run that is one of several `sites`, and a finished run of its model `alone`."""

    site: Run
    alone: Run
    sites: int

    @property
    def speed_up(self) -> float:
        """The time of the run alone, divided by that of the site."""
        return _get_seconds(self.alone) / _get_seconds(self.site)

    @property
    def has_same_recipe(self) -> bool:
        """Whether both runs have had the same batches, length and rate."""
        is_split = self.site.config["parallel"].get("split_batches")
        recipes = [[run.config["training"].get(name) for name in _RECIPE] for run in (self.site, self.alone)]
        return bool(is_split) and recipes[0] == recipes[1]


def find_pairs(runs: Sequence[Run]) -> list[Pair]:
    """Return each site among the `runs` that has trained from the start, with the fastest run of its model alone."""
    finished = [run for run in runs if _get_seconds(run)]
    lone = [run for run in finished if _count_sites(run) < 2 and run.config["parallel"]["workers"] == 1]
    pairs = []
    for run in finished:
        has_joined_late = bool(run.membership and run.membership[0]["kind"] == "join" and run.membership[0]["step"])
        fellows = [each for each in lone if each.config["model"]["model"] == run.config["model"]["model"]]
        if _count_sites(run) > 1 and fellows and not has_joined_late:
            candidates = (Pair(run, alone, _count_sites(run)) for alone in fellows)
            pairs.append(min(candidates, key=lambda pair: (not pair.has_same_recipe, pair.speed_up)))
    return pairs


def build_sites_section(runs: Sequence[Run], score: str, scores: Mapping[str, float]) -> Section | None:
    """Build the section, if the `runs` have a site and a run alone. `scores` has their `score` by name."""
    if not (pairs := find_pairs(runs)):
        return None
    first = pairs[0]
    texts = [
        f"With {first.sites} sites, {first.site.name} ended {first.speed_up:.2f} times as fast as {first.alone.name} "
        f"on one site: after {format_duration(_get_seconds(first.site))} instead of "
        f"{format_duration(_get_seconds(first.alone))}. Both times leave out the start and the final evaluation."
    ]
    if not all(pair.has_same_recipe for pair in pairs):
        texts.append("Where the recipes differ, the runs have done different work, so compare their scores too.")
    if balance := describe_balance(first.site.membership, "examples"):
        texts.append(f"{balance} That is the site's own estimate, for its rounds with other sites.")
    headers = ("run", "sites", "compared with", "recipe", "speed-up", "time saved", score, f"{score} alone")
    rows = tuple(_make_row(pair, scores) for pair in pairs)
    return Section("sites", "Sites against one alone", tuple(texts), (Table("Gain from the sites", headers, rows),))


def _make_row(pair: Pair, scores: Mapping[str, float]) -> tuple[str, ...]:
    saved = _get_seconds(pair.alone) - _get_seconds(pair.site)
    return (
        pair.site.name,
        str(pair.sites),
        pair.alone.name,
        "same" if pair.has_same_recipe else "differs",
        f"{pair.speed_up:.2f}",
        format_duration(saved) if saved > 0 else "none",
        *(format_value(scores[run.name]) if run.name in scores else "–" for run in (pair.site, pair.alone)),
    )


def _count_sites(run: Run) -> int:
    return max((len(entry.get("members", ())) for entry in run.membership), default=1)


def _get_seconds(run: Run) -> float:
    return float((run.summary or {}).get("seconds") or 0.0)
