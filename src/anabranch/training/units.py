"""The choice of an RBM's visible units from the types of a table's columns."""

from itertools import accumulate

from anabranch.data import Dataset
from anabranch.data.tables.encoding import Column, Encoding, is_typed
from anabranch.errors import UsageError, flag
from anabranch.models.rbm import GAUSSIAN, group_widths
from anabranch.training.config.model import PYTHON_OBJECT_PREFIX
from anabranch.training.config.schema import Config, ModelOptions
from anabranch.utils.fields import DefaultInt, DefaultStr
from anabranch.utils.formatting import format_count, format_name_list
from anabranch.utils.notices import notice
from anabranch.utils.status import log_wrapped

MIXED_GIBBS_STEPS = 10
"""Default k of CD-k for a model of a table. CD-1 finds the clusters of rows but not their sizes, which skews samples.

A DBN that is fine-tuned needs only the features, and keeps the faster CD-1.
"""


def resolve_units(config: Config, dataset: Dataset) -> Config:
    """Return `config` with visible units that suit the columns of a table, unless the user chose the units.

    Warn if the units do not suit the columns, because the user chose them or another option rules out mixed units.
    """
    model, preparation = config.model, dataset.preparation
    if model.description.kind != "dbn" or model.groups is not None:
        return config
    encoding = preparation.encoding if preparation and is_typed(preparation.encoding) else ()
    if model.units == "mixed" and not encoding:
        raise UsageError(
            f"{flag('units', 'mixed')} needs the column types of a table, but {dataset.name} has none. Pass a table, "
            f"or describe the inputs with {flag('groups', '0,0,3')}, where 0 is a continuous input."
        )
    is_default, units, remedy = isinstance(model.units, DefaultStr), str(model.units), ""
    groups = [size for column in encoding for size in _get_mixed_groups(column)]
    if is_default and set(groups) - {1}:
        if conflict := config.mixed_units_conflict:
            remedy = f"Mixed units would suit them, but are not available with {conflict}."
        elif _was_scaled_to_unit_interval(config, dataset):
            remedy = f"For mixed units, pass the table itself, or load it with {flag('scale', 'standard')}."
        else:
            units = "mixed"
    if units == "mixed":
        log_wrapped(f"visible units: {_describe_groups(groups)}")
    elif problem := _describe_mismatch(units, encoding):
        notice(f"{problem} {remedy or 'Use ' + flag('units', 'mixed') + ' to give each column suitable units.'}")
    is_finetuned = config.finetuning.finetune_epochs and dataset.outputs
    if units == "mixed" and not is_finetuned and isinstance(config.training.gibbs_steps, DefaultInt):
        config = config.with_options(gibbs_steps=MIXED_GIBBS_STEPS)
    return config.with_options(units=units)


def get_unit_groups(options: ModelOptions, encoding: Encoding) -> list[int]:
    """Return the `groups` of the lowest RBM, from `options.groups` or else from the `encoding` of the columns."""
    if options.groups is None:
        if options.units == "mixed":
            return [size for column in encoding for size in _get_mixed_groups(column)]
        return [size for column in encoding for size in column.groups] if options.units == "potts" else []
    sizes = [int(text) if text.isdecimal() else -1 for text in options.groups.split(",")]
    if options.units not in ("potts", "mixed") or min(sizes) < (GAUSSIAN if options.units == "mixed" else 1):
        raise UsageError(
            f"Cannot use {flag('groups', options.groups)} with {flag('units', options.units)}. The option requires "
            f"{flag('units', 'potts')} and positive group sizes, as in {flag('groups', '3,2,5')}, or "
            f"{flag('units', 'mixed')}, where 0 stands for a Gaussian unit."
        )
    return sizes if sizes[1:] else sizes * (options.description.sizes[0] // group_widths(sizes)[0])


def _get_mixed_groups(column: Column) -> list[int]:
    """Return the groups of mixed units that suit the inputs of `column`."""
    kinds, ends = column.units, accumulate(column.groups)
    return [GAUSSIAN if kinds[end - 1] == "continuous" else size for size, end in zip(column.groups, ends, strict=True)]


def _was_scaled_to_unit_interval(config: Config, dataset: Dataset) -> bool:
    """Return whether the user passed a finished `Dataset` whose scaling was made for binary units."""
    is_finished = config.data.data == f"{PYTHON_OBJECT_PREFIX}{Dataset.__name__}"
    return is_finished and all(bool(((batch.x - 0.5).abs() < 0.501).all()) for batch in dataset.train.chunks())


def _describe_groups(groups: list[int]) -> str:
    """Return a summary such as "4 Gaussian, 2 softmax groups, 1 binary"."""
    gaussian, binary = groups.count(GAUSSIAN), groups.count(1)
    softmax = len(groups) - gaussian - binary
    parts = (
        (gaussian, f"{gaussian:,} Gaussian"),
        (softmax, format_count(softmax, "softmax group")),
        (binary, f"{binary:,} binary"),
    )
    return ", ".join(text for count, text in parts if count)


def _describe_mismatch(units: str, encoding: Encoding) -> str:
    """Return a sentence on the columns that `units` cannot model, or "" if there are none."""
    continuous = [f"'{column.name}'" for column in encoding if column.units[0] == "continuous"]
    discrete = [f"'{column.name}'" for column in encoding if column.units[0] != "continuous"]
    categorical = [f"'{column.name}'" for column in encoding if column.groups[0] > 1]
    if units.endswith("gaussian"):
        names, effect = discrete, "Gaussian units treat the categories of {} as continuous."
    elif continuous:
        names = continuous
        effect = (
            "The continuous values of {} get binary instead of Gaussian units, so samples take only extreme values "
            "and the free energy does not find outliers."
        )
    else:
        names = categorical if units == "bernoulli" else []
        effect = "Binary units treat the categories of {} as independent, although they exclude each other."
    return effect.format(format_name_list(names)) if names else ""
