"""Sites as threads of the test's process, which meet at a real TCPStore on loopback."""

import socket
import threading
import time
from concurrent.futures import Future

import torch
from time_limits import scale_timeout
from torch import nn
from torch.distributed import TCPStore

import anabranch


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
    options = {"site": str(site), "every": 4, "min_replicas": 2} | options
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
