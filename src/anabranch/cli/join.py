"""`anabranch join`: train as a further site of a job. It is `train` with other defaults."""

from collections.abc import Sequence
from pathlib import Path

from anabranch.cli import train
from anabranch.errors import UsageError
from anabranch.sites.transport.relay.tokens import read_token
from anabranch.training.config.arguments import TrainArguments, list_flags, parse
from anabranch.training.config.schema import Config
from anabranch.utils.launch_info import count_mpi_ranks, count_torchrun_ranks
from anabranch.utils.platforms import FORBIDDEN_IN_FILE_NAMES

DESCRIPTION = """\
The site waits for the job, and adopts its model, optimizer, schedule, length, strategy and preparation of the data. The
same command resumes it. By default it uses a GPU if there is one, writes to runs/NAME with the name in the token, and
shards the model over the processes of torchrun. It takes the options of `anabranch train`, such as --out for another
directory, or --model if the job's is a local folder or your own code.
"""


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch join` with the command-line `arguments`, and return the exit code."""
    has_token = bool(arguments) and not arguments[0].startswith("-")
    others = arguments[1:] if has_token else arguments
    if has_token or "--help" in others:  # A mistake in the options is reported under this command's name.
        parse(others, "anabranch join", DESCRIPTION, TrainArguments, Config().with_options(device="auto"))
    if not has_token:
        raise UsageError("`anabranch join` needs the token's file first, as in: anabranch join west.token book.txt")
    token_file = arguments[0]
    token = read_token(token_file=token_file)
    assert token is not None
    passed = list_flags(others)
    if token.address is None and "join" not in passed:
        raise UsageError(
            f"The token in {token_file} has no address. Add --join https://HOST:PORT, or ask for a token from "
            "`anabranch invite` with --address."
        )
    added = [f"--token-file={token_file}", "--wait-for-job"]
    if "join" not in passed:
        added.append(f"--join={token.address}")
    if "device" not in passed:
        added.append("--device=auto")
    if not passed & {"out", "resume"}:
        name = FORBIDDEN_IN_FILE_NAMES.sub("-", token.name.replace("/", "-of-")).strip(".") or "site"
        added.append(f"--out={Path('runs', name)}")
    if not passed & {"overwrite", "resume", "auto_resume"}:
        added.append("--auto-resume")
    processes = count_mpi_ranks() or count_torchrun_ranks() or 1
    if "split" not in passed:  # A site may return with another number of processes.
        added.append(f"--model-parallel={processes}")
    if "world" not in passed:  # The backend of its last start may not suit this launcher.
        added.append("--backend=auto")
    if processes > 1 and "cut" not in passed:
        added.append("--parallelism=fsdp")
    return train.main([*others, *added])
