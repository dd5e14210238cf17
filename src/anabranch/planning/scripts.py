"""A plan's commands for the terminal, and as shell and Slurm scripts. Reports use this, so it imports no torch."""

import re
from collections.abc import Iterator, Sequence

from anabranch.planning.figures import PlanFigures
from anabranch.utils.platforms import split_arguments

FIRST_NODE = "FIRST_NODE"
"""The environment variable that names the node at which the nodes of a site meet."""
KEYS = "keys"
"""The directory of the keys in the command of a coordinator that relays."""

_LAUNCHER = re.compile(r"(?:env \S+ )?torchrun (?:--nnodes (\d+))?.*? --nproc-per-node (\d+)")
_IDENTITY = re.compile(r" --site ([\d/-]+) --token-file (site-\d+\.token) ")
_SPLITTING_SITE = re.compile(r" --join (\S+) --start-sites \d+ --min-sites \d+ --site (site-\d+) --token-file ")
_TIME_LIMIT, _WARNING_SECONDS = "24:00:00", 300
_MAX_RESTARTS, _HEALTHY_SECONDS = 10, 3600  # A healthy run is longer than a site's wait for the others.

# torchrun exits with 1 after any error, so the processes write to a file whether a restart could help.
_RESTART_LOOP = f"""\
export ANABRANCH_FAILURE_FILE="$PWD/$name.failure"
export TORCH_ELASTIC_SHUTDOWN_TIMEOUT={_WARNING_SECONDS - 30} # the seconds to save a checkpoint
stopped= child= restarts=0 code=1
while [ -z "$stopped" ]; do
  rm -f "$ANABRANCH_FAILURE_FILE"
  started=$(date +%s)
  train & child=$!
  wait "$child"; code=$?
  while [ -n "$stopped" ] && kill -0 "$child" 2>/dev/null; do wait "$child"; code=$?; done
  if [ "$code" = 0 ]; then exit 0; fi
  if [ -n "$stopped" ]; then break; fi
  if grep -qs final "$ANABRANCH_FAILURE_FILE"; then
    echo "$name is not restarted, because it would end in the same way." >&2
    exit "$code"
  fi
  if [ $(($(date +%s) - started)) -ge {_HEALTHY_SECONDS} ]; then restarts=0; fi
  if [ "$restarts" = {_MAX_RESTARTS} ]; then
    echo "$name is given up after $restarts restarts in a row." >&2
    exit "$code"
  fi
  restarts=$((restarts + 1))
  echo "$name has failed with code $code, and restarts in $((3 * restarts * restarts)) s." >&2
  sleep $((3 * restarts * restarts)) & child=$!
  wait "$child"
done
"""


def to_file_name(label: str) -> str:
    """Return a strategy's label as a part of a path."""
    return re.sub(r"[^A-Za-z0-9]+", "-", label).strip("-")[:100] or "strategy"


def name_commands(commands: Sequence[str]) -> dict[str, str]:
    """Return `commands` by the machines that run them: "coordinator" and "site-0" and so on, or "train"."""
    names = ["coordinator", *(f"site-{site}" for site in range(len(commands) - 1))] if commands[1:] else ["train"]
    return dict(zip(names, commands, strict=False))


def list_invitations(commands: Sequence[str]) -> list[str]:
    """Return the commands that make the tokens of the sites among `commands`."""
    sites = (site for command in commands for site in _IDENTITY.findall(command)[-1:])
    splitting = (site for command in commands for site in _SPLITTING_SITE.findall(command)[-1:])
    return [
        *(f"anabranch invite {name} --keys {KEYS} > {file}" for name, file in sites),
        *(f"anabranch invite {name} --keys {KEYS} --address {address} > {name}.token" for address, name in splitting),
    ]


def wrap_for_powershell(command: str, width: int) -> list[str]:
    """Return the lines with which PowerShell runs `command`, which is written for sh."""
    words = split_arguments(command)
    setting = []
    if words[0] == "env":
        setting = [f"$env:{words[1]}"]
        words = words[2:]
    # PowerShell takes a comma for a list, and typographic quotes for plain ones.
    quoted = (
        x if re.fullmatch(r"[\w=:./-]+", x) else "'" + re.sub("(['\u2018-\u201b])", r"\1\1", x) + "'" for x in words
    )
    return [*setting, *wrap_command(" ".join(quoted), width, "`")]


def wrap_command(command: str, width: int, continuation: str = "\\") -> list[str]:
    """Break `command` before its options, into lines that a shell joins again."""
    lines: list[str] = []
    for part in re.findall(r"""(?:'[^']*'|"[^"]*"|[^'" ]| (?!--))+""", command):
        if lines and len(lines[-1]) + len(part) + 2 <= width:
            lines[-1] += part
        else:
            lines.append(part)
        lines[-1] += " "
    return [
        f"{'  ' if n else ''}{line}{continuation}" if n + 1 < len(lines) else f"{'  ' if n else ''}{line[:-1]}"
        for n, line in enumerate(lines)
    ]


def name_folders(plan: PlanFigures) -> dict[str, str]:
    """Return the directory of each row's scripts below that of the plan, by the row's strategy."""
    folders: dict[str, str] = {}
    for number, row in enumerate(plan.rows):
        folder = f"scripts/{'auto' if row.shares else to_file_name(row.strategy)}"
        folders[row.strategy] = f"{folder}-{number}" if folder in folders.values() else folder
    return folders


def make_scripts(plan: PlanFigures, *, requeues: bool = True) -> dict[str, str]:
    """Return the text of each script of `plan`, by its path below the plan's directory.

    Without `requeues`, the Slurm scripts are those that were saved beside a `plan.json` of format 2.
    """
    folders = name_folders(plan)
    for_windows = {
        f"{folders[row.strategy]}/{name}.ps1": "\ufeff" + "".join(f"{line}\n" for line in lines)
        for row in plan.rows
        for name, lines in _iter_powershell(row.commands)
    }
    return for_windows | {
        f"{folders[row.strategy]}/{name}": f"#!/bin/sh\n{text}"
        for row in plan.rows
        for name, text in _iter_scripts(row.commands, has_gpus=plan.device != "CPU", requeues=requeues)
    }


def _iter_powershell(commands: Sequence[str]) -> Iterator[tuple[str, list[str]]]:
    """Yield the scripts that Windows can run: those of a job with a relay, for its sites of one process."""
    named = {name: command for name, command in name_commands(commands).items() if not _LAUNCHER.match(command)}
    if len(named) > 1 and (invitations := list_invitations(commands)):
        yield "invite", invitations
        yield from ((name, wrap_for_powershell(command, 100)) for name, command in named.items())


def _iter_scripts(commands: Sequence[str], *, has_gpus: bool, requeues: bool) -> Iterator[tuple[str, str]]:
    for name, command in name_commands(commands).items():
        text = "\n".join(wrap_command(command, 100))
        match = _LAUNCHER.match(command)
        nodes, per_node = (int(match[1] or 1), int(match[2])) if match else (1, 1)
        check = f': "${{{FIRST_NODE}:?Set it to the first node, and run this on all {nodes} nodes}}"\n'
        yield f"{name}.sh", f"{check if nodes > 1 else ''}exec {text}\n"
        if name == "coordinator":  # It must stay at a known address.
            continue
        resources = f"--exclusive --gpus-per-node={per_node}" if has_gpus else "--exclusive"
        header = f"#SBATCH --nodes={nodes} --ntasks-per-node=1 {resources}\n"
        first = f'{FIRST_NODE}=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)\n' if nodes > 1 else ""
        yield (
            f"{name}.sbatch",
            header + (_make_requeuing(name, first, text) if requeues else f"{first}exec srun {text}\n"),
        )
    if commands:
        yield "restart.sh", _make_restarting(len(commands) - 1)
    if invitations := list_invitations(commands):
        lines = "".join(f"{command}\n" for command in invitations)
        yield (
            "invite.sh",
            f"# Run this at the coordinator, and copy each token to its site.\nset -e\numask 077\n{lines}",
        )


def _make_restarting(sites: int) -> str:
    name = "name=train\n"
    if sites:
        name = f'name="site-${{1:?Pass the number of the site, from 0 to {sites - 1}}}"\n'
    return f"""\
# Run the script beside this one, and restart it if it fails, unless it was refused or its job has finished.
{name}script="$(dirname "$0")/$name.sh"
[ -f "$script" ] || {{ echo "There is no $script." >&2; exit 2; }}
train() {{ exec sh "$script"; }}
trap 'stopped=1; kill -TERM "$child" 2>/dev/null' HUP INT TERM
{_RESTART_LOOP}exit "$code"
"""


def _make_requeuing(name: str, first: str, command: str) -> str:
    return f"""\
#SBATCH --job-name={name} --time={_TIME_LIMIT} --signal=B:USR1@{_WARNING_SECONDS} --requeue --open-mode=append
# Before the time limit, the run saves a checkpoint and is queued again. `sbatch --time` sets another limit.
name={name}
{first}train() {{
exec srun {command}
}}
trap 'stopped=limit; scancel --signal=TERM "$SLURM_JOB_ID"' USR1
trap 'stopped=${{stopped:-1}}' TERM
{_RESTART_LOOP}if [ "$stopped" = limit ]; then exec scontrol requeue "$SLURM_JOB_ID"; fi
exit "$code"
"""
