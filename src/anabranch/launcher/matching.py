"""The test that another site's copy of a program computes what the host's does, and its report to both."""

import asyncio
import hashlib
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from anabranch.hosted.fingerprint import BATCHES, EXAMPLES, GRADIENT, LOSS, Fingerprint, compare_fingerprints
from anabranch.hosted.site import DataRule
from anabranch.launcher.check import CheckFailed, run_check
from anabranch.launcher.failures import KnownRefusal
from anabranch.launcher.folder import SiteFolder
from anabranch.launcher.lines import say
from anabranch.launcher.sending import find_train_arguments
from anabranch.launcher.snapshot import write_snapshot
from anabranch.sites import DialError, Offer, Relay, is_variable_name, report_mismatch
from anabranch.utils.files import write_bytes
from anabranch.utils.formatting import format_name_list

_KINDS = {EXAMPLES: "examples", BATCHES: "first batches", LOSS: "first loss", GRADIENT: "first gradient"}
_VARIABLE = "$"
_CAUSES = (
    "Likely causes are a generator without a seed, another order of the files, another number of workers that pack "
    "the data (dataset_num_proc), another version of a library, or an environment variable."
)


def match_program(
    relay: Relay,
    site: SiteFolder,
    offer: Offer,
    command: Sequence[str],
    fetched: Path | None,
    *,
    allows_other_steps: bool,
) -> DataRule:
    """Run `command` briefly, compare it with that of `offer`, and return what then holds for the site's examples.

    If it has been `fetched` to a folder, that is done once for each offer. The user's own may change at any time.

    Raises:
        KnownRefusal: It differs. The host at `relay` has then received a report.
        CheckFailed: It has failed before its first step, or was stopped.
    """
    unmatched: DataRule = "own" if offer.has_own_data else "same"
    host = Fingerprint.parse(offer.fingerprint)
    if host is None or not (fetched or (unmatched == "same" and find_train_arguments(offer.command) is None)):
        return unmatched
    record = site.path / "matched"
    key = hashlib.sha256(f"{offer.digest} {offer.fingerprint}".encode(errors="replace")).hexdigest().encode()
    if fetched and record.is_file() and record.read_bytes() == key:
        return "matched"
    offer = offer if fetched else replace(offer, variables={}, files=())
    settings = {"snapshot": write_snapshot(site, fetched or Path(), offer)}
    say("Checking that the command computes here what it does at the host.")
    local = _take_fingerprint(offer, command, fetched, settings, allows_other_steps=allows_other_steps)
    missing = [name for name in filter(is_variable_name, host.variables) if name not in {*os.environ, *offer.variables}]
    differences, omissions = compare_fingerprints(host, local) if local else ({}, ["It could not be compared."])
    if differences or missing:
        with suppress(DialError):
            asyncio.run(report_mismatch(relay, [*differences, *(_VARIABLE + name for name in missing)]))
    if differences:
        findings = ", and ".join(differences.values())
        raise KnownRefusal(
            f"This site has not joined, because its program differs from the host's: {findings}. "
            f"{_describe_causes(missing)} To join with a program or data of your own, ask the host to pass --own-data"
            f"{', and add your command after the token and two dashes' if fetched else ''}."
        )
    say(" ".join(filter(None, ["No difference was found." if local else "", *omissions, _describe_variables(missing)])))
    if local and fetched:
        write_bytes(record, key)
    return "matched" if local else unmatched


def _take_fingerprint(
    offer: Offer, command: Sequence[str], folder: Path | None, settings: dict[str, str], *, allows_other_steps: bool
) -> Fingerprint | None:
    try:
        report = run_check(
            command,
            times_steps=False,
            allows_other_steps=allows_other_steps,
            environment=offer.variables,
            folder=folder,
            settings={"check": "fingerprint", "seed": offer.seed, "hash_seed": offer.hash_seed, **settings},
        )
    except CheckFailed as failure:
        if failure.is_stopped or not failure.has_trained:
            raise
        return None  # This machine may have room only for a part of a batch.
    return Fingerprint.parse(report.fingerprint)


def report_other_data(relay: Relay) -> None:
    """Tell the host at `relay` that this site's command has been refused for its examples."""
    with suppress(DialError):
        asyncio.run(report_mismatch(relay, [EXAMPLES]))


def describe_mismatch(name: str, words: Sequence[str]) -> str:
    """Return the host's message on the site `name`, which has reported these `words`. Unknown ones are left out."""
    missing = [word[1:] for word in words if word.startswith(_VARIABLE) and is_variable_name(word[1:])]
    kinds = [text for kind, text in _KINDS.items() if kind in words]
    if not kinds:
        return f"The site {name} joins. {_describe_variables(missing)}".strip()
    return (
        f"The site {name} has not joined, because its program differs in the {' and the '.join(kinds)}. "
        f"{_describe_causes(missing)} To admit sites with data of their own, start again with --own-data."
    )


def _describe_causes(missing: Sequence[str]) -> str:
    return f"{_describe_variables(missing)} {_CAUSES}".strip()


def _describe_variables(names: Sequence[str]) -> str:
    if not names:
        return ""
    kind, each = ("variable", "it") if len(names) == 1 else ("variables", "each")
    return (
        f"The program reads the {kind} {format_name_list(names)}, which only the host has set. If that is no secret, "
        f"the host can send {each} with --env {names[0]}."
    )
