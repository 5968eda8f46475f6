"""How the control plane of a cluster runs, and what that costs a host."""

from __future__ import annotations

import random
from collections import defaultdict
from pathlib import PurePath

from tests.lab import Host
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator

COMPONENTS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler")
MODES = ("static-pod", "systemd", "docker")
MIXED = "mixed"
PROCESSES = ("ps", "-ww", "-eo", "pid=,ppid=,rss=,args=")


def build(operator: Operator, mode: str, dice: random.Random | None = None) -> None:
    """From bare hosts to a cluster whose control plane runs in that mode."""
    if mode != MIXED:
        operator.settings["components"] = {name: {"runMode": mode} for name in COMPONENTS}
    operator.build_from_file()
    if mode == MIXED:
        convert(operator, mode, dice)


def one_in_each(operator: Operator) -> None:
    """Let cluster.yaml give each of three control planes another run mode."""
    operator.settings["hosts"] = [
        {"name": host.name, "role": "control-plane", "runModes": dict.fromkeys(COMPONENTS, mode)}
        for host, mode in zip(operator.control_planes, MODES, strict=True)
    ]
    operator.settings["hosts"] += [{"name": host.name, "role": "worker"} for host in operator.workers]


def convert(operator: Operator, mode: str, dice: random.Random | None = None) -> None:
    """Bring all components of all control planes into a run mode; "mixed": each on each host into one of chance."""
    checks.nothing_to_change(operator, 240)  # after a power cut every agent is there again, too
    with operator.steps.step(f"kfctl convert: everything to {mode}"):
        if mode != MIXED:
            operator.first.run("kfctl", "convert", "--component=all", f"--to={mode}", timeout=1500)
            return
        for host in operator.control_planes:
            for to, components in mixture(dice or random.Random()).items():
                words = (f"--component={','.join(components)}", f"--to={to}", f"--host={host.name}")
                operator.first.run("kfctl", "convert", *words, timeout=900)
                operator.steps.figure(f"  {', '.join(components)} of {host.name}", to)


def mixture(dice: random.Random) -> dict[str, list[str]]:
    """Run mode → components, each of which is in one."""
    found = defaultdict(list)
    for component in COMPONENTS:
        found[dice.choice(MODES)].append(component)
    return dict(found)


def ways(host: Host, component: str) -> list[str]:
    """The run modes in which a component runs on a host: one, if all is well."""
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
    """Program → resident megabytes, of the control plane's components and of Docker's daemon where it runs."""
    said = host.run(*PROCESSES)
    return {name: size for name in (*COMPONENTS, "dockerd") if (size := family(said, name))}


def family(listing: str, program: str) -> float:
    """Resident megabytes of a program and of what is there only to run it: a container's shim and pause.

    `listing` is what PROCESSES prints. 0.0 where the program does not run.
    """
    heads = {pid if parent == "1" else parent for pid, parent in running(listing, program)}
    rows = [line.split(None, 3) for line in listing.splitlines()]
    return sum(int(size) for pid, parent, size, _ in rows if heads & {pid, parent}) / 1000


def running(listing: str, program: str) -> list[tuple[str, str]]:
    """(process id, parent's) of each process of a program."""
    rows = [line.split(None, 3) for line in listing.splitlines()]
    return [(pid, parent) for pid, parent, _, command in rows if PurePath(command.split()[0]).name == program]
