from pathlib import Path

import pytest
import yaml
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID
from kubefort.errors import KubefortError
from kubefort.kubeadm.certificates import Certificate
from kubefort_agent.core.resources.certificate import CertificateFiles
from kubefort_agent.core.resources.kubeconfig import Kubeconfig
from kubefort_agent.core.resources.static_pod import StaticPod
from kubefort_agent.system import CoordinatorSource, Host
from kubefort_agent.system.pki import renewal_share

from tests.support.agent.certificates import ADMIN, CA, CLIENT, KUBELET, Signer


@pytest.fixture
def signer(host: Host) -> Signer:
    signer = Signer(CLIENT, KUBELET, ADMIN)
    host.path(CA).parent.mkdir(parents=True)
    host.path(CA).write_bytes(signer.certificate)
    host.source = signer
    return signer


async def test_key_is_written_next_to_certificate(host: Host, signer: Signer) -> None:
    files = CertificateFiles(CLIENT, "ECDSA-P256")
    assert await files.diff(host) == (
        f"/etc/kubernetes/pki/front.crt: {host.path('/etc/kubernetes/pki/front.crt')} is missing",
    )
    await files.apply(host)
    assert await files.diff(host) == ()
    assert host.path("/etc/kubernetes/pki/front.key").stat().st_mode & 0o777 == 0o600


def age_certificate(host: Host, signer: Signer, days: int) -> None:
    """Replace the installed and the cached certificate with one that expires in `days` days."""
    key = host.path("/etc/kubernetes/pki/front.key").read_bytes()
    private = serialization.load_pem_private_key(key, None)
    assert isinstance(private, ec.EllipticCurvePrivateKey)
    name = x509.Name(
        [x509.NameAttribute(NameOID.ORGANIZATION_NAME, "people"), x509.NameAttribute(NameOID.COMMON_NAME, "front")]
    )
    old = signer.build(name, private.public_key(), days)
    host.path("/etc/kubernetes/pki/front.crt").write_bytes(old)
    host.path("/var/lib/kubefort/secrets/certificates/front.pem").write_bytes(old + key)


async def test_certificate_near_expiry_is_renewed(host: Host, signer: Signer) -> None:
    files = CertificateFiles(CLIENT, "ECDSA-P256")
    await files.apply(host)
    age_certificate(host, signer, 100)
    (line,) = await files.diff(host)
    assert "expires" in line
    await files.apply(host)
    assert await files.diff(host) == ()
    assert signer.signed == 2


def test_certificates_of_same_age_are_renewed_at_different_times() -> None:
    shares = {renewal_share(CLIENT, bytes([number])) for number in range(20)}
    assert len(shares) == 20
    assert all(1 / 3 <= share < 0.4 for share in shares)
    assert renewal_share(KUBELET, b"") < 0.1


async def test_new_certificate_that_is_already_due_is_rejected(host: Host, signer: Signer) -> None:
    files = CertificateFiles(CLIENT, "ECDSA-P256")
    signer.days = 10
    with pytest.raises(KubefortError, match=r"certificate front .*expires.*\n.*timedatectl"):
        await files.apply(host)
    assert not host.path("/etc/kubernetes/pki/front.key").exists()


async def test_corrupt_key_is_restored_from_cache_without_coordinator(host: Host, signer: Signer) -> None:
    files = CertificateFiles(CLIENT, "ECDSA-P256")
    await files.apply(host)
    before = host.path("/etc/kubernetes/pki/front.key").read_bytes()
    host.source = CoordinatorSource()
    host.path("/etc/kubernetes/pki/front.key").write_bytes(b"torn")
    assert await files.diff(host) == ("/etc/kubernetes/pki/front.crt: certificate or key cannot be read",)
    await files.apply(host)
    assert await files.diff(host) == ()
    assert host.path("/etc/kubernetes/pki/front.key").read_bytes() == before
    kept = host.path("/var/lib/kubefort/secrets/certificates/front.pem")
    assert kept.stat().st_mode & 0o777 == 0o600
    assert host.path("/var/lib/kubefort/secrets").stat().st_mode & 0o777 == 0o700


async def test_key_mode_is_fixed_without_reissuing(host: Host, signer: Signer) -> None:
    files = CertificateFiles(CLIENT, "ECDSA-P256")
    await files.apply(host)
    assert await files.diff(host) == ()
    host.path("/etc/kubernetes/pki/front.key").chmod(0o644)
    assert await files.diff(host) == ("/etc/kubernetes/pki/front.key: mode is 0644, expected 0600",)
    await files.apply(host)
    assert await files.diff(host) == ()
    assert host.path("/etc/kubernetes/pki/front.key").stat().st_mode & 0o777 == 0o600
    assert signer.signed == 1


async def test_deleted_kubeconfig_is_restored_unchanged(host: Host, signer: Signer) -> None:
    config = Kubeconfig(ADMIN, "ECDSA-P256", "https://192.0.2.1:6443", "kubernetes", CA)
    await config.apply(host)
    place = host.path("/etc/kubernetes/admin.conf")
    before = place.read_bytes()
    place.unlink()
    host.source = CoordinatorSource()
    await config.apply(host)
    assert place.read_bytes() == before
    place.chmod(0o644)
    assert await config.diff(host) == ("/etc/kubernetes/admin.conf: mode is not 0600",)
    await config.apply(host)
    assert (await config.diff(host), place.read_bytes()) == ((), before)


async def test_pod_restarts_only_if_kubeconfig_content_changes(host: Host) -> None:
    config = host.path("/etc/kubernetes/scheduler.conf")
    config.parent.mkdir(parents=True)
    pod = StaticPod("kube-scheduler", f"a: {StaticPod.STAMP}".encode(), (Path("/etc/kubernetes/scheduler.conf"),))
    config.write_text("old")
    await pod.apply(host)
    assert await pod.diff(host) == ()
    config.write_text("old")
    assert await pod.diff(host) == ()
    config.write_text("new")
    assert len(await pod.diff(host)) == 2
    await pod.apply(host)
    assert await pod.diff(host) == ()


async def test_wrong_names_issuer_and_key_are_detected(host: Host, signer: Signer) -> None:
    files = CertificateFiles(CLIENT, "ECDSA-P256")
    await files.apply(host)
    renamed = CertificateFiles(
        Certificate("front", "kubernetes", "front", ("others",), dns_names=("x",), path=CLIENT.path), "ECDSA-P256"
    )
    wrong = await renamed.diff(host)
    assert any("O is ['people'], expected ['others']" in line for line in wrong)
    assert any("DNS names are [], expected ['x']" in line for line in wrong)
    host.path(CA).write_bytes(Signer().certificate)
    assert any("is not signed by" in line for line in await files.diff(host))
    host.path("/etc/kubernetes/pki/front.key").write_bytes(
        ec.generate_private_key(ec.SECP256R1()).private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
        )
    )
    assert any("does not match its key" in line for line in await files.diff(host))


async def test_kubelet_pem_is_timestamped_and_linked(host: Host, signer: Signer) -> None:
    files = CertificateFiles(KUBELET, "ECDSA-P256")
    await files.apply(host)
    link = host.path("/var/lib/kubelet/pki/kubelet-client-current.pem")
    target = link.readlink()
    assert target.name.startswith("kubelet-client-2")
    text = host.path(target).read_text()
    assert "BEGIN CERTIFICATE" in text
    assert "BEGIN EC PRIVATE KEY" in text


async def test_kubeconfig_keeps_its_certificate_if_server_changes(host: Host, signer: Signer) -> None:
    config = Kubeconfig(ADMIN, "ECDSA-P256", "https://192.0.2.1:6443", "kubernetes", CA)
    await config.apply(host)
    assert await config.diff(host) == ()
    moved = Kubeconfig(ADMIN, "ECDSA-P256", "https://192.0.2.9:6443", "kubernetes", CA)
    assert "192.0.2.9" in (await moved.diff(host))[0]
    await moved.apply(host)
    assert await moved.diff(host) == ()
    assert signer.signed == 1
    document = yaml.safe_load(host.path("/etc/kubernetes/admin.conf").read_text())
    assert document["current-context"] == "admin@kubernetes"


async def test_kubelet_kubeconfig_refers_to_pem_file(host: Host, signer: Signer) -> None:
    config = Kubeconfig(KUBELET, "ECDSA-P256", "https://192.0.2.1:6443", "kubernetes", CA)
    await config.apply(host)
    assert await config.diff(host) == ()
    user = yaml.safe_load(host.path("/etc/kubernetes/kubelet.conf").read_text())["users"][0]["user"]
    assert user["client-key"] == "/var/lib/kubelet/pki/kubelet-client-current.pem"
    assert signer.signed == 0


async def test_invalid_kubeconfig_is_rewritten(host: Host, signer: Signer) -> None:
    config = Kubeconfig(ADMIN, "ECDSA-P256", "https://192.0.2.1:6443", "kubernetes", CA)
    host.path("/etc/kubernetes/admin.conf").write_bytes(b"\x00{")
    assert await config.diff(host) == ("/etc/kubernetes/admin.conf: is not a valid kubeconfig with a user entry",)
    await config.apply(host)
    assert await config.diff(host) == ()


async def test_undo_leaves_no_private_keys(host: Host, signer: Signer) -> None:
    config = Kubeconfig(ADMIN, "ECDSA-P256", "https://192.0.2.1:6443", "kubernetes", CA)
    for resource in (config, CertificateFiles(CLIENT, "ECDSA-P256"), CertificateFiles(KUBELET, "ECDSA-P256")):
        undo = await resource.undo(host)
        await resource.apply(host)
        for step in undo:
            await step.run(host)
    left = {path.name for path in host.root.rglob("*") if path.is_file() or path.is_symlink()}
    assert left == {"ca.crt"}
