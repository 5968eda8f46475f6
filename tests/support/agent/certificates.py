"""Provide an in-memory CA and sample certificates for tests of the agent."""

import datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID
from kubefort.kubeadm.certificates import Certificate
from kubefort_agent.system import CoordinatorSource

NOW = datetime.datetime.now(datetime.UTC)


class Signer(CoordinatorSource):
    """A CA that issues the given certificates, each expiring in `days` days."""

    def __init__(self, *certificates: Certificate) -> None:
        self.table = {certificate.name: certificate for certificate in certificates}
        self.key = ec.generate_private_key(ec.SECP256R1())
        self.name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "kubernetes")])
        self.days, self.signed = 365, 0
        self.certificate = self.build(self.name, self.key.public_key(), 3650)

    def build(self, subject: x509.Name, key: ec.EllipticCurvePublicKey, days: int) -> bytes:
        builder = x509.CertificateBuilder(self.name, subject, key, x509.random_serial_number())
        builder = builder.not_valid_before(NOW - datetime.timedelta(days=365 - days if days < 365 else 0))
        builder = builder.not_valid_after(NOW + datetime.timedelta(days=days))
        return builder.sign(self.key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)

    async def sign(self, name: str, request: str) -> str:
        self.signed += 1
        wanted = self.table[name]
        names = [x509.NameAttribute(NameOID.ORGANIZATION_NAME, o) for o in wanted.organizations]
        subject = x509.Name([*names, x509.NameAttribute(NameOID.COMMON_NAME, wanted.common_name)])
        key = x509.load_pem_x509_csr(request.encode()).public_key()
        assert isinstance(key, ec.EllipticCurvePublicKey)
        return self.build(subject, key, self.days).decode()


CLIENT = Certificate("front", "kubernetes", "front", ("people",), path=Path("/etc/kubernetes/pki/front.crt"))
KUBELET = Certificate(
    "kubelet",
    "kubernetes",
    "system:node:n1",
    ("system:nodes",),
    path=Path("/var/lib/kubelet/pki/kubelet-client-current.pem"),
    kubeconfig=Path("/etc/kubernetes/kubelet.conf"),
)
ADMIN = Certificate("admin.conf", "kubernetes", "admin", ("admins",), kubeconfig=Path("/etc/kubernetes/admin.conf"))
CA = Path("/etc/kubernetes/pki/ca.crt")
