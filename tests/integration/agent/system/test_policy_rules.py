"""The evidence that network policies are enforced, its repair, and the wait for it, in a real network namespace."""

import json
import subprocess
import sys
import time
from pathlib import Path

import pytest
from kubefort.system import files
from kubefort_agent.core.resources import policy_wait
from kubefort_agent.system.network.policy_rules import QUEUES

# A kernel need not have nft_queue, so `counter` stands in for the expression `queue`.
SCENARIO = """
import asyncio, functools, itertools, signal, subprocess, sys
from pathlib import Path
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.settings.cluster import Cluster
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.healing.policy_enforcer import PolicyEnforcerWatcher
from kubefort_agent.features.health.network_policies import check_enforcement
from kubefort_agent.system import Host
from kubefort_agent.system.network import policy_rules

PROCESS = '''
import sys
from pathlib import Path
from kubefort_agent import raw_netlink as raw
Path("/proc/self/comm").write_text("netpol")
netlink = raw.connect(raw.NETFILTER)
header = bytes((0, 0, 0, int(sys.argv[1])))
assert raw.change(netlink, raw.message(3 << 8 | 2, raw.ACK, header + raw.attribute(1, bytes((1, 0, 0, 0))))) == 0
print(flush=True)
sys.stdin.read()
'''

def bind(queue):
    process = subprocess.Popen([sys.executable, "-c", PROCESS, queue], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert process.stdout.readline()
    return process

def nft(command):
    return subprocess.run(["nft", command], check=True, capture_output=True, text=True).stdout

def spec_with(mode):
    return NodeSpec(1, Cluster("v1.36.2", network_policies=mode), Node("w1", "10.0.0.2", "worker"), "node")

async def main():
    root = Path(sys.argv[1])
    (root / "proc").symlink_to("/proc")
    policy_rules.has_rules = functools.partial(policy_rules.has_rules, "counter")
    spec = spec_with("unmanaged")
    watcher = PolicyEnforcerWatcher(Scope(Host(root), StatusReporter("w1"), lambda: spec))
    nft("add table inet kube-network-policies; add chain inet kube-network-policies postrouting")
    nft("add rule inet kube-network-policies postrouting counter")
    await watcher.check()
    assert nft("list tables"), "a table that Kubefort's enforcer never had stays"
    assert not check_enforcement(spec, root)

    spec = spec_with("enforced")
    namesake = bind("9")
    assert check_enforcement(spec, root), "rules without a process let everything pass"
    enforcer = bind("98")
    assert not check_enforcement(spec, root)
    await watcher.check()
    await watcher.check()

    spec = spec_with("ignored")
    await watcher.check()
    assert nft("list tables"), "the enforcer still runs"

    spec = spec_with("enforced")
    nft("flush ruleset; add table inet kube-network-policies; add chain inet kube-network-policies labels")
    nft("add rule inet kube-network-policies labels counter")
    assert check_enforcement(spec, root)
    await watcher.check()
    assert enforcer.poll() is None
    await watcher.check()
    assert enforcer.wait(30) == -signal.SIGTERM
    assert namesake.poll() is None

    spec = spec_with("ignored")
    await watcher.check()
    assert not nft("list tables")

asyncio.run(main())
"""


def test_the_kernel_shows_enforcement_and_the_agent_looks_after_the_rules(tmp_path: Path) -> None:
    command = ["unshare", "--net", sys.executable, "-c", SCENARIO, str(tmp_path)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 0, result.stderr


def start_plugin(root: Path, command: str, max_wait_s: int) -> subprocess.Popen[str]:
    files.write(root / "plugin", policy_wait.script(str(root), max_wait_s), 0o755)
    environment = {"CNI_COMMAND": command, "PATH": "/usr/bin:/bin"}
    return subprocess.Popen(
        [root / "plugin"], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, env=environment, text=True
    )


@pytest.mark.parametrize(
    ("path", "content"), [(QUEUES, "   98   4242     0 2   128     0     0        0  1\n"), ("/sys/class/net/cni0", "")]
)
def test_a_pod_waits_until_the_queue_is_bound_or_another_pod_runs(tmp_path: Path, path: str, content: str) -> None:
    files.write(tmp_path / QUEUES.lstrip("/"), "  198     98     0 2   128     0     0        0  1\n")
    with start_plugin(tmp_path, "ADD", 600) as plugin:
        with pytest.raises(subprocess.TimeoutExpired):
            plugin.wait(1)
        files.write(tmp_path / path.lstrip("/"), content)
        output, _ = plugin.communicate(timeout=60)
    assert (plugin.returncode, json.loads(output)) == (0, {"cniVersion": "0.3.1"})


def test_the_wait_is_bounded(tmp_path: Path) -> None:
    began = time.monotonic()
    with start_plugin(tmp_path, "ADD", 2) as plugin:
        output, _ = plugin.communicate(timeout=60)
    assert (plugin.returncode, bool(json.loads(output)), time.monotonic() - began >= 1) == (0, True, True)


@pytest.mark.parametrize("command", ["DEL", "CHECK", "VERSION"])
def test_only_a_new_pod_waits(tmp_path: Path, command: str) -> None:
    with start_plugin(tmp_path, command, 600) as plugin:
        assert plugin.wait(60) == 0
