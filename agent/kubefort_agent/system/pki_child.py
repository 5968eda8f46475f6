"""The child process that handles keys, CSRs and certificates for `pki`. Only this file imports cryptography."""

from __future__ import annotations

import datetime
import ipaddress
from typing import Any

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import serialization
from cryptography.x509.oid import NameOID
from kubefort.errors import KubefortError
from kubefort.kubeadm.certificates import Certificate
from kubefort.pki import identity
from kubefort.pki.ca import BACKDATED, CERTIFICATE_LIFETIME, CertificateAuthority, csr_for, issued_before, issued_names

from kubefort_agent.system.child_process import serve


def key_and_request(wanted: Certificate, algorithm: str) -> tuple[str, str]:
    """Return a new key (PEM, in the traditional format that kubeadm writes) and a CSR (PEM) for it."""
    key = identity.new_key(algorithm)
    pem = serialization.load_pem_private_key(key.encode(), None).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
    )
    return pem.decode(), csr_for(key, wanted)


def sign(request: str, ca: str, key: str, wanted: Certificate) -> str:
    """Sign a CSR with a CA key that is on this host, and return a certificate (PEM) with the names of `wanted`.

    Raises KubefortError if the current time is outside the CA's validity period, which suggests a wrong clock.
    """
    signer = x509.load_pem_x509_certificate(ca.encode())
    not_before = signer.not_valid_before_utc
    not_after = signer.not_valid_after_utc
    now = datetime.datetime.now(datetime.timezone.utc)
    if not not_before <= now <= not_after:
        raise KubefortError(
            f"cannot sign with CA {signer.subject.rfc4514_string()}: it is valid from {not_before:%Y-%m-%d} to "
            f"{not_after:%Y-%m-%d}, but this host's clock shows {now:%Y-%m-%d}"
        )
    return CertificateAuthority(ca, key).sign(
        request,
        wanted.common_name,
        wanted.organizations,
        usages=wanted.usages,
        dns_names=wanted.dns_names,
        ip_addresses=wanted.ip_addresses,
        lifetime=min(CERTIFICATE_LIFETIME, not_after - now),
    )


def lifetime_remaining(pem: bytes) -> float:
    """Return the remaining fraction of a certificate's lifetime: 1 when new, negative after it expires."""
    found = x509.load_pem_x509_certificate(pem)
    not_before = found.not_valid_before_utc
    not_after = found.not_valid_after_utc
    return (not_after - datetime.datetime.now(datetime.timezone.utc)) / max(
        not_after - not_before, datetime.timedelta(seconds=1)
    )


def describe(pem: bytes) -> tuple[str, str, float, float]:
    """Return the issuer's common name and key ID prefix, not_before and not_after. All are empty for invalid PEM."""
    try:
        found = x509.load_pem_x509_certificate(pem)
    except ValueError:
        return "", "", 0.0, 0.0
    names = found.issuer.get_attributes_for_oid(NameOID.COMMON_NAME)
    id = b""
    for extension in found.extensions:
        if isinstance(extension.value, x509.AuthorityKeyIdentifier):  # glossary: allow
            id = extension.value.key_identifier or b""
        elif isinstance(extension.value, x509.SubjectKeyIdentifier) and found.issuer == found.subject:
            id = extension.value.digest
    times = found.not_valid_before_utc.timestamp(), found.not_valid_after_utc.timestamp()
    return str(names[0].value) if names else "", id.hex()[:8], *times


def faults(pem: bytes, key: bytes, ca: bytes, wanted: Certificate, share: float) -> tuple[str, ...]:
    """Return a certificate's problems: unreadable, key mismatch, wrong issuer, wrong names or due for renewal."""
    try:
        found = x509.load_pem_x509_certificate(pem)
        private = serialization.load_pem_private_key(key, None)
        signer = x509.load_pem_x509_certificate(ca)
    except (ValueError, TypeError):
        return ("certificate or key cannot be read",)
    lines = []
    if found.public_key() != private.public_key():
        lines.append("certificate does not match its key")
    try:
        found.verify_directly_issued_by(signer)
    except (ValueError, TypeError, InvalidSignature):
        lines.append(f"is not signed by {signer.subject.rfc4514_string()}")
    lines += _wrong_names(found, wanted)
    if lifetime_remaining(pem) < share:
        lines.append(f"expires at {found.not_valid_after_utc:%Y-%m-%dT%H:%M:%SZ} and is due for renewal")
    now = datetime.datetime.now(datetime.timezone.utc)
    # No certificate that is valid now could satisfy a request from a clock that was ahead.
    can_satisfy = wanted.issued_after <= (now + BACKDATED).timestamp()
    if can_satisfy and issued_before(found.not_valid_before_utc.timestamp(), wanted.issued_after):
        lines.append(f"was issued at {found.not_valid_before_utc:%Y-%m-%dT%H:%M:%SZ}, before the requested renewal")
    if found.not_valid_before_utc > now:
        lines.append(f"is not valid before {found.not_valid_before_utc:%Y-%m-%dT%H:%M:%SZ}")
    return tuple(lines)


def _wrong_names(found: x509.Certificate, wanted: Certificate) -> list[str]:
    lines = []
    subject = {
        "CN": {str(a.value) for a in found.subject.get_attributes_for_oid(NameOID.COMMON_NAME)},
        "O": {str(a.value) for a in found.subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)},
    }
    expected = {"CN": {wanted.common_name}, "O": set(wanted.organizations)}
    for field, values in expected.items():
        if subject[field] != values:
            lines.append(f"{field} is {sorted(subject[field])}, expected {sorted(values)}")
    try:
        names = found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        dns, addresses = set(names.get_values_for_type(x509.DNSName)), set(names.get_values_for_type(x509.IPAddress))
    except x509.ExtensionNotFound:
        dns = set()
        addresses = set()
    if dns != set(wanted.dns_names):
        lines.append(f"DNS names are {sorted(dns)}, expected {sorted(wanted.dns_names)}")
    if addresses != {ipaddress.ip_address(address) for address in wanted.ip_addresses}:
        lines.append(f"IP addresses are {sorted(map(str, addresses))}, expected {sorted(wanted.ip_addresses)}")
    return lines


def answer(request: dict[str, Any]) -> object:
    """Handle one request from `pki`."""
    if request["do"] == "describe":
        return describe(request["pem"].encode())
    if request["do"] == "names":
        return issued_names(request["pem"].encode(), request["ca"].encode())
    wanted = Certificate(**request["wanted"])
    if request["do"] == "faults":
        pem, key, ca = (request[field].encode() for field in ("pem", "key", "ca"))
        return faults(pem, key, ca, wanted, request["share"])
    if request["do"] == "sign":
        return sign(request["request"], request["ca"], request["key"], wanted)
    return key_and_request(wanted, request["algorithm"])


if __name__ == "__main__":
    serve(lambda requests: [answer(request) for request in requests])
