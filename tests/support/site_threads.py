"""Sites as threads of the test's process, which meet on loopback at a real TCPStore or a real relay."""

import socket
import tempfile
import threading
import time
from concurrent.futures import Future
from contextlib import closing, nullcontext
from pathlib import Path

import torch
from time_limits import scale_timeout
from torch import nn
from torch.distributed import TCPStore

import anabranch
from anabranch.sites.transport.direct import store_client
from anabranch.sites.transport.relay.keys import KeyFolder
from anabranch.sites.transport.relay.server import RelayServer
from anabranch.sites.transport.relay.tokens import Relay


class Coordinator:
    def __init__(self):
        self.port = 0
        self.start()
        self.address = f"127.0.0.1:{self.port}"

    def start(self):
        server = socket.create_server(("127.0.0.1", self.port))
        self.port = server.getsockname()[1]
        self.store = TCPStore(
            "127.0.0.1", self.port, is_master=True, wait_for_workers=False, master_listen_fd=server.detach()
        )

    def stop(self):
        self.store = None

    def invite(self, name):
        """Return the arguments of `spread` with which the site `name` may join, beside the address."""
        return {}

    def invite_by_file(self, name):
        return {}

    def watch(self):
        """Return a context manager for an object with the `job` and the `heartbeats`."""
        return closing(store_client.StoreClient(store_client.Coordinator.find(self.address)))


class RelayCoordinator:
    """Like `Coordinator`, with new keys in a directory below `folder`."""

    def __init__(self, folder):
        self.folder = Path(tempfile.mkdtemp(dir=folder))
        self.keys, self.port = KeyFolder(self.folder / "keys"), 0
        self.keys.prepare()
        self.start()
        self.address = f"https://127.0.0.1:{self.port}"

    def start(self, local_listener=None):
        listener = socket.create_server(("127.0.0.1", self.port), backlog=4096)
        self.port = listener.getsockname()[1]
        self.server = RelayServer(listener, self.keys, local_listener=local_listener)

    def stop(self):
        self.server.close()

    def invite(self, name):
        return {"token": self.keys.invite(name).reveal()}

    def invite_by_file(self, name, **options):
        path = Path(tempfile.mkdtemp(dir=self.folder), "token")
        path.write_text(self.keys.invite(name, **options).reveal() + "\n")
        return {"token_file": path}

    def make_relay(self, name, **options):
        return Relay("127.0.0.1", self.port, self.keys.invite(name, **options))

    def watch(self):
        return nullcontext(self.server._hub)


class Crash(Exception):
    """Ends a site's loop as an error of the user's would."""


def start(function, *arguments, **keywords):
    future = Future()

    def run():
        try:
            future.set_result(function(*arguments, **keywords))
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def wait_until(condition, seconds=60):
    deadline = time.monotonic() + scale_timeout(seconds)
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def make_model(seed=0, width=8):
    model = nn.Sequential(nn.Linear(6, width), nn.Tanh(), nn.Linear(width, 2)).double()
    generator = torch.Generator().manual_seed(seed)
    for parameter in model.parameters():
        nn.init.normal_(parameter, std=0.3, generator=generator)
    return model


def take_step(model, optimizer, site, step):
    batch = torch.randn(8, 8, generator=torch.Generator().manual_seed(1000 * site + step), dtype=torch.float64)
    optimizer.zero_grad()
    nn.functional.mse_loss(model(batch[:, :6]), batch[:, 6:].abs()).backward()
    optimizer.step()


def flatten(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def train(coordinator, site, strategy="diloco", *, steps=16, before_step=None, state=None, model=None, **options):
    """Train as the site with the number `site`, and return its `Spread` with `weights` and the `first` step."""
    model = model or make_model(site)
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    options = {"site": str(site), "every": 4, "min_sites": 2} | coordinator.invite(str(site)) | options
    options = {name: value for name, value in options.items() if value is not None}
    with anabranch.spread(model, optimizer, strategy, store=coordinator.address, **options) as replica:
        if state:
            replica.load_state_dict(state)
        replica.first, replica.model = replica.steps, model
        while replica.steps < steps:
            if before_step:
                before_step(replica)
            take_step(model, optimizer, site, replica.steps)
    replica.weights = flatten(model)
    return replica


def list_contributors(replica):
    return ["".join(sorted(entry["contributors"])) for entry in replica.membership_log if entry["kind"] == "round"]
