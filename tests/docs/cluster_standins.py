"""Single-machine stand-ins for cluster programs. Run as `python cluster_standins.py NAME ARGUMENTS`.

The local mpirun and torchrun start two to four ranks, regardless of the requested hosts.
"""

import os
import re
import shutil
import sys
import tempfile

from anabranch.utils.launch import find_mpirun, mpirun_command

REAL_PATH = "STANDINS_REAL_PATH"
"""Environment variable: the PATH of the tests."""

SCRATCH = "STANDINS_SCRATCH"
"""Environment variable: a folder for the ranks' shared memory."""

RANKS = 2
MAX_RANKS = 4
VALUES = {"--mca": 2, "-mca": 2, "--prtemca": 2}
"""Number of values that each option takes. Default: 1."""
VALUES |= dict.fromkeys(
    ("--oversubscribe", "--exclusive", "--exact", "--allow-run-as-root", "--parsable", "-v", "-l"), 0
)
VALUES |= dict.fromkeys(("--standalone", "--no-python", "-m"), 0)  # torchrun


def find_command_index(argv: list[str]) -> int:
    """Return the index of the first argument after the options of mpirun, srun, torchrun, sbatch or ssh."""
    index = 0
    while index < len(argv) and argv[index].startswith("-"):
        has_value = "=" in argv[index] or re.fullmatch(r"-[a-zA-Z]\d+", argv[index])
        index += 1 if has_value else 1 + VALUES.get(argv[index], 1)
    return index


def count_ranks(options: list[str], program: list[str]) -> int:
    """Return the requested number of ranks, or 2 if it is too large or the program is `anabranch`, which adapts."""
    match = re.search(r"(?:^|\s)(?:-np?|--ntasks|--nproc-per-node|-c)[= ]?(\d+)", " ".join(options))
    return int(match[1]) if match and int(match[1]) <= MAX_RANKS and program[0] != "anabranch" else RANKS


def mpirun(argv: list[str]) -> None:
    index = find_command_index(argv)
    fault_tolerance = ["--with-ft", "ulfm"] * ("--with-ft" in argv[:index])
    _start(argv[:index], argv[index:], fault_tolerance)


def srun(argv: list[str]) -> None:
    if "--mpi=list" in argv:
        print("MPI plugin types are...\n\tnone\n\tpmix")
        return
    index = find_command_index(argv)
    if argv[index : index + 1] == ["torchrun"]:  # one task per node, and there is one node
        torchrun(argv[index + 1 :])
    _start(argv[:index], argv[index:], [])


def scontrol(argv: list[str]) -> None:
    """List the nodes of the job."""
    assert argv[:2] == ["show", "hostnames"], argv
    print("node1\nnode2")


def torchrun(argv: list[str]) -> None:
    """Run the real torchrun on this machine. The launcher and its ranks use the sandbox's warm Python."""
    index = find_command_index(argv)
    options, program = argv[:index], argv[index:]
    ranks = count_ranks(options, program)
    # torchrun itself would add -u, which starts a cold Python. The sandbox's `anabranch` also shortens the run.
    if "--no-python" not in options and program[0] != "anabranch":
        program = ["python", *["-m"] * ("-m" in options), *program]
    program[0] = shutil.which(program[0]) or program[0]
    local = ["--standalone", "--nproc-per-node", str(ranks), "--no-python"]
    os.execvp("python", ["python", "-m", "torch.distributed.run", *local, *program])


def sbatch(argv: list[str]) -> None:
    """Run the batch script immediately."""
    os.execvp("sh", ["sh", "-e", *argv[find_command_index(argv) :]])


def ssh(argv: list[str]) -> None:
    """Run the command locally, whichever host is named."""
    os.execvp("sh", ["sh", "-ec", " ".join(argv[find_command_index(argv) + 1 :])])


def module(_argv: list[str]) -> None:
    """Do nothing: the software is already installed."""


NAMES = {"mpirun": mpirun, "mpiexec": mpirun, "srun": srun, "sbatch": sbatch, "ssh": ssh, "module": module}
NAMES |= {"torchrun": torchrun, "scontrol": scontrol}


def _start(options: list[str], program: list[str], extra: list[str]) -> None:
    if not program:
        sys.exit("no program to start")
    standin_path = os.environ["PATH"]
    os.environ["PATH"] = os.environ[REAL_PATH]  # find the real mpirun, not this stand-in
    command = mpirun_command(find_mpirun(), count_ranks(options, program), tempfile.mkdtemp(dir=os.environ[SCRATCH]))
    os.environ["PATH"] = f"{standin_path}:{os.environ[REAL_PATH]}"
    os.execv(command[0], [*command, *extra, *program])


if __name__ == "__main__":
    NAMES[sys.argv[1]](sys.argv[2:])
