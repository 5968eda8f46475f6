"""On bookworm, a host in each run mode, under load: kubelet, containerd, Kubernetes, etcd, each alone. In order."""

from __future__ import annotations

import pytest

from tests.cluster import checks, modes, web
from tests.cluster.operator import Operator
from tests.lab import Lab, bundle, each

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2400)]

OLD, PATCH, NEW = "v1.20.2", "v1.20.3", "v1.21.0-lab"
CONTAINERD = "1.6.99-1"

# The host's only source of packages: its own containerd, with another version stamp.
REPOSITORY = f"""
mkdir -p /srv/repository/tree/DEBIAN && cd /srv/repository
dpkg -L containerd | grep -v -e ^/etc -e ^/usr/share -e '^/lib$' | tar -c --no-recursion -T - | tar -xC tree
sed -i 's/1\\.6\\.20/1.6.99/g' tree/usr/bin/containerd
dpkg -s containerd | grep -E '^(Package|Architecture|Maintainer|Depends|Description):' >tree/DEBIAN/control
echo 'Version: {CONTAINERD}' >>tree/DEBIAN/control
dpkg-deb -Znone --build tree new.deb
(cat tree/DEBIAN/control; stat --printf 'Filename: ./%n\\nSize: %s\\nSHA256: ' new.deb; sha256sum new.deb | cut -c-64) >Packages
rm -rf tree /etc/apt/sources.list.d/*
echo 'deb [trusted=yes] file:/srv/repository ./' >/etc/apt/sources.list
"""  # noqa: E501


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "bookworm", OLD, 3, 0)
    modes.one_in_each(operator)
    operator.build_from_file()
    web.deploy(operator)
    return operator


def processes(operator: Operator, name: str) -> list[str]:
    return [host.run("pgrep", "-x", name) for host in operator.hosts]


def test_kubelet_alone(operator: Operator) -> None:
    operator.add_bundle(bundle.ensure(PATCH))
    before = processes(operator, "kube-apiserver")
    with web.unnoticed(operator, "kubelet"):
        operator.kfctl("upgrade", "component", "kubelet", PATCH)
    assert checks.kubelets(operator) == {PATCH}
    assert processes(operator, "kube-apiserver") == before


def test_containerd_alone_after_a_version_that_nobody_has(operator: Operator) -> None:
    each(lambda host: host.run("sh", "-ec", REPOSITORY, timeout=120), operator.hosts)
    wrong = ("kfctl", "upgrade", "component", "containerd", "9.9")
    code, said = operator.first.run_coded(*wrong, check=False, timeout=300)
    assert (code, "9.9 could not be installed" in said) == (1, True), said
    with web.unnoticed(operator, "containerd"):
        operator.kfctl("upgrade", "component", "containerd", CONTAINERD)
    assert all("1.6.99" in host.run("ctr", "version").partition("Server")[2] for host in operator.hosts)


def test_kubernetes_while_etcd_stays(operator: Operator) -> None:
    operator.add_bundle(bundle.with_etcd(NEW, of=OLD))
    with web.unnoticed(operator, NEW):
        operator.kfctl("upgrade", "apply", NEW)
    assert (checks.kubelets(operator), checks.etcd_minors(operator)) == ({NEW}, {"3.4"})


def test_etcd_alone_one_minor_at_a_time(operator: Operator) -> None:
    operator.add_bundle(bundle.with_etcd(PATCH, of=NEW))
    operator.add_bundle(bundle.ensure("v1.36.2"))
    code, said = operator.first.run_coded("kfctl", "upgrade", "component", "etcd", "v1.36.2", check=False)
    assert (code, "one at a time" in said) == (1, True), said
    for version, minor in ((PATCH, "3.5"), ("v1.36.2", "3.6")):
        with web.unnoticed(operator, f"etcd {minor}"):
            operator.kfctl("upgrade", "component", "etcd", version)
        assert checks.etcd_minors(operator) == {minor}
    operator.kfctl("etcd", "snapshot", "save")
    checks.healthy(operator)
