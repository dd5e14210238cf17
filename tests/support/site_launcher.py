"""Sites and coordinators as separately started processes, each with a log."""

import os
import re
import subprocess
from contextlib import suppress

from site_threads import wait_until
from torch_ranks import make_torchrun_command
from warm_python import python

TIMESTAMP = r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d "


class Launcher:
    def __init__(self, folder, stack):
        self._folder, self._stack = folder, stack

    def start(self, name, *arguments, processes=1):
        command = [*(make_torchrun_command(processes) if processes > 1 else [python()]), "-m", "anabranch", *arguments]
        with (self._folder / f"{name}.log").open("a") as log:
            environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1"}
            process = subprocess.Popen(command, stdout=log, stderr=log, cwd=self._folder, env=environment)
        self._stack.callback(process.wait)
        self._stack.callback(process.terminate)
        return process

    def read(self, name):
        return " ".join(re.sub(f"(?m)^{TIMESTAMP}", "", (self._folder / f"{name}.log").read_text()).split())

    def await_text(self, name, text):
        with suppress(AssertionError):
            wait_until(lambda: text in self.read(name), 120)
        assert text in self.read(name)

    def start_coordinator(self):
        process = self.start("coordinator", "coordinator", "--no-keys", "--listen", "127.0.0.1:0")
        self.await_text("coordinator", "--site NAME")
        return process, re.search(r"--join (\S+)", self.read("coordinator"))[1]
