"""A resumed run must use its original data, and all ranks must have the same data."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch

import anabranch
from anabranch.comm.base import Communicator
from anabranch.comm.simulated import SimulatedWorld
from anabranch.data import Dataset, Examples
from anabranch.errors import CheckpointError, DataError
from anabranch.training.inputs.data import check_same_data
from anabranch.training.run_directory import RunDirectory


def random_dataset(seed: int) -> Dataset:
    rows = torch.rand(12, 4, generator=torch.Generator().manual_seed(seed))
    return Dataset("drawn", Examples(rows[:9]), Examples(rows[9:]))


def check_on_one_rank(data: Dataset, folder: RunDirectory | None) -> None:
    SimulatedWorld(1).run(lambda comm: check_same_data(data, comm, folder))


def test_resuming_with_changed_data_raises_data_error(tmp_path: Path) -> None:
    folder = RunDirectory(tmp_path)
    check_on_one_rank(random_dataset(0), folder)
    fingerprint = folder.data.read_bytes()
    check_on_one_rank(random_dataset(0), folder)
    with pytest.raises(DataError, match=r"has changed since .* \(different values\)\. Restore the original data"):
        check_on_one_rank(random_dataset(1), folder)
    shorter = replace(random_dataset(0), train=random_dataset(0).train.subset(torch.arange(8)))
    with pytest.raises(DataError, match=r"\(8 examples instead of 9\)"):
        check_on_one_rank(shorter, folder)
    assert folder.data.read_bytes() == fingerprint


@pytest.mark.parametrize("content", ["", "[1]", '{"examples": 9}', '{"values": [], "colour": 3}'])
def test_damaged_data_fingerprint_raises_checkpoint_error(content: str, tmp_path: Path) -> None:
    folder = RunDirectory(tmp_path)
    folder.data.write_text(content)
    with pytest.raises(CheckpointError, match=r"Cannot read .*data\.json\. Delete it"):
        check_on_one_rank(random_dataset(0), folder)
    folder.data.unlink()
    check_on_one_rank(random_dataset(0), folder)


def test_data_check_names_the_rank_whose_dataset_differs() -> None:
    def check(comm: Communicator) -> float:
        check_same_data(random_dataset(int(comm.rank == 2 and mismatch)), comm, None)
        return comm.clock()

    mismatch = False
    assert SimulatedWorld(4).run(check) == [0.0] * 4
    mismatch = True
    with pytest.raises(
        DataError, match=r"on rank 2 differs from the one on rank 0 \(different values\)\. Give all ranks"
    ):
        SimulatedWorld(4).run(check)


@pytest.mark.slow
def test_resume_on_a_longer_text_names_the_change_and_init_from(tmp_path):
    book = tmp_path / "book.txt"
    book.write_text("".join(f"Boat {number} passes the mill.\n" for number in range(100)))
    options = {"data": str(book), "out": tmp_path / "run", "progress": False}
    anabranch.fit("gpt:layers=1,width=8,heads=1,context=16", max_steps=2, **options)
    book.write_text(book.read_text() + "The river forks below the weir.\n" * 30)
    with pytest.raises(DataError, match=r"has changed since .* With init_from="):
        anabranch.fit("gpt:layers=1,width=8,heads=1,context=16", max_steps=4, resume=True, **options)
