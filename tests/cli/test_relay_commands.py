"""`invite`, `revoke`, `status` and `doctor --join`. `test_join.py` uses them beside separately started sites."""

import json
import re
import socket
from contextlib import redirect_stdout
from dataclasses import replace

import pytest
from site_threads import Coordinator, Crash, RelayCoordinator, train

from anabranch.cli.diagnostics.coordinator_check import check_coordinator
from anabranch.cli.main import main
from anabranch.cli.status import format_status
from anabranch.sites.log.heartbeats import Heartbeat, SiteStatus
from anabranch.sites.log.job import Job, Position
from anabranch.sites.monitoring.monitor import JobMonitor
from anabranch.sites.transport.relay.keys import KeyFolder
from anabranch.sites.transport.relay.tokens import Token
from anabranch.utils.platforms import IS_WINDOWS


@pytest.fixture
def relay(tmp_path):
    relay = RelayCoordinator(tmp_path)
    yield relay
    relay.stop()


def read_output(capsys):
    return " ".join("".join(capsys.readouterr()).split())


def test_invite_prints_only_the_token_and_closes_its_file_to_others(tmp_path, capsys):
    keys, path = KeyFolder(tmp_path / "keys"), tmp_path / "token"
    for remark in ("Created new keys", "0/2 already has a token, which stays valid"):
        with path.open("w") as file, redirect_stdout(file):
            assert main(["invite", "0/2", "--keys", str(keys.path), "--read-only"]) == 0
        assert remark in read_output(capsys)
    assert keys.find(Token.parse(path.read_text(), "It").secret)[1:] == ("0/2", True)
    assert IS_WINDOWS or path.stat().st_mode & 0o777 == 0o600
    assert main(["revoke", "0/2", "--keys", str(keys.path)]) == 0
    assert read_output(capsys) == "Revoked 2 tokens of 0/2."


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("invite east", "--keys is missing"),
        ("invite a#b --keys keys", "letters, digits and the signs"),
        ("revoke east --keys keys", "no valid token for east. Check that this is the coordinator's folder"),
        ("status https://127.0.0.1:1", "needs a token"),
        ("status https://127.0.0.1:1 --token-file none", "Cannot read the token in none"),
        ("status 127.0.0.1:1 --token-file none", "Add https://"),
        ("doctor --token-file none", "Cannot read the token in none"),
        ("train --token-file none", "Cannot read the token in none"),
        ("train --strategy diloco --every 4 --join 127.0.0.1:1 --site a --token-file none", "Add https://"),
        ("train --strategy diloco --every 4 --join https://127.0.0.1:1", "needs a token"),
    ],
)
def test_mistake_is_explained_and_creates_nothing(command, message, capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert main(command.split()) == 2
    assert message in read_output(capsys)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--model mlp --strategy allreduce --overlap", "Remove --overlap"),
        ("--strategy diloco --every 4 --site west", "named west, but its token is for east"),
        ("--strategy diloco --every 4 --token TOKEN", "--token"),
        ("--strategy diloco --every 4 --site TOKEN", "its token is for east"),
        ("--strategy TOKEN", "strategy"),
    ],
)
def test_train_refuses_before_it_connects_and_shows_no_token(options, message, capsys, tmp_path, monkeypatch):
    token = Token("east", bytes(32), "s" * 43).reveal()
    monkeypatch.setenv("ANABRANCH_TOKEN", token)
    monkeypatch.chdir(tmp_path)
    assert main(["train", "--join", "https://127.0.0.1:1", *options.replace("TOKEN", token).split()]) == 2
    assert message in (output := read_output(capsys))
    assert "sssss" not in output


@pytest.mark.slow
def test_doctor_names_the_part_that_is_wrong(relay, tmp_path, capsys):
    token = relay.keys.invite("east")
    with socket.create_server(("127.0.0.1", 0)) as probe:
        closed = f"127.0.0.1:{probe.getsockname()[1]}"
    cases = [
        (f"https://{closed}", token, "port", "nothing listens on that port"),
        (relay.address, replace(token, fingerprint=bytes(32)), "TLS", "its certificate is not the one in the token"),
        (relay.address, replace(token, secret="x" * 43), "token", "does not know this token"),
        (closed, None, "port", "nothing listens on that port"),
        (relay.address.removeprefix("https://"), None, "port", "begins with https:// if it has keys"),
    ]
    for address, wrong, name, message in cases:
        (tmp_path / "token").write_text(wrong.reveal() if wrong else "")
        options = [
            "--join",
            address,
            "--json",
            tmp_path / "out.json",
            *(["--token-file", tmp_path / "token"] * bool(wrong)),
        ]
        assert main(["doctor", *map(str, options)]) == 1
        *passed, problem = json.loads((tmp_path / "out.json").read_text())["findings"]
        assert (problem["name"], {each["state"] for each in passed} - {"ok"}) == (name, set())
        assert message in read_output(capsys)


@pytest.mark.slow
@pytest.mark.parametrize("path", ["direct", "relay"])
def test_doctor_prints_the_link_as_options_that_plan_takes(path, relay, tmp_path):
    coordinator = relay if path == "relay" else Coordinator()
    link = check_coordinator(coordinator.address, coordinator.invite_by_file("east").get("token_file"), 0.1)[-1]
    options = re.search(r"--bandwidth \S+ --latency \S+", link.text)[0].split()
    job = ["--model", "125M", "--tokens", "1B", "--gpus", "16", "--sites", "2", "--strategies", "diloco --every 100"]
    assert main(["plan", *job, *options, "--out", str(tmp_path / "plan")]) == 0


@pytest.mark.slow
def test_status_of_a_bare_store_shows_the_round_and_a_site_that_has_gone(capsys):
    def crash(replica):
        if replica.steps == 9:
            raise Crash

    with pytest.raises(Crash):
        train(coordinator := Coordinator(), 0, min_sites=1, before_step=crash)
    assert main(["status", coordinator.address]) == 0
    columns = "site step (work done )?(link )?state"  # The last heartbeat may be older than a measurement.
    assert re.fullmatch(rf"Round 2, 1 site\. {columns} 0 .* silent Options: .*", read_output(capsys))


def test_status_fits_a_terminal_and_escapes_what_sites_send():
    sites = ["a-site-with-a-rather-long-name#1", "\x1b[2J#2"]
    job = Job(attempt="1", position=Position(1, 12345, 0), members=sites, dropped={"b#3": "it is\nlate " * 20})
    figures = {"step": 1234567, "loss": 2.34567, "tokens_per_second": 1.5e6, "link_bytes_per_second": 1e8}
    figures["round_loss"] = (12345, 2.5)
    heartbeats = {f"{site}#0": Heartbeat(SiteStatus(**figures)) for site in sites}
    heartbeats[f"{sites[1]}#0"].renew(SiteStatus(**figures, missing=1))
    lines = list(format_status(JobMonitor().observe(job, heartbeats)))
    assert max(map(len, lines)) <= 80
    assert all(line.isprintable() for line in lines)
    text = " ".join(" ".join(lines).split())
    assert "1,234,567 2.346 1,500,000 800 Mbit/s trains" in text
    assert "1,234,567 2.346 0 800 Mbit/s waits for 1 more to join" in text


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("doctor --token-file old.token", "no effect without --join"),
        ("train --token-file old.token", "--token-file has no effect without --join"),
        ("join old.token", "has no address. Add --join"),
        ("status --token-file old.token", "needs ADDRESS"),
        ("invite west --keys keys --address hub", "has no port"),
        ("invite west --keys keys --address 0.0.0.0:29400", "No site can connect"),
    ],
)
def test_token_without_a_usable_address_is_explained(command, message, capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert main(["invite", "east", "--keys", "keys"]) == 0
    (tmp_path / "old.token").write_text(capsys.readouterr().out)
    assert main(command.split()) == 2
    assert message in " ".join(capsys.readouterr().err.split())
