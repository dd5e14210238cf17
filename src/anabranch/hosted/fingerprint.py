"""The fingerprint of a program, by which a site finds out whether it would compute what the host does.

Integers and texts are hashed. Other numbers are represented by sketches, which are short random projections, so
that rounding changes them only a little. Whatever one machine cannot repeat by itself is not compared.
"""

import json
import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, NamedTuple

from anabranch.utils.rounding import MAX_ROUNDING, find_loss_limit, is_rounding

EXAMPLES = "examples"
BATCHES = "batches"
LOSS = "loss"
GRADIENT = "gradient"

_DATA_TOLERANCE = 0.02  # Decoders of images differ in their last bits, and a dataset may convert to 16 bits.
_SKETCH_MARGIN = 1.5  # The distance of two sketches only estimates that of their gradients.
_NOISE_FACTOR = 3
_MAX_NOISE = 0.02


class Digest(NamedTuple):
    """The `checksum` of some data's shapes, integers and texts, and the `sketch` of the rest.

    Either is None if loading the data again has changed it.
    """

    checksum: int | None = None
    sketch: Sequence[float] | None = None

    @property
    def is_repeatable(self) -> bool:
        """Whether both are known."""
        return self.checksum is not None and self.sketch is not None

    def differs(self, other: "Digest") -> bool:
        """Return whether these data differ from the `other` by more than rounding, as far as both are known."""
        if None not in (self.checksum, other.checksum) and self.checksum != other.checksum:
            return True
        return bool(self.sketch and other.sketch and measure_change(self.sketch, other.sketch) > _DATA_TOLERANCE)


@dataclass(frozen=True)
class Fingerprint:
    """The observations of a check on a program, before its first update.

    Attributes:
        length: The number of its examples, or 0 for a stream.
        examples: The digest of some from all over the data.
        batch: The examples in a batch, and in a microbatch.
        batches: The digest of the first batches.
        weights: The sketch of the trained weights.
        gradient: That of the first batch's gradient, without dropout.
        loss: That batch's loss, if it was seen.
        tolerance: The relative change of a gradient that its device and its precision can explain.
        generator: What the step's random numbers depend on beside their seed, or "" if it draws none.
        noise: The relative change of the gradient in a repeat with the same seed, if there was one.
        variables: The names of the environment variables that the program's own files have read.
        rounding: The relative change of the gradient by other rounding errors.
    """

    length: int = 0
    examples: Digest = field(default_factory=Digest)
    batch: Sequence[int] = ()
    batches: Digest = field(default_factory=Digest)
    weights: Sequence[float] = ()
    gradient: Sequence[float] = ()
    loss: float | None = None
    tolerance: float = 0.0
    generator: str = ""
    noise: float = 0.0
    variables: Sequence[str] = ()
    rounding: float = 0.0

    @property
    def text(self) -> str:
        """The form in which it is stored and sent."""
        return json.dumps(asdict(self), separators=(",", ":"))

    @classmethod
    def parse(cls, text: str | None) -> "Fingerprint | None":
        """Return the fingerprint with that `text`, or None if it is missing or invalid.

        Example:
            >>> fingerprint = Fingerprint(3, Digest(7, [0.5]), [2, 2], Digest(), [1.0], [2.0], 0.25, variables=["A"])
            >>> Fingerprint.parse(fingerprint.text) == fingerprint, Fingerprint.parse('{"length": 1}')
            (True, None)
        """
        try:
            content = json.loads(text or "")
            return cls(
                int(content["length"]),
                _parse_digest(*content["examples"]),
                [*map(int, content["batch"])],
                _parse_digest(*content["batches"]),
                [*map(float, content["weights"])],
                [*map(float, content["gradient"])],
                None if content["loss"] is None else float(content["loss"]),
                float(content["tolerance"]),
                str(content["generator"]),
                float(content["noise"]),
                [*map(str, content["variables"])],
                float(content.get("rounding", 0.0)),
            )
        except (ValueError, LookupError, TypeError, OverflowError, RecursionError):
            return None


class Match(NamedTuple):
    """The result of comparing two fingerprints.

    Attributes:
        differences: A phrase for each thing that differs, by its kind, such as `LOSS`.
        omissions: A sentence for each thing that could not be compared.
    """

    differences: dict[str, str]
    omissions: list[str]


def compare_fingerprints(host: Fingerprint, own: Fingerprint) -> Match:
    """Return how a site's `own` fingerprint differs from that of the `host`."""
    differences = {}
    omissions = []
    if own.length != host.length:
        differences[EXAMPLES] = f"it has {own.length:,} examples in place of {host.length:,}"
    elif own.examples.differs(host.examples):
        differences[EXAMPLES] = "it has other examples"
    if own.batch == host.batch and own.batches.differs(host.batches):
        differences[BATCHES] = "its first batches differ"
    if not (own.batches.is_repeatable and host.batches.is_repeatable):
        omissions.append("The examples change with each loading, so only their fixed parts were compared.")
    if obstacle := _find_obstacle(host, own):
        return Match(differences, [*omissions, f"The loss and the gradient could not be compared, because {obstacle}."])
    tolerance = max(host.tolerance, own.tolerance) + _NOISE_FACTOR * own.noise
    rounding = max(host.rounding, own.rounding)
    margin = find_loss_limit(tolerance, rounding)
    if (
        own.loss is not None
        and host.loss is not None
        and not math.isclose(own.loss, host.loss, rel_tol=margin, abs_tol=margin)
    ):
        differences[LOSS] = f"its first loss is {own.loss:.4g} in place of {host.loss:.4g}"
    change = measure_change(host.gradient, own.gradient)
    shorter, longer = sorted(math.hypot(*each.gradient) for each in (host, own))
    if not is_rounding(change, shorter / longer if longer else 1.0, _SKETCH_MARGIN * tolerance, rounding):
        differences[GRADIENT] = f"its first gradient differs by about {change:.0%}"
    if rounding > MAX_ROUNDING:
        omissions.append(
            f"Rounding changes the gradient by {rounding:.0%}, so only its length and the loss were compared."
        )
    return Match(differences, omissions)


def _find_obstacle(host: Fingerprint, own: Fingerprint) -> str:
    """Return why the two first steps would differ although their programs are the same, or ""."""
    if own.batch != host.batch:
        return "this machine's batch has another size"
    if not (own.batches.is_repeatable and host.batches.is_repeatable):
        return "the batches are random"
    if not (own.gradient and host.gradient):
        return "the first gradient was not finite"
    if own.noise > _MAX_NOISE:
        return "the step has noise that no seed repeats"
    if own.generator != host.generator and own.generator and host.generator:
        return "the step draws random numbers, which differ on this device, precision or release of torch"
    if measure_change(host.weights, own.weights) > max(host.tolerance, own.tolerance) / 10:
        return "the trained weights begin with other values here, which the job replaces"
    return ""


def measure_change(first: Sequence[float], second: Sequence[float]) -> float:
    """Return the distance of two sketches, relative to the longer one."""
    if len(first) != len(second):
        return math.inf
    return math.dist(first, second) / (max(math.hypot(*first), math.hypot(*second)) or 1.0)


def _parse_digest(checksum: Any, sketch: Any) -> Digest:
    return Digest(None if checksum is None else int(checksum), None if sketch is None else [*map(float, sketch)])
