"""Mistakes that new users make, and the remedy that each message names."""

import pytest
import torch

import anabranch
from anabranch.cli.main import main
from anabranch.errors import UsageError


@pytest.mark.parametrize(
    ("command", "remedy"),
    [
        ("train --max-steps 3", "such as --model gpt for text"),
        ("train --num-clients 4", "with --workers"),
        ("train --strategy fedadam", "outer_optimizer="),
        ("plan --model 1B --tokens 1B --cluster h100 --bandwidth 10Gb", "needs a unit per second, as in 10Gbit/s"),
    ],
)
def test_command_names_the_remedy(command, remedy, capsys):
    assert main(command.split()) == 2
    assert remedy in " ".join(capsys.readouterr().err.split())


def test_partition_of_indices_is_refused_briefly():
    data = torch.zeros(400, 4), torch.arange(400) % 2
    with pytest.raises(UsageError, match=r"^partition must be 'shuffled'.{,200}$"):
        anabranch.fit(torch.nn.Linear(4, 2), data, workers=2, partition=[[*range(200)], [*range(200, 400)]])
