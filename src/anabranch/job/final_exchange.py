"""The way of a finished training's result to a site that has missed it, through the coordinator.

Every site keeps its results until the job ends. The host's own coordinator serves the host's. One that runs elsewhere
gets them when the host begins the next training. Either gets a friend's if the host has missed a trainer's end.
"""

import asyncio
from collections.abc import Coroutine
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from anabranch.errors import CommunicationError
from anabranch.hosted.site import HostedSite, process
from anabranch.sites import DialError, Relay, fetch_final, find_coordinator, find_token_address, send_final
from anabranch.utils.files import storage_error
from anabranch.utils.launch_info import get_launcher_rank
from anabranch.utils.notices import notice


def find_site_relay(hosted: HostedSite) -> Relay:
    """Return the coordinator of the `hosted` site."""
    relay = find_coordinator(find_token_address(token_file=hosted.token_file), token_file=hosted.token_file)
    assert isinstance(relay, Relay)
    return relay


def find_final(hosted: HostedSite) -> Path | None:
    """Return the file with the result of the site's next training, if the site or its coordinator has one."""
    path = hosted.get_final_path()
    if path.exists():
        return path
    is_edited = hosted.data == "matched"  # The host's script may now train further.
    if (hosted.is_first and (hosted.has_host or is_edited)) or not _may_share(hosted):
        return None
    try:
        return path if _run(fetch_final(find_site_relay(hosted), hosted.seed or 0, process.job_number, path)) else None
    except DialError as error:
        raise CommunicationError(
            f"The result of training {process.job_number} has not arrived: {error}. Run the same command again."
        ) from None
    except OSError as error:
        raise storage_error(path, error) from error


def share_earlier_finals(hosted: HostedSite) -> None:
    """Give a coordinator that runs elsewhere the host's results, before the host begins its next training."""
    if hosted.is_first and not hosted.has_host:
        for number in range(1, process.job_number):
            share_final(hosted, number)


def share_final(hosted: HostedSite, number: int) -> None:
    """Give the coordinator the result of the training with that `number`."""
    path = hosted.get_final_path(number)
    is_due = get_launcher_rank() == 0 and path.exists() and _may_share(hosted)
    if is_due and not _run(send_final(find_site_relay(hosted), hosted.seed or 0, number, path)):
        notice(f"The coordinator has not taken the result of training {number}, for the sites that have missed it.")


def _may_share(hosted: HostedSite) -> bool:
    """Return whether the coordinator can tell this job's results from those of another."""
    return hosted.has_host or hosted.seed is not None


def _run(request: Coroutine[Any, Any, bool]) -> bool:
    with ThreadPoolExecutor(1) as thread:  # The script may have an event loop.
        return thread.submit(asyncio.run, request).result()
