"""A host that has the CA key renews its expired certificates while the coordinator is unreachable."""

import datetime
import ssl
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from kubefort.errors import KubefortError, Unavailable
from kubefort.kubeadm.certificates import Certificate
from kubefort.pki.ca import subject
from kubefort_agent.core.resources.certificate import CertificateFiles
from kubefort_agent.core.resources.kubeconfig import Kubeconfig
from kubefort_agent.system import CoordinatorSource, Host, pki

NOW = datetime.datetime.now(datetime.UTC)
DAY = datetime.timedelta(days=1)
CA = Path("/etc/kubernetes/pki/ca.crt")
SERVER = Certificate(
    "apiserver",
    "kubernetes",
    "kube-apiserver",
    usages=("server",),
    dns_names=("cp1", "kubernetes"),
    ip_addresses=("10.96.0.1",),
    path=Path("/etc/kubernetes/pki/apiserver.crt"),
)
LONG = f"system:node:{'a' * 60}.example.org"
KUBELET = Certificate(
    "kubelet",
    "kubernetes",
    LONG,
    ("system:nodes",),
    path=Path("/var/lib/kubelet/pki/kubelet-client-current.pem"),
    kubeconfig=Path("/etc/kubernetes/kubelet.conf"),
)
SCHEDULER = Certificate("scheduler.conf", "kubernetes", "system:kube-scheduler", kubeconfig=Path("/etc/scheduler.conf"))
FOREIGN = Certificate("etcd/peer", "etcd", "cp1", path=Path("/etc/kubernetes/pki/etcd/peer.crt"))


class CertificateAuthority:
    def __init__(self, not_before: datetime.datetime, not_after: datetime.datetime) -> None:
        self.key = ec.generate_private_key(ec.SECP256R1())
        self.name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "kubernetes")])
        self.pem = self.certificate(self.name, self.key.public_key(), not_before, not_after)

    def certificate(
        self,
        name: x509.Name,
        key: ec.EllipticCurvePublicKey,
        not_before: datetime.datetime,
        not_after: datetime.datetime,
    ) -> bytes:
        builder = x509.CertificateBuilder(self.name, name, key, x509.random_serial_number(), not_before, not_after)
        builder = builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(self.key.public_key()), False)
        return builder.sign(self.key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)

    def pair(self, wanted: Certificate, not_before: datetime.datetime, not_after: datetime.datetime) -> bytes:
        """Return a certificate without SANs and its key in one PEM, as the agent caches them."""
        key = ec.generate_private_key(ec.SECP256R1())
        pem = self.certificate(
            subject(wanted.common_name, wanted.organizations), key.public_key(), not_before, not_after
        )
        return pem + key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
        )

    def install(self, host: Host, *, with_key: bool = True) -> None:
        for name in ("ca", "etcd/ca"):
            place = host.path(f"/etc/kubernetes/pki/{name}.crt")
            place.parent.mkdir(parents=True, exist_ok=True)
            place.write_bytes(self.pem)
        if with_key:
            key = self.key.private_bytes(
                serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
            )
            host.path(CA.with_suffix(".key")).write_bytes(key)


@pytest.fixture
def ca(host: Host) -> CertificateAuthority:
    ca = CertificateAuthority(NOW - 500 * DAY, NOW + 3000 * DAY)
    ca.install(host)
    host.source = CoordinatorSource()
    return ca


def cache_pair(host: Host, name: str, pem: bytes) -> None:
    kept = host.path(f"/var/lib/kubefort/secrets/certificates/{name}.pem")
    kept.parent.mkdir(parents=True, exist_ok=True)
    kept.write_bytes(pem)


async def test_certificate_is_signed_locally_with_all_its_names(host: Host, ca: CertificateAuthority) -> None:
    files = CertificateFiles(SERVER, "ECDSA-P256")
    await files.apply(host)
    assert await files.diff(host) == ()
    found = x509.load_pem_x509_certificate(host.path("/etc/kubernetes/pki/apiserver.crt").read_bytes())
    usage = found.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    assert list(usage) == [ExtendedKeyUsageOID.SERVER_AUTH]
    assert datetime.timedelta(days=364) < found.not_valid_after_utc - NOW < datetime.timedelta(days=366)


async def test_expired_certificate_is_renewed_without_coordinator(host: Host, ca: CertificateAuthority) -> None:
    config = Kubeconfig(SCHEDULER, "ECDSA-P256", "https://192.0.2.1:6443", "kubernetes", CA)
    cache_pair(host, "scheduler.conf", ca.pair(SCHEDULER, NOW - 400 * DAY, NOW - 35 * DAY))
    await config.apply(host)
    assert await config.diff(host) == ()


async def test_certificate_that_is_only_due_waits_for_coordinator(host: Host, ca: CertificateAuthority) -> None:
    config = Kubeconfig(SCHEDULER, "ECDSA-P256", "https://192.0.2.1:6443", "kubernetes", CA)
    cache_pair(host, "scheduler.conf", ca.pair(SCHEDULER, NOW - 300 * DAY, NOW + 65 * DAY))
    with pytest.raises(Unavailable):
        await config.apply(host)


async def test_kubelet_certificate_is_renewed_for_long_host_name(host: Host, ca: CertificateAuthority) -> None:
    files = CertificateFiles(KUBELET, "ECDSA-P256")
    cache_pair(host, "kubelet", ca.pair(KUBELET, NOW - 400 * DAY, NOW - 35 * DAY))
    await files.apply(host)
    assert await files.diff(host) == ()


async def test_signing_waits_for_coordinator_without_ca_key(host: Host) -> None:
    CertificateAuthority(NOW - 500 * DAY, NOW + 3000 * DAY).install(host, with_key=False)
    host.source = CoordinatorSource()
    with pytest.raises(Unavailable):
        await CertificateFiles(SERVER, "ECDSA-P256").apply(host)


async def test_key_of_another_ca_is_not_used(host: Host, ca: CertificateAuthority) -> None:
    """Only the coordinator has the key of the etcd CA."""
    with pytest.raises(Unavailable):
        await CertificateFiles(FOREIGN, "ECDSA-P256").apply(host)
    assert not host.path("/etc/kubernetes/pki/etcd/peer.key").exists()


@pytest.mark.parametrize(("not_before", "not_after"), [(10, 3650), (-3650, -10)], ids=["clock behind", "clock ahead"])
async def test_signing_fails_if_clock_is_outside_ca_validity(host: Host, not_before: int, not_after: int) -> None:
    CertificateAuthority(NOW + not_before * DAY, NOW + not_after * DAY).install(host)
    host.source = CoordinatorSource()
    with pytest.raises(KubefortError, match=r"CN=kubernetes.*clock"):
        await CertificateFiles(SERVER, "ECDSA-P256").apply(host)
    assert not host.path("/etc/kubernetes/pki/apiserver.crt").exists()


def test_certificate_that_is_not_yet_valid_is_detected(ca: CertificateAuthority) -> None:
    pem = ca.pair(SCHEDULER, NOW + 5 * DAY, NOW + 370 * DAY)
    faults = pki.faults(pem, pem, ca.pem, SCHEDULER)
    assert len(faults) == 1
    assert faults[0].startswith("is not valid before")


async def test_a_damaged_ca_key_fails_only_the_signing(host: Host, ca: CertificateAuthority) -> None:
    host.path(CA.with_suffix(".key")).write_bytes(b"\xff" * 100)
    host.source = CoordinatorSource()
    with pytest.raises(KubefortError, match="cannot sign the certificate apiserver"):
        await CertificateFiles(SERVER, "ECDSA-P256").apply(host)


def test_a_flipped_bit_in_any_number_of_an_rsa_key_is_detected(ca: CertificateAuthority) -> None:
    key = rsa.generate_private_key(65537, 2048)
    der = key.private_bytes(
        serialization.Encoding.DER, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
    )
    certificate = ca.pair(SCHEDULER, NOW - DAY, NOW + 364 * DAY)

    def faults(content: bytes) -> tuple[str, ...]:
        pem = ssl.DER_cert_to_PEM_cert(content).replace("CERTIFICATE", "RSA PRIVATE KEY")
        return pki.faults(certificate, pem.encode(), ca.pem, SCHEDULER)

    assert faults(der) == ("certificate does not match its key",)
    numbers = key.private_numbers()
    for number in (numbers.d, numbers.p, numbers.q, numbers.dmp1, numbers.dmq1, numbers.iqmp):
        damaged = der.replace((number % 2**128).to_bytes(16), (number % 2**128 ^ 4).to_bytes(16))
        assert faults(damaged) == ("certificate or key cannot be read",)
