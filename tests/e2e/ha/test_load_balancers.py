"""Add, replace and remove load balancers in a running cluster under load. The tests run in order."""

import contextlib
import re

import pytest
from kubefort.kubeadm.names import BALANCER_IMAGES

from tests.lab import Lab, balancers
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks, overload
from tests.support.cluster.load import Load
from tests.support.cluster.operator import BUNDLE, Operator
from tests.support.cluster.run_modes import setting

pytestmark = pytest.mark.timeout(1800)

API, BALANCED = 6443, 8443
CHANGES = (
    # kind, run mode, and the ports that must answer before, during and after the change
    ("haproxy", "static-pod", (API,)),
    ("nginx", "static-pod", (API, BALANCED)),
    ("haproxy", "systemd", (API, BALANCED)),
    ("local", "docker", (API,)),
    ("none", "static-pod", (API,)),
)


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 1)
    operator.install()
    operator.first.put(balancers.ensure(operator.version, BALANCER_IMAGES), BUNDLE)
    operator.bootstrap(f"--bundle={BUNDLE}")
    operator.wait_for_coordinators()
    checks.nodes_ready(operator)
    return operator


def under_load(operator: Operator, ports: tuple[int, ...], what: str, *command: str) -> None:
    """Run a command and assert that no write, read or watch through these ports is disrupted."""
    name = re.sub(r"[^a-z0-9]+", "-", what.lower())
    with contextlib.ExitStack() as stack:
        loads = {
            port: stack.enter_context(Load(operator, writes=10, reads=10, port=port, name=f"{name}-{port}"))
            for port in ports
        }
        with operator.steps.step(what):
            operator.first.run(*command, timeout=600)
        for port, load in loads.items():
            load.settle()
            operator.steps.figure(f"{what}: port {port}", load.summary())
    print(operator.steps.table(), *(load.reasons() for load in loads.values()), sep="\n")
    assert [load.failed for load in loads.values()] == [[] for _ in loads]
    assert sum(load.missed() for load in loads.values()) == 0


@pytest.mark.parametrize(("kind", "mode", "ports"), CHANGES, ids=[f"{kind}-{mode}" for kind, mode, _ in CHANGES])
def test_load_balancer_change_causes_no_downtime(
    operator: Operator, kind: str, mode: str, ports: tuple[int, ...]
) -> None:
    balancer = {"local": ["haproxy"], "none": []}.get(kind, [kind])
    change = operator.change_command({"loadBalancer": kind, **setting(balancer, mode)})
    under_load(operator, ports, f"load balancer {kind} as {mode}", *change)
    server = {
        "none": f"https://{operator.vip}:{API}",
        "local": f"https://127.0.0.1:{API}",
    }.get(kind, f"https://{operator.vip}:{BALANCED}")
    assert f"server: {server}\n" in operator.workers[0].read("/etc/kubernetes/kubelet.conf")
    proxy = operator.get("configmap", "kube-proxy", "--namespace=kube-system")["data"]["kubeconfig.conf"]
    assert f"server: {server}\n" in proxy
    checks.nodes_ready(operator, 60)
    checks.nothing_to_change(operator)
    if kind == "haproxy" and mode == "systemd":
        convert = operator.change_command(setting(["kube-apiserver"], "systemd", "cp2"))
        under_load(operator, ports, "an API server stops behind haproxy", *convert)
        clients = overload.Clients(operator, operator.vip, BALANCED)
        (outcome,) = overload.stall([clients], operator.control_planes, "etcd", 8, after=10)
        assert (outcome.moves, outcome.broken) == (0, [])
        overload.settle(operator)
