"""kubeadm can read the certificates that the coordinator signs and the agent writes."""

import asyncio
import re
from pathlib import Path

import pytest
from kubefort.kubeadm.certificates import certificate, certificates
from kubefort.model.hosts.spec import NodeSpec
from kubefort_agent import desired
from kubefort_agent.core.resources.certificate import CertificateFiles
from kubefort_agent.core.resources.kubeconfig import Kubeconfig
from kubefort_agent.core.resources.secret import Secret
from kubefort_agent.system import CoordinatorSource, Host
from kubefort_agent.system.facts import HostFacts
from kubefort_coordinator.core.pki.keystore import Pki

from tests.lab.artifacts import fetch_binaries
from tests.lab.shell import run
from tests.support.parity.kubeadm_output import Stock


class LocalSource(CoordinatorSource):
    """An in-process CoordinatorSource that signs with a local PKI."""

    def __init__(self, spec: NodeSpec, pki: Pki) -> None:
        self._spec, self._pki = spec, pki

    async def secret(self, name: str) -> bytes:
        return self._pki.secret(name)

    async def sign(self, name: str, request: str) -> str:
        wanted = certificate(name, self._spec.cluster, self._spec.node, self._spec.peers)
        assert wanted is not None
        return self._pki.cluster_ca(wanted.ca).sign(
            request,
            wanted.common_name,
            wanted.organizations,
            usages=wanted.usages,
            dns_names=wanted.dns_names,
            ip_addresses=wanted.ip_addresses,
        )


@pytest.fixture
def root(spec: NodeSpec, facts: HostFacts, tmp_path: Path) -> Path:
    """Write a host's secrets, certificates and kubeconfigs, and return their root directory."""
    place = tmp_path / "host"
    (place / "tmp").mkdir(parents=True)
    pki = Pki(tmp_path / "coordinator")
    pki.ensure_cluster_keys(spec.cluster.key_algorithm)
    host = Host(root=place, source=LocalSource(spec, pki))

    async def make() -> None:
        for resource in desired.resources(spec, facts):
            if isinstance(resource, Secret | CertificateFiles | Kubeconfig):
                await resource.apply(host)
                assert await resource.diff(host) == ()

    asyncio.run(make())
    return place


# kubeadm needs an interface with an address, and connections to the API server must fail immediately.
ALONE = 'ip link add eth0 type veth peer eth1 && ip addr add 10.30.0.11/24 dev eth0 && ip link set eth0 up && exec "$@"'


def kubeadm(version: str, root: Path, *arguments: str) -> str:
    """Run kubeadm on the host's files in a separate network namespace. Without a cluster it uses only the files."""
    binary = fetch_binaries(version) / "kubeadm"
    alone = ("unshare", "--net", "sh", "-c", f"ip link set lo up && {ALONE}", "sh")
    return run(*alone, binary, *arguments, "--rootfs", root, timeout=120)


def test_check_expiration(theirs: Stock, spec: NodeSpec, root: Path) -> None:
    output = kubeadm(theirs.version, root, "certs", "check-expiration")
    assert "!MISSING!" not in output
    remaining = dict(re.findall(r"^([a-z][\w.-]*) +\w+ \d+, \d+ [\d:]+ UTC +(\w+)", output, re.MULTILINE))
    ours = {c.name.replace("/", "-") for c in certificates(spec.cluster, spec.node)}
    ours -= {"kubelet", "kubelet-serving"}  # kubeadm does not manage the kubelet's certificates
    assert set(remaining) == ours | {"ca", "etcd-ca", "front-proxy-ca"}
    assert {remaining[name] for name in ours} == {"364d"}


def test_kubeadm_renews_a_certificate_with_the_local_ca(theirs: Stock, root: Path) -> None:
    before = (root / "etc/kubernetes/pki/apiserver.crt").read_bytes()
    kubeadm(theirs.version, root, "certs", "renew", "apiserver")
    assert (root / "etc/kubernetes/pki/apiserver.crt").read_bytes() != before
