"""Static pods, systemd units and Docker containers. Each control-plane host has one of these run modes."""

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
    modes = {}
    for host in operator.control_planes:
        (mode,) = active_modes(host, "etcd")
        for component in COMPONENTS:
            assert active_modes(host, component) == [mode], f"{component} on {host.name}"
        modes[host] = mode
    return modes


def units_and_containers_are_repaired(operator: Operator) -> None:
    cases = {"static-pod": IN_STATIC_PODS, "systemd": IN_SYSTEMD, "docker": IN_DOCKER}
    for host, mode in _modes(operator).items():
        for case in cases[mode]:
            drift.assert_corrected(operator, host, case)


def a_conversion_fails_no_request(operator: Operator) -> None:
    """Give each host the next run mode, and take kube-proxy through all three. etcd keeps its members."""
    next_modes = {host: _next_mode(mode) for host, mode in _modes(operator).items()}
    host_entries = []
    for host, mode in next_modes.items():
        host_entries += setting(COMPONENTS, mode, host.name)["hosts"]
    conversion = {"hosts": host_entries}

    members_before = _etcd_member_ids(operator)
    with Load(operator, watches=20, name="conversion") as load:
        operator.change(conversion, timeout=1500)
        for mode in ("systemd", "docker", "static-pod"):
            _convert_kube_proxy(operator, mode)
        load.settle()
    print(load.summary())
    assert load.failed == [], load.reasons()
    assert load.missed() == 0, load.reasons()
    assert load.lost() == [], load.reasons()
    assert _modes(operator) == next_modes
    assert _etcd_member_ids(operator) == members_before
    assert "already matches" in operator.change(conversion, timeout=60)


def _next_mode(mode: str) -> str:
    """Return the run mode after `mode` in MODES. The first follows the last."""
    return MODES[(MODES.index(mode) + 1) % len(MODES)]


def _etcd_member_ids(operator: Operator) -> dict[str, int]:
    members = json.loads(checks.etcdctl(operator, "member", "list", "-w", "json"))["members"]
    return {member["name"]: member["ID"] for member in members}


def _convert_kube_proxy(operator: Operator, mode: str) -> None:
    """Change the run mode of kube-proxy, and assert that no host runs it in another mode."""
    operator.change(setting(["kube-proxy"], mode))
    # In the mode static-pod, kube-proxy is a DaemonSet, which `active_modes` does not report.
    expected = [] if mode == "static-pod" else [mode]
    for host in operator.hosts:
        assert active_modes(host, "kube-proxy") == expected, host.name


def every_run_mode_returns_after_a_power_loss(operator: Operator) -> None:
    before = _modes(operator)
    assert sorted(before.values()) == sorted(MODES)
    blackout.survive(operator)
    assert _modes(operator) == before
