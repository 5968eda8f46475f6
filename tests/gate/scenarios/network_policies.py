"""NetworkPolicies on a virtual machine with Debian's kernel.

No package has the enforcer, so only `make gate SOURCE=official` has this journey. Each scenario first sees its
connections work without a policy, and deletes its policies at the end.
"""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.lab import Lab, LabError, bundle, small_bundle
from tests.lab.artifacts import CURRENT
from tests.lab.vm import VirtualMachine
from tests.support.cluster import checks, emulation, findings, services, tenant_pods
from tests.support.cluster.operator import BUNDLE, CLUSTER_FILE, Operator
from tests.support.cluster.tenant_pods import FRIENDS, SERVICE_PORT, SHOP, TARGETS, VISITORS, Addresses, peer, policy

CLOCK_SLOWDOWN = 4
"""Less than the lab's default, because these scenarios mostly wait for the host's timers."""

DENY_ALL = policy(SHOP, "deny-all", policyTypes=["Ingress", "Egress"])
ADMIT_FRIENDS = policy(SHOP, "friends", ingress=[{"from": [peer(FRIENDS)], "ports": [{"port": SERVICE_PORT}]}])
ONLY_TO_SHOP = policy(FRIENDS, "to-shop", policyTypes=["Egress"], egress=[{"to": [peer(SHOP)]}])
_DNS_PORTS = [{"port": 53, "protocol": "UDP"}, {"port": 53, "protocol": "TCP"}]
TO_DNS = policy(FRIENDS, "to-dns", policyTypes=["Egress"], egress=[{"to": [peer("kube-system")], "ports": _DNS_PORTS}])
ALL_POLICIES = (DENY_ALL, ADMIT_FRIENDS, ONLY_TO_SHOP, TO_DNS)

SERVED = frozenset({"pod", "service", "balancer"})
"""The three ways to the server's SERVICE_PORT."""
OUTSIDE_THE_SHOP = frozenset({"neighbour", "host", "dns"})

WORKLOAD = "kubefort-network-policies"
DAEMON_SET = ("--namespace=kube-system", f"daemonset/{WORKLOAD}")
LATE_S = 15
NOT_ENFORCED = "NetworkPolicyNotEnforced"


@contextmanager
def one_virtual_machine(lab: Lab) -> Iterator[Operator]:
    """Say nothing about policies in cluster.yaml."""
    with small_bundle.temporary(CURRENT) as directory:
        vm = lab.create("cp1", "trixie", vm=True)
        assert isinstance(vm, VirtualMachine)
        operator = Operator(lab, vm.suite, CURRENT, [vm], [], enforces_policies=True)
        operator.install()
        vm.put(directory, BUNDLE)
    vm.slow_down_clock(CLOCK_SLOWDOWN)
    operator.settings = {"controlPlaneWorkloads": True, "components": emulation.components()}
    services.configure(operator, 2)
    vm.write(CLUSTER_FILE, operator.cluster_file())
    with operator.steps.step("kfctl init"):
        operator.kfctl("init", f"--config={CLUSTER_FILE}", f"--bundle={BUNDLE}")
    with operator.steps.step("start the tenants' pods"):
        checks.deploy_echo(operator)
        tenant_pods.deploy(operator)
    yield operator


def _expect(
    operator: Operator, addresses: Addresses, what: str, *, friend: frozenset[str], visitor: frozenset[str]
) -> None:
    """Wait until the two clients reach exactly these targets, twice in a row, because a slow answer looks denied."""
    expected = {FRIENDS: friend, VISITORS: visitor}

    def matches() -> bool:
        for namespace in (*expected, *expected):
            reached = tenant_pods.reached_from(operator, namespace, addresses)
            if reached != expected[namespace]:
                raise LabError(f"{namespace}/client reached {sorted(reached)}, expected {sorted(expected[namespace])}")
        return True

    with operator.steps.step(what):
        operator.retry(what, matches, 60 * operator.first.time_factor)


def _expect_outside(operator: Operator, addresses: Addresses, *, is_reached: bool) -> None:
    def matches() -> bool:
        return tenant_pods.is_reached_from_outside(operator, addresses) == is_reached

    what = f"the LoadBalancer address {'answers' if is_reached else 'does not answer'} this machine"
    operator.retry(what, matches, 60 * operator.first.time_factor)


def _expect_all_open(operator: Operator, addresses: Addresses) -> None:
    _expect(operator, addresses, "without a policy, all connections work", friend=TARGETS, visitor=TARGETS)
    _expect_outside(operator, addresses, is_reached=True)


def _expect_all_policies(operator: Operator, addresses: Addresses) -> None:
    _expect(operator, addresses, "all policies are enforced", friend=SERVED | {"dns"}, visitor=OUTSIDE_THE_SHOP)
    _expect_outside(operator, addresses, is_reached=False)


def _wait_for_visitor(operator: Operator, *, is_open: bool) -> None:
    """Wait until the visitor's next three tries of the server have this result. It needs no `kubectl exec`."""
    before = len(tenant_pods.attempts(operator.first, VISITORS))

    def has_result() -> bool:
        latest = tenant_pods.attempts(operator.first, VISITORS)[before:][-3:]
        return [attempt.is_open for attempt in latest] == [is_open] * 3

    what = f"the visitor is {'admitted' if is_open else 'denied'}"
    operator.retry(what, has_result, 180 * operator.first.time_factor, 3)


def _delete_policies(operator: Operator) -> None:
    operator.kubectl("delete", "networkpolicies", "--all", "--all-namespaces")
    _wait_for_visitor(operator, is_open=True)


def _server_readiness(operator: Operator) -> tuple[str, str]:
    """Return the status of the server's condition Ready, and the time of its last change."""
    conditions = operator.get("pod", "server", f"--namespace={SHOP}")["status"]["conditions"]
    (ready,) = (condition for condition in conditions if condition["type"] == "Ready")
    return ready["status"], ready["lastTransitionTime"]


def _check_own_traffic(operator: Operator) -> None:
    """Check that the API server reaches the shop's server and its kubelet, and that Kubefort's checks pass."""
    path = f"/api/v1/namespaces/{SHOP}/pods/server:{tenant_pods.PROBED_PORT}/proxy/"
    assert operator.kubectl("get", f"--raw={path}").strip() == services.PAGE
    assert operator.kubectl("logs", f"--namespace={SHOP}", "server").strip() == "serving"
    assert "with pods on 1 node(s) just now" in operator.first.run("sh", "-c", "kfctl doctor 2>&1", timeout=120)
    assert findings.errors(operator, "status") == []


def policies_allow_only_what_they_name(operator: Operator) -> None:
    """The shop has a pod in the host's network, for whose sake an older enforcer cut all pods off from their host."""
    addresses = Addresses.of(operator)
    readiness = _server_readiness(operator)
    _expect_all_open(operator, addresses)

    services.apply(operator, DENY_ALL)
    _expect(operator, addresses, "default deny", friend=OUTSIDE_THE_SHOP, visitor=OUTSIDE_THE_SHOP)
    _expect_outside(operator, addresses, is_reached=False)
    with operator.steps.step("the API server and Kubefort's checks work"):
        _check_own_traffic(operator)

    machine = {"ipBlock": {"cidr": f"{operator.first.address.rpartition('.')[0]}.1/32"}}
    services.apply(operator, ADMIT_FRIENDS, policy(SHOP, "machine", ingress=[{"from": [machine]}]))
    _expect(operator, addresses, "one namespace, one port", friend=OUTSIDE_THE_SHOP | SERVED, visitor=OUTSIDE_THE_SHOP)
    _expect_outside(operator, addresses, is_reached=True)

    services.apply(operator, ONLY_TO_SHOP)
    _expect(operator, addresses, "egress without DNS", friend=SERVED, visitor=OUTSIDE_THE_SHOP)
    services.apply(operator, TO_DNS)
    _expect(operator, addresses, "egress with DNS", friend=SERVED | {"dns"}, visitor=OUTSIDE_THE_SHOP)

    assert _server_readiness(operator) == readiness, "no policy admits the kubelet's probes, and they must pass"
    _delete_policies(operator)


def _expect_reported_leak(operator: Operator) -> None:
    """Ask `kfctl status`. `kfctl doctor` starts a pod, and any new pod makes the enforcer write its rules again."""

    def is_reported() -> bool:
        errors = [(error["reason"], error["hosts"]) for error in findings.errors(operator, "status")]
        return (NOT_ENFORCED, [operator.first.name]) in errors

    operator.retry(f"kfctl status reports {NOT_ENFORCED}", is_reported, 120 * operator.first.time_factor, 5)
    _wait_for_visitor(operator, is_open=True)


def _enforcer_pod(operator: Operator) -> Any:
    """Raises LabError unless there is exactly one."""
    pods = operator.get("pods", "--namespace=kube-system", f"--selector=k8s-app={WORKLOAD}")["items"]
    if len(pods) != 1:
        raise LabError(f"found {len(pods)} pods of the enforcer, expected 1")
    return pods[0]


def a_broken_enforcer_is_reported_and_repaired(operator: Operator) -> None:
    """Each fault lasts until the scenario allows its repair, so that `kfctl status` cannot come too late."""
    host = operator.first
    _wait_for_visitor(operator, is_open=True)
    services.apply(operator, DENY_ALL)
    _wait_for_visitor(operator, is_open=False)

    with operator.steps.step("the enforcer is Ready without its rules"):
        operator.kfctl("node", "pause", host.name)
        host.run("nft", "delete", "table", "inet", "kube-network-policies")
        _expect_reported_leak(operator)
        (before,) = _enforcer_pod(operator)["status"]["containerStatuses"]
        assert before["ready"]
        operator.kfctl("node", "unpause", host.name)
        _wait_for_visitor(operator, is_open=False)

        def was_restarted() -> bool:
            (after,) = _enforcer_pod(operator)["status"]["containerStatuses"]
            return bool(after["restartCount"] > before["restartCount"])

        operator.retry("the agent has restarted the enforcer", was_restarted, 30 * host.time_factor, 3)

    with operator.steps.step("the enforcer is gone, and then its DaemonSet"):
        _patch_enforcer(operator, nodeSelector={"no-node": "has-this"})
        _expect_reported_leak(operator)
        operator.kubectl("delete", *DAEMON_SET)
        _wait_for_visitor(operator, is_open=False)
    _delete_policies(operator)


def _patch_enforcer(operator: Operator, **pod: object) -> None:
    operator.kubectl("patch", *DAEMON_SET, "--patch", json.dumps({"spec": {"template": {"spec": pod}}}))


def _delay_enforcer_at_next_boot(operator: Operator) -> None:
    """On a quiet host, the enforcer often wins its race with the other pods, even if they do not wait for it."""
    boot_id_file = "/proc/sys/kernel/random/boot_id"
    script = f"grep -q {operator.first.read(boot_id_file).strip()} {boot_id_file} || sleep {LATE_S}"
    delay = {"name": "late", "image": bundle.TEST_IMAGE, "command": ["/bin/sh", "-c", script]}
    _patch_enforcer(operator, initContainers=[delay])

    def is_replaced() -> bool:
        pod = _enforcer_pod(operator)
        return "initContainers" in pod["spec"] and checks.condition(pod, "Ready")

    operator.retry("the enforcer's pod is replaced", is_replaced, 60 * operator.first.time_factor, 3)


def no_pod_is_unprotected_after_a_power_cut(operator: Operator) -> None:
    """Both clients try a forbidden connection from their first instant, about once a second.

    The enforcer starts LATE_S seconds late, and the pods must wait for it.
    """
    host = operator.first
    _expect_all_open(operator, Addresses.of(operator))
    assert all(tenant_pods.attempts(host, namespace)[-1].is_open for namespace in (FRIENDS, VISITORS))
    _delay_enforcer_at_next_boot(operator)
    services.apply(operator, *ALL_POLICIES)
    _wait_for_visitor(operator, is_open=False)

    with operator.steps.step("cut the power, until both clients run"):
        operator.lab.cut_power(host)
        host.start()
        operator.retry("the visitor tries", lambda: tenant_pods.attempts(host, VISITORS), 300 * host.time_factor, 10)
        operator.retry("the friend tries", lambda: tenant_pods.attempts(host, FRIENDS), 60 * host.time_factor, 5)
    tenant_pods.wait_until_ready(operator)
    _expect_all_policies(operator, Addresses.of(operator))

    leaks = {}
    for namespace in (FRIENDS, VISITORS):
        attempts = tenant_pods.attempts(host, namespace)
        leaks[namespace] = [attempt.uptime for attempt in attempts if attempt.is_open]
        unprotected_s = leaks[namespace][-1] - attempts[0].uptime if leaks[namespace] else 0
        print(
            f"{namespace}/client began {attempts[0].uptime:.1f} s after the boot, and was unprotected for "
            f"{unprotected_s:.1f} s: {len(leaks[namespace])} of {len(attempts)} connections passed"
        )
    assert leaks == {FRIENDS: [], VISITORS: []}

    _patch_enforcer(operator, initContainers=None)
    _delete_policies(operator)
    _expect_all_open(operator, Addresses.of(operator))
