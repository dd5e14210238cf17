"""A plan's commands for the terminal, and as shell and Slurm scripts. Reports use this, so it imports no torch."""

import re
from collections.abc import Sequence

from anabranch.planning.figures import PlanFigures

FIRST_NODE = "FIRST_NODE"
"""The environment variable that names the node at which the nodes of a site meet."""


def to_file_name(label: str) -> str:
    """Return a strategy's label as a part of a path."""
    return re.sub(r"[^A-Za-z0-9]+", "-", label).strip("-")[:100] or "strategy"


def name_commands(commands: Sequence[str]) -> dict[str, str]:
    """Return `commands` by the machines that run them: "coordinator" and "site-0" and so on, or "train"."""
    names = ["coordinator", *(f"site-{site}" for site in range(len(commands) - 1))] if commands[1:] else ["train"]
    return dict(zip(names, commands, strict=False))


def wrap_command(command: str, width: int) -> list[str]:
    """Break `command` before its options, into lines that a shell joins again."""
    lines: list[str] = []
    for part in re.findall(r"""(?:'[^']*'|"[^"]*"|[^'" ]| (?!--))+""", command):
        if lines and len(lines[-1]) + len(part) + 2 <= width:
            lines[-1] += part
        else:
            lines.append(part)
        lines[-1] += " "
    return [
        f"{'  ' if n else ''}{line}\\" if n + 1 < len(lines) else f"{'  ' if n else ''}{line[:-1]}"
        for n, line in enumerate(lines)
    ]


def make_scripts(plan: PlanFigures) -> dict[str, str]:
    """Return the text of each script of `plan`, by its path below the plan's directory."""
    scripts, folders = {}, set[str]()
    for number, row in enumerate(plan.rows):
        folder = f"scripts/{to_file_name(row.strategy)}"
        folders.add(folder := f"{folder}-{number}" if folder in folders else folder)
        for name, command in name_commands(row.commands).items():
            text = "\n".join(wrap_command(command, 100))
            match = re.match(r"(?:env \S+ )?torchrun (?:--nnodes (\d+))?.*? --nproc-per-node (\d+)", command)
            nodes, per_node = (int(match[1] or 1), int(match[2])) if match else (1, 1)
            check = f': "${{{FIRST_NODE}:?Set it to the first node, and run this on all {nodes} nodes}}"\n'
            scripts[f"{folder}/{name}.sh"] = f"#!/bin/sh\n{(check if nodes > 1 else '')}exec {text}\n"
            if name == "coordinator":  # It must stay at a known address.
                continue
            resources = "--exclusive" if plan.device == "CPU" else f"--exclusive --gpus-per-node={per_node}"
            first = f'{FIRST_NODE}=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)\n' if nodes > 1 else ""
            header = f"#!/bin/sh\n#SBATCH --nodes={nodes} --ntasks-per-node=1 {resources}\n"
            scripts[f"{folder}/{name}.sbatch"] = f"{header}{first}exec srun {text}\n"
    return scripts
