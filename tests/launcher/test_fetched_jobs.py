"""`anabranch join TOKEN` alone, against a coordinator of the test that offers whatever it likes."""

import asyncio
import hashlib
import io
import json
import os
import re
import shutil
import socket
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from launched import PYTHON, UNCHECKED, make_starter
from site_threads import wait_until

from anabranch.cli.main import main
from anabranch.cli.status import format_status
from anabranch.launcher import download
from anabranch.launcher.failures import Failure, advise_host
from anabranch.launcher.fetching import is_only_data
from anabranch.launcher.folder import SiteFolder
from anabranch.sites import (
    MAX_FILES,
    DialError,
    FileChanged,
    KeyFolder,
    Offer,
    OfferedFile,
    Relay,
    RelayServer,
    SharedFiles,
    Token,
    fetch_files,
    fetch_offer,
    find_token_address,
)
from anabranch.sites.transport.relay import messages
from anabranch.sites.transport.relay.dialer import open_websocket
from anabranch.sites.transport.relay.pages import render_page
from anabranch.training.run_directory import RunDirectory

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="uses links")]

SCRIPT = b"import json, sys; json.dump(sys.argv[1:], open('ran.json', 'w'))"
NOT_JOINED = 3


class Host:
    def __init__(self, folder):
        self.folder = folder
        self.keys = KeyFolder(folder / "keys")
        self.keys.prepare()
        self.shared = None
        listener = socket.create_server(("127.0.0.1", 0))
        self.port = listener.getsockname()[1]
        self.server = RelayServer(listener, self.keys, lambda: self.shared)
        self.token = self.invite("west")
        self.site = SiteFolder.of_token(self.token)

    def close(self):
        self.server.close()

    def invite(self, name, **options):
        return self.keys.invite(name, **options).with_hosts(f"127.0.0.1:{self.port}")

    def offer(self, contents=None, command=("python", "job.py"), **fields):
        contents = {"job.py": SCRIPT} | (contents or {}) if "data_arguments" not in fields else contents
        files = []
        for name, content in contents.items():
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_bytes(content)
            files.append(OfferedFile(name, len(content), hashlib.sha256(content).hexdigest()))
        stamps = {name: (self.folder / name).stat().st_mtime_ns for name in contents}
        self.shared = SharedFiles(Offer(list(command), files, **fields), self.folder.resolve(), stamps)

    def claim(self, **fields):
        self.shared = SharedFiles(replace(Offer(["python"]), **fields), self.folder, {})


@pytest.fixture
def host(tmp_path, monkeypatch):
    (tmp_path / "friend").mkdir()
    monkeypatch.chdir(tmp_path / "friend")
    monkeypatch.setenv("no_proxy", "*")
    with closing(Host(tmp_path / "host")) as running:
        yield running


@pytest.fixture
def join(host, capsys, monkeypatch):
    def run(*options, code=NOT_JOINED, answer=None, token=None):
        terminal = io.StringIO(answer or "")
        terminal.isatty = lambda: answer is not None
        monkeypatch.setattr(sys, "stdin", terminal)
        result = main(["join", (token or host.token).reveal(), *options])
        output = capsys.readouterr().err
        assert result == code, output
        return output

    return run


def test_command_and_files_are_shown_and_nothing_happens_without_agreement(host, join):
    host.offer({"data/a.txt": b"abc"})
    output = join(code=2)
    for text in ("  python job.py\n", "3 B  data/a.txt", "whatever you can", "pass --yes"):
        assert text in output
    assert "Nothing was fetched or run" in join(code=2, answer="\n")
    assert not host.site.files.exists()


def test_question_comes_once_and_again_if_the_command_or_a_file_changes(host, join):
    host.offer()
    assert "Run it?" in join(answer="y\n")
    assert (host.site.files / "ran.json").exists()
    output = join()
    assert "Run it?" not in output
    assert "Fetching" not in output
    host.offer(command=["python", "job.py", "more"])
    assert "have changed" in join(code=2)
    host.offer({"job.py": SCRIPT + b"\n"})
    assert "have changed" in join(code=2)


def test_arguments_reach_no_shell_and_are_shown_as_text(host, join):
    words = ["$(touch injected)", "; touch injected", "*", "\x1b[2J"]
    host.offer(command=["python", "job.py", *words])
    output = join("--yes")
    assert json.loads((host.site.files / "ran.json").read_text()) == words
    assert "\x1b" not in output
    assert not list(Path().rglob("injected"))


def test_missing_and_differing_packages_are_named_and_yes_installs_none(host, join):
    versions = {"torch": "1.0", "made-up": "1.0", "numpy": "1.0", "pytest": pytest.__version__, "trl": "1; touch a"}
    host.offer(versions=versions | {"fork": "2"}, unindexed=["fork"])
    output = join("--yes")
    listed = re.findall(r"^  (\S+) (\S+) \((\w+)", output, re.MULTILINE)
    assert listed == [("made-up", "1.0", "missing"), ("numpy", "1.0", "here"), ("fork", "2", "missing")]
    assert (host.site.files / "ran.json").exists()
    assert not Path(".anabranch/environments").exists()


@pytest.mark.parametrize(
    ("script", "line", "advice"),
    [
        (
            "open('table.csv')",
            "FileNotFoundError: [Errno 2] No such file or directory: 'table.csv'",
            "--send table.csv",
        ),
        ("import helper", "ModuleNotFoundError: No module named 'helper'", "--send helper.py"),
        ("import made_up", "ModuleNotFoundError: No module named 'made_up'", "lacks a package"),
        ("raise MemoryError", "MemoryError", "memory seems too small"),
        ("raise ValueError('a\\nhf_' + 'x' * 34)", "ValueError: a (a secret)", "whole error"),
        ("raise SystemExit(1)", "The command has ended with the code 1.", "whole error"),
    ],
)
def test_host_gets_the_line_of_an_error_and_advice_that_fits_it(script, line, advice, host, join, monkeypatch):
    host.offer({"job.py": script.encode()})
    assert ("--send" in join("--yes", code=1)) == ("open" in script)
    monkeypatch.chdir(host.folder)
    for name in ("table.csv", "helper.py"):
        Path(name).touch()
    failure = Failure.parse(host.server.reports.mismatches["west"])
    assert failure.line == line
    assert advice in advise_host(failure)
    assert ("--send" in advise_host(failure)) == ("--send" in advice)


def test_status_and_page_show_a_failure_as_plain_text_until_the_site_returns(host, join):
    host.offer()
    host.server.reports.failures["west"] = "\x1b[2J<b>"
    wait_until(lambda: "failures" in host.server.status["relay"])
    assert "The site west has failed: \\x1b[2J<b>" in format_status(host.server.status)
    assert "has failed: \\x1b[2J&lt;b&gt;" in render_page(host.server.status)
    join("--yes")
    assert not host.server.reports.failures


@pytest.mark.parametrize(
    "name",
    [
        "../up",
        "/root",
        "a/../../up",
        "a\\..\\up",
        "C:up",
        "a//b",
        ".git/config",
        "NUL.txt",
        "a/b.",
        "a\x1bb",
        "x" * 161,
        "",
    ],
)
def test_name_that_is_unsafe_on_any_system_refuses_the_whole_job(name, host, join):
    host.claim(files=[OfferedFile(name, 0, "0" * 64)])
    assert "This job is refused, because the name" in join("--yes", code=2)
    assert not host.site.files.exists()


@pytest.mark.parametrize(
    ("fields", "problem"),
    [
        ({"files": [OfferedFile(name, 0, "0" * 64) for name in ("A", "a")]}, "two files or folders"),
        ({"files": [OfferedFile(name, 0, "0" * 64) for name in ("a", "a/b")]}, "two files or folders"),
        ({"files": [OfferedFile("a", 0, "../hash")]}, "no valid name, size and hash"),
        ({"files": [OfferedFile("a", 0, "0" * 64)] * (MAX_FILES + 1)}, "the limit is 50,000"),
        ({"command": "python job.py"}, "not a list"),
        ({"command": ["x" * 9000]}, "at most 8,000"),
    ],
)
def test_malformed_offer_is_refused(fields, problem, host, join):
    host.claim(**fields)
    assert problem in join("--yes", code=2)


def test_free_space_is_checked_before_the_first_byte(host, join):
    host.claim(files=[OfferedFile("huge", 2 * shutil.disk_usage(".").total, "0" * 64)])
    assert "but this disk has only" in join("--yes", code=1)


def test_link_in_the_jobs_folder_leads_no_file_out(host, join, tmp_path):
    host.offer({"data/planted": b"x"})
    host.site.files.mkdir()
    (host.site.files / "data").symlink_to(tmp_path)
    assert "out of the job's folder" in join("--yes", code=2)
    assert not (tmp_path / "planted").exists()


def test_file_that_is_no_longer_offered_is_deleted_before_the_command_runs(host, join):
    host.offer({"torch.py": b"x"})
    join("--yes")
    host.offer()
    join("--yes")
    assert sorted(path.name for path in host.site.files.iterdir()) == ["job.py", "ran.json"]


@pytest.mark.parametrize(
    ("arguments", "is_data"),
    [
        (["--data=data", "--target=price"], True),
        (["--data=data", "--model=data.code:make"], False),
        (["--data=data", "--out=/anywhere"], False),
        (["--data", "data"], False),
        (["--data=data/other.csv"], False),
        (None, False),
    ],
)
def test_only_a_job_of_plain_data_needs_no_question(arguments, is_data):
    assert is_only_data(Offer(["anabranch"], [OfferedFile("data/code.py", 0, "")], arguments)) == is_data


@pytest.mark.parametrize("path", ["/etc/passwd", "diary.txt", "../diary.txt"])
def test_job_of_data_cannot_make_a_site_read_its_own_files(path, host, join):
    Path("diary.txt").write_text("private")
    host.offer({}, data_arguments=[f"--data={path}"])
    assert "The host has not sent its data" in join(code=2)


def test_read_only_revoked_and_unknown_tokens_get_no_offer_and_no_file(host):
    host.offer()
    tokens = [host.invite("reader", is_read_only=True), host.invite("gone"), replace(host.token, secret="x" * 43)]
    host.keys.revoke("gone")
    for token in tokens:
        relay = Relay("127.0.0.1", host.port, token)
        for request in (fetch_offer(relay), fetch_files(relay, [(host.shared.offer.files[0], 0)], pytest.fail)):
            with pytest.raises(DialError) as caught:
                asyncio.run(request)
            assert caught.value.cause == "token"


def test_site_can_neither_define_the_command_nor_name_another_file(host):
    host.offer()
    relay = Relay("127.0.0.1", host.port, host.token)

    async def send(text):
        async with open_websocket(relay, messages.FILES_PATH, {}, 10) as connection:
            await connection.send_str(text)
            return (await connection.receive(10)).data

    assert asyncio.run(send(Offer(["evil"]).text)) == 1008  # the code that closes a connection for its conduct
    assert asyncio.run(fetch_offer(relay)).command == ["python", "job.py"]
    with pytest.raises(FileChanged):
        asyncio.run(fetch_files(relay, [(OfferedFile("", 1, "keys/tls/key.pem"), 0)], pytest.fail))


def test_file_that_the_host_has_replaced_is_not_sent(host, join):
    host.offer({"data": b"public"})
    (host.folder / "data").unlink()
    (host.folder / "data").symlink_to(host.keys.path / "tls/key.pem")
    assert "data has changed at the host" in join("--yes", code=2)
    assert not any(b"KEY" in path.read_bytes() for path in Path().rglob("*") if path.is_file())


def test_transfer_continues_a_partial_file_and_repeats_a_damaged_one(host, join):
    contents = {"big": os.urandom(3_000_000), "spoiled": os.urandom(1000), "empty": b"", "twin/job.py": SCRIPT}
    host.offer(contents)
    (partials := host.site.path / "partial").mkdir(parents=True)
    (partials / hashlib.sha256(contents["big"]).hexdigest()).write_bytes(contents["big"][:2_000_000])
    (partials / hashlib.sha256(contents["spoiled"]).hexdigest()).write_bytes(b"wrong")
    output = join("--yes")
    assert "Fetching 3 files, 1 MB" in output
    assert "spoiled has arrived damaged" in output
    (host.site.files / "big").write_bytes(bytes(3_000_000))
    assert "Fetching 1 file, 3 MB" in join()
    assert {name: (host.site.files / name).read_bytes() for name in contents} == contents
    assert "Fetching" not in join("--yes", token=host.invite("north"))


def test_content_that_never_fits_its_hash_ends_with_an_error(host, join):
    host.offer()
    wrong = [host.shared.offer.files[0]._replace(digest="0" * 64)]
    host.shared = host.shared._replace(offer=replace(host.shared.offer, files=wrong))
    assert "keeps arriving damaged" in join("--yes", code=1)
    assert not (host.site.files / "job.py").exists()


def test_transfer_survives_a_broken_connection(host, join, monkeypatch):
    host.offer({"big": (content := os.urandom(2_000_000))})
    counts = iter(range(10**6))

    def count(_size):
        if next(counts) == 10:
            for guest in list(host.server._guests):  # The server removes each that is shut down.
                guest.request.transport.get_extra_info("socket").shutdown(socket.SHUT_RDWR)

    monkeypatch.setattr(download, "ByteProgress", lambda *_: SimpleNamespace(count=count, close=int))
    join("--yes")
    assert (host.site.files / "big").read_bytes() == content


def test_token_tries_its_addresses_and_shows_its_secret_to_no_other_certificate(host, join, tmp_path):
    host.offer()
    keys = KeyFolder(tmp_path / "stranger")
    keys.prepare()
    with closing(RelayServer(socket.create_server(("127.0.0.2", host.port)), keys)) as stranger:
        token = host.token.with_hosts(f"127.0.0.3,127.0.0.2,127.0.0.1:{host.port}")
        assert Token.parse(token.reveal(), "") == token
        assert find_token_address(token=token.reveal()) == f"https://127.0.0.1:{host.port}"
        output = join(code=2, token=token.with_hosts(f"127.0.0.3,127.0.0.2:{host.port}"))
        assert "Another coordinator answers there" in output
        assert "--address HOST:" in join(code=2, token=token.with_hosts(f"127.0.0.3,[::1]:{host.port}"))
        join("--yes", token=token)  # From now on, the site would wait for its host.
        assert "unknown" not in stranger._refusals


@pytest.mark.parametrize("address", [None, "hub.example.org:29400"])
def test_tokens_of_earlier_versions_stay_as_they_are(address):
    text = "anabranch2.aHViLmV4YW1wbGUub3JnOjI5NDAw." if address else "anabranch1."
    text += f"d2VzdA.{'A' * 43}.{'s' * 43}"
    token = Token.parse(text, "")
    assert (token.name, token.hosts, token.reveal()) == ("west", (), text)
    assert find_token_address(token=text) == (address and f"https://{address}")


@pytest.mark.processes
def test_friend_in_an_empty_folder_joins_a_job_of_train_without_a_question(request, tmp_path):
    start = make_starter(request, tmp_path)
    (tmp_path / "host").mkdir()
    (tmp_path / "host/book.txt").write_text("".join(f"Boat {n} passes the mill.\n" for n in range(400)))
    job = "train book.txt --model gpt:layers=1,width=16,heads=2,context=16 --max-steps 5 --test-fraction 0.1"
    host = start("host", *UNCHECKED, "--start-sites", "2", "--", PYTHON, "-m", "anabranch", *job.split())
    friend = start("join", host.read_token(), "--threads", "1", place="friend")
    assert "split each batch" in friend.finish()
    assert "kB  book.txt" in host.finish()
    assert "too good" not in friend.output + host.output
    assert len({RunDirectory(path).read_summary()["weights_sha256"] for path in tmp_path.glob("*/runs/*")}) == 1


@pytest.mark.processes
@pytest.mark.parametrize("copy", ["sorted", "other"])
def test_own_copy_holds_out_the_hosts_rows_or_else_both_scores_are_doubted(copy, request, tmp_path):
    start = make_starter(request, tmp_path)
    rows = [f"{n * 37 % 101},{n * n % 89},{'ab'[n % 2]}\n" for n in range(200)]
    for place, lines in {"host": rows, "friend": sorted(rows) if copy == "sorted" else rows[:120]}.items():
        (tmp_path / place).mkdir()
        (tmp_path / place / "table.csv").write_text("".join(["x,z,label\n", *lines]))
    job = "anabranch train table.csv --target label --max-steps 6 --test-fraction 0.3"
    host = start("host", *UNCHECKED, "--start-sites", "2", "--send-nothing", "--", *job.split())
    friend = start("join", host.read_token(), "table.csv", place="friend")
    for output in (friend.finish(), host.finish()):
        assert ("probably has another file" in output) == (copy == "other")
        assert ("% (may be too good)" in output) == (copy == "other")
        assert ("140 training and 60 test" in output) or copy == "other"
