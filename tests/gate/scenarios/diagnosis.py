"""`status`, `doctor` and the support bundle tell the truth."""

import json
import tempfile
from pathlib import Path

from tests.lab import Host
from tests.support import planted
from tests.support.cluster import restores
from tests.support.cluster.findings import errors, frozen
from tests.support.cluster.operator import Operator

VRRP_KEYS = "/var/lib/kubefort/coordinator/secrets/[sv]*-key-[0-9]"
"""The keys of the virtual IP and of the Service addresses."""


def doctor_tries_pods_on_all_nodes(operator: Operator) -> None:
    output = operator.first.run("sh", "-c", "kfctl doctor 2>&1")
    assert f"with pods on {len(operator.hosts)} node(s) just now" in output
    leftovers = ("pods,services", "--namespace=kubefort-check")
    operator.retry("no pod is left", lambda: not operator.get(*leftovers)["items"], 20)


def checks_have_left_no_events(operator: Operator) -> None:
    events = ("events", "--namespace=kubefort-check", "--field-selector=type=Normal,reason=Scheduled")
    operator.retry("the Events of the checks are deleted", lambda: not operator.get(*events)["items"], 90)


def frozen_processes_are_reported_at_once(operator: Operator) -> None:
    worker = operator.workers[0]
    control_plane = operator.control_planes[-1]
    process_patterns = (rf"^\S*{name}( |$)" for name in ("containerd", "kubelet", "kube-scheduler", "kube-proxy"))
    with frozen(operator, control_plane, *process_patterns):
        findings = errors(operator)
    unhealthy = {finding["subject"] for finding in findings if finding["reason"] == "ComponentUnhealthy"}
    assert unhealthy == {"containerd", "kubelet", "kube-scheduler"}
    assert "KubeProxyUnhealthy" in {finding["reason"] for finding in findings}
    with frozen(operator, worker, "sbin/kubefort-agent run"):
        reasons = {error["reason"] for error in errors(operator, "status")}
        assert reasons & {"AgentNotResponding", "AgentDisconnected"}


def a_support_bundle_has_no_keys(operator: Operator) -> None:
    """Write the host's real secrets to the kubelet's log, and look for them in two bundles.

    The first is made in a running cluster, and the second without the agent and the coordinator.
    """
    host = operator.first
    join_command = operator.token()
    token = join_command[4]
    secrets = _read_secrets(host)
    assert len(secrets) > 10

    forms: list[str] = []
    for secret in secrets:
        forms += planted.forms(secret.encode())
    # Secrets are also found across lines, so the mark starts with a character that cannot continue a key.
    planted_lines = [f"#planted {form}" for form in (*forms, token)]
    _log_as_kubelet(host, planted_lines)

    token_secret = token[7:]  # the ID before it is public
    must_not_leak = [secret.encode() for secret in (*secrets, token_secret)]
    _check_support_bundle(operator, "cluster", must_not_leak, len(planted_lines))
    host.run("systemctl", "stop", "kubefort-agent")
    host.run("systemctl", "stop", "kubefort-coordinator")
    _check_support_bundle(operator, "alone", must_not_leak, len(planted_lines))
    host.run("systemctl", "start", "kubefort-agent", "kubefort-coordinator")


def _read_secrets(host: Host) -> list[str]:
    """Return the long lines of a host's private keys, its encryption keys, and its VRRP keys in hexadecimal."""
    keys = "/etc/kubernetes/pki/*.key /var/lib/kubefort/identity/tls.key /var/lib/kubefort/coordinator/pki/*.key"
    script = (
        f"grep -hv -e ^- -e '^#' {keys} | awk 'length > 40';"
        "grep -rho 'secret: .*' /var/lib/kubefort/secrets | cut -c9-;"
        f"for key in {VRRP_KEYS}; do test -s $key; od -An -v -tx1 -w32 $key | tr -d ' '; done"
    )
    return host.run("sh", "-ec", script).split()


def _log_as_kubelet(host: Host, lines: list[str]) -> None:
    """Write lines that start with "#planted" to the journal of kubelet.service, and wait until it has all of them."""
    host.write("/root/planted", "\n".join(lines) + "\n")
    # The journal attributes a line to the unit in whose control group its writer runs, if the writer still runs.
    groups = "/sys/fs/cgroup/{,systemd/,unified/}system.slice/kubelet.service"
    join_kubelet_group = f'for group in {groups}; do echo $$ >"$group/cgroup.procs"; done'
    all_arrived = f'[ "$(journalctl -u kubelet -o cat | grep -c "^#planted")" = {len(lines)} ]'
    write_and_wait = f'printf "%s\\n" "$(cat /root/planted)"; until {all_arrived}; do sleep 0.2; done'
    host.run("bash", "-c", f"{join_kubelet_group}; systemd-cat sh -c '{write_and_wait}'", timeout=60)


def _check_support_bundle(operator: Operator, name: str, secrets: list[bytes], planted_lines: int) -> None:
    """Create a support bundle, and assert that it has none of the secrets, but all that a diagnosis needs."""
    host = operator.first
    with operator.steps.step(f"support bundle of the {name}"):
        operator.kfctl("support-bundle", f"--output-file=/root/{name}.tar.gz")
    with tempfile.TemporaryDirectory() as directory:
        files = planted.read(restores.download(host, f"/root/{name}.tar.gz", Path(directory)))
    print(files["index.json"])
    assert [entry["status"] for entry in json.loads(files["index.json"])["hosts"]] == ["collected"]
    assert planted.leaks(files, secrets) == []
    assert files["hosts/cp1/logs/kubelet.log"].count("#planted ") == planted_lines
    assert host.address in files["hosts/cp1/facts/addresses.txt"]
    assert "KUBE-SERVICES" in files["hosts/cp1/facts/firewall.txt"]
    assert "RUNNING" in files["hosts/cp1/facts/runtime.txt"]
    assert "/var/lib/etcd" in files["hosts/cp1/logs/etcd.log"]
    assert "HostEnrolled" in files["cluster/events.json"]
    assert "bootstrap" in {operation["kind"] for operation in json.loads(files["cluster/operations.json"])}
