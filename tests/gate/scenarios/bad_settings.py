"""A bad setting harms at most one host, and applying the old file repairs the cluster with no other command."""

import contextlib
import http.client
import json
import time
from collections.abc import Iterator
from typing import Any

import yaml
from kubefort_coordinator.core.util import encryption

from tests.lab import Host, each
from tests.support.cluster import checks
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.load import Load, admin_tls_context
from tests.support.cluster.operator import ADMIN, CHANGE_FILE, Operator

OLD_FILE = "/root/old.yaml"
CNI_FILE = "/etc/cni/net.d/00-a.conflist"
MISSING_IPAM = "no-such-ipam"
DROP_IN = "/etc/systemd/system/containerd.service.d/90-company.conf"
AUDIT_POLICY = "/etc/kubernetes/audit-policy.yaml"
KUBELET_CONFIG = "/var/lib/kubelet/config.yaml"
SYSCTL = "net.ipv4.tcp_keepalive_time"
"""Belongs to the network namespace, because container hosts share the machine's kernel."""
PROCESSES = ("containerd", "kubelet", "kube-proxy", "etcd", "kube-apiserver")
"""The controller manager and the scheduler are left out, because they exit if they lose their lease."""
REVERT_S = 180
"""An API server counts as failed after a minute of crashes. A new leader must take over first, and count again."""

type Traces = dict[str, set[str]]
"""Host → a line for each of its PROCESSES and of its settings' files. A restart or a write changes that line."""


def a_kubelet_that_keeps_exiting_is_reverted(operator: Operator) -> None:
    """This kubelet answers its probe before each exit."""
    old = _export(operator)
    before = _traces(operator)
    with _no_failed_request(operator, "kubelet"):
        output = _apply_and_fail(operator, {"kubelet": {"systemReserved": {"memory": "900Gi"}}})
    assert "invalid Node Allocatable configuration" in output, "the kubelet's own error"
    (harmed,) = _changed_hosts(operator, before)
    assert "900Gi" not in harmed.read(KUBELET_CONFIG)
    _new_pods_work(operator)

    _repair(operator, old)
    assert _changed_hosts(operator, before) == [harmed]


def a_file_that_stops_new_pods_reaches_one_host(operator: Operator) -> None:
    """No component restarts or fails, so only a new pod shows the fault."""
    old = _export(operator)
    before = _traces(operator)
    bridge = {"type": "bridge", "bridge": "cni0", "ipam": {"type": MISSING_IPAM}}
    content = json.dumps({"cniVersion": "0.3.1", "name": "company", "plugins": [bridge]})
    with _no_failed_request(operator, "cni"):
        output = _apply_and_fail(operator, {"files": [{"path": CNI_FILE, "content": content, "allHosts": True}]})
    assert MISSING_IPAM in output
    (harmed,) = _changed_hosts(operator, before)
    assert not harmed.exists(CNI_FILE)
    _new_pods_work(operator)

    _repair(operator, old)
    assert _changed_hosts(operator, before) == [harmed]


def doctor_names_a_drop_in_that_fails_at_boot(operator: Operator) -> None:
    """Every host gets the drop-in, which does nothing until containerd starts again."""
    (worker,) = operator.workers
    old = _export(operator)
    before = _traces(operator)
    content = "[Service]\nExecStartPre=/usr/local/bin/no-such-command\n"
    with _no_failed_request(operator, "drop-in"):
        operator.change({"files": [{"path": DROP_IN, "content": content, "allHosts": True}]})
        assert all(host.exists(DROP_IN) for host in operator.hosts)
        assert _changed_hosts(operator, before) == []

        operator.lab.cut_power(worker)
        operator.lab.restore_power(worker)
        operator.retry(f"doctor names {DROP_IN}", lambda: _errors_about_drop_in(operator), 180, interval=5)
        for error in _errors_about_drop_in(operator):
            assert error["hosts"] == [worker.name]
            advice = error["fixes"][0]
            assert DROP_IN in advice["description"]
            assert advice["arguments"] == ["kfctl", "apply", "-f", "cluster.yaml"]
        assert not any(line.startswith("containerd ") for line in _traces_on(worker))

        _repair(operator, old)
    for host in operator.hosts:
        assert not host.exists(DROP_IN)
        assert DROP_IN not in host.run("systemctl", "show", "--property=DropInPaths", "containerd")
    assert _changed_hosts(operator, before) == [worker]


def _errors_about_drop_in(operator: Operator) -> list[dict[str, Any]]:
    """Return the errors of `kfctl doctor` that name DROP_IN."""
    output = operator.first.run("kfctl", "doctor", "-o", "json", check=False, timeout=120)
    findings, _ = json.JSONDecoder().raw_decode(output)  # stderr follows
    errors = [finding for finding in findings if finding["severity"] == "error"]
    print([error["message"] for error in errors])
    return [error for error in errors if DROP_IN in json.dumps(error)]


def an_api_server_is_reverted_without_the_leader(operator: Operator) -> None:
    """With one host dead, etcd tolerates no further stop. The revert stops no member, so it must not wait."""
    old = _export(operator)
    leader = operator.lab.host(checks.one_holder(operator))  # a rollout changes the holder of the virtual IP last
    operator.control_planes.sort(key=lambda host: host == leader)  # kfctl runs on the first host, and must survive
    operator.lead_coordinators(leader)
    operator.retry("kfctl status finds no error", lambda: operator.first.run("kfctl", "status"), 60)
    before = _traces(operator)
    survivors = operator.control_planes[:-1]
    settings = {
        "files": [{"path": AUDIT_POLICY, "content": "kind: Nonsense\n"}],
        "components": {"kube-apiserver": {"extraArgs": {"audit-policy-file": AUDIT_POLICY}}},
    }

    def crashing() -> list[Host]:
        return [host for host in operator.control_planes if _has_rejected_the_policy(host)]

    with BackgroundCommand(operator.first, *operator.change_command(settings)) as apply:
        operator.retry("an API server crashes", lambda: crashing() or not apply.running, 180, interval=1)
        assert apply.running, apply.output
        (harmed,) = crashing()
        assert operator.leaders() == [leader]
        assert harmed != leader
        assert _changed_hosts(operator, before) == [harmed]
        operator.lab.cut_power(leader)
        cut_at = time.monotonic()
        assert not _is_ready(operator, harmed.address)

        def two_api_servers_answer() -> bool:
            return all(_is_ready(operator, host.address) for host in survivors)

        operator.retry("two API servers answer", two_api_servers_answer, REVERT_S, interval=1)
        print(f"two API servers answer {time.monotonic() - cut_at:.0f} s after the power cut")
        operator.retry("the virtual IP answers", lambda: _is_ready(operator, operator.vip), 10)
        assert not harmed.exists(AUDIT_POLICY)
        code, output = apply.wait(180)
    print(output)
    assert code == 1

    operator.lab.restore_power(leader, wait=True)
    _repair(operator, old)
    assert not any(host.exists(AUDIT_POLICY) for host in operator.hosts)
    assert not _has_rejected_the_policy(leader)
    assert {*_changed_hosts(operator, before)} == {harmed, leader}


def _has_rejected_the_policy(host: Host) -> bool:
    search = "grep -qs 'loading audit policy file' /var/log/pods/kube-system_kube-apiserver-*/*/*.log"
    return host.run_coded("sh", "-c", search, check=False).code == 0


def _is_ready(operator: Operator, address: str) -> bool:
    """Return whether the API server at this address tells a client outside the cluster that it is ready."""
    context = admin_tls_context(operator.first.read(ADMIN))
    with contextlib.closing(http.client.HTTPSConnection(address, 6443, timeout=5, context=context)) as connection:
        try:
            connection.request("GET", "/readyz")
            return connection.getresponse().status == http.HTTPStatus.OK
        except OSError, http.client.HTTPException:
            return False


def good_settings_are_in_force_and_stay(operator: Operator) -> None:
    (worker,) = operator.workers
    old = _export(operator)
    before = _traces(operator)
    old_values = _sysctl_values(operator)
    recipients = [encryption.public_key(encryption.new_key())]
    taint = {"key": "example.com/batch", "effect": "NoSchedule"}
    operator.change(
        {
            "sysctls": {SYSCTL: 617},
            "etcdSnapshots": {"recipients": recipients},
            "hosts": [{"name": worker.name, "labels": {"example.com/disk": "ssd"}, "taints": [taint]}],
        }
    )
    assert _sysctl_values(operator) == {"617"}

    def label_and_taints() -> tuple[str | None, list[dict[str, str]]]:
        node = operator.get("node", worker.name)
        return node["metadata"]["labels"].get("example.com/disk"), node["spec"].get("taints", [])

    assert label_and_taints() == ("ssd", [taint])
    for verb, key in (("taint", "example.com/batch"), ("label", "example.com/disk")):
        operator.kubectl(verb, "node", worker.name, f"{key}-")
        code, output = operator.first.run_coded("kfctl", "plan", "-f", CHANGE_FILE, check=False)
        assert code == 3, output
        assert key in output
        operator.kfctl("apply", "-f", CHANGE_FILE)
        assert label_and_taints() == ("ssd", [taint])

    operator.change({"etcdSnapshots": {"intervalHours": 1}})
    snapshots = yaml.safe_load(_export(operator))["etcdSnapshots"]
    assert (snapshots["intervalHours"], snapshots["recipients"]) == (1, recipients)
    assert _sysctl_values(operator) == {"617"}

    _repair(operator, old)
    assert _sysctl_values(operator) == old_values
    assert label_and_taints() == (None, [])
    after = _traces(operator)
    for name, lines in before.items():
        changed = lines ^ after[name]
        if name == worker.name:  # a taint is also in the flag --register-with-taints, so the kubelet restarts
            changed = {line for line in changed if not line.startswith("kubelet ")}
        assert changed == set()


def _sysctl_values(operator: Operator) -> set[str]:
    return {host.run("sysctl", "--values", SYSCTL).strip() for host in operator.hosts}


def _export(operator: Operator) -> str:
    return operator.first.run("kfctl", "config", "view")


def _apply_and_fail(operator: Operator, settings: dict[str, Any]) -> str:
    """Apply settings, check that kfctl exits with 1, and return its output."""
    code, output = operator.first.run_coded(*operator.change_command(settings), check=False, timeout=300)
    print(output)
    assert code == 1
    return output


def _repair(operator: Operator, old: str) -> None:
    """Apply an earlier export, and check that nothing is left to do."""
    operator.first.write(OLD_FILE, old)
    operator.kfctl("apply", "-f", OLD_FILE, "--yes", timeout=300)
    operator.kfctl("plan", "-f", OLD_FILE)  # exits with 3 if there are changes
    _new_pods_work(operator)
    operator.retry("kfctl status finds no error", lambda: operator.first.run("kfctl", "status"), 60)


def _new_pods_work(operator: Operator) -> None:
    """Replace the echo pod of each node, and check that the new pods reach each other, the Service and DNS."""
    operator.kubectl("delete", "pods", f"--selector=app={checks.ECHO}", timeout=120)
    checks.pod_network_works(operator)


@contextlib.contextmanager
def _no_failed_request(operator: Operator, name: str) -> Iterator[None]:
    """Check that a client outside the cluster can read and write through the virtual IP during the block."""
    with Load(operator, writes=2, reads=1, watches=1, name=f"load-{name}") as load:
        yield
        load.settle()
    print(load.summary())
    assert load.done > 0
    assert (load.failed, load.missed()) == ([], 0), load.reasons()


def _traces(operator: Operator) -> Traces:
    names = [host.name for host in operator.hosts]
    return dict(zip(names, each(_traces_on, operator.hosts), strict=True))


def _traces_on(host: Host) -> set[str]:
    """Return a host's lines of Traces. The change time of a directory also shows a file that has come and gone."""
    lines = set()
    for process in host.run("ps", "-eo", "comm=,pid=").splitlines():
        name, pid = process.rsplit(maxsplit=1)
        if name in PROCESSES:
            lines.add(f"{name} has the process ID {pid}")
    places = ("/etc/kubernetes", "/etc/cni/net.d", KUBELET_CONFIG)
    lines.update(host.run("find", *places, "-printf", r"%p changed at %C@\n").splitlines())
    return lines


def _changed_hosts(operator: Operator, before: Traces) -> list[Host]:
    """Return the hosts on which a process has restarted or a file was written since `before`, and print which."""
    now = _traces(operator)
    changed = [host for host in operator.hosts if now[host.name] != before[host.name]]
    for host in changed:
        print(f"{host.name}: {sorted(now[host.name] ^ before[host.name])}")
    return changed
