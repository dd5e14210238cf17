"""The releases of the training libraries, which another site compares with its host's. Nothing is installed."""

import sys
from collections.abc import Mapping
from contextlib import suppress
from importlib import metadata

from anabranch import __version__
from anabranch.launcher.lines import say
from anabranch.utils.formatting import format_name_list, shell_quote

_OF_TRAIN = ("torch", "transformers")
_OF_TOOLS = (
    *("accelerate", "axolotl", "bitsandbytes", "datasets", "diffusers", "lightning", "llamafactory", "ms-swift"),
    *("peft", "pytorch-lightning", "sentence-transformers", "timm", "trl", "unsloth"),
)


def list_versions() -> dict[str, str]:
    """Return the release of each library that is installed, without the variant of its build."""
    versions = {"anabranch": __version__}
    for name in (*_OF_TRAIN, *_OF_TOOLS):
        with suppress(metadata.PackageNotFoundError):
            versions[name] = metadata.version(name).partition("+")[0]
    return versions


def compare_versions(hosts: Mapping[str, str], *, is_train: bool) -> None:
    """Say which libraries differ from the `hosts`, and how to install those. Only known names are shown."""
    installed = list_versions()
    if (release := hosts.get("anabranch", __version__)) != __version__:
        say(f"The host has Anabranch {release}, and this machine {__version__}. All sites need the same release.")
    names = [name for name in _OF_TRAIN + (() if is_train else _OF_TOOLS) if name in hosts]
    if differing := [name for name in names if installed.get(name) != hosts[name]]:
        phrases = [f"{name} {hosts[name]} (here {installed.get(name, 'missing')})" for name in differing]
        pins = " ".join(shell_quote(f"{name}=={hosts[name]}") for name in differing)
        say(
            f"The host has {format_name_list(phrases, len(phrases))}. If the job uses those, install the same:",
            f"{shell_quote(sys.executable)} -m pip install {pins}",
        )
