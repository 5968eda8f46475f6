"""`init`, `status` and `doctor` report a crash-looping CoreDNS and frozen processes. The tests run in order."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.lab import Lab, artifacts, bundle
from tests.support import planted
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.operator import ADMIN, BUNDLE, Operator

pytestmark = pytest.mark.timeout(600)

DIRECTIVE = "nosuchplugin"
COREFILE = ".:53 {\n ready\n health\n kubernetes cluster.local\n %s\n}\n"


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    version = artifacts.CURRENT
    operator = Operator.with_hosts(lab, "trixie", version, 1, 0)
    operator.install()
    operator.first.put(bundle.ensure(version), BUNDLE)
    return operator


def set_corefile(operator: Operator, directive: str) -> None:
    """Write the Corefile as soon as the API accepts it. During `init`, that is before CoreDNS starts."""
    metadata = {"name": "coredns", "namespace": "kube-system"}
    wanted = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"Corefile": COREFILE % directive}}
    operator.first.write("/root/corefile.json", json.dumps(wanted))
    apply = (
        f"kubectl --kubeconfig={ADMIN} apply --server-side --force-conflicts --validate=false -f /root/corefile.json"
    )
    operator.first.run("sh", "-c", f"until [ -f {ADMIN} ] && {apply}; do sleep 0.3; done", timeout=300)


def findings(operator: Operator, command: str = "doctor") -> list[dict[str, Any]]:
    """Run `doctor` or `status` once; return its errors, after checking that the exit code agrees."""
    code, output = operator.first.run_coded("kfctl", command, "-o", "json", check=False)
    print(output if command == "doctor" else "")
    found = json.loads(output) if command == "doctor" else json.loads(output)["findings"]
    errors = [each for each in found if each["severity"] == "error"]
    assert code == (1 if errors else 0)
    return errors


@contextlib.contextmanager
def frozen(operator: Operator, *commands: str) -> Iterator[None]:
    """Stop the processes whose command lines match these patterns."""
    operator.retry("doctor finds no error", lambda: not findings(operator), 90)
    pids = [operator.first.run("pgrep", "--oldest", "--full", each).strip() for each in commands]
    operator.first.run("kill", "-STOP", *pids)
    try:
        yield
    finally:
        operator.first.run("kill", "-CONT", *pids)


def unhealthy(found: list[dict[str, Any]]) -> set[str]:
    return {each["subject"] for each in found if each["reason"] == "ComponentUnhealthy"}


def test_init_fails_while_coredns_crashes(operator: Operator) -> None:
    with BackgroundCommand(operator.first, "kfctl", "init", f"--bundle={BUNDLE}", f"--vip={operator.vip}") as init:
        set_corefile(operator, DIRECTIVE)
        code, output = init.wait(300)
    print(output)
    assert code == 1
    assert "AddonCrashLoop" in output
    assert DIRECTIVE in output


@pytest.mark.parametrize("command", ["doctor", "status"])
def test_the_crash_is_reported_as_the_cause_of_the_failed_lookups(operator: Operator, command: str) -> None:
    def reported() -> bool:
        """A crash-looping container is briefly running at each restart."""
        found = {each["reason"]: each for each in findings(operator, command)}
        assert found
        return found.keys() == {"AddonCrashLoop", "OperationFailed"} and DIRECTIVE in found["AddonCrashLoop"]["detail"]

    operator.retry(f"{command} shows the last log line of CoreDNS", reported, 30)


def test_init_succeeds_after_the_fix_and_the_cluster_is_healthy_at_once(operator: Operator) -> None:
    set_corefile(operator, "errors")
    operator.kubectl("--namespace=kube-system", "rollout", "restart", "deployment/coredns")
    operator.kfctl("init")
    assert findings(operator) == []
    assert findings(operator, "status") == []


def test_frozen_containerd_kubelet_scheduler_and_kube_proxy_are_reported_at_once(operator: Operator) -> None:
    with frozen(operator, *(rf"^\S*{name}( |$)" for name in ("containerd", "kubelet", "kube-scheduler", "kube-proxy"))):
        found = findings(operator)
    assert unhealthy(found) == {"containerd", "kubelet", "kube-scheduler"}
    assert "KubeProxyUnhealthy" in {each["reason"] for each in found}


def test_a_frozen_agent_is_reported_at_once(operator: Operator) -> None:
    with frozen(operator, "sbin/kubefort-agent run"):
        assert {each["reason"] for each in findings(operator, "status")} & {"AgentNotResponding", "AgentDisconnected"}


def test_frozen_etcd_is_reported_at_once(operator: Operator) -> None:
    with frozen(operator, r"^\S*etcd "):
        found = findings(operator)
    assert "etcd" in unhealthy(found)
    assert "APICheckFailed" in {each["reason"] for each in found}


def test_an_agent_checks_its_host_without_being_asked(operator: Operator) -> None:
    def reported() -> set[str]:
        (host,) = json.loads(operator.first.run("kfctl", "nodes", "-o", "json"))
        return {each["name"] for each in (host["status"] or {}).get("checks") or ()}

    with frozen(operator, r"^\S*kube-proxy( |$)"):
        assert "KubeProxyUnhealthy" not in reported()
        operator.first.run("systemctl", "restart", "kubefort-agent")  # the first check follows within ten seconds
        operator.retry("the agent reports the frozen kube-proxy", lambda: "KubeProxyUnhealthy" in reported(), 45)


def test_support_bundles_have_logs_and_facts_but_none_of_the_clusters_keys(operator: Operator, tmp_path: Path) -> None:
    host, token = operator.first, operator.token()[4]
    keys = "/etc/kubernetes/pki/*.key /var/lib/kubefort/identity/tls.key /var/lib/kubefort/coordinator/pki/*.key"
    script = (
        f"grep -hv -e ^- -e '^#' {keys} | awk 'length > 40';"
        "grep -rho 'secret: .*' /var/lib/kubefort/secrets | cut -c9-;"
        "cat /var/lib/kubefort/coordinator/secrets/vip-key-* | od -An -v -tx1 -w32 | tr -d ' '"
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
        host.get(f"/root/{name}.tar.gz", tmp_path)
        files = planted.read(tmp_path / f"root/{name}.tar.gz")
        print(files["index.json"])
        assert [each["status"] for each in json.loads(files["index.json"])["hosts"]] == ["collected"]
        assert planted.leaks(files, [each.encode() for each in (*values, token[7:])]) == []
        assert files["hosts/cp1/logs/kubelet.log"].count("#planted ") == len(logged)
        assert host.address in files["hosts/cp1/facts/addresses.txt"]
        assert "KUBE-SERVICES" in files["hosts/cp1/facts/firewall.txt"]
        assert "RUNNING" in files["hosts/cp1/facts/runtime.txt"]
        assert "/var/lib/etcd" in files["hosts/cp1/logs/etcd.log"]
        assert "HostEnrolled" in files["cluster/events.json"]
        assert json.loads(files["cluster/operations.json"])[0]["kind"] == "bootstrap"
    host.run("systemctl", "start", "kubefort-agent", "kubefort-coordinator")
    print(operator.steps.table())
