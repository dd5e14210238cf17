"""How the data of a finished run were read: as its folder notes it, or as its own data tell."""

from collections.abc import Sequence

from anabranch.data import Division, Note, Preparation, Scale, Scaling, fit, load_unscaled, sketch
from anabranch.data.legacy.arrays import fit_legacy_scaling
from anabranch.data.ranges import ranges
from anabranch.data.scaling import affine
from anabranch.errors import UsageError, flag
from anabranch.training.config.model import PROGRAM
from anabranch.training.config.schema import Config
from anabranch.training.resume import check_data_exists
from anabranch.utils.notices import notice

_BEYOND = 2.0  # values up to this may be of data in [0, 1], a little outside


def own_data(config: Config, noted: Note | None = None) -> Division:
    """What a run had, unscaled; but encoded as it has `noted`.

    Raises:
        UsageError: a Python program gave them, or they are no longer there.
        UsageError, DataError: as `anabranch.data.load`.
    """
    options = config.data
    if options.data.startswith(PROGRAM):
        raise UsageError(
            f"the run's data were given by a Python program, which alone has them: name others with  {flag('data')}."
        )
    check_data_exists(config)
    return load_unscaled(
        options.data,
        **config.reading,
        classes=options.classes,
        validation_fraction=options.validation_fraction,
        known=noted.preparation if noted else None,
    )


def learnt(config: Config, noted: Note | None, own: Division | None = None) -> Preparation:
    """How a run read its data.

    Args:
        config: of the run.
        noted: in its folder, if anything is.
        own: its data, if they were read already: then they are compared with what is noted.

    Raises:
        UsageError: nothing is noted, and the run's data are no longer what they were.
        UsageError, DataError: or they cannot be read.
    """
    if noted is not None and noted.preparation is not None and own is None:
        return noted.preparation
    own = own or own_data(config)
    if noted is not None and noted.preparation is not None:
        _check_same(own, noted.preparation.scaling, noted)
        return noted.preparation
    scaling = fit(config.data.scale, own.train, own.kind)
    if noted is not None:
        legacy = fit_legacy_scaling(own.train)
        scaling = legacy if _difference(own, scaling, noted) and not _difference(own, legacy, noted) else scaling
        _check_same(own, scaling, noted)
    if scaling.span is None:
        scaling = Scaling(scaling.scale, scaling.shift, ranges(own.train).span, scaling.says)
    return Preparation(scaling, own.class_names, columns=own.columns, label_column=own.label_column)


def class_names(noted: Note | None, own: Sequence[str], outputs: int) -> Sequence[str]:
    """What the outputs of a run's network are called: as the run has noted it, or else as its `own` data call them."""
    known = noted.preparation.class_names if noted and noted.preparation else ()
    found = next((names for names in (known, own) if len(names) == outputs), None)
    return found or [str(number) for number in range(outputs)]


def _check_same(own: Division, scaling: Scaling, noted: Note) -> None:
    if difference := _difference(own, scaling, noted):
        raise UsageError(
            f"{own.name} is no longer what the run has learnt from ({difference}): put the data back as they were, or "
            f"name others with {flag('data')}."
        )


def _difference(own: Division, scaling: Scaling, noted: Note) -> str | None:
    held_out = [part for part in (own.validation, own.test) if part is not None]  # either was measured on
    if not held_out:
        return None
    if scaling.scale.ndim and len(scaling.scale) != own.train.width:
        return f"{own.train.width:,} features in place of {len(scaling.scale):,}"
    train = scaling.apply(own.train)
    found = [noted.sketch.difference(sketch(train, scaling.apply(part), own.classes)) for part in held_out]
    return None if None in found else found[0]


def scaling_for(other: Division, own: Scaling, rule: Scale) -> Scaling:
    """How other data are scaled for a run whose own got the scaling `own`: alike, if they are stored alike.

    Under `--scale auto` pictures of [0, 1] may stand beside such as run to 16 or 255: the one are the other, scaled
    before.

    Raises:
        UsageError: no other data of this kind can be what the run has learnt from.
    """
    if rule != "auto" or own.span is None:
        return own
    found, learnt_scaled = ranges(other.train), own.span[0] >= 0 and own.span[1] <= 1
    if learnt_scaled and found.largest > _BEYOND:
        if other.kind == "table" or found.least < 0:
            raise UsageError(
                f"{other.name} runs from {found.least:g} to {found.largest:g}, but the run has learnt from values of "
                f"[0, 1]: scale both alike, or choose a rule for it with {flag('scale')}."
            )
        fitted = fit("auto", other.train, other.kind)
        notice(f"{other.name}: {fitted.says}, for the run has learnt from values of [0, 1].")
        return fitted
    if own.span[1] > _BEYOND and found.scaled and not found.whole and not own.changes_nothing:
        notice(f"{other.name} is taken as it is: its values lie in [0, 1], to which the run's own were scaled.")
        return affine(1.0)
    return own
