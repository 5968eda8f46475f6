"""`init`, `status` and `doctor` report a crash-looping CoreDNS and frozen processes. The tests run in order."""

import json

import pytest

from tests.lab import Lab, artifacts, bundle
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.findings import errors, frozen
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


def test_init_fails_while_coredns_crashes(operator: Operator) -> None:
    with BackgroundCommand(operator.first, *operator.init_command()) as init:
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
        found = {each["reason"]: each for each in errors(operator, command)}
        assert found
        return found.keys() == {"AddonCrashLoop", "OperationFailed"} and DIRECTIVE in found["AddonCrashLoop"]["detail"]

    operator.retry(f"{command} shows the last log line of CoreDNS", reported, 30)


def test_init_succeeds_after_the_fix_and_the_cluster_is_healthy_at_once(operator: Operator) -> None:
    set_corefile(operator, "errors")
    operator.kubectl("--namespace=kube-system", "rollout", "restart", "deployment/coredns")
    operator.kfctl("init")
    assert errors(operator) == []
    assert errors(operator, "status") == []


def test_frozen_etcd_is_reported_at_once(operator: Operator) -> None:
    with frozen(operator, operator.first, r"^\S*etcd "):
        found = errors(operator)
    assert "etcd" in {each["subject"] for each in found if each["reason"] == "ComponentUnhealthy"}
    assert "APICheckFailed" in {each["reason"] for each in found}


def test_an_agent_checks_its_host_without_being_asked(operator: Operator) -> None:
    def reported() -> set[str]:
        (host,) = json.loads(operator.first.run("kfctl", "nodes", "-o", "json"))
        return {each["name"] for each in (host["status"] or {}).get("checks") or ()}

    with frozen(operator, operator.first, r"^\S*kube-proxy( |$)"):
        assert "KubeProxyUnhealthy" not in reported()
        operator.first.run("systemctl", "restart", "kubefort-agent")  # the first check follows within ten seconds
        operator.retry("the agent reports the frozen kube-proxy", lambda: "KubeProxyUnhealthy" in reported(), 45)
