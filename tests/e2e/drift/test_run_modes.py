"""Drift in systemd and Docker components, in both container runtimes and in a route is corrected."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.drift import Case, assert_corrected
from tests.support.cluster.operator import Operator
from tests.support.cluster.run_modes import setting

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

SCHEDULER = "test \"$(docker inspect --format '{{.State.Running}}' kubefort-kube-scheduler)\" = true"
ROUTES = "ip -4 route | awk '/^10\\.244\\..* via / {print $1}'"

CASES = (
    Case(
        "docker stop", "docker stop kubefort-kube-scheduler", SCHEDULER, "container kubefort-kube-scheduler: is exited"
    ),
    Case(
        "removed container",
        "docker rm -f kubefort-kube-scheduler",
        SCHEDULER,
        "container kubefort-kube-scheduler: is missing",
    ),
    Case(
        "removed container and image",
        "docker rm -f kubefort-kube-scheduler && docker rmi $(docker images -q '*/kube-scheduler')",
        SCHEDULER,
        "docker image",
    ),
    Case("Docker restarted", "systemctl restart docker", SCHEDULER),
    Case(
        "Docker stopped and disabled",
        "systemctl disable --now docker.service",
        f"systemctl is-enabled docker && {SCHEDULER}",
        "docker.service: is disabled",
    ),
    Case(
        "containerd restarted",
        "systemctl restart containerd",
        "systemctl is-active containerd && ctr -n k8s.io tasks list | grep -qw $(pgrep -x etcd)",
    ),
    Case(
        "containerd stopped, as an upgrade of its package does",
        "systemctl stop containerd",
        "systemctl is-active containerd && ctr -n k8s.io tasks list | grep -qw $(pgrep -x etcd)",
        "containerd.service: is inactive",
    ),
    Case(
        "stopped component",
        "systemctl stop kube-controller-manager",
        "systemctl is-active kube-controller-manager",
        "kube-controller-manager.service: is inactive",
    ),
    Case(
        "disabled component",
        "systemctl disable kube-controller-manager",
        "systemctl is-enabled kube-controller-manager",
        "kube-controller-manager.service: is disabled",
    ),
    Case(
        "changed flag of a unit",
        "sed -i s/--leader-elect=true/--leader-elect=false/ /etc/systemd/system/kube-controller-manager.service",
        "grep -q -e --leader-elect=true /etc/systemd/system/kube-controller-manager.service",
        "--leader-elect=false",
    ),
    Case(
        "flushed route",
        f'for route in $({ROUTES}); do ip route flush $route; done; test -z "$({ROUTES})"',
        f"{ROUTES} | grep -q .",
        "is missing, expected via",
    ),
)


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Iterator[Operator]:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 1)
    operator.build_from_file()
    checks.nodes_ready(operator, 180)
    for component, mode in (("kube-scheduler", "docker"), ("kube-controller-manager", "systemd")):
        operator.change(setting([component], mode))
    checks.nothing_to_change(operator)
    yield operator
    print(f"\n{operator.steps.table()}")


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_drift_is_corrected_and_reported(operator: Operator, case: Case) -> None:
    assert_corrected(operator, operator.first, case)


def test_cluster_is_healthy_after_all_drift(operator: Operator) -> None:
    checks.nodes_ready(operator, 120)
    checks.api_servers_ready(operator)
    checks.nothing_to_change(operator, 120)
