"""What a cluster of the last release keeps for its self-upgrade, and ways to see what that upgrade has changed."""

import re
import tempfile
from pathlib import Path

from kubefort import __version__
from kubefort.migrations import last_release
from kubefort.system import paths

from tests.lab import Host
from tests.support.cluster import fails_late, releases
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.operator import Operator
from tests.support.paths import REPOSITORY

OLD_PACKAGES = f"/root/{last_release.VERSION}"
NEW_PACKAGES = f"/root/{__version__}"
FAILING_PACKAGES = "/root/fails"
OLD_EXPORT = "/root/last-release/cluster.yaml"
OLD_BACKUP = "/root/last-release/backup.tar"
BACKED_UP_SECRET = "in-the-old-backup"
OWNERS_PLUGIN = "DenyServiceExternalIPs"
"""The admission plugin in the cluster's `extraArgs`."""
MAX_PODS = 120
"""The kubelet setting that was changed with the last release."""
COMPONENTS = ("etcd", "kube-apiserver", "kube-controller", "kube-scheduler", "kubelet", "kube-proxy", "containerd")
"""Names of processes, which Linux cuts at 15 characters."""


def copy_packages(host: Host) -> None:
    """Put the last release's package in OLD_PACKAGES, and the one from dist/ in NEW_PACKAGES."""
    host.put(releases.last_release_packages(), OLD_PACKAGES)
    host.put(REPOSITORY / "dist", NEW_PACKAGES)


def command(version: str = __version__, directory: str = NEW_PACKAGES) -> tuple[str, ...]:
    """Return the command that upgrades from the last release, as the documentation shows it."""
    return ("kfctl", "self-upgrade", version, "--packages", directory, "--packages", OLD_PACKAGES)


def installed(*hosts: Host) -> set[str]:
    """Return the versions of Kubefort on these hosts. A package that is not fully installed has dpkg's state too."""
    query = ("dpkg-query", "--show", "--showformat=${db:Status-Abbrev}${Version}", "kubefort")
    return {host.run(*query).removeprefix("ii ") for host in hosts}


def fail_late_and_confirm_state(operator: Operator, leader: Host, *flags: str) -> None:
    """Upgrade to `releases.FAILS_LATE`, check its rollback on `leader`, and go on as the documentation says."""
    version = f"{__version__}+fails"
    with tempfile.TemporaryDirectory() as directory:
        releases.release(Path(directory), version, releases.FAILS_LATE)
        operator.first.put(Path(directory), FAILING_PACKAGES)

    def has_crashed() -> bool:
        return leader.exists(str(fails_late.CRASH_MARK))

    with BackgroundCommand(operator.first, *command(version, FAILING_PACKAGES), *flags) as upgrade:
        operator.retry("the new coordinator crashes", lambda: has_crashed() or not upgrade.running, 400, interval=2)
        assert has_crashed(), upgrade.output
        assert installed(leader) == {version}
        assert _written_by_running_agent(leader) >= {str(paths.SPEC), str(paths.LEDGER)}
        code, output = upgrade.wait()
    print(output)
    assert code == 1
    assert f"{leader.name} rolled back" in output
    assert installed(*operator.hosts) == {last_release.VERSION}
    assert leader.exists(f"{paths.DATABASE}.migrated"), "the new coordinator did not migrate the state"

    assert "RestoreNotConfirmed" in leader.run("kfctl", "doctor", "-o", "json", check=False, timeout=120)
    print(leader.run("kfctl", "restore", "--yes", timeout=300))
    # The spec from the new coordinator may differ from the restored one. Without --yes, the command above would have
    # offered to revert the host.
    sync = f"kfctl restore --sync {leader.name}"
    if sync in leader.run("kfctl", "doctor", check=False, timeout=120):
        print(leader.run(*sync.split(), "--yes", timeout=300))
    (operation,) = re.findall(r"kfctl operation resume (self-upgrade-\d+)", output)
    # `kfctl status` reports the failure until this abort. Meanwhile, three coordinators may be taking over again.
    operator.retry("the failed upgrade is aborted", lambda: leader.run("kfctl", "operation", "abort", operation), 60)


def _written_by_running_agent(host: Host) -> set[str]:
    """Return the files in the agent's state directory that have changed since the agent's process started."""
    show = ("systemctl", "show", "--value", "--timestamp=us+utc", "--property=ExecMainStartTimestamp")
    started = host.run(*show, "kubefort-agent").strip()
    return set(host.run("find", paths.STATE, "-maxdepth", "1", "-type", "f", "-newermt", started).split())


def wait_for_three_coordinators(operator: Operator, timeout: float = 300.0) -> None:
    """Wait until each control-plane host runs a coordinator with a copy of the state in etcd, and one of them leads."""

    def is_replica(host: Host) -> bool:
        host.run("systemctl", "is-active", "kubefort-coordinator")
        has_keys = host.exists(f"{paths.COORDINATOR / paths.FLEET_CA}.key")
        return has_keys and host.exists(str(paths.REPLICA)) and not host.exists(str(paths.DATABASE))

    def are_back() -> bool:
        return all(is_replica(host) for host in operator.control_planes) and len(operator.leaders()) == 1

    operator.retry("three coordinators", are_back, timeout, interval=2)


def running(operator: Operator) -> set[str]:
    """Return a line for each component's process and each pod's container. A restart changes that line."""
    lines = set()
    for host in operator.hosts:
        for process in host.run("ps", "-eo", "pid=,comm=").splitlines():
            pid, name = process.split(maxsplit=1)
            if name in COMPONENTS:
                lines.add(f"{name} on {host.name}: process {pid}")
    for pod in operator.get("pods", "--all-namespaces")["items"]:
        for container in pod["status"].get("containerStatuses", ()):
            lines.add(f"pod {pod['metadata']['name']}: {container.get('containerID')}")
    return lines
