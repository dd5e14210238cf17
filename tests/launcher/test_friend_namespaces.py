"""A friend with only the token, in network namespaces. It needs root, iproute2 and nftables, and one case sshd."""

import json
import shutil
import subprocess

import pytest
from launched import HERE, PYTHON
from time_limits import scale_timeout

UNSHARE = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
PROBE = "ip link add internet type bridge && ip link add one type veth peer name other && nft add table ip nat"
# The arguments of `host`, and the files in which both sites leave their weights.
JOBS = {
    "train": (
        "-- anabranch train train.txt --model gpt:layers=1,width=16,heads=2,context=16 --max-steps 5",
        "runs/*/model.safetensors",
    ),
    "trl": (
        "-- trl sft --model_name_or_path model --dataset_name chats --output_dir out --max_steps 4 --report_to none "
        "--use_cpu true --bf16 false",
        "**/out/model.safetensors",
    ),
    "script": ("--send hosted_loop.py -- python main.py", "**/result-*.json"),
}


pytestmark = [pytest.mark.processes, pytest.mark.timeout(scale_timeout(600))]


@pytest.fixture(autouse=True)
def _needs_namespaces():
    if not shutil.which("unshare") or subprocess.run([*UNSHARE, "sh", "-c", PROBE], capture_output=True).returncode:
        pytest.skip("Network namespaces with NAT need root, iproute2 and nftables.")


@pytest.mark.parametrize(
    ("network", "job"),
    [
        ("shared", "train"),
        ("ipv6", "script"),
        pytest.param("forwarded", "trl", marks=pytest.mark.full_only),
        ("ssh", "script"),
    ],
)
def test_friend_in_an_empty_folder_ends_with_the_hosts_weights(network, job, tmp_path):
    if network == "ssh" and not shutil.which("sshd"):
        pytest.skip("A tunnel needs the sshd of OpenSSH.")
    (folder := tmp_path / "host").mkdir()
    if job == "trl":
        from tool_inputs import write_inputs

        write_inputs(folder)
    (folder / "train.txt").write_text("".join(f"Boat {n} passes the mill.\n" for n in range(400)))
    (folder / "main.py").write_text("import hosted_loop")
    shutil.copy(HERE / "hosted_loop.py", folder)
    arguments, pattern = JOBS[job]
    command = [*UNSHARE, PYTHON, HERE / "friend_namespaces.py", tmp_path, network, *arguments.split()]
    result = subprocess.run(command, capture_output=True, text=True, timeout=scale_timeout(300), check=False)
    assert result.returncode == 0, result.stderr
    [first], [second] = ([*(tmp_path / name).glob(pattern)] for name in ("host", "friend"))
    read = (lambda path: json.loads(path.read_text())["weights"]) if job == "script" else type(first).read_bytes
    assert read(first) == read(second)


@pytest.mark.parametrize(
    "words",
    [
        pytest.param("train home home", marks=pytest.mark.core),
        *(
            pytest.param(words, marks=pytest.mark.full_only)
            for words in ("train double double", "train home symmetric", "train home noudp", "survive home home")
        ),
        *(pytest.param(f"{scenario} home home", marks=pytest.mark.full_only) for scenario in ("lend", "take_over")),
        "diagnose home home",
    ],
)
def test_homes_without_a_reachable_port_meet_across_the_internet(words, tmp_path):
    command = [*UNSHARE, PYTHON, HERE / "home_routers.py", tmp_path, *words.split()]
    result = subprocess.run(command, capture_output=True, text=True, timeout=scale_timeout(500), check=False)
    assert result.returncode == 0, result.stderr
