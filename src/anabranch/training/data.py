"""A run's data: read, announced, and the same on all ranks and when the run goes on."""

from functools import partial

from anabranch.comm.abilities import offstage
from anabranch.comm.base import Communicator
from anabranch.comm.tensors import share_text
from anabranch.data import Dataset, Note, Sketch, load, sketch, watched
from anabranch.data.division import FindIds
from anabranch.data.legacy.arrays import apply_legacy_scaling
from anabranch.errors import DataError, flag
from anabranch.objectives.numerics import Numerics
from anabranch.training.build import untried_model
from anabranch.training.config.schema import Config
from anabranch.training.input_types import id_finder
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.formatting import COLUMNS, wrapped
from anabranch.utils.status import logger


def load_data(config: Config, noted: Note | None = None) -> Dataset:
    """Load the data and log what was read. `noted` is the data note of a run that is resumed.

    Raises:
        UsageError, DataError: as `anabranch.data.load`.
    """
    options, looked_at = config.data, config.watched_fraction
    dataset = load(
        options.data,
        **config.reading,
        scale=options.scale,
        classes=options.classes,
        validation_fraction=0.0 if looked_at else options.validation_fraction,
        dtype=config.training.kept,
        binarise=options.binarise,
        narrow=True,
        find_ids=named_id_finder(config, noted),
    )
    tell_data(dataset)
    return with_validation(dataset, config)


def named_id_finder(config: Config, noted: Note | None) -> FindIds | None:
    """Return the `id_finder` of a model named as module:function, and None for a built-in model."""
    if config.model.description.kind != "function":
        return None
    numerics = Numerics("float64" if config.training.dtype == "float64" else "float32")
    build = partial(untried_model, config.model, config.training.seed, numerics)
    return id_finder(build, config.training.batch_size, noted, config.data.scale)


def with_validation(dataset: Dataset, config: Config) -> Dataset:
    """`dataset` with the validation part that training is to look at, if it is.

    Raises:
        UsageError, DataError: as `anabranch.data.watched`.
    """
    if not (fraction := config.watched_fraction):
        return dataset
    found = watched(dataset, fraction, config.training.seed)
    logger.info(
        f"{len(found.validation or ()):,} of the training examples are held out to choose when to stop, or which epoch "
        f"to keep; the result is measured on the {len(found.test):,} of the test part"
    )
    return found


def tell_data(dataset: Dataset) -> None:
    """Say what was read: in a line, or in several of a terminal's width."""
    if dataset.preparation:
        for line in wrapped(dataset.preparation.says, COLUMNS):
            logger.info(line)


def same_data(dataset: Dataset, comm: Communicator, folder: RunDirectory | None) -> Dataset:
    """`dataset`, compared with what is noted in `folder`, and with rank 0's. Collective.

    A run that began under release 0.1.0 gets the data scaled as they were there.

    Raises:
        DataError: they are others.
        CheckpointError: on rank 0, the note cannot be read.
        StorageError: on rank 0, it cannot be written.
    """
    began = _noted(dataset, folder) if comm.rank == 0 and folder else _sketch(dataset)
    first = Sketch.from_json(share_text(offstage(comm), began.as_json()))
    same, difference = _as_in(first, dataset)
    if difference:
        raise DataError(
            f"{dataset.name} on rank {comm.rank} is not what rank 0 has ({difference}): give all ranks the same data. "
            "(anabranch.fit takes a part from each with partitioned=True.)"
        )
    return same


def check_noted(dataset: Dataset, folder: RunDirectory) -> None:
    """Refuse other data than those with which the run in `folder` began, if it did.

    Raises:
        DataError: says what tells them apart.
        CheckpointError: the note cannot be read.
    """
    noted = folder.read_data_note()
    if noted is not None and (difference := _as_in(noted.sketch, dataset)[1]):
        raise DataError(
            f"{dataset.name} is not what the run in {folder.path} began with ({difference}): "
            f"put the data back as they were, say where they are now by {flag('data')}, or start a new run."
        )


def _noted(dataset: Dataset, folder: RunDirectory) -> Sketch:
    """The sketch with which the run in `folder` began; noted now, where it begins."""
    check_noted(dataset, folder)
    noted = folder.read_data_note()
    if noted is None:
        folder.write_data_note(noted := Note(_sketch(dataset), dataset.preparation))
    return noted.sketch


def _as_in(first: Sketch, dataset: Dataset) -> tuple[Dataset, str | None]:
    """`dataset` in the scaling that `first` was made of, and in words what tells it from that all the same."""
    difference = first.difference(_sketch(dataset))
    if difference and not first.difference(_sketch(legacy := apply_legacy_scaling(dataset))):
        return legacy, None
    return dataset, difference


def _sketch(dataset: Dataset) -> Sketch:
    return dataset.partitions.sketch if dataset.partitions else sketch(dataset.train, dataset.test, dataset.classes)
