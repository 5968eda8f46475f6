"""Drift on a control-plane host is corrected and reported, and a reset leaves nothing behind."""

from collections.abc import Iterator

import pytest

from tests.lab import Host, Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks, leftovers
from tests.support.cluster.drift import LATER, Case, assert_corrected
from tests.support.cluster.operator import BUNDLE, NO_ENFORCER, Operator

pytestmark = pytest.mark.timeout(1800)

PKI = "/etc/kubernetes/pki"
MANIFESTS = "/etc/kubernetes/manifests"
CERTIFICATE_CACHE = "/var/lib/kubefort/secrets/certificates"
SCHEDULER = "pgrep -x kube-scheduler"

CASES = (
    Case(
        "deleted manifest", f"rm {MANIFESTS}/kube-scheduler.yaml", f"test -s {MANIFESTS}/kube-scheduler.yaml", "missing"
    ),
    Case(
        "changed flag",
        f"sed -i s/--leader-elect=true/--leader-elect=false/ {MANIFESTS}/kube-scheduler.yaml",
        f"grep -q -e --leader-elect=true {MANIFESTS}/kube-scheduler.yaml",
        "--leader-elect=false",
    ),
    Case("stopped unit", "systemctl stop kubelet", "systemctl is-active kubelet", "kubelet.service: is inactive"),
    Case("disabled unit", "systemctl disable kubelet", "systemctl is-enabled kubelet", "kubelet.service: is disabled"),
    Case(
        "edited unit",
        "echo '#' >>/etc/systemd/system/kubelet.service",
        "! grep -q '^#' /etc/systemd/system/kubelet.service",
        "kubelet.service: -#",
    ),
    Case(
        "edited kubelet config, and kubelet restarted with it",
        "sed -i 's/healthzPort: 10248/healthzPort: 10250/' /var/lib/kubelet/config.yaml && systemctl restart kubelet",
        "curl -sf http://127.0.0.1:10248/healthz",
        "healthzPort: 10250",
    ),
    Case(
        "kubeadm's drop-in unhidden",
        "rm /etc/systemd/system/kubelet.service.d/10-kubeadm.conf",
        "test -e /etc/systemd/system/kubelet.service.d/10-kubeadm.conf",
        "10-kubeadm.conf",
    ),
    Case("deleted certificate", f"rm {PKI}/apiserver.crt", f"test -s {PKI}/apiserver.crt", "apiserver.crt"),
    Case("deleted key", f"rm {PKI}/etcd/peer.key", f"test -s {PKI}/etcd/peer.key", "peer.key"),
    Case("deleted secret", f"rm {PKI}/sa.key", f"test -s {PKI}/sa.key", "sa.key"),
    Case(
        "deleted kubeconfig",
        "rm /etc/kubernetes/scheduler.conf",
        "test -s /etc/kubernetes/scheduler.conf",
        "scheduler.conf",
    ),
    Case(
        "renewed certificate: a component that does not reload it is restarted",
        f"{SCHEDULER} >/run/old-process && rm /etc/kubernetes/scheduler.conf {CERTIFICATE_CACHE}/scheduler.conf.pem",
        f'new=$({SCHEDULER}) && test -n "$new" -a "$new" != "$(cat /run/old-process)"',
        "kube-scheduler.yaml: +    kubefort.io/read-at-start",
    ),
    Case(
        "chmod on a key",
        f"chmod 644 {PKI}/apiserver.key",
        f"test $(stat -c %a {PKI}/apiserver.key) = 600",
        "mode is 0644",
    ),
    Case(
        "lost sysctl",
        "sysctl -qw net.ipv4.ip_forward=0",
        "grep -q 1 /proc/sys/net/ipv4/ip_forward",
        "net.ipv4.ip_forward",
        LATER,
    ),
    Case(
        "sysctl lost for the next boot",
        "rm /etc/sysctl.d/99-kubefort.conf",
        "grep -q ip_forward /etc/sysctl.d/99-kubefort.conf",
        "99-kubefort.conf",
    ),
    Case(
        "swap enabled in fstab",
        "echo '/dev/sdx none swap sw 0 0' >>/etc/fstab",
        "! grep -q ^/dev/sdx /etc/fstab",
        "/dev/sdx",
    ),
    Case("lost link", "rm /usr/local/bin/etcdctl", "test -x /usr/local/bin/etcdctl", "/usr/local/bin/etcdctl"),
    Case(
        "corrupt binary",
        f"printf x >>/opt/kubefort/bin/{CURRENT}/etcdctl",
        f'test "$(tail -c 1 /opt/kubefort/bin/{CURRENT}/etcdctl)" != x',
        "sha256",
    ),
    Case(
        "flushed masquerade",
        "iptables -w -t nat -F KUBEFORT-POSTROUTING",
        "iptables -w -t nat -S KUBEFORT-POSTROUTING | grep -q MASQUERADE",
        "MASQUERADE",
        LATER,
    ),
    Case(
        "removed image",
        "ctr -n k8s.io images rm --sync $(ctr -n k8s.io images ls -q | grep kube-proxy:)",
        "ctr -n k8s.io images ls -q | grep -q kube-proxy:",
        "kube-proxy",
        LATER,
    ),
)


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Iterator[Operator]:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 0)
    operator.install()
    yield operator
    print(f"\n{operator.steps.table()}")


@pytest.fixture(scope="module")
def before(operator: Operator) -> leftovers.Snapshot:
    """Capture the host's state after the packages are installed and before `kfctl init`."""
    return leftovers.snapshot(operator.first)


@pytest.fixture(scope="module")
def host(operator: Operator, before: leftovers.Snapshot) -> Host:
    operator.init()
    checks.nodes_ready(operator, 180)
    checks.nothing_to_change(operator)
    return operator.first


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_drift_is_corrected_and_reported(operator: Operator, host: Host, case: Case) -> None:
    assert_corrected(operator, host, case)


def test_etcd_returns_if_the_kubelet_started_with_a_broken_manifest(operator: Operator, host: Host) -> None:
    """A kubelet without an API server ignores the removal of the broken pod, which then blocks the repaired one."""
    host.run("systemctl", "stop", "kubefort-agent", "kubelet")
    host.run("pkill", "-KILL", "-x", "kube-apiserver|etcd")
    host.run("sed", "-i", "s/--data-dir=/--no-such-flag=/", f"{MANIFESTS}/etcd.yaml")
    host.run("systemctl", "start", "kubelet")
    operator.retry("etcd crashes", lambda: host.run("grep", "-r", "not defined: -no-such-flag", "/var/log/pods"), 120)
    host.run("systemctl", "start", "kubefort-agent")
    operator.retry("the API returns", lambda: host.run("kubectl", "get", "--raw=/readyz"), 240)
    assert "the kubelet has not started this pod" in host.run("journalctl", "--unit=kubefort-agent")


def test_cluster_is_healthy_after_all_drift(operator: Operator, host: Host) -> None:
    checks.nodes_ready(operator, 120)
    checks.api_servers_ready(operator)
    checks.nothing_to_change(operator, 120)


def test_reset_leaves_nothing_and_init_works_again(operator: Operator, host: Host, before: leftovers.Snapshot) -> None:
    host.run("kfctl", "node", "remove", host.name, "--no-drain", "--yes", "--force", timeout=300)
    leftovers.delete_retained_etcd_data(host)
    host.run("sed", "-i", "/^.dev.sdx/d", "/etc/fstab")  # added by a drift case; the reset uncommented it
    found = leftovers.differences(before, leftovers.snapshot(host))
    assert not found, "\n".join(found)
    host.run("kfctl", "init", f"--bundle={BUNDLE}", NO_ENFORCER, timeout=600)
    checks.nodes_ready(operator, 180)
