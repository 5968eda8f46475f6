"""Install, upgrade (while the cluster runs), remove and purge the packages on bookworm and trixie. Run in order."""

import dataclasses
import json
import re
from pathlib import Path

import pytest
from kubefort import __version__

from tests.lab import Host, Lab
from tests.lab.artifacts import CURRENT, OLDEST
from tests.support.cluster import checks, leftovers
from tests.support.cluster.operator import Operator, package
from tests.support.cluster.releases import last_release_packages, release

pytestmark = pytest.mark.timeout(1800)
NEWER = f"{__version__}+newer"
UNITS = ("kubefort-agent.service", "kubefort-vip.service", "kubefort-coordinator.service")
SEARCH_PATHS = ("/etc", "/usr", "/opt", "/var/lib", "/run/kubefort", "/run/kubefort-vip", "/var/log/pods")
# Paths that other software changes: the container runtime's store, dpkg's database, systemd's timestamps and seeds.
IGNORED = re.compile(
    r"/var/lib/(containerd|docker|dpkg|apt|systemd|private|cni/results|polkit-1)(/|$)|/var/lib/systemd|/etc/ld.so.cache"
    r"|/etc/(machine-id|mtab|resolv.conf)$|/var/lib/(cni|kubelet)$"
)


@pytest.fixture(scope="module", params=[("bookworm", OLDEST), ("trixie", CURRENT)], ids=["bookworm", "trixie"])
def operator(request: pytest.FixtureRequest, lab: Lab) -> Operator:
    suite, version = request.param
    return Operator(lab, suite, version, [lab.create(suite, suite)], [])


@pytest.fixture(scope="module")
def before(operator: Operator) -> set[str]:
    return files(operator.first)


@pytest.fixture(scope="module")
def newer(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the same packages with a higher version."""
    return release(tmp_path_factory.mktemp("newer"), NEWER)


def files(host: Host) -> set[str]:
    """Return every file, directory and link under SEARCH_PATHS that IGNORED does not match."""
    found = host.run("find", *SEARCH_PATHS, "-xdev", check=False).splitlines()
    return {path for path in found if path.startswith("/") and not IGNORED.search(path)}


def processes(host: Host) -> set[tuple[str, str]]:
    """Return (PID, name) of kubelet and the processes that it runs.

    Components that exit if a busy machine makes them lose their leader election are left out, and so are the processes
    that wait for them. So is the short-lived pod of a connectivity check, the only one with the user 65535.
    """
    rows = [line.split() for line in host.run("ps", "-eo", "pid=,uid=,comm=").splitlines()]
    names = ("kubelet", "etcd", "kube-apiserver", "kube-proxy", "pause")
    return {(pid, name) for pid, user, name, *_ in rows if name in names and user != "65535"}


def test_install(operator: Operator, before: set[str]) -> None:
    host = operator.first
    operator.install()
    assert (
        host.run("systemd-analyze", "verify", "--man=no", *(f"/usr/lib/systemd/system/{unit}" for unit in UNITS)) == ""
    )
    for unit in UNITS:
        assert host.run("systemctl", "is-enabled", unit).strip() == "enabled"
        assert host.run("systemctl", "is-active", unit, check=False).strip() == "inactive", (
            "inactive until the host joins"
        )
        assert host.run("systemctl", "is-failed", unit, check=False).strip() != "failed"
    assert re.search(r"\d+\.\d+\.\d+", host.run("kfctl", "version"))
    shipped = host.run("dpkg", "--listfiles", "kubefort")
    for part in ("completions/kfctl", "man1/kfctl.1", "man8/kubefort-agent.8", "man8/kubefort-coordinator.8"):
        assert part in shipped, part
    assert "usage" in host.run("kubefort-agent", "--help").lower()


def test_package_upgrade_restarts_no_component(operator: Operator, newer: Path) -> None:
    """Upgrade from the last release to this build, and from this build to a later one."""
    host = operator.first
    host.put(package(last_release_packages()), "/root/last.deb")
    host.run("dpkg", "--install", "/root/last.deb", timeout=180)
    dataclasses.replace(operator, packages=last_release_packages()).init()
    checks.nodes_ready(operator)
    checks.system_pods_ready(operator)
    upgrade_package(operator, package(), __version__)
    upgrade_package(operator, newer, NEWER)


def upgrade_package(operator: Operator, file: Path, version: str) -> None:
    """Install a package with dpkg, and check that Kubefort runs that version and has restarted no component."""
    host = operator.first
    running = processes(host)
    host.put(file, "/root/newer.deb")
    with operator.steps.step(f"upgrade the package to {version}"):
        host.run("dpkg", "--install", "/root/newer.deb", timeout=180)
    assert version in host.run("kfctl", "version")
    for unit in ("kubefort-agent.service", "kubefort-coordinator.service"):
        assert host.run("systemctl", "is-active", unit).strip() == "active"
    operator.retry("kfctl status is healthy", lambda: host.run_coded("kfctl", "status")[0] == 0, 90)
    assert processes(host) >= running
    checks.nothing_to_change(operator)
    overview = json.loads(host.run("kfctl", "status", "-o", "json"))
    assert version in json.dumps(overview)
    checks.nodes_ready(operator)


def test_remove_keeps_cluster_running_and_keeps_coordinator_state(operator: Operator) -> None:
    host = operator.first
    running = processes(host)
    host.run("dpkg", "--remove", "kubefort", timeout=120)
    assert processes(host) >= running
    assert host.exists("/var/lib/kubefort/coordinator/kubefort.db")
    assert not host.exists("/usr/lib/kubefort"), host.run("find", "/usr/lib/kubefort", check=False)
    operator.install()
    operator.retry("kfctl status is healthy", lambda: host.run_coded("kfctl", "status")[0] == 0, 90)
    assert processes(host) >= running


def test_purge_keeps_the_keys_of_a_running_cluster(operator: Operator) -> None:
    host = operator.first
    operator.kfctl("etcd", "snapshot", "save", "kept")
    host.run("cp", "/etc/kubefort/kfctl.json", "/root/kfctl.json")
    host.run("dpkg", "--purge", "kubefort", timeout=120)
    operator.install()
    host.run("cp", "/root/kfctl.json", "/etc/kubefort/kfctl.json")
    operator.retry("kfctl status is healthy", lambda: host.run_coded("kfctl", "status")[0] == 0, 90)
    operator.kfctl("etcd", "snapshot", "verify", "kept")


def test_reset_and_purge_leave_only_etcd_data_and_its_keys(operator: Operator, before: set[str]) -> None:
    host = operator.first
    host.run("kfctl", "node", "remove", host.name, "--no-drain", "--yes", timeout=300)
    host.run("dpkg", "--purge", "kubefort", timeout=120)
    leftovers.delete_retained_etcd_data(host)
    assert host.exists("/var/lib/kubefort/coordinator/retired-1/snapshots/kept.tar")
    host.run("rm", "-r", "/var/lib/kubefort/coordinator")
    host.run("rmdir", "/var/lib/kubefort")
    assert host.run("ctr", "-n=k8s.io", "tasks", "ls", "-q") == ""
    left = files(host) - before
    assert not left, "\n".join(sorted(left))
    assert "kubefort" not in host.run("systemctl", "list-units", "--all", "--no-legend", "--plain")
    gone = {path for path in before - files(host) if not path.startswith("/var/lib/systemd")}
    assert not gone, "\n".join(sorted(gone))
