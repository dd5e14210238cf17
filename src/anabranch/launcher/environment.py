"""A job's own environment at another site, which adds the host's packages to those of the user.

It is a virtual environment that also searches the user's folders of packages. So pip finds torch installed, and
removes nothing there, since it changes no file outside the environment in which it runs.
"""

import hashlib
import importlib.util
import os
import shutil
import site
import subprocess
import sys
import sysconfig
import time
import venv
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from anabranch import __version__
from anabranch.launcher.folder import ROOT, locking, make_private_folder
from anabranch.launcher.lines import ProgressLine, read_last_lines, say
from anabranch.launcher.packages import Difference, list_constraints, list_differences
from anabranch.launcher.questions import ANSWER_SECONDS, confirm_while, has_terminal
from anabranch.sites import Offer
from anabranch.utils.formatting import escape_unprintable, format_count, format_name_list
from anabranch.utils.platforms import IS_WINDOWS

_FOLDER = ROOT / "environments"
_REDIRECTING = ("PIP_PYTHON", "PIP_TARGET", "PIP_ROOT")  # These would let pip install elsewhere.
_declined = set[tuple[Difference, ...]]()  # A site that stays does not ask before each job for what it can do without.


@dataclass(frozen=True)
class Environment:
    """The environment at the absolute `path`."""

    path: Path

    @property
    def packages(self) -> Path:
        """The folder of its packages."""
        return self._locate("purelib")

    @property
    def python(self) -> Path:
        """Its interpreter."""
        return self._locate("scripts") / ("python.exe" if IS_WINDOWS else "python")

    def _locate(self, kind: str) -> Path:
        return Path(sysconfig.get_path(kind, "venv", dict.fromkeys(("base", "platbase"), str(self.path))))

    def list_variables(self) -> dict[str, str]:
        """Return the variables with which a command uses it, also in a program of the user's, such as torchrun."""
        paths = [str(self.python.parent), str(Path(sys.executable).parent), os.environ.get("PATH")]
        return {
            "PATH": os.pathsep.join(filter(None, paths)),
            "PYTHONPATH": os.pathsep.join(filter(None, [str(self.packages), os.environ.get("PYTHONPATH")])),
        }

    def install(self, wanted: Sequence[Difference]) -> None:
        """Create it, and install as many of the `wanted` packages as pip can."""
        self._create()
        if self._run_pip([each.requirement for each in wanted]):
            return
        say("pip cannot install them together, so it tries each alone.")
        for each in wanted:
            if not self._run_pip(["--no-deps", each.requirement]):
                reason = escape_unprintable("".join(read_last_lines(self.path / "pip.log", 1)))
                say(f"{each.name} could not be installed: {reason}")

    def _create(self) -> None:
        venv.create(self.path, symlinks=not IS_WINDOWS, with_pip=importlib.util.find_spec("pip") is None)
        folders = [*site.getsitepackages(), *([site.getusersitepackages()] if site.ENABLE_USER_SITE else [])]
        lines = [f"import site; site.addsitedir({folder!a})\n" for folder in folders]
        (self.packages / "anabranch-user.pth").write_text("".join(lines), "ascii")
        (self.path / "constraints.txt").write_text("\n".join(list_constraints()), "utf-8")
        for name in ("pip.conf", "pip.ini"):  # The user's environment may name an index of its own.
            if Path(sys.prefix, name).is_file():
                shutil.copyfile(Path(sys.prefix, name), self.path / name)

    def _run_pip(self, arguments: Sequence[str]) -> bool:
        options = ["--no-input", "--no-user", f"--prefix={self.path}", f"--constraint={self.path / 'constraints.txt'}"]
        command = [str(self.python), "-P", "-m", "pip", "install", "--disable-pip-version-check", *options, *arguments]
        variables = {name: value for name, value in os.environ.items() if name not in _REDIRECTING}
        line = ProgressLine()
        with (self.path / "pip.log").open("ab") as log:
            pip = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=variables)
        try:
            while pip.poll() is None:
                if line.is_due:
                    line.show(f"Installing, {line.seconds:.0f} s: {''.join(read_last_lines(self.path / 'pip.log', 1))}")
                time.sleep(0.1)
        finally:
            line.close()
            pip.kill()
        return pip.wait() == 0


class JobPackages:
    """The packages that the job of `offer` needs at this site.

    Attributes:
        wanted: Those that are missing or differ, and that an index may have.
    """

    def __init__(self, offer: Offer) -> None:
        self._offer = offer
        self._differences = list_differences(offer)
        self.wanted = [each for each in self._differences if not each.is_unindexed]
        # An environment builds on the user's, and its programs name their interpreter by its absolute path.
        self._base = _hash(sys.prefix, sys.version, Path.cwd(), *sorted(list_constraints()))
        earlier = (Environment(path.absolute()) for path in sorted(_FOLDER.glob(f"{self._base}-*")))
        self._ready = next((each for each in earlier if not self._list_lacking(each)), None) if self.wanted else None

    def describe(self) -> None:
        """Name each package that is missing or differs, and another release of Anabranch."""
        if (release := self._offer.versions.get("anabranch", __version__)) != __version__:
            say(f"The host has Anabranch {release}, and this machine {__version__}. All sites need the same release.")
        if self._ready:
            say(f"The job uses the packages that were installed earlier in {os.path.relpath(self._ready.path)}.")
        elif self.wanted:
            say("The job imports these packages, which are missing here or differ from the host's:")
            print(*(f"  {each}" for each in self.wanted), sep="\n", file=sys.stderr)
        if unindexed := [each for each in self._differences if each.is_unindexed]:
            say(
                "The host has these packages from a folder or a URL, and an index may have other code under their "
                "names. Ask the host for their source, and install that yourself:"
            )
            print(*(f"  {each}" for each in unindexed), sep="\n", file=sys.stderr)

    def prepare(self, *, is_agreed: bool, is_attended: bool) -> Environment | None:
        """Return an environment with the wanted packages, if there is one, or if the user agrees to install them.

        The question waits only for a while, unless the site `is_attended`.
        """
        if self._ready or not self.wanted or not (is_agreed or self._ask(is_attended=is_attended)):
            return self._ready
        name = f"{self._base}-{_hash(*(each.requirement for each in self.wanted))}"
        environment = Environment((_FOLDER / name).absolute())
        make_private_folder(environment.path)
        say(f"Installing {format_count(len(self.wanted), 'package')} in {_FOLDER / name}.")
        try:
            with locking(environment.path / "lock") as is_locked:
                if not is_locked:
                    raise OSError("another `anabranch join` is installing there")
                environment.install(self.wanted)
        except (OSError, subprocess.SubprocessError) as error:
            say(f"The environment cannot be made: {error}. The job runs with your own packages.")
            return None
        if lacking := [each.name for each in self._list_lacking(environment)]:
            say(f"The job runs without the host's {format_name_list(lacking)}. See {_FOLDER / name / 'pip.log'}.")
        return environment

    def _list_lacking(self, environment: Environment) -> list[Difference]:
        return [each for each in list_differences(self._offer, environment.packages) if not each.is_unindexed]

    def _ask(self, *, is_attended: bool) -> bool:
        if has_terminal() and tuple(self.wanted) not in _declined:
            say("pip can install them from your index, in an environment of the job's own. Yours stays as it is.")
            deadline = time.monotonic() + ANSWER_SECONDS
            if confirm_while("Install them?", None if is_attended else lambda: time.monotonic() < deadline):
                return True
        if all(each.installed for each in self.wanted):
            _declined.add(tuple(self.wanted))
        say("The job runs with your own packages. With --install, it gets the host's in an environment of its own.")
        return False


@contextmanager
def using_environment(environment: Environment | None) -> Iterator[None]:
    """Let the commands that start inside the context use the `environment`, if there is one."""
    variables = environment.list_variables() if environment else {}
    earlier = {name: os.environ.get(name) for name in variables}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name, value in earlier.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value


def _hash(*parts: object) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:8]
