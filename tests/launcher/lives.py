"""The life of a hosted job on machines that are folders. `lives.py FIRST LAST` runs those random ones."""

import json
import random
import shutil
import signal
import socket
import sys
import tempfile
import traceback
from contextlib import closing
from pathlib import Path

import pytest
from launched import HERE, PYTHON, Run
from site_threads import wait_until
from time_limits import scale_timeout

from anabranch.launcher.folder import SiteFolder

SCRIPT = "living_loop.py"
EVENTS = ("Ctrl-C", "SIGHUP", "kill", "exception", "second job", "change of host")
KINDS = ("validates", "accelerate", "trainer", "lightning")

_alone = {}  # the weights of the plain script, by its kind


def find_port():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


class Life:
    def __init__(self, folder, epochs=6):
        self.folder = folder
        self.runs = []
        self._environment = {"LIFE": str(folder), "EPOCHS": str(epochs), "ANABRANCH_HEARTBEAT_SECONDS": "3"}
        self._address = f"127.0.0.1:{find_port()}"
        for machine in ("a", "alone"):
            (folder / machine).mkdir()
            shutil.copy(HERE / SCRIPT, folder / machine)
        self.order("steps")

    def start(self, machine, *arguments, program=(PYTHON, "-m", "anabranch"), **variables):
        variables = self._environment | {"MACHINE": machine.partition("/")[0]} | variables
        self.runs.append(Run(self.folder / machine, [*program, *arguments], variables))
        return self.runs[-1]

    def host(self, *habits, options=(), machine="a", **variables):
        options = ("--no-check", "--address", self._address, *options)
        return self.start(machine, "host", *options, "--", "python", SCRIPT, *habits, **variables)

    def resume(self, *habits, **arguments):
        return self.host(*habits, options=["--resume"], **arguments)

    def train_alone(self, *habits):
        self.start("alone", SCRIPT, "plain", *habits, program=[PYTHON]).finish()
        return pytest.approx(self.read_result("alone"), abs=1e-9)

    def order(self, name, *, holds=True):
        (self.folder / name).touch() if holds else (self.folder / name).unlink(missing_ok=True)

    def read_result(self, machine):
        return json.loads((self.folder / f"{machine}.result").read_text())

    def read_steps(self, machines="abc"):
        rows = [line.split() for line in (self.folder / "steps").read_text().split("\n")[:-1]]
        return [int(step) for machine, step, _ in rows if machine in machines]

    def await_steps(self, machines):
        for machine in machines:
            count = len(self.read_steps(machine)) + 2
            wait_until(lambda: len(self.read_steps(machine)) >= count, 120)  # noqa: B023

    def read_saved(self):
        sites = [SiteFolder(path.parent) for path in self.folder.glob("**/.anabranch/**/saved-1.json")]
        return max((site.read_saved_step() for site in sites), default=0)

    def close(self):
        for run in self.runs:
            run.process.kill()
            run.process.wait()


class RandomLife(Life):
    """A life whose `seed` decides the kind of script, whether there are two or three sites, and what befalls them."""

    def __init__(self, folder, seed):
        super().__init__(folder, epochs=40)
        self._random = random.Random(seed)
        self._kind = KINDS[seed % len(KINDS)]
        self._machines = "abc" if seed // len(KINDS) % 2 else "ab"
        self._habits = [self._kind, "shuffles", "scheduler", *self._random.choice([[], [], ["out"], ["saves"]])]
        self.story = [*self._habits, self._machines]
        self._host = "a"
        self._invite = ("--invite", str(len(self._machines) - 1))
        self._start_host = lambda: self.resume(*self._habits)
        self._open = {machine: [] for machine in self._machines}
        self._floors = []

    @property
    def _friends(self):
        return self._machines.replace(self._host, "")

    def live(self):
        self.order("slow")
        self._open["a"].append(self.host(*self._habits, options=self._invite))
        self._invite_friends()
        self.await_steps(self._machines)
        for _ in range(self._random.choice([1, 1, 1, 2])):
            event = self._random.choice(EVENTS)
            machines = "".join(self._random.sample(self._machines, self._random.randint(1, len(self._machines))))
            self.story.append(f"{event} at {machines}")
            self._suffer(event, machines)
            self.await_steps(self._machines)
        self.order("slow", holds=False)
        for runs in self._open.values():
            runs[-1].finish()
        self._check_end()

    def _invite_friends(self):
        tokens = self._open[self._host][0].read_tokens(len(self._friends))
        self._tokens = dict(zip(self._friends, tokens, strict=True))
        for machine in self._friends:
            self._restart(machine)

    def _suffer(self, event, machines):
        if event == "second job":
            self._stop("Ctrl-C", self._host)
            self._run_second_job()
            machines = self._host
        elif event == "change of host":
            heir, *others = self._random.sample(self._friends, len(self._friends))
            signal_name = self._random.choice(["Ctrl-C", "SIGHUP"])
            if others:  # The third site then has the later state.
                self._stop(signal_name, heir)
                self.await_steps(others)
            self._stop("kill", self._host)
            self._stop(signal_name, others[0] if others else heir)
        else:
            for machine in machines:
                self._stop("Ctrl-C" if event == "exception" and machine != machines[0] else event, machine)
        assert not list(self.folder.glob("[abc].result"))
        assert not any("The job has finished" in run.output for run in self.runs)
        assert all(state != "finished" for state in self._read_states())
        self._floors.append((len(self.read_steps()), self.read_saved()))
        if event == "change of host":
            self._change_host(heir)
            return
        for machine in sorted(machines, key=lambda machine: machine == self._host):
            self._restart(machine)

    def _stop(self, event, machine):
        if event == "exception":
            self.order(f"{machine}.fails")
            self._open[machine][-1].await_text("its last training")
            self.order(f"{machine}.fails", holds=False)
            if machine == self._host:  # Its coordinator stays for the friend.
                self._open[machine][-1].await_text("coordinator stays")
            else:
                self._open[machine].pop().finish()
            return
        before = self.read_steps(machine)[-1]
        for run in reversed(self._open[machine]):
            if event == "kill":
                run.kill()
            else:
                run.process.send_signal(signal.SIGINT if event == "Ctrl-C" else signal.SIGHUP)
                run.process.wait(scale_timeout(60))
        assert event == "kill" or self.read_saved() >= before
        self._open[machine] = []

    def _restart(self, machine):
        is_host = machine == self._host
        run = self._start_host() if is_host else self.start(machine, "join", self._tokens[machine], "--yes")
        self._open[machine].append(run)

    def _run_second_job(self):
        other = self.folder / f"other-{len(self.runs)}"
        other.mkdir()
        options = ("--new", "--no-check", "--invite", "0", "--listen", "127.0.0.1:0")
        command = ("python", self.folder / "a" / SCRIPT, "shifted")
        self.start(self._host, "host", *options, "--", *command, LIFE=str(other), EPOCHS="1").finish()

    def _change_host(self, heir):
        self._host = heir
        site = max((self.folder / heir).glob(".anabranch/*/saved-1.json"), key=lambda path: path.stat().st_mtime)
        options = ("--take-over", site.parent.name, "--address", f"127.0.0.1:{find_port()}")
        self._start_host = lambda: self.start(heir, "host", *options)
        self._open[heir].append(self.start(heir, "host", *options, *self._invite))
        earlier = set(self._tokens.values())
        self._invite_friends()
        assert earlier.isdisjoint(self._tokens.values())

    def _read_states(self):
        records = [json.loads(path.read_text()) for path in self.folder.glob("**/job.json")]
        return [record["state"] for record in records if "shifted" not in record["command"]]

    def _check_end(self):
        steps = self.read_steps()
        # A trainer whose step the job has overtaken has the job's weights, and catches up its own count afterwards.
        weights = [line.split()[2] for line in (self.folder / "steps").read_text().splitlines()]
        step_of_weights = dict(sorted(zip(weights, steps, strict=True)))
        held = [step_of_weights[each] for each in weights]
        assert all(min(held[count:]) >= saved for count, saved in self._floors), self._floors
        assert steps[-1] == 200
        assert self._read_states().count("finished") == 1
        assert all(self.read_result(machine) == self.read_result("a") for machine in self._machines)
        if self._kind not in _alone:
            _alone[self._kind] = self.train_alone(*self._habits)
        assert self.read_result("a") == _alone[self._kind], (self.read_result("a"), _alone[self._kind])


def live(folder, seed):
    with closing(RandomLife(folder, seed)) as life:
        try:
            life.live()
        except BaseException as error:
            error.add_note(f"The life with the seed {seed} in {folder} had: {life.story}")
            raise
    return life.story


if __name__ == "__main__":
    for seed in range(int(sys.argv[1]), int(sys.argv[2]) + 1):
        folder = Path(tempfile.mkdtemp(prefix="life-"))
        try:
            print(seed, "passed:", live(folder, seed), flush=True)
            shutil.rmtree(folder)
        except Exception:
            print(seed, "FAILED:", traceback.format_exc()[-1500:], flush=True)
