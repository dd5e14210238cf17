"""`anabranch train --strategy allreduce` on sites that meet at a relay."""

from contextlib import ExitStack

import pytest
import safetensors.torch
import torch
from site_launcher import Launcher
from site_threads import RelayCoordinator
from time_limits import scale_timeout

from anabranch.cli.main import main
from anabranch.training.run_directory import RunDirectory

pytestmark = pytest.mark.processes

RECIPE = "--optimizer adamw --lr 0.01 --clip-norm 0.5 --batch-size 12 --split-batches"
COMMON = "book.txt --model gpt:layers=1,width=16,heads=2,context=16 --dtype float64 --threads 1"
SHARDED = "--parallelism fsdp --model-parallel 2"


@pytest.fixture
def start(tmp_path):
    """A function that starts a site, and returns a function that awaits its weights."""
    (tmp_path / "book.txt").write_text("".join(f"Boat {n} passes the mill.\n" for n in range(80)))
    with ExitStack() as stack:
        launcher = Launcher(tmp_path, stack)
        relays = {}

        def start(name, options, job="shared"):
            if job not in relays:
                relays[job] = RelayCoordinator(tmp_path)
                stack.callback(relays[job].stop)
            run = f"{job}-{name}"
            command = f"train {COMMON} --out {run} --join {relays[job].address} {options}"
            token = relays[job].invite_by_file(name)["token_file"]
            process = launcher.start(
                run, *command.split(), "--token-file", str(token), processes=1 + (SHARDED in options)
            )

            def read_weights():
                assert process.wait(scale_timeout(120)) == 0, launcher.read(run)
                return safetensors.torch.load_file(tmp_path / run / "model.safetensors")

            return read_weights

        yield start


@pytest.mark.parametrize("others", [[""], ["--batch-size 2", SHARDED]], ids=["two equal", "three unequal"])
def test_sites_end_with_the_weights_of_one(others, start, tmp_path):
    alone = start("a", f"{RECIPE} --max-steps 20 --strategy averaging --every 20", "alone")
    first = start("a", f"{RECIPE} --max-steps 20 --strategy allreduce --start-sites {1 + len(others)}")
    later = [start(name, f"--wait-for-job {options}") for name, options in zip("bc", others, strict=False)]
    expected = alone()
    for read_weights in later:
        torch.testing.assert_close(read_weights(), first(), rtol=0, atol=0)
    torch.testing.assert_close(first(), expected)
    rounds = RunDirectory(tmp_path / "shared-a").read_membership()
    assert {len(entry["contributors"]) for entry in rounds} == {1 + len(others)}
    assert main(["report", str(tmp_path / "shared-a")]) == 0
