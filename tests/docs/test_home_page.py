"""docs/home.md: the commands on the page are those that its plan has saved."""

import re

from markdown_pages import read, texts
from running import Ran

import anabranch

PAGE = "docs/home.md"


def test_guide_runs_the_job_that_it_has_planned(ran: Ran) -> None:
    row = anabranch.Plan.load(ran.folder / "plan")["auto"]
    assert f"{row.join_commands[0]}\n" in texts(PAGE, "text")
    scripts = re.findall(r"^sh (\S+)\.sh$", read(PAGE), re.MULTILINE)
    assert [(ran.folder / f"{name}.{kind}").exists() for name in scripts for kind in ("sh", "ps1")] == 6 * [True]
    (folder,) = set(re.findall(r"(?:sample|export) (runs/\S+)", read(PAGE)))
    assert f" --out {folder} " in row.commands[1]
