"""Set and inspect the run modes of control-plane components, and measure their memory use."""

import random
from collections import defaultdict
from collections.abc import Iterable
from pathlib import PurePath
from typing import Any

from tests.lab import Host
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator

COMPONENTS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler")
MODES = ("static-pod", "systemd", "docker")
MIXED = "mixed"
PROCESSES = ("ps", "-ww", "-eo", "pid=,ppid=,rss=,args=")


def build(operator: Operator, mode: str, rng: random.Random | None = None) -> None:
    """Build a cluster from bare hosts with its control plane in the given run mode."""
    if mode != MIXED:
        operator.settings["components"] = {name: {"runMode": mode} for name in COMPONENTS}
    operator.build_from_file()
    if mode == MIXED:
        convert(operator, mode, rng)


def one_in_each(operator: Operator) -> None:
    """Give each of the three control-plane hosts a different run mode in cluster.yaml."""
    operator.settings["hosts"] = [
        {"name": host.name, "role": "control-plane", "runModes": dict.fromkeys(COMPONENTS, mode)}
        for host, mode in zip(operator.control_planes, MODES, strict=True)
    ]
    operator.settings["hosts"] += [{"name": host.name, "role": "worker"} for host in operator.workers]


def setting(components: Iterable[str], mode: str, control_plane: str = "") -> dict[str, Any]:
    """Return the settings that give components a run mode, everywhere or on one control-plane host."""
    if control_plane:
        return {
            "hosts": [{"name": control_plane, "role": "control-plane", "runModes": dict.fromkeys(components, mode)}]
        }
    return {"components": {name: {"runMode": mode} for name in components}}


def convert(operator: Operator, mode: str, rng: random.Random | None = None) -> None:
    """Convert all control-plane components to a run mode. "mixed" picks a random mode per component and host."""
    checks.nothing_to_change(operator, 240)  # also waits for the agents to reconnect after a power cut
    with operator.steps.step(f"convert everything to {mode}"):
        if mode != MIXED:
            # A host keeps its own run modes unless the file names them.
            hosts = [
                {"name": host.name, "runModes": dict.fromkeys(COMPONENTS, mode)} for host in operator.control_planes
            ]
            operator.change(setting(COMPONENTS, mode) | {"hosts": hosts}, timeout=1500)
            return
        for host in operator.control_planes:
            for to, components in mixture(rng or random.Random()).items():
                operator.change(setting(components, to, host.name), timeout=900)
                operator.steps.figure(f"  {', '.join(components)} of {host.name}", to)


def mixture(rng: random.Random) -> dict[str, list[str]]:
    """Assign each component to a random run mode, and return run mode → components."""
    found = defaultdict(list)
    for component in COMPONENTS:
        found[rng.choice(MODES)].append(component)
    return dict(found)


def active_modes(host: Host, component: str) -> list[str]:
    """Return the run modes in which a component is active on a host. Normally there is exactly one."""
    found = []
    if host.exists(f"/etc/kubernetes/manifests/{component}.yaml"):
        found.append("static-pod")
    if host.run_coded("systemctl", "is-active", f"{component}.service", check=False)[1].strip() == "active":
        found.append("systemd")
    if host.run_coded("systemctl", "is-active", "docker.service", check=False)[1].strip() == "active":
        named = host.run("docker", "ps", "--format={{.Names}}").split()
        found += ["docker"] if f"kubefort-{component}" in named else []
    return found


def resident(host: Host) -> dict[str, float]:
    """Return the resident memory in MB of each running control-plane component and of dockerd."""
    output = host.run(*PROCESSES)
    return {name: size for name in (*COMPONENTS, "dockerd") if (size := family(output, name))}


def family(listing: str, binary: str) -> float:
    """Return the resident memory in MB of a binary's processes, including their container shim and pause process.

    `listing` is the output of PROCESSES. The result is 0.0 if the binary is not running.
    """
    heads = {pid if parent == "1" else parent for pid, parent in running(listing, binary)}
    rows = [line.split(None, 3) for line in listing.splitlines()]
    return sum(int(size) for pid, parent, size, _ in rows if heads & {pid, parent}) / 1000


def running(listing: str, binary: str) -> list[tuple[str, str]]:
    """Return (PID, parent PID) of each process of a binary."""
    rows = [line.split(None, 3) for line in listing.splitlines()]
    return [(pid, parent) for pid, parent, _, command in rows if PurePath(command.split()[0]).name == binary]
