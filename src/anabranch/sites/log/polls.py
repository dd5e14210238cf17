"""Polls, in which the sites of a job tell each other a few numbers between two rounds, such as their test losses.

The log orders the answers and the end of a poll, so all sites read the same result, whoever has failed meanwhile.
A note is a text that one site gives to all, such as the random state with which an epoch begins.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from anabranch.sites.log.events import Answer, Note

MAX_VALUES = 48
"""The number of values in one answer. All answers are part of the job, which must stay small."""

_MAX_NOTES_LENGTH = 128 << 10  # A site with local steps may be many short epochs behind another.
_MAX_POLLS = 2


class Poll(NamedTuple):
    """The `answers` that the sites have given at a `step`, by their IDs. None is added once the poll `is_closed`."""

    step: int
    answers: dict[str, dict[str, str]]
    is_closed: bool = False


def add_answer(polls: Mapping[str, Poll], event: Answer, participants: Collection[str]) -> dict[str, Poll]:
    """Return the `polls`, by topic, after the answer in `event`. The last of the `participants` closes its poll."""
    poll = polls.get(event.topic, Poll(event.step, {}))
    if poll.is_closed or event.site not in participants or len(event.values) > MAX_VALUES:
        return dict(polls)
    answers = poll.answers | {event.site: event.values}
    changed = {**polls, event.topic: Poll(poll.step, answers, all(site in answers for site in participants))}
    # A site waits in only one poll, so those that are open cannot outnumber the sites for long.
    closed = [topic for topic, each in changed.items() if each.is_closed and topic != event.topic]
    outdated = {*closed[: 1 - _MAX_POLLS], *list(changed)[: -_MAX_POLLS - len(participants)]}
    return {topic: each for topic, each in changed.items() if topic not in outdated}


class Noted(NamedTuple):
    """The `pieces` of a note's text, which the sites need after `step`."""

    step: int
    pieces: list[str]

    @property
    def text(self) -> str:
        """The whole text."""
        return "".join(self.pieces)


def add_note(notes: dict[str, Noted], event: Note) -> dict[str, Noted]:
    """Return the `notes`, by topic, with that in `event` unless its topic has one. The oldest make room for it."""
    kept = notes if event.topic in notes else notes | {event.topic: Noted(event.step, event.pieces)}
    while sum(len(topic) + sum(map(len, note.pieces)) for topic, note in kept.items()) > _MAX_NOTES_LENGTH:
        kept = dict(list(kept.items())[1:])
    return kept
