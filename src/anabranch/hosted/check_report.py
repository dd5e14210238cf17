"""The findings that a checked command hands to `anabranch check`, and its progress until then."""

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Literal, NamedTuple

from anabranch.hosted.site import HostedSite
from anabranch.utils.files import write_json

Verdict = Literal["same", "hidden", "different", "unchecked"]

_REPORT = "report.json"
_PROGRESS = "progress.json"


@dataclass(frozen=True)
class CheckedJob:
    """The facts about a job on which its speed among sites depends.

    Attributes:
        weights: The number of trained weights.
        steps: The length of the job, or 0 if it names none.
        optimizer: The nearest of Anabranch's optimizers, as `auto` would name it.
        processes: The number of the command's processes.
        is_on_cpu: Whether it trains without a GPU.
        may_be_exact: Whether `auto` may choose exact steps for its loop.
        must_be_exact: Whether it can take no others.
        strategy: The strategy that the program or its launcher names, or "" for the default.
        compress: The codec that they name, if any.
        alternates: Whether its optimizers step in turn, each after a backward pass of its own.
        obstacle: Any other reason why it cannot take exact steps.
        is_half: Whether it computes in half precision.
        microbatch: The examples that a process computes at once.
    """

    weights: int = 0
    steps: int = 0
    optimizer: str = ""
    processes: int = 1
    is_on_cpu: bool = True
    may_be_exact: bool = True
    must_be_exact: bool = False
    strategy: str = ""
    compress: str = ""
    alternates: bool = False
    obstacle: str = ""
    is_half: bool = False
    microbatch: int = 0

    @property
    def keeps_result(self) -> bool:
        """Whether its strategy allows only exact steps."""
        return self.strategy in ("", "allreduce")

    @property
    def refusal(self) -> str:
        """The reason why the job cannot take the exact steps that it would get by default, or ""."""
        if self.strategy:
            return ""
        return "its optimizers step in turn, as those of a GAN do" if self.alternates else self.obstacle


@dataclass(frozen=True)
class TimedShare:
    """The `seconds` of a step at the busiest of that many equal `machines`, of which `sites` get any examples.

    Its last backward pass would hide `overlap_seconds` of sending.
    """

    machines: int
    sites: int
    seconds: float
    overlap_seconds: float = 0.0


class Accesses(NamedTuple):
    """The paths inside its working folder that a checked command has used, and the `commands` of its processes.

    A file that it has `written` before any read counts as neither `imported` nor `read`. Its `modules` are the absolute
    paths of imported files anywhere, and the `search_paths` those in which its processes look for packages.
    """

    imported: Sequence[str] = ()
    read: Sequence[str] = ()
    listed: Sequence[str] = ()
    written: Sequence[str] = ()
    commands: Sequence[Sequence[str]] = ()
    modules: Sequence[str] = ()
    search_paths: Sequence[str] = ()

    @classmethod
    def collect(cls, hosted: HostedSite) -> "Accesses":
        """Return what `boot/sitecustomize.py` has noted in the processes of the command."""
        found: dict[str, list[Any]] = {name: [] for name in cls._fields}
        written = set[str]()
        with suppress(FileNotFoundError), Path(hosted.receipts, "accesses").open("rb") as file:
            for kind, value in (json.loads(line) for line in file if line.endswith(b"\n")):
                if kind == "written":
                    written.add(value)
                if kind in ("written", "commands") or value not in written:
                    found[kind].append(value)
        return cls(**found)


@dataclass(frozen=True)
class CheckReport:
    """The result of a check. Its figures are relative to the norm of the whole batches' gradients.

    Attributes:
        verdict: Whether the parts of a batch give its gradient. The recipe's randomness may have "hidden" that.
        cause: The likely cause of a difference, or the reason why nothing could be compared.
        remedy: What to do about that, or else what a job without a check would need.
        batches: The number of compared batches.
        difference: The largest distance between the gradient of one and that of its parts. If random numbers could
            not be lined up, it is that of all such batches together.
        noise: The distance between two gradients of the same whole batches, or 0 if no repeat was needed.
        limit: The largest difference that would have passed.
        has_dropout: Whether dropout had to be turned off.
        has_batch_norm: Whether batch statistics had to be held fixed.
        job: The facts about the job.
        shares: The times of the steps, beginning with the whole batch. There are none unless they were asked for.
        outputs: The absolute paths of the folders to which the command's trainer would write.
        is_reshuffled: Whether a job would draw the examples in another order than the program alone.
        measurements: The text of the `Measurements` that a job of the program would use.
        has_noise: Whether random numbers of the training step change its gradient.
        has_augmentation: Whether loading an example again gives another.
        unruled_difference: The difference in a job that lacks those measurements, if that is too large.
        warnings: What a site would have said about its parts, beside the `cause`.
        place: The words that name the batch that differs, if earlier ones did not.
        fingerprint: The text of the program's `Fingerprint`, if it has one.
        is_complete: Whether the program has run until the check had compared all the batches that it wanted to.
        length: The length of the parts' gradients over that of the whole ones, if only that has shown a difference.
        accesses: The files that the command has used, which only its launcher knows.
        rounding: The change of a gradient by other rounding errors, or 0 if the parts agreed without that.
        refusal: Any other reason than the verdict why a job must not begin, with its remedy.
        adds_batches: Whether the program divides no batch, and so needs no proof.
        site_buffers: The names of the buffers that each site would change by its own part, and merge later.
        sums: The variables of a user's own loop that add up over its examples, and whether each only counts those.
    """

    verdict: Verdict
    cause: str = ""
    remedy: str = ""
    batches: int = 0
    difference: float | None = None
    noise: float | None = None
    limit: float | None = None
    has_dropout: bool = False
    has_batch_norm: bool = False
    job: CheckedJob = field(default_factory=CheckedJob)
    shares: tuple[TimedShare, ...] = ()
    outputs: tuple[str, ...] = ()
    is_reshuffled: bool = False
    measurements: str | None = None
    has_noise: bool = False
    has_augmentation: bool = False
    unruled_difference: float | None = None
    warnings: tuple[str, ...] = ()
    place: str = ""
    is_complete: bool = True
    length: float | None = None
    fingerprint: str | None = None
    accesses: Accesses | None = None
    rounding: float = 0.0
    refusal: str = ""
    adds_batches: bool = False
    site_buffers: Sequence[str] = ()
    sums: Mapping[str, bool] = field(default_factory=dict)

    def write(self, hosted: HostedSite) -> None:
        """Leave this report for the launcher, in place of any earlier one."""
        write_json(Path(hosted.receipts, _REPORT), asdict(self))

    @classmethod
    def read(cls, hosted: HostedSite) -> "CheckReport | None":
        """Return the last report of the command, if it has left any."""
        with suppress(FileNotFoundError):
            content = json.loads(Path(hosted.receipts, _REPORT).read_bytes())
            shares = tuple(TimedShare(**each) for each in content["shares"])
            lists = {"shares": shares, "outputs": tuple(content["outputs"]), "warnings": tuple(content["warnings"])}
            return cls(**content | lists | {"job": CheckedJob(**content["job"])})
        return None


TOO_FEW_STEPS = CheckReport(
    "unchecked",
    "The loop has ended after too few steps of the job's optimizer.",
    "Make sure that it steps the optimizer that spread has got, and calls finish() only afterwards. Or check a longer "
    "run.",
)


class Progress(NamedTuple):
    """The state of a check, which is `doing` something.

    Attributes:
        part: The examples that the loop has got and those of its whole batch, if it has only a part of that.
        is_altered: Whether the check has changed how the program runs, as by turning its dropout off.
        is_aligning: Whether it also replaces the program's random numbers.
    """

    doing: str = ""
    part: tuple[int, int] | None = None
    is_altered: bool = False
    is_aligning: bool = False

    def write(self, hosted: HostedSite) -> None:
        """Tell the launcher."""
        write_json(Path(hosted.receipts, _PROGRESS), list(self))

    @classmethod
    def read(cls, hosted: HostedSite) -> "Progress":
        """Return the last that the command has written, which is empty before its first step."""
        with suppress(OSError, ValueError):
            doing, part, *flags = json.loads(Path(hosted.receipts, _PROGRESS).read_bytes())
            return cls(doing, part and tuple(part), *flags)
        return cls()
