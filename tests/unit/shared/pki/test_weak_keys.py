"""A CA signs no weak key, and no CSR with a wrong signature."""

import base64
from collections.abc import Callable
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import dsa, ec, rsa
from kubefort.errors import InvalidInput
from kubefort.pki import identity
from kubefort.pki.ca import CertificateAuthority, load_csr, subject

WEAK: dict[str, Callable[[], Any]] = {
    "RSA-1024": lambda: rsa.generate_private_key(65537, 1024),
    "RSA-2040": lambda: rsa.generate_private_key(65537, 2040),
    "exponent-3": lambda: rsa.generate_private_key(3, 2048),
    "P-224": lambda: ec.generate_private_key(ec.SECP224R1()),
    "secp256k1": lambda: ec.generate_private_key(ec.SECP256K1()),
    "DSA": lambda: dsa.generate_private_key(1024),
}


@pytest.fixture(scope="module")
def ca() -> CertificateAuthority:
    return CertificateAuthority.from_key(identity.new_key(), "test")


@pytest.mark.parametrize("kind", WEAK)
def test_weak_key_is_not_signed(ca: CertificateAuthority, kind: str) -> None:
    request = x509.CertificateSigningRequestBuilder().subject_name(subject("w")).sign(WEAK[kind](), hashes.SHA256())
    with pytest.raises(InvalidInput):
        ca.sign(request.public_bytes(serialization.Encoding.PEM).decode(), "w")


def test_wrong_signature_is_not_signed(ca: CertificateAuthority) -> None:
    lines = identity.new_csr(identity.new_key(), "w").splitlines()
    der = load_csr("\n".join(lines)).public_bytes(serialization.Encoding.DER)
    body = base64.encodebytes(der[:-1] + bytes([der[-1] ^ 1])).decode()
    with pytest.raises(InvalidInput):
        ca.sign(f"{lines[0]}\n{body}{lines[-1]}\n", "w")


@pytest.mark.parametrize("algorithm", ["ECDSA-P256", "ECDSA-P384", "RSA-2048"])
def test_strong_key_is_signed(ca: CertificateAuthority, algorithm: str) -> None:
    request = identity.new_csr(identity.new_key(algorithm), "w")
    assert identity.certificate_hash(ca.sign(request, "w")) == identity.public_key_hash(load_csr(request))
