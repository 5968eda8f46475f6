"""`status`, `doctor` and the support bundle tell the truth."""

from __future__ import annotations

import json
import tempfile
from pathlib import Path

from tests.support import planted
from tests.support.cluster import restores
from tests.support.cluster.findings import errors, frozen
from tests.support.cluster.operator import Operator

VRRP_KEYS = "/var/lib/kubefort/coordinator/secrets/[sv]*-key-[0-9]"
"""The keys of the virtual IP and of the Service addresses."""


def doctor_tries_pods_on_all_nodes(operator: Operator) -> None:
    output = operator.first.run("sh", "-c", "kfctl doctor 2>&1")
    assert f"with pods on {len(operator.hosts)} node(s) just now" in output
    left = ("pods,services", "--namespace=kubefort-check")
    operator.retry("no pod is left", lambda: not operator.get(*left)["items"], 20)


def frozen_processes_are_reported_at_once(operator: Operator) -> None:
    worker = operator.workers[0]
    control_plane = operator.control_planes[-1]
    processes = (rf"^\S*{name}( |$)" for name in ("containerd", "kubelet", "kube-scheduler", "kube-proxy"))
    with frozen(operator, control_plane, *processes):
        found = errors(operator)
    unhealthy = {each["subject"] for each in found if each["reason"] == "ComponentUnhealthy"}
    assert unhealthy == {"containerd", "kubelet", "kube-scheduler"}
    assert "KubeProxyUnhealthy" in {each["reason"] for each in found}
    with frozen(operator, worker, "sbin/kubefort-agent run"):
        assert {error["reason"] for error in errors(operator, "status")} & {"AgentNotResponding", "AgentDisconnected"}


def a_support_bundle_has_no_keys(operator: Operator) -> None:
    host = operator.first
    token = operator.token()[4]
    keys = "/etc/kubernetes/pki/*.key /var/lib/kubefort/identity/tls.key /var/lib/kubefort/coordinator/pki/*.key"
    script = (
        f"grep -hv -e ^- -e '^#' {keys} | awk 'length > 40';"
        "grep -rho 'secret: .*' /var/lib/kubefort/secrets | cut -c9-;"
        f"for key in {VRRP_KEYS}; do test -s $key; od -An -v -tx1 -w32 $key | tr -d ' '; done"
    )
    values = host.run("sh", "-ec", script).split()
    assert len(values) > 10
    # Secrets are also found across lines, so the mark starts with a character that cannot continue a key.
    logged = [f"#planted {each}" for each in (*(x for value in values for x in planted.forms(value.encode())), token)]
    host.write("/root/planted", "\n".join(logged) + "\n")
    # The journal attributes a line to the unit in whose control group its writer runs, if the writer still runs.
    groups = "/sys/fs/cgroup/{,systemd/,unified/}system.slice/kubelet.service"
    into_kubelet = f'for each in {groups}; do echo $$ >"$each/cgroup.procs"; done'
    arrived = f'[ "$(journalctl -u kubelet -o cat | grep -c "^#planted")" = {len(logged)} ]'
    writer = f'printf "%s\\n" "$(cat /root/planted)"; until {arrived}; do sleep 0.2; done'
    host.run("bash", "-c", f"{into_kubelet}; systemd-cat sh -c '{writer}'", timeout=60)
    for name, stopped in (("cluster", ()), ("alone", ("kubefort-agent", "kubefort-coordinator"))):
        for unit in stopped:
            host.run("systemctl", "stop", unit)
        with operator.steps.step(f"support bundle of the {name}"):
            operator.kfctl("support-bundle", f"--output-file=/root/{name}.tar.gz")
        with tempfile.TemporaryDirectory() as directory:
            files = planted.read(restores.download(host, f"/root/{name}.tar.gz", Path(directory)))
        print(files["index.json"])
        assert [each["status"] for each in json.loads(files["index.json"])["hosts"]] == ["collected"]
        assert planted.leaks(files, [each.encode() for each in (*values, token[7:])]) == []
        assert files["hosts/cp1/logs/kubelet.log"].count("#planted ") == len(logged)
        assert host.address in files["hosts/cp1/facts/addresses.txt"]
        assert "KUBE-SERVICES" in files["hosts/cp1/facts/firewall.txt"]
        assert "RUNNING" in files["hosts/cp1/facts/runtime.txt"]
        assert "/var/lib/etcd" in files["hosts/cp1/logs/etcd.log"]
        assert "HostEnrolled" in files["cluster/events.json"]
        assert "bootstrap" in {load["kind"] for load in json.loads(files["cluster/operations.json"])}
    host.run("systemctl", "start", "kubefort-agent", "kubefort-coordinator")
