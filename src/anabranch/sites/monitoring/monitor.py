"""The status of a job for those who watch it: what each site does, the loss by round, and why sites were dropped.

The status is plain JSON, which the coordinator serves and `anabranch status` prints. Its names and reasons come from
the sites, so whoever shows them must escape them.
"""

import math
import statistics
import time
from collections import deque
from collections.abc import Collection, Mapping
from functools import lru_cache
from typing import Any

from anabranch.errors import UsageError
from anabranch.sites.definition import (
    KEEPS_EXACT,
    LONE_ORDER,
    ORDER_SITE,
    SPLIT_BATCHES,
    JobDefinition,
    Scalar,
    is_neutral_option,
    parse_choice,
)
from anabranch.sites.log.gain import Gain, describe_gain
from anabranch.sites.log.heartbeats import Heartbeat, SiteStatus
from anabranch.sites.log.job import Job, get_name, list_processes
from anabranch.sites.log.pace import compute_shares, suggest_batches
from anabranch.utils.formatting import (
    escape_unprintable,
    format_bit_rate,
    format_count,
    format_name_list,
    format_throughput,
    format_time_span,
)

Status = dict[str, Any]

STATUS_FORMAT = 1
LOST = "has left or failed"
STALLED = "stalled"
WITHOUT_TOKEN = "was revoked"
REVOKED = "its token was revoked"  # the reason for such a site's drop

OVERLOADED = (
    "The coordinator is overloaded, so it has asked for rarer heartbeats, and failures are noticed later. Give it a "
    "faster core, or the job longer rounds or a stronger compression."
)

_LONG_WAIT_SECONDS = 2.0
_MAX_LOSSES = 512
_MAX_DROPS = 20
_MAX_LOST = 64
_PACE_SAMPLES = 300  # at most one for each second


class JobMonitor:
    """An observer of a job, which remembers what the job itself forgets after a round."""

    def __init__(self) -> None:
        self._job = Job()
        self._waits_since = 0.0
        self._members = set[str]()
        self._lost = list[str]()
        self._drops = deque[dict[str, Any]](maxlen=_MAX_DROPS)
        self._known_drops = set[tuple[str, int]]()
        self._losses = dict[int, dict[str, float]]()
        self._phases = dict[int, str | None]()  # of the rounds in `_losses`
        self._stride = 1
        self._gain: dict[str, Any] | None = None
        self._committed_at: float | None = None
        self._pace = deque[tuple[float, int]](maxlen=_PACE_SAMPLES)  # the time and the step of some recent rounds

    def observe(
        self,
        job: Job,
        heartbeats: Mapping[str, Heartbeat],
        departed: Collection[str] = (),
        definition: str | None = None,
    ) -> Status:
        """Take note of the present `job` and of the `heartbeats` of all its processes, and return its status.

        `departed` has the IDs of the members that are known to have gone, although the job still lists them.
        `definition` is the text of the job's definition. The status shows only its options.
        """
        self.follow(job)
        members = [site for site in job.members if site not in departed]
        is_held_up = time.monotonic() - self._waits_since > _LONG_WAIT_SECONDS
        rows = [
            row
            for site in dict.fromkeys([*job.members, *job.roster])
            if (row := _describe_site(job, site, heartbeats, is_held_up=is_held_up, has_departed=site in departed))
        ]
        names = {row["name"] for row in rows}
        self._lost = [name for name in self._lost[-_MAX_LOST:] if name not in names and not job.is_finished]
        reasons = {drop["site"]: drop["reason"] for drop in self._drops}
        for name in sorted(self._lost):
            state = WITHOUT_TOKEN if reasons.get(name) == REVOKED else LOST
            rows.append(_make_row(name, state, [Heartbeat()], is_member=False))
        shares = compute_shares(job.efforts)
        rows = [row | {"share": _to_number(shares.get(row["name"]))} for row in rows]
        present = {name: effort for name, effort in job.efforts.items() if name in self._members or job.is_finished}
        for site in {*job.members, *(job.last.weights if job.last else ())}:
            self._note_loss(site, heartbeats.get(f"{site}#0", Heartbeat()).status)
        total_steps = _find_total_steps(job, heartbeats)
        is_stalled = any(row["is_stalled"] for row in rows)
        is_blocked = is_stalled or any(each.status.missing for each in heartbeats.values() if each.is_live)
        return {
            "format": STATUS_FORMAT,
            "time": round(time.time(), 3),
            "state": _describe_job(job, members),
            "round": job.position.round,
            "generation": job.position.generation,
            "step": job.last.step if job.last else None,
            "total_steps": total_steps,
            "is_stalled": is_stalled,
            "seconds_left": None if is_blocked else self._estimate_seconds_left(total_steps, rows),
            "round_age": self._committed_at and round(time.monotonic() - self._committed_at, 1),
            "checkpoint_age": _find_least(rows, "checkpoint_age"),
            "backup_age": _find_least(rows, "backup_age"),
            "members": len(members),
            "options": _read_options(definition, job.last.choice if job.last else "", splits=job.splits),
            "sites": rows,
            "balanced_batches": {} if job.splits else suggest_batches(present),
            "gain": self._describe_gain(job, heartbeats),
            "losses": [self._describe_loss(number) for number in sorted(self._losses)],
            "drops": list(self._drops),
        }

    def follow(self, job: Job) -> None:
        """Take note of a change of the `job`, which may be undone before the next call of `observe`."""
        earlier = self._job
        self._job = job
        if job.attempt != earlier.attempt or not job.arrivals:
            self._waits_since = time.monotonic()
        if not job.attempt:
            return
        if job.members != earlier.members or job.position.round < earlier.position.round:
            self._pace.clear()
        if job.last and earlier.attempt and job.position.round > earlier.position.round:
            self._committed_at = time.monotonic()
            if not self._pace or self._committed_at - self._pace[-1][0] >= 1:
                self._pace.append((self._committed_at, job.last.step))
        if job.position.job_id != earlier.position.job_id:
            self._losses = {}
            self._stride = 1
            self._gain = None
        if job.position.round < earlier.position.round:
            self._losses = {number: losses for number, losses in self._losses.items() if number <= job.position.round}
        # A drop counts only once, because a site that has returned has no row for a moment while it is admitted.
        drops = {(site, job.position.round): why for site, why in (job.last.dropped if job.last else {}).items()}
        drops |= {(site, job.position.round + 1): why for site, why in job.dropped.items()}
        new = [
            _make_drop(get_name(site), reason, number)
            for (site, number), reason in drops.items()
            if (site, number) not in self._known_drops
        ]
        self._known_drops = set(drops)
        if not earlier.attempt:  # Of the sites that were lost before this observer began, only the reason is known.
            older = sorted(job.setbacks.keys() - {drop["site"] for drop in new})
            new = [_make_drop(name, job.setbacks[name].reason, None) for name in older] + new
        self._drops.extend(new)
        members = set(map(get_name, job.members))
        self._lost = list(dict.fromkeys([*self._lost, *(self._members - members), *(drop["site"] for drop in new)]))
        self._members = members

    def _estimate_seconds_left(self, total_steps: float | None, rows: list[dict[str, Any]]) -> float | None:
        """Return how long the job still takes at the pace of its last rounds, or None if that is not known."""
        pace = self._pace
        if not (total_steps and pace and pace[-1][1] > pace[0][1]):
            return None
        step: float = min((row["step"] or 0 for row in rows if row["is_member"]), default=-1)
        step_seconds = (pace[-1][0] - pace[0][0]) / (pace[-1][1] - pace[0][1])
        return None if step < 0 else round(max(0, total_steps - step) * step_seconds, 1)

    def _describe_gain(self, job: Job, heartbeats: Mapping[str, Heartbeat]) -> dict[str, Any] | None:
        """Return the gain as the oldest site that has measured one has last reported it, or None."""
        reports = (heartbeats.get(f"{site}#0", Heartbeat()).status.gain for site in job.participants)
        if (report := next(filter(None, reports), None)) and None not in map(_to_number, report[:2]):
            gain = Gain(*report)
            self._gain = gain._asdict() | {"speed_up": _to_number(gain.speed_up)}
        return self._gain

    def _describe_loss(self, number: int) -> dict[str, Any]:
        point = {"round": number, "loss": statistics.fmean(self._losses[number].values())}
        return point | {"phase": phase} if (phase := self._phases[number]) else point

    def _note_loss(self, site: str, status: SiteStatus) -> None:
        """Record the loss of a round from the `status` of `site`. A long job keeps only every Nth round."""
        if status.round_loss is None:
            return
        number = status.round_loss[0]
        loss = _to_number(status.round_loss[1])
        if loss is None or not 0 < number <= self._job.position.round:
            return
        self._losses.setdefault(number, {})[get_name(site)] = loss
        self._phases[number] = status.round_task
        if len(self._losses) > _MAX_LOSSES:
            self._stride *= 2
        newest = max(self._losses)
        buckets = {(each - 1) // self._stride: each for each in sorted(self._losses, reverse=True)}
        sampled = {*buckets.values(), newest}
        self._losses = {each: losses for each, losses in self._losses.items() if each in sampled}
        self._phases = {each: self._phases[each] for each in self._losses}


@lru_cache(maxsize=1)
def _read_options(definition: str | None, choice: str, *, splits: bool) -> dict[str, Scalar]:
    try:
        options = JobDefinition.parse(definition or "").options
        chosen = parse_choice(choice)
        if chosen.get("every") == 0:  # no local steps
            strategy = "allreduce" if chosen.get(KEEPS_EXACT) else "auto"
            chosen = {"strategy": strategy, "compress": chosen.get("compress", "none")}
        elif chosen:
            chosen["strategy"] = "auto"
        elif options.get(KEEPS_EXACT):
            chosen = {"strategy": "allreduce"}
        options = {**options, **chosen}
    except UsageError:
        return {}
    hidden = (KEEPS_EXACT, LONE_ORDER, ORDER_SITE, SPLIT_BATCHES)
    shown = {name: value for name, value in options.items() if name not in hidden}
    shown |= {SPLIT_BATCHES: True} if splits else {}
    return shown


def _find_least(rows: list[dict[str, Any]], key: str) -> float | None:
    return min((row[key] for row in rows if row[key] is not None), default=None)


def _make_drop(name: str, reason: str, number: int | None) -> dict[str, Any]:
    return {"site": name, "round": number, "time": None if number is None else round(time.time(), 3), "reason": reason}


def _find_total_steps(job: Job, heartbeats: Mapping[str, Heartbeat]) -> float | None:
    """Return the step at which the job will end, or None if no member has reported it, as in a user's own loop."""
    statuses = [heartbeats.get(f"{site}#0", Heartbeat()).status for site in job.members]
    return max(filter(None, (_to_number(status.total_steps) for status in statuses)), default=None)


def _describe_job(job: Job, members: Collection[str]) -> str:
    if job.is_finished:
        return "finished"
    if members:
        return "running"
    return "stopped" if job.attempt else "not started"


def _describe_site(
    job: Job, site: str, heartbeats: Mapping[str, Heartbeat], *, is_held_up: bool, has_departed: bool
) -> dict[str, Any] | None:
    """Return the row of `site`, or None for an outsider that does not wait. `is_held_up` tells that a round is slow."""
    of_site = [heartbeats.get(process) or Heartbeat() for process in list_processes(site)]
    status = of_site[0].status
    is_silent = max(heartbeat.silence for heartbeat in of_site) > _LONG_WAIT_SECONDS
    absent = job.list_absent()
    if has_departed:
        state = LOST
    elif site in job.transfers and not is_silent:
        state = f"receives the state of {get_name(job.transfers[site].sender)}"
    elif site not in job.members:
        if is_silent or not status.waits:
            return None
        state = _describe_outsider(job, of_site[0])
    elif is_silent:
        state = "silent"
    elif status.stalled:
        state = STALLED
    elif missing := _to_number(status.missing):
        state = f"waits for {missing:.0f} more to join"
    elif is_held_up and site not in absent:
        state = f"waits for {format_name_list([*map(get_name, absent)])}" if absent else "exchanges"
    else:
        state = status.activity or (f"trains: {status.task}" if status.task else "trains")
    return _make_row(get_name(site), state, of_site, is_member=site in job.members and not has_departed)


def _describe_outsider(job: Job, heartbeat: Heartbeat) -> str:
    if not job.members:
        return "waits for a site with a checkpoint"
    if missed := [get_name(site) for site in heartbeat.status.misses or () if site in job.members]:
        return f"cannot reach {format_name_list(missed)}"
    return "waits to be admitted"


def _make_row(name: str, state: str, heartbeats: list[Heartbeat], *, is_member: bool) -> dict[str, Any]:
    """Return the row of a site, given the `heartbeats` of its processes."""
    status = heartbeats[0].status
    rates = [_to_number(heartbeat.status.link_bytes_per_second) for heartbeat in heartbeats]
    speeds = {
        "examples_per_second": _to_number(status.examples_per_second),
        "tokens_per_second": _to_number(status.tokens_per_second),
    }
    # A site measures its speed only when it takes a step.
    has_expired = (_to_number(status.time) or 0) > (_to_number(status.speed_expires) or math.inf)
    is_idle = not is_member or state in ("silent", STALLED) or bool(status.missing)
    if has_expired or is_idle:
        speeds = {key: speed and 0.0 for key, speed in speeds.items()}
    return {
        "name": name,
        "state": state,
        "is_member": is_member,
        "step": _to_number(status.step),
        "loss": _to_number(status.loss),
        **speeds,
        "link_bytes_per_second": sum(filter(None, rates)) or None,
        "is_stalled": state == STALLED,
        "checkpoint_age": _to_number(status.checkpoint_age),
        "backup_age": _to_number(status.backup_age),
    }


def _to_number(value: float | None) -> float | None:
    """Return `value` if it is a number that can be shown and added safely, which excludes NaN."""
    return value if value is not None and abs(value) < 1e100 else None


def format_title(status: Status) -> str:
    """Return the state of a job in a few words, such as "round 12, 2 sites, step 120 of 200"."""
    if status["state"] == "not started":
        return "no job has started"
    if status["state"] == "finished" and status["step"] is not None:
        return f"finished at step {status['step']:,}"
    title = f"round {status['round']:,}, {format_count(status['members'], 'site')}"
    if total := status.get("total_steps"):
        step = max(site["step"] or 0 for site in status["sites"])
        title += f", step {step:,.0f} of {total:,.0f}"
    return f"stalled at {title}" if status.get("is_stalled") else title


def format_times(status: Status) -> str:
    """Return sentences on the time that a job has left, its gain, the ages of what it has saved, and any overload."""
    sentences = [f"About {format_time_span(status['seconds_left'])} left."] if status.get("seconds_left") else []
    if gain := status.get("gain"):
        figures = Gain(*(gain[name] for name in Gain._fields))
        is_running = status["state"] == "running"
        sentences.append(escape_unprintable(describe_gain(figures, is_running=is_running)))
        if is_running and figures.speed_up < 1 and status.get("options", {}).get("strategy") == "allreduce":
            sentences.append("If the link is too slow for exact steps, --strategy auto may help, with a close result.")
    ages = {name: status.get(f"{name}_age") for name in ("round", "checkpoint", "backup")}
    if known := [f"{name} {format_time_span(age)} ago" for name, age in ages.items() if age is not None]:
        sentences.append(f"Last {', '.join(known)}.")
    return " ".join([*sentences, OVERLOADED] if is_overloaded(status) else sentences)


def is_overloaded(status: Status) -> bool:
    """Return whether the relay has slowed the heartbeats down."""
    return bool(status.get("relay", {}).get("slowdown", 1) > 1)


def tabulate_sites(status: Status) -> list[list[str]]:
    """Return a header and a row of text for each site: its name, step, loss, speed, share, link and state."""
    sites = status["sites"]
    known = {key for site in sites for key, value in site.items() if value is not None}
    unit = "examples" if "examples_per_second" in known and "tokens_per_second" not in known else "tokens"
    rows = [["site", "step", "loss", f"{unit}/s", "work done", "link", "state"]]
    for site in sites:
        figures = [
            (site["step"], "{:,.0f}".format),
            (site["loss"], "{:.4g}".format),
            (site[f"{unit}_per_second"], format_throughput),
            (site["share"], "{:.0%}".format),
            (site["link_bytes_per_second"], format_bit_rate),
        ]
        rows.append([site["name"], *("-" if value is None else show(value) for value, show in figures), site["state"]])
    return rows


def list_options(status: Status) -> list[str]:
    """Return each of the job's options that has an effect, as it is written on a command line."""
    job_options = status.get("options", {})
    optimizer = job_options.get("optimizer")
    effective = {name: value for name, value in job_options.items() if not is_neutral_option(name, value, optimizer)}
    options = {f"--{name.replace('_', '-')}": value for name, value in effective.items()}
    shown = {name: value for name, value in options.items() if value is not None and value is not False}
    return [name if value is True else f"{name}={value}" for name, value in shown.items()]


def format_drop(drop: Mapping[str, Any]) -> str:
    """Return a sentence on one entry of the "drops" of a status."""
    moment = "" if drop["round"] is None else f" in round {drop['round']:,}"
    return f"Site {drop['site']} was dropped{moment}, because {drop['reason']}."
