"""Virtual environments for the pinned third-party packages (peers), with NumPy and torch from constraints.txt."""

import shutil
import subprocess
import sys
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

from harness.candidate import ROOT

CONSTRAINTS = ROOT.parent / "constraints.txt"
CACHE = Path.home() / ".cache" / "anabranch-benchmarks"
TORCHFT = ("torchft==0.2.0", "opentelemetry-exporter-otlp-proto-http==1.39.1", "opentelemetry-sdk==1.39.1")
FLOWER = "flwr==1.47.0"
DONE = "installed"  # marker file of a complete environment


@dataclass(frozen=True)
class Peer:
    """Third-party RBM implementation.

    Attributes:
        name: Label in the tables.
        script: File name in `candidates/`.
        package: Name on PyPI.
        versions: Versions to try, in order. Older ones are fallbacks for older Python versions.
        torch: Whether the package needs torch.
        note: Differences from plain CD-1 with momentum and weight decay.
    """

    name: str
    script: str
    package: str
    versions: tuple[str, ...]
    torch: bool
    note: str


PEERS = (
    Peer(
        "scikit-learn",
        "sklearn_rbm.py",
        "scikit-learn",
        ("1.10.0",),
        torch=False,
        note="persistent chains (SML); no momentum, no weight cost; batches in the order of the data",
    ),
    Peer(
        "learnergy",
        "learnergy_rbm.py",
        "learnergy",
        ("2.0.2",),
        torch=True,
        note="CD-1 by automatic differentiation; samples the reconstruction; weight cost on the biases, too; "
        "its fit also computes every batch's pseudo-likelihood",
    ),
    Peer(
        "rbms",
        "rbms_rbm.py",
        "rbms",
        ("0.6.0", "0.5.0"),
        torch=True,
        note="CD-1, not centered; samples the reconstruction; weight cost on the biases, too; "
        "visible biases start at the data's log-odds",
    ),
)


@dataclass(frozen=True)
class Environment:
    """Installed environment of a peer.

    Attributes:
        python: Path of the interpreter.
        version: Installed version of the peer.
        skipped_versions: Newer versions, each with the reason why it could not be installed.
    """

    python: str
    version: str
    skipped_versions: tuple[str, ...]


class NotInstalled(Exception):
    """No version of a peer could be installed."""


def environment(peer: Peer, folder: Path, python: str = sys.executable, torch_index: str | None = None) -> Environment:
    """Return a cached or new environment with the first version of `peer` that can be installed.

    Args:
        peer: Package to install.
        folder: Parent directory of all environments.
        python: Interpreter that creates the environment.
        torch_index: Package index for torch. Default: pip's index.

    Raises:
        NotInstalled: If no version can be installed. The message has pip's error for each version.
    """
    reasons: list[str] = []
    for version in peer.versions:
        home = folder / f"{peer.package}-{version}-py{python_version(python)}"
        try:
            if not (home / DONE).exists():
                _install(peer, version, home, python, torch_index)
            return Environment(str(home / "bin" / "python"), version, tuple(reasons))
        except subprocess.CalledProcessError as error:
            errors = [line for line in (error.stderr or "").splitlines() if line.startswith("ERROR")] or [str(error)]
            reasons.append(f"{version} cannot be installed: {errors[0].removeprefix('ERROR: ')}")
            print(f"{peer.package} {reasons[-1]}", flush=True)
            shutil.rmtree(home, ignore_errors=True)
    raise NotInstalled("; ".join(reasons))


def install_torchft() -> Path:
    """Return a cached directory for PYTHONPATH that holds torchft, which then uses this environment's torch."""
    try:
        return _install_beside(TORCHFT[0], TORCHFT[1:], ("--no-deps", TORCHFT[0]))
    except subprocess.CalledProcessError as error:
        raise SystemExit(
            f"{error.stderr}\ntorchft could not be installed. Without a wheel for this Python, pip builds it with "
            "cargo and protoc. Install those, or leave torchft out, as --help shows."
        ) from error


def install_flower() -> Path:
    """Return a cached directory for PYTHONPATH that holds Flower."""
    # This directory hides the environment's packages, and Numba refuses a NumPy that is newer than it knows.
    return _install_beside(FLOWER, (FLOWER, f"numpy=={metadata.version('numpy')}"))


def _install_beside(requirement: str, *calls: tuple[str, ...]) -> Path:
    home = CACHE / f"{requirement.replace('==', '-')}-py{python_version(sys.executable)}"
    if not (home / DONE).exists():
        print(f"installing {requirement} in {home} …", flush=True)
        for arguments in calls:
            _run([sys.executable, "-m", "pip", "install", "-q", "--upgrade", "--target", str(home), *arguments])
        (home / DONE).touch()
    return home


def python_version(python: str) -> str:
    """Return the major and minor version of the interpreter `python`, such as "3.12"."""
    try:
        return _run([python, "-c", "import sys; print(*sys.version_info[:2], sep='.')"]).strip()
    except (OSError, subprocess.CalledProcessError) as error:
        raise SystemExit(f"{python} is not a working Python interpreter. Pass a different --python.") from error


def _install(peer: Peer, version: str, home: Path, python: str, torch_index: str | None) -> None:
    print(f"installing {peer.package} {version} in {home} …", flush=True)
    _run([python, "-m", "venv", "--clear", str(home)])
    pip = [str(home / "bin" / "python"), "-m", "pip", "install", "-q", "-c", str(CONSTRAINTS)]
    requirement = f"{peer.package}=={version}"
    _run([*pip, "--dry-run", "--no-deps", requirement])  # Fail before the large torch download.
    if peer.torch:
        _run([*pip, *(["--index-url", torch_index] if torch_index else []), "torch"])
    _run([*pip, requirement])
    (home / DONE).touch()


def _run(command: list[str]) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout
