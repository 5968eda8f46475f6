"""The child process that handles keys, CSRs and certificates for `pki`. Only this file imports cryptography."""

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
    now = datetime.datetime.now(datetime.UTC)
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
    certificate = x509.load_pem_x509_certificate(pem)
    remaining = certificate.not_valid_after_utc - datetime.datetime.now(datetime.UTC)
    lifetime = certificate.not_valid_after_utc - certificate.not_valid_before_utc
    return remaining / max(lifetime, datetime.timedelta(seconds=1))


def describe(pem: bytes) -> tuple[str, str, float, float]:
    """Return the issuer's common name and key ID prefix, not_before and not_after. All are empty for invalid PEM."""
    try:
        certificate = x509.load_pem_x509_certificate(pem)
    except ValueError:
        return "", "", 0.0, 0.0
    common_names = certificate.issuer.get_attributes_for_oid(NameOID.COMMON_NAME)
    issuer = str(common_names[0].value) if common_names else ""
    key_id = _issuer_key_id(certificate).hex()[:8]
    return issuer, key_id, certificate.not_valid_before_utc.timestamp(), certificate.not_valid_after_utc.timestamp()


def _issuer_key_id(certificate: x509.Certificate) -> bytes:
    """Return the ID of the key that signed a certificate, or no bytes if the certificate does not tell."""
    is_self_signed = certificate.issuer == certificate.subject
    key_id = b""
    for extension in certificate.extensions:
        if isinstance(extension.value, x509.AuthorityKeyIdentifier):  # glossary: allow
            key_id = extension.value.key_identifier or b""
        elif isinstance(extension.value, x509.SubjectKeyIdentifier) and is_self_signed:
            key_id = extension.value.digest
    return key_id


def faults(pem: bytes, key: bytes, ca: bytes, wanted: Certificate, share: float) -> tuple[str, ...]:
    """Return a certificate's problems: unreadable, key mismatch, wrong issuer, wrong names or due for renewal.

    `share` is the fraction of its lifetime that must remain.
    """
    try:
        certificate = x509.load_pem_x509_certificate(pem)
        private_key = serialization.load_pem_private_key(key, None)
        signer = x509.load_pem_x509_certificate(ca)
    except ValueError, TypeError:
        return ("certificate or key cannot be read",)
    problems = []
    if certificate.public_key() != private_key.public_key():
        problems.append("certificate does not match its key")
    try:
        certificate.verify_directly_issued_by(signer)
    except ValueError, TypeError, InvalidSignature:
        problems.append(f"is not signed by {signer.subject.rfc4514_string()}")
    problems += _wrong_names(certificate, wanted)
    if lifetime_remaining(pem) < share:
        problems.append(f"expires at {certificate.not_valid_after_utc:%Y-%m-%dT%H:%M:%SZ} and is due for renewal")
    now = datetime.datetime.now(datetime.UTC)
    not_before = certificate.not_valid_before_utc
    # A renewal that was requested with a clock that is ahead is ignored: no new certificate could satisfy it yet.
    can_satisfy_renewal = wanted.issued_after <= (now + BACKDATED).timestamp()
    if can_satisfy_renewal and issued_before(not_before.timestamp(), wanted.issued_after):
        problems.append(f"was issued at {not_before:%Y-%m-%dT%H:%M:%SZ}, before the requested renewal")
    if not_before > now:
        problems.append(f"is not valid before {not_before:%Y-%m-%dT%H:%M:%SZ}")
    return tuple(problems)


def _wrong_names(certificate: x509.Certificate, wanted: Certificate) -> list[str]:
    """Describe each difference from `wanted` in the certificate's subject and its alternative names."""
    problems = []
    subject = {
        "CN": {str(attribute.value) for attribute in certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)},
        "O": {
            str(attribute.value) for attribute in certificate.subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)
        },
    }
    expected = {"CN": {wanted.common_name}, "O": set(wanted.organizations)}
    for field, values in expected.items():
        if subject[field] != values:
            problems.append(f"{field} is {sorted(subject[field])}, expected {sorted(values)}")
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        dns_names = set(names.get_values_for_type(x509.DNSName))
        addresses = set(names.get_values_for_type(x509.IPAddress))
    except x509.ExtensionNotFound:
        dns_names = set()
        addresses = set()
    if dns_names != set(wanted.dns_names):
        problems.append(f"DNS names are {sorted(dns_names)}, expected {sorted(wanted.dns_names)}")
    if addresses != {ipaddress.ip_address(address) for address in wanted.ip_addresses}:
        problems.append(f"IP addresses are {sorted(map(str, addresses))}, expected {sorted(wanted.ip_addresses)}")
    return problems


def answer(request: dict[str, Any]) -> object:
    """Handle one request from `pki`."""
    if request["do"] == "describe":
        return describe(request["pem"].encode())
    if request["do"] == "names":
        return issued_names(request["pem"].encode(), request["ca"].encode())
    wanted = Certificate(**request["wanted"])
    if request["do"] == "faults":
        return faults(
            request["pem"].encode(), request["key"].encode(), request["ca"].encode(), wanted, request["share"]
        )
    if request["do"] == "sign":
        return sign(request["request"], request["ca"], request["key"], wanted)
    return key_and_request(wanted, request["algorithm"])


if __name__ == "__main__":
    serve(lambda requests: [answer(request) for request in requests])
