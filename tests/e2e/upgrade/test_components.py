"""Upgrade kubelet, containerd, Kubernetes and etcd separately, under load, in every run mode. Run in order."""

import re

import pytest

from tests.lab import Lab, bundle, debian, each
from tests.lab.artifacts import CURRENT, PREVIOUS_MINOR, PREVIOUS_PATCH
from tests.support.cluster import checks, run_modes, web
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(2400)

OLD, NEW = PREVIOUS_PATCH, CURRENT

# Make /srv/repository/new.deb the host's only source of packages.
REPOSITORY = """
cd /srv/repository
(dpkg-deb --field new.deb; stat --printf 'Filename: ./%n\\nSize: %s\\nSHA256: ' new.deb
 sha256sum new.deb | cut -c-64) >Packages
rm -rf /etc/apt/sources.list.d/*
echo 'deb [trusted=yes] file:/srv/repository ./' >/etc/apt/sources.list
"""


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    """The hosts start with bookworm's containerd 1.6 and etcd 3.4."""
    operator = Operator.with_hosts(lab, "trixie", OLD, 3, 0)
    for host in operator.hosts:
        host.put(debian.archive("bookworm", "containerd"), "/root/containerd.deb")
        host.put(debian.archive("trixie", "containerd"), "/srv/repository/new.deb")
    each(lambda host: host.run("dpkg", "--install", "/root/containerd.deb", timeout=180), operator.hosts)
    run_modes.one_in_each(operator)
    operator.build_from_file(bundle.ensure(OLD, etcd_suite="bookworm"))
    web.deploy(operator)
    return operator


def processes(operator: Operator, name: str) -> list[str]:
    return [host.run("pgrep", "-x", name) for host in operator.hosts]


def containerd_minors(operator: Operator) -> set[str]:
    """Return the versions of the running daemons, such as 1.7."""
    outputs = (host.run("ctr", "version").partition("Server")[2] for host in operator.hosts)
    return {re.findall(r"Version: +v?(\d+\.\d+)", output)[0] for output in outputs}


def test_upgrade_only_kubelet(operator: Operator) -> None:
    operator.add_bundle(bundle.ensure(NEW, etcd_suite="bookworm"))
    before = processes(operator, "kube-apiserver")
    with web.no_downtime(operator, "kubelet"):
        operator.kfctl("upgrade", "apply", "--component", "kubelet", NEW, "--yes", timeout=1200)
    assert checks.kubelets(operator) == {NEW}
    assert processes(operator, "kube-apiserver") == before


def test_upgrade_only_containerd_after_unavailable_version_fails(operator: Operator) -> None:
    each(lambda host: host.run("sh", "-ec", REPOSITORY, timeout=120), operator.hosts)
    wrong = ("kfctl", "upgrade", "apply", "--component", "containerd", "9.9", "--yes")
    code, output = operator.first.run_coded(*wrong, check=False, timeout=300)
    assert (code, "cannot install version 9.9" in output) == (1, True), output
    package = operator.first.run("dpkg-deb", "--field", "/srv/repository/new.deb", "Version").strip()
    assert containerd_minors(operator) == {"1.6"}
    with web.no_downtime(operator, "containerd"):
        operator.kfctl("upgrade", "apply", "--component", "containerd", package, "--yes", timeout=1200)
    assert containerd_minors(operator) == {"1.7"}


def test_kubernetes_patch_release_keeps_etcd(operator: Operator) -> None:
    with web.no_downtime(operator, NEW):
        operator.kfctl("upgrade", "apply", NEW, "--yes", timeout=1200)
    assert (checks.kubelets(operator), checks.etcd_minors(operator)) == ({NEW}, {"3.4"})


def test_upgrade_only_etcd_from_another_bundle(operator: Operator) -> None:
    operator.add_bundle(bundle.ensure(PREVIOUS_MINOR, etcd_suite="trixie"))
    with web.no_downtime(operator, "etcd 3.5"):
        operator.kfctl("upgrade", "apply", "--component", "etcd", PREVIOUS_MINOR, "--yes", timeout=1200)
    assert checks.etcd_minors(operator) == {"3.5"}
    operator.kfctl("etcd", "snapshot", "save")
    checks.healthy(operator)
