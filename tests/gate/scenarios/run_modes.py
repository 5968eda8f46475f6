"""Static pods, systemd units and Docker containers. Each control-plane host has one of these run modes."""

from __future__ import annotations

import json

from tests.lab import Host
from tests.support.cluster import blackout, checks, drift
from tests.support.cluster.drift import Case
from tests.support.cluster.load import Load
from tests.support.cluster.operator import Operator
from tests.support.cluster.run_modes import COMPONENTS, MODES, active_modes, setting

SCHEDULER = "test \"$(docker inspect --format '{{.State.Running}}' kubefort-kube-scheduler)\" = true"
ROUTES = "ip -4 route | awk '/^10\\.244\\..* via / {print $1}'"

IN_DOCKER = (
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
)
IN_STATIC_PODS = (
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
)
IN_SYSTEMD = (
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


def _modes(operator: Operator) -> dict[Host, str]:
    """Return each host's run mode, and assert that every component runs in that mode only."""
    found = {}
    for host in operator.control_planes:
        (found[host],) = active_modes(host, "etcd")
        assert [active_modes(host, component) for component in COMPONENTS] == [[found[host]]] * len(COMPONENTS)
    return found


def units_and_containers_are_repaired(operator: Operator) -> None:
    cases = {"static-pod": IN_STATIC_PODS, "systemd": IN_SYSTEMD, "docker": IN_DOCKER}
    for host, mode in _modes(operator).items():
        for case in cases[mode]:
            drift.assert_corrected(operator, host, case)


def a_conversion_fails_no_request(operator: Operator) -> None:
    """Give each host the next run mode, and take kube-proxy through all three. etcd keeps its members."""

    def members() -> dict[str, int]:
        listed = json.loads(checks.etcdctl(operator, "member", "list", "-w", "json"))["members"]
        return {member["name"]: member["ID"] for member in listed}

    wanted = {host: MODES[(MODES.index(mode) + 1) % len(MODES)] for host, mode in _modes(operator).items()}
    hosts = {
        "hosts": [entry for host, mode in wanted.items() for entry in setting(COMPONENTS, mode, host.name)["hosts"]]
    }
    before = members()
    with Load(operator, watches=20, name="conversion") as load:
        operator.change(hosts, timeout=1500)
        for mode in ("systemd", "docker", "static-pod"):
            operator.change(setting(["kube-proxy"], mode))
            own = [] if mode == "static-pod" else [mode]  # which is the DaemonSet
            assert [active_modes(host, "kube-proxy") for host in operator.hosts] == [own] * len(operator.hosts)
        load.settle()
    print(load.summary())
    assert (load.failed, load.missed(), load.lost()) == ([], 0, []), load.reasons()
    assert (_modes(operator), members()) == (wanted, before)
    assert "already matches" in operator.change(hosts, timeout=60)


def every_run_mode_returns_after_a_power_loss(operator: Operator) -> None:
    before = _modes(operator)
    assert sorted(before.values()) == sorted(MODES)
    blackout.survive(operator)
    assert _modes(operator) == before
