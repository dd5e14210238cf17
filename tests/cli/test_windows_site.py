"""A site and a coordinator with Windows's Python under Wine, beside a site on Linux. `.ci/windows` runs this."""

import json
import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from site_threads import wait_until
from time_limits import scale_timeout

from anabranch.training.run_directory import RunDirectory

WINDOWS = os.environ.get("ANABRANCH_WINDOWS")
pytestmark = [pytest.mark.processes, pytest.mark.skipif(not WINDOWS, reason="run .ci/windows")]


def test_killed_windows_site_returns_with_the_same_command_and_ends_with_the_weights_of_linux(tmp_path, request):
    def start(python, arguments):
        process = subprocess.Popen(
            [python, "-m", "anabranch", *arguments.split()], cwd=tmp_path, stdin=subprocess.DEVNULL
        )
        request.addfinalizer(process.wait)
        request.addfinalizer(process.kill)
        return process

    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    for name in ("linux", "windows"):
        command = [WINDOWS, "-m", "anabranch", "invite", name, "--keys", "keys", "--address", address]
        token = subprocess.check_output(command, cwd=tmp_path, stdin=subprocess.DEVNULL, text=True)
        (tmp_path / f"{name}.token").write_text(token, encoding="utf-16")  # as Windows PowerShell redirects
    (tmp_path / "book.txt").write_text("".join(f"Boat {n} passes the mill.\n" for n in range(400)))
    start(WINDOWS, f"coordinator --keys keys --listen {address}")
    job = "--model gpt:layers=1,width=16,heads=2,context=16 --max-steps 300 --min-sites 2 --threads 1"
    linux = start(sys.executable, f"train book.txt {job} --token-file linux.token --out runs/linux")
    join = "join windows.token book.txt --threads 1 --checkpoint-seconds 0.5"
    windows = start(WINDOWS, join)
    runs = [RunDirectory(tmp_path / "runs" / name) for name in ("linux", "windows")]
    wait_until(lambda: runs[1].find_newest_model() or windows.poll() is not None, 200)
    assert windows.poll() is None
    windows.kill()
    windows.wait()
    assert start(WINDOWS, join).wait(scale_timeout(200)) == linux.wait(scale_timeout(60)) == 0
    assert any("windows" in entry.get("dropped", ()) for entry in runs[0].read_membership())
    assert runs[0].read_membership()[-1]["contributors"] == ["linux", "windows"]
    assert len({run.read_summary()["weights_sha256"] for run in runs}) == 1


def test_windows_site_joins_a_script_of_two_files_with_the_token_alone(tmp_path, request):
    host_folder, friend_folder = tmp_path / "host", tmp_path / "friend"
    (host_folder / "code").mkdir(parents=True)
    friend_folder.mkdir()
    shutil.copy(Path(__file__).parents[1] / "launcher/hosted_loop.py", host_folder / "code")
    (host_folder / "main.py").write_text("import runpy; runpy.run_path('code/hosted_loop.py')")
    options = ["--listen", "127.0.0.1:0", "--start-sites", "2", "--send", "code"]
    command = [sys.executable, "-m", "anabranch", "host", *options, "--", sys.executable, "main.py"]
    host = subprocess.Popen(command, cwd=host_folder, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)
    request.addfinalizer(host.communicate)
    request.addfinalizer(host.kill)
    command = [WINDOWS, "-m", "anabranch", "join", host.stdout.readline().split()[2], "--yes"]
    subprocess.run(command, cwd=friend_folder, stdin=subprocess.DEVNULL, timeout=scale_timeout(200), check=True)
    assert host.wait(scale_timeout(60)) == 0
    first, second = (json.loads(path.read_text()) for path in tmp_path.rglob("result-*.json"))
    assert first["weights"] == second["weights"]


def test_windows_hosts_a_script_that_linux_joins_and_kills_its_processes_when_it_is_killed(tmp_path, request):
    def start(python, *arguments):
        process = subprocess.Popen(
            [python, "-m", "anabranch", *arguments], cwd=tmp_path, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE
        )
        request.addfinalizer(process.communicate)
        request.addfinalizer(process.kill)
        return process

    shutil.copy(Path(__file__).parents[1] / "launcher/hosted_loop.py", tmp_path)
    host = start(WINDOWS, "host", "--listen", "127.0.0.1:0", "--start-sites", "2", "--", "python", "hosted_loop.py")
    token = host.stdout.readline().split()[2].decode()
    linux = start(sys.executable, "join", token, "--", sys.executable, "hosted_loop.py")
    assert host.wait(scale_timeout(200)) == linux.wait(scale_timeout(60)) == 0
    first, second = (json.loads(path.read_text()) for path in tmp_path.glob("result-*.json"))
    assert first["weights"] == second["weights"]

    (tmp_path / "child.py").write_text("import time; print('ready', flush=True); time.sleep(600)")
    (tmp_path / "parent.py").write_text("import subprocess, sys; subprocess.run([sys.executable, 'child.py'])")
    host = start(WINDOWS, "host", "--listen", "127.0.0.1:0", "--invite", "0", "--no-check", "--", "python", "parent.py")
    assert host.stdout.readline().strip() == b"ready"
    host.kill()
    host.communicate(timeout=scale_timeout(60))  # The pipe ends only once no process holds it.
