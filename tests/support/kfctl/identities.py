"""Client certificates that no coordinator would issue now: old ones, and those of another cluster."""

import dataclasses
import datetime
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from kubefort.pki import fleet_ca, identity
from kubefort.pki.ca import CertificateAuthority
from kubefort.pki.identity import Identity


def new_ca() -> CertificateAuthority:
    return CertificateAuthority.from_key(identity.new_key(), fleet_ca.FIRST_NAME)


def of_another_cluster(name: str, ca: CertificateAuthority | None = None) -> Identity:
    """Return a new key with a certificate from `ca`, or from a new fleet CA."""
    ca = ca or new_ca()
    key = identity.new_key()
    return Identity(key, ca.sign(identity.new_csr(key, name), name), ca.certificate)


def aged(who: Identity, ca: CertificateAuthority, *, days_left: int) -> Identity:
    """Return `who` with a certificate from `ca` that has `days_left` of 400 days, by the real clock."""
    current = identity.load_certificate(who.certificate)
    end = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=days_left)
    builder = x509.CertificateBuilder(
        issuer_name=current.issuer,
        subject_name=current.subject,
        public_key=current.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=(end - datetime.timedelta(days=400)).replace(tzinfo=None),
        not_valid_after=end.replace(tzinfo=None),
        extensions=list(current.extensions),
    )
    key: Any = serialization.load_pem_private_key(ca.key.encode(), None)
    certificate = builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()
    return dataclasses.replace(who, certificate=certificate)
