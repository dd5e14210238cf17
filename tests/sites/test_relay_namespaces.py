"""Sites behind NAT and behind a proxy, in network namespaces. It needs root, iproute2 and nftables."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from time_limits import scale_timeout

# All processes and interfaces end with the first process of these namespaces.
UNSHARE = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
PROBE = "ip link add internet type bridge && ip link add one type veth peer name other && nft add table ip nat"


@pytest.mark.processes
@pytest.mark.parametrize("shards", [1, 2])
def test_sites_behind_nat_and_a_proxy_train_and_show_nothing_in_clear(shards, tmp_path):
    if not shutil.which("unshare") or subprocess.run([*UNSHARE, "sh", "-c", PROBE], capture_output=True).returncode:
        pytest.skip("Network namespaces with NAT need root, iproute2 and nftables.")
    command = [*UNSHARE, sys.executable, Path(__file__).with_name("relay_namespaces.py"), tmp_path, str(shards)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=scale_timeout(200), check=False)
    assert result.returncode == 0, result.stderr + result.stdout
