"""`host --take-over`: another site continues a job whose host is gone, and its friends bring their checkpoints."""

import os
from dataclasses import replace
from pathlib import Path

from anabranch.errors import UsageError
from anabranch.launcher.command import format_command
from anabranch.launcher.environment import Environment
from anabranch.launcher.folder import JobFolder, JobRecord, SiteFolder
from anabranch.launcher.lines import say
from anabranch.launcher.questions import confirm, has_terminal
from anabranch.sites import Offer, SharedFiles, Token
from anabranch.utils.formatting import format_name_list, shell_quote


def advise_take_over(site: SiteFolder) -> None:
    """Print the command with which `site` continues as the host, if it has anything to continue from."""
    if site.has_state():
        say(
            f"{_describe_state(site)} If the host is gone for good, this continues the job here:",
            format_take_over(site),
        )


def check_no_stranded_site() -> None:
    """Raise a `UsageError` if a new job would begin where another site has saved an unfinished one."""
    for site in filter(SiteFolder.has_state, SiteFolder.list_joined()):
        advise_take_over(site)
        raise UsageError("This folder has an unfinished job of another host. Continue that, or pass --new.")


def take_over(name: str) -> tuple[JobFolder, JobRecord]:
    """Change to the working folder of the site `name`. Return the job of which it is now the host."""
    sites = {site.path.name: SiteFolder(site.path.resolve()) for site in SiteFolder.list_joined() if site.read_run()}
    if name not in sites:
        known = f"Pass {format_name_list(list(sites))}." if sites else "Change to the folder in which `join` has run."
        raise UsageError(f"This folder has no site {shell_quote(name)} with an unfinished job. {known}")
    site = sites[name]
    run = site.read_run()
    token = site.read_token()
    assert run is not None
    if not (token and site.has_state()):
        raise UsageError(f"The site {shell_quote(name)} has saved nothing. Take the job over at a site that has.")
    try:
        os.chdir(site.path.parents[1] / run.folder)
    except OSError:
        raise UsageError(f"The job's files are no longer in {run.folder}. Restore that folder.") from None
    os.environ.update(run.offer.variables if run.offer else {})
    if environment := site.describe("").read_note("environment"):
        os.environ.update(Environment(Path(environment)).list_variables())
    lineage = site.read_lineage()
    if lineage.hosts[-1:] != [token.name]:
        site.describe("").write_lineage(lineage._replace(hosts=[*lineage.hosts, token.name]))
    site_folder = Path(os.path.relpath(site.path)).as_posix()
    jobs = JobFolder.list_all()
    for job in jobs:
        if ((record := job.read()).site_folder, record.site_name) == (site_folder, token.name):
            return job, record
    job = JobFolder(jobs[-1].number + 1 if jobs else 1)
    options = site.describe("").read_note("options") or {}
    record = JobRecord(run.command, "begun", run_name=name, site_name=token.name, site_folder=site_folder)
    record = replace(record, relay=site.describe("").read_note("relay"), **options, **site.read_seeds() or {})
    if run.offer:
        job.write_shared(SharedFiles(run.offer, Path.cwd(), {each.name: 0 for each in run.offer.files}))
    has_files = bool(run.offer and run.offer.files)  # A site's own files are not for the others.
    record = replace(record, sends_nothing=not has_files, variables=sorted(run.offer.variables if run.offer else ()))
    record = replace(record, has_own_data=site.read_data_rule() == "own" or bool(run.offer and run.offer.has_own_data))
    say(f"This site is now the host, in {Path.cwd()}. The job has new keys, so the other sites need the new tokens.")
    return job, record


def ask_to_publish() -> bool:
    """Return whether the user lets a job that was another's upload and report from this machine."""
    if has_terminal():
        return confirm("May the command upload to a hub and report to trackers, with your logins?", "")
    say("This site uploads nothing to a hub, and reports to no tracker. --publish allows that, with your logins.")
    return False


def find_earlier_site(token: Token, offer: Offer) -> SiteFolder | None:
    """Return the idle site here that has saved the job of `offer` under an earlier host than that of `token`."""

    def has_job(site: SiteFolder) -> bool:
        # Anyone can learn a fingerprint, but only the job's sites know its seed.
        has_seed = (site.read_seeds() or {}).get("seed") in (None, offer.seed)
        return site.has_other_coordinator(token) and has_seed and site.read_lineage().origin == offer.origin

    sites = [x for x in SiteFolder.list_unfinished() if offer.origin and has_job(x)]
    idle = [site for site in sites if site.has_state() and not site.is_running()]
    site = max(idle, key=lambda site: site.read_saved_step() or 0, default=None)
    if site:
        say(f"Another site has taken over the job of {site.path.name} in this folder. {_describe_state(site)}")
    return site


def _describe_state(site: SiteFolder) -> str:
    saved = site.describe("").read_saved()
    if saved is None:
        return f"This site's run is in {site.describe('').list_checkpoints()[0]}."
    return f"This site has saved step {saved.step:,} in {os.path.relpath(saved.path)}."


def format_take_over(site: SiteFolder) -> str:
    """Return the command with which `site` continues its job as the host."""
    return format_command(["anabranch", "host", "--take-over", site.path.name])
